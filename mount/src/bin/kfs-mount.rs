//! `kfs-mount`: see `daemon/src/program.rs`.

use std::process::ExitCode;

fn main() -> ExitCode {
    kfs_base::exit::now(kfs_cli::main())
}
