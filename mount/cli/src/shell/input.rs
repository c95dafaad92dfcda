//! Reads the shell's lines, with a line editor on a terminal. The history stays in memory, because it holds file names.

use kfs_engines::error::{Error, Result, message};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustyline::error::ReadlineError;
use rustyline::history::DefaultHistory;
use rustyline::{Cmd, Config, DefaultEditor, KeyEvent};
use std::io::{BufRead, IsTerminal, Write, stdin, stdout};
use std::mem::MaybeUninit;
use tokio::task::spawn_blocking;

/// A paste has ended once the terminal is silent for this long.
const PASTE_GAP: Timespec = Timespec { tv_sec: 0, tv_nsec: 200_000_000 };

pub struct Input {
    editor: Option<DefaultEditor>,
}

impl Input {
    pub fn open() -> Result<Input> {
        let is_editable = stdin().is_terminal() && stdout().is_terminal();
        Ok(Input { editor: is_editable.then(|| new_editor(DefaultHistory::new())).transpose()? })
    }

    /// One line, or several if they were pasted. `None` at the end of the input.
    ///
    /// Reads on another thread, so that the session keeps renewing its lease.
    pub async fn read(&mut self, prompt: String) -> Result<Option<Vec<u8>>> {
        let Some(mut editor) = self.editor.take() else {
            return spawn_blocking(move || read_plain(&prompt)).await?;
        };
        let _mode = TerminalMode::save();
        let (line, editor) = spawn_blocking(move || (editor.readline(prompt.as_str()), editor)).await?;
        let editor = self.editor.insert(editor);
        match line {
            Ok(line) => {
                editor.add_history_entry(line.as_str()).map_err(Error::wrap)?;
                Ok(Some(line.into_bytes()))
            }
            Err(ReadlineError::Interrupted) => Ok(Some(Vec::new())),
            Err(ReadlineError::Eof) => Ok(None),
            Err(error) => Err(message!("cannot read from the terminal: {error}")),
        }
    }

    /// Drops the lines that wait in the editor or the terminal.
    pub async fn discard_typed_ahead(&mut self) -> Result<()> {
        let history = self.editor.take().map(|mut editor| std::mem::take(editor.history_mut()));
        self.editor = history.map(new_editor).transpose()?;
        // The terminal holds only 4 KiB of a paste at a time.
        while spawn_blocking(flush_terminal).await? {}
        Ok(())
    }
}

fn new_editor(history: DefaultHistory) -> Result<DefaultEditor> {
    let mut editor = DefaultEditor::with_history(Config::default(), history).map_err(Error::wrap)?;
    // A Ctrl-D that was typed during a command arrives as NUL.
    editor.bind_sequence(KeyEvent::ctrl('@'), Cmd::EndOfFile);
    Ok(editor)
}

/// Returns whether the terminal had unread lines.
fn flush_terminal() -> bool {
    let has_lines = poll(&mut [PollFd::new(&stdin(), PollFlags::IN)], Some(&PASTE_GAP)) != Ok(0);
    // SAFETY: the call takes no pointer.
    unsafe { libc::tcflush(libc::STDIN_FILENO, libc::TCIFLUSH) == 0 && has_lines }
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
