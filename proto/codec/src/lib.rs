//! The loops that every record passes through. This crate is small, so every build profile optimises it.
//!
//! Its work must stay in functions that are not generic, because the calling crate compiles generic ones.
//! `kfs-proto` has the tests.

pub mod cipher;

/// Appends `count` zeros. Without optimisation, `Vec::resize` writes them one by one.
#[inline(never)]
pub fn append_zeros(buffer: &mut Vec<u8>, count: usize) {
    buffer.resize(buffer.len() + count, 0);
}
