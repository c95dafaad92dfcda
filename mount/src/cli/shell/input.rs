//! Reads the shell's lines, with a line editor on a terminal. The history stays in memory, because it holds file names.

use anyhow::Result;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustyline::DefaultEditor;
use rustyline::error::ReadlineError;
use std::io::{BufRead, IsTerminal, Write, stdin, stdout};
use std::mem::MaybeUninit;
use tokio::task::spawn_blocking;

pub struct Input {
    editor: Option<DefaultEditor>,
}

impl Input {
    pub fn open() -> Result<Input> {
        let is_editable = stdin().is_terminal() && stdout().is_terminal();
        Ok(Input { editor: is_editable.then(DefaultEditor::new).transpose()? })
    }

    /// One line, or several if they were pasted. `None` at the end of the input.
    ///
    /// Reads on another thread, so that the session keeps renewing its lease.
    pub async fn read(&mut self, prompt: String) -> Result<Option<Vec<u8>>> {
        // The editor would drop all but the first of the lines that were typed during a command.
        let Some(mut editor) = self.editor.take_if(|_| !has_typed_ahead()) else {
            return spawn_blocking(move || read_plain(&prompt)).await?;
        };
        let _mode = TerminalMode::save();
        let (line, editor) = spawn_blocking(move || (editor.readline(prompt.as_str()), editor)).await?;
        let editor = self.editor.insert(editor);
        match line {
            Ok(line) => {
                editor.add_history_entry(line.as_str())?;
                Ok(Some(line.into_bytes()))
            }
            Err(ReadlineError::Interrupted) => Ok(Some(Vec::new())),
            Err(ReadlineError::Eof) => Ok(None),
            Err(error) => Err(anyhow::anyhow!("cannot read from the terminal: {error}")),
        }
    }
}

/// Returns whether the terminal had unread lines.
pub fn discard_typed_ahead() -> bool {
    // SAFETY: the call takes no pointer.
    has_typed_ahead() && unsafe { libc::tcflush(libc::STDIN_FILENO, libc::TCIFLUSH) } == 0
}

fn has_typed_ahead() -> bool {
    poll(&mut [PollFd::new(&stdin(), PollFlags::IN)], Some(&Timespec::default())) == Ok(1)
}

fn read_plain(prompt: &str) -> Result<Option<Vec<u8>>> {
    if stdin().is_terminal() {
        write!(stdout(), "{prompt}").and_then(|()| stdout().flush())?;
    }
    let mut line = Vec::new();
    Ok((stdin().lock().read_until(b'\n', &mut line)? > 0).then_some(line))
}

/// Restores the terminal when dropped. A signal ends the shell while the editor still has it in raw mode.
struct TerminalMode(libc::termios);

impl TerminalMode {
    fn save() -> Option<TerminalMode> {
        let mut mode = MaybeUninit::zeroed();
        // SAFETY: `mode` is writable, and a zeroed `termios` is valid.
        unsafe {
            (libc::tcgetattr(libc::STDIN_FILENO, mode.as_mut_ptr()) == 0).then(|| TerminalMode(mode.assume_init()))
        }
    }
}

impl Drop for TerminalMode {
    fn drop(&mut self) {
        // SAFETY: the call only reads the `termios`.
        unsafe { libc::tcsetattr(libc::STDIN_FILENO, libc::TCSANOW, &self.0) };
    }
}
