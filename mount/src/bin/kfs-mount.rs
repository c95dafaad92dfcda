//! `kfs-mount`: see `mount::program`.

use std::process::ExitCode;

fn main() -> ExitCode {
    proto::exit::now(mount::main())
}
