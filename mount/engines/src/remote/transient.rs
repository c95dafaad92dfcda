//! Recognises the files that programs create and delete by themselves.

/// Whether an editor creates and deletes a file of this name by itself.
pub fn is_transient(name: &[u8]) -> bool {
    const STARTS: [&str; 3] = [".#", ".~lock.", ".goutputstream-"];
    const ENDS: [&str; 4] = ["~", "___jb_old___", "___jb_tmp___", ".kate-swp"];
    // Vim tests a directory with the file `4913`.
    matches!(
        name,
        b"4913"
            | [b'#', .., b'#']
            | [b'.', .., b'.', b's', b'w', b'g'..=b'z']
            | [b'.', .., b'.', b's', b'w', b'p', b'x']
    ) || STARTS.iter().any(|start| name.starts_with(start.as_bytes()))
        || ENDS.iter().any(|end| name.ends_with(end.as_bytes()))
}

/// Whether a program may use this name only while it saves another file. A copy is complete without such a file.
pub fn is_short_lived(name: &[u8]) -> bool {
    const ENDS: [&str; 4] = [".tmp", ".lock", ".part", "-journal"];
    // `sed -i` adds six random letters and digits, which hardly ever look like the end of a word.
    let is_random =
        |rest: &[u8]| rest.iter().all(u8::is_ascii_alphanumeric) && !rest.iter().all(u8::is_ascii_lowercase);
    let is_of_sed = name.strip_prefix(b"sed").is_some_and(|rest| rest.len() == 6 && is_random(rest));
    is_transient(name) || is_of_sed || ENDS.iter().any(|end| name.ends_with(end.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_that_a_person_makes_is_not_transient() {
        for name in [".key.swp", ".key.swx", "4913", "key~", "#key#", ".#key", ".~lock.a.odt#"] {
            assert!(is_transient(name.as_bytes()), "{name}");
        }
        for name in ["key.bak", "key.old", "movie.swf", "#", "4914", ".env"] {
            assert!(!is_transient(name.as_bytes()), "{name}");
        }
        assert_eq!(
            ["sedX4kq1b", "sediments", "sedan.jpg"].map(|name| is_short_lived(name.as_bytes())),
            [true, false, false]
        );
    }
}
