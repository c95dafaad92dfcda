//! `kfs-server`: see `server::cli`.

use std::process::ExitCode;

fn main() -> ExitCode {
    kfs_base::exit::now(server::cli::main(std::env::args_os().collect()))
}
