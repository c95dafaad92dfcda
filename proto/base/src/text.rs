//! Reads the text files that people save: configuration, passwords, credentials and account lists.
//!
//! Every read has a size limit. Such files hold secrets, so errors never quote their content.

#[cfg(test)]
mod tests;

use encoding_rs::{Encoding, UTF_8};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use zeroize::Zeroizing;

/// How much of a password file is read.
const MAX_PASSWORD_FILE_BYTES: u64 = 64 << 10;

/// Opens a file, or stdin for `-`.
pub fn open_or_stdin(path: &Path) -> io::Result<Box<dyn BufRead>> {
    Ok(if path == Path::new("-") { Box::new(io::stdin().lock()) } else { Box::new(BufReader::new(File::open(path)?)) })
}

/// Reads and [`decode`]s a file of at most `max_bytes`.
pub fn read_file(path: &Path, max_bytes: u64) -> io::Result<Zeroizing<String>> {
    read(File::open(path)?, max_bytes)
}

/// Reads and [`decode`]s at most `max_bytes`. More is an error of the kind [`io::ErrorKind::FileTooLarge`].
pub fn read(input: impl Read, max_bytes: u64) -> io::Result<Zeroizing<String>> {
    let mut bytes = Zeroizing::new(Vec::new());
    input.take(max_bytes + 1).read_to_end(&mut bytes)?;
    check_size(&bytes, max_bytes)?;
    decode(&bytes)
}

/// Decodes UTF-8, or the encoding of a byte order mark. Drops that mark, and ends all lines with LF.
pub fn decode(bytes: &[u8]) -> io::Result<Zeroizing<String>> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    let text = Zeroizing::new(text.into_owned());
    let text = Zeroizing::new(Zeroizing::new(text.replace("\r\n", "\n")).replace('\r', "\n"));
    if is_malformed {
        let line = text.lines().take_while(|line| !line.contains(char::REPLACEMENT_CHARACTER)).count() + 1;
        let reason = format!("line {line} is not valid {}; save the file as UTF-8", encoding.name());
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok(text)
}

/// Reads the first line of a password file. [`password_of`] gives the password in it.
///
/// kfs 0.1.0 took this whole line for the password, so a login tries both. The rest of UTF-8 input stays unread,
/// because stdin may go on with data.
pub fn read_password_line(mut input: impl BufRead) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut line = Zeroizing::new(Vec::new());
    input.by_ref().take(MAX_PASSWORD_FILE_BYTES + 1).read_until(b'\n', &mut line)?;
    check_size(&line, MAX_PASSWORD_FILE_BYTES)?;
    if Encoding::for_bom(&line).is_some_and(|(encoding, _)| encoding != UTF_8) {
        let text = read(line.as_slice().chain(input), MAX_PASSWORD_FILE_BYTES)?;
        return Ok(Zeroizing::new(text.lines().next().unwrap_or_default().into()));
    }
    while line.pop_if(|byte| matches!(byte, b'\n' | b'\r')).is_some() {}
    Ok(line)
}

/// The password in a line from [`read_password_line`]. Spaces belong to it. Bytes that are not text stay as they are.
pub fn password_of(line: &[u8]) -> Zeroizing<Vec<u8>> {
    Zeroizing::new(decode(line).map_or_else(|_| line.to_vec(), |text| text.lines().next().unwrap_or_default().into()))
}

/// Why a new password may not be the one that its user expects. It completes "the password ...".
pub fn password_warning(password: &[u8]) -> Option<&'static str> {
    match std::str::from_utf8(password) {
        Err(_) => Some("is not UTF-8, so no client can log in with it; save the file as UTF-8"),
        Ok(text) if text.trim() != text => Some("starts or ends with a space, which is kept as part of it"),
        Ok(text) if text.contains(char::is_control) => Some("has a control character, which is kept as part of it"),
        Ok(_) => None,
    }
}

/// A message of serde without the value that it quotes.
pub fn without_value(message: &str) -> String {
    match message.split_once(['`', '"']) {
        Some((cause, rest)) if !matches!(cause, "missing field " | "duplicate field ") => {
            let expected = rest.rfind(", expected ").map_or("", |at| &rest[at..]);
            format!("{}{expected}", cause.trim_end())
        }
        _ => message.to_owned(),
    }
}

fn check_size(bytes: &[u8], max_bytes: u64) -> io::Result<()> {
    if bytes.len() as u64 <= max_bytes {
        return Ok(());
    }
    let reason = format!("it is larger than {max_bytes} bytes, the limit; check that this is the right file");
    Err(io::Error::new(io::ErrorKind::FileTooLarge, reason))
}
