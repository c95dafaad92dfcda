//! The behaviour that `mount/docs/spec/filesystem.md` specifies.

mod atime;
mod coherence;
mod counts;
mod differential;
mod distant;
mod exerciser;
mod files;
mod holes;
mod jobs;
mod large;
mod listings;
mod locks;
mod maps;
mod owners;
mod programs;
mod quota;
mod rights;
mod suites;
mod unnamed;
