//! Generates man pages and shell completions for the packages: `PROGRAM --generate-manuals DIR`.

use clap::Command;
use clap_complete::Shell;
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::{fs, io};

/// Handles the flag if `args` has it. It bypasses clap, which would offer even a hidden flag in completions.
pub fn generate_if_requested(args: &[OsString], programs: &[fn() -> Command]) -> Option<ExitCode> {
    let dir = match args {
        [_, flag, dir] if flag == "--generate-manuals" => Path::new(dir),
        _ => return None,
    };
    if let Err(error) = programs.iter().try_for_each(|program| generate(program(), dir)) {
        kfs_base::errln!("cannot write man pages and completions to {dir:?}: {error}");
        return Some(ExitCode::FAILURE);
    }
    Some(ExitCode::SUCCESS)
}

fn generate(program: Command, dir: &Path) -> io::Result<()> {
    let name = program.get_name();
    for (shell, file) in
        [(Shell::Bash, name.to_owned()), (Shell::Zsh, format!("_{name}")), (Shell::Fish, format!("{name}.fish"))]
    {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut program.clone(), name, &mut script);
        let dir = dir.join(shell.to_string());
        fs::create_dir_all(&dir)?;
        fs::write(dir.join(file), script)?;
    }
    fs::create_dir_all(dir.join("man"))?;
    clap_mangen::generate_to(program, dir.join("man"))
}
