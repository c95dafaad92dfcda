//! `kfs-mount`: see `program.rs`.

use std::process::ExitCode;

fn main() -> ExitCode {
    proto::exit::now(mount::main())
}
