//! The filesystem against an in-process server, through direct calls.

mod acls;
mod atime;
mod content;
mod counts;
mod delegation;
mod full_server;
mod locks;
mod names;
mod owners;
mod quota;
mod slow;
mod slow_server;

use server::testing;
