//! `kfs`: see `cli.rs`. Through a link named `kfs-mount`, such as `kfs dev` creates, it runs that program.

use std::process::ExitCode;

fn main() -> ExitCode {
    proto::exit::now(mount::main())
}
