//! `kfs-server`: see `server::cli`.

use std::process::ExitCode;

fn main() -> ExitCode {
    proto::exit::now(server::cli::main(std::env::args_os().collect()))
}
