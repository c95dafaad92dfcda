//! Reads the text files that people save: configuration, passwords, credentials and account lists.
//!
//! Every read has a size limit. Such files hold secrets, so errors never quote their content.

#[cfg(test)]
mod tests;

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use zeroize::Zeroizing;

/// How much of a password file is read.
const MAX_PASSWORD_FILE_BYTES: u64 = 64 << 10;
const UTF_8_BOM: &[u8] = "\u{feff}".as_bytes();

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

/// Decodes UTF-8 or UTF-16, drops a byte order mark and ends all lines with LF.
pub fn decode(bytes: &[u8]) -> io::Result<Zeroizing<String>> {
    // UTF-16 without a byte order mark shows in its first character, which is ASCII in all our formats.
    let (encoding, bom_bytes) = Encoding::for_bom(bytes).unwrap_or(match bytes {
        [1..=127, 0, ..] => (UTF_16LE, 0),
        [0, 1..=127, ..] => (UTF_16BE, 0),
        _ => (UTF_8, 0),
    });
    let (text, is_malformed) = encoding.decode_without_bom_handling(&bytes[bom_bytes..]);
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
    let mut units = Zeroizing::new(line.to_vec());
    // In UTF-16 without a byte order mark, half of the line end remains.
    if matches!(line, [0, 1..=127, ..]) && line.len() % 2 == 1 {
        units.push(b'\n');
    }
    Zeroizing::new(match decode(&units) {
        Ok(text) => text.lines().next().unwrap_or_default().into(),
        Err(_) => line.strip_prefix(UTF_8_BOM).unwrap_or(line).to_vec(),
    })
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

fn check_size(bytes: &[u8], max_bytes: u64) -> io::Result<()> {
    if bytes.len() as u64 <= max_bytes {
        return Ok(());
    }
    let reason = format!("it is larger than {max_bytes} bytes, the limit; check that this is the right file");
    Err(io::Error::new(io::ErrorKind::FileTooLarge, reason))
}
