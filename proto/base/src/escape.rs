//! Escapes users' names and paths for messages.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// A name as a terminal may safely show it.
pub fn printable(name: &[u8]) -> String {
    match std::str::from_utf8(name) {
        Ok(text) if !text.chars().any(char::is_control) => text.to_owned(),
        _ => name.escape_ascii().to_string(),
    }
}

/// A path, escaped for messages.
pub fn shown(path: impl AsRef<OsStr>) -> String {
    printable(path.as_ref().as_bytes())
}

/// One word of a printed shell command.
pub fn quoted(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref();
    let text = shown(word);
    if text.as_bytes() != word.as_bytes() {
        // Ordinary quotes would pass control characters on to the terminal.
        return format!("$'{text}'");
    }
    shlex::try_quote(&text).expect("printable text has no NUL").into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_in_names_are_escaped() {
        assert_eq!(printable("grüße".as_bytes()), "grüße");
        assert_eq!(printable(b"a\x1b[31m"), "a\\x1b[31m");
        assert_eq!(printable(b"\xff"), "\\xff");
        assert_eq!(quoted(OsStr::from_bytes(b"a'\n\xff")), r"$'a\'\n\xff'");
    }

    #[test]
    fn a_shell_reads_a_quoted_word_unchanged() {
        for word in [&b""[..], b"/a/b-c.d", b"~ it's $HOME `x` \\ !", "grüße".as_bytes(), b"a'\"\n\xff"] {
            let script = format!("printf '%s.' {} end", quoted(OsStr::from_bytes(word)));
            let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
            assert_eq!(output.stdout, [word, b".end."].concat(), "{script}");
        }
    }
}
