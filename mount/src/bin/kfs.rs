//! `kfs`: see `cli/src/lib.rs`. Through a link named `kfs-mount`, such as `kfs dev` creates, it runs that program.

use std::process::ExitCode;

fn main() -> ExitCode {
    kfs_base::exit::now(kfs_cli::main())
}
