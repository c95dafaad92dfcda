//! Shell wildcards that count characters, in any locale. fnmatch(3) and globset also let `??` match the bytes of `é`.

use regex::Regex;
use std::str::Chars;

/// A byte that is not UTF-8 counts as the character this far above it, in a plane for private use.
const INVALID_BYTES: u32 = 0x10_0000;

#[derive(Clone, Copy, Default)]
pub struct Syntax {
    /// `{a,b}` has alternatives.
    pub has_braces: bool,
    pub ignores_case: bool,
}

/// Wildcards match slashes and leading dots too.
#[derive(Clone)]
pub struct Wildcard {
    regex: Regex,
    required: Vec<u8>,
}

impl Wildcard {
    /// `None` for an invalid pattern, such as one with a reversed range or an open brace.
    pub fn new(pattern: &[u8], syntax: Syntax) -> Option<Wildcard> {
        let required = if syntax.ignores_case { Vec::new() } else { longest_literal(pattern).to_vec() };
        let pattern = characters(pattern);
        let mut rest = pattern.chars();
        let mut regex = String::from(if syntax.ignores_case { "(?si)^(?:" } else { "(?s)^(?:" });
        let mut open_braces = 0;
        while let Some(next) = rest.next() {
            regex += &match next {
                '*' => ".*".to_owned(),
                '?' => ".".to_owned(),
                '[' => class(&mut rest).unwrap_or_else(|| literal('[')),
                '\\' => literal(rest.next()?),
                '{' if syntax.has_braces => {
                    open_braces += 1;
                    "(?:".to_owned()
                }
                ',' if open_braces > 0 => "|".to_owned(),
                '}' if open_braces > 0 => {
                    open_braces -= 1;
                    ")".to_owned()
                }
                other => literal(other),
            };
        }
        Regex::new(&(regex + ")$")).ok().map(|regex| Wildcard { regex, required })
    }

    /// Bytes that every match contains.
    pub fn required(&self) -> &[u8] {
        &self.required
    }

    pub fn matches(&self, text: &[u8]) -> bool {
        match str::from_utf8(text) {
            Ok(text) => self.regex.is_match(text),
            Err(_) => self.regex.is_match(&characters(text)),
        }
    }
}

/// The longest run of plain ASCII before the first class, brace or escape.
fn longest_literal(pattern: &[u8]) -> &[u8] {
    let simple = pattern.split(|byte| b"[{\\".contains(byte)).next().unwrap_or_default();
    simple.split(|byte| b"*?".contains(byte) || !byte.is_ascii()).max_by_key(|run| run.len()).unwrap_or_default()
}

/// Translates what follows a `[`. Without a closing bracket, it consumes nothing.
fn class(after: &mut Chars) -> Option<String> {
    let negated = after.as_str().strip_prefix(['!', '^']);
    let mut rest = negated.unwrap_or(after.as_str()).chars();
    let mut members = String::new();
    loop {
        if rest.as_str().starts_with("[:")
            && let Some(end) = rest.as_str().find(":]")
        {
            let (named, later) = rest.as_str().split_at(end + 2);
            members += named;
            rest = later.chars();
            continue;
        }
        members += &match rest.next()? {
            ']' if !members.is_empty() => break,
            '-' if !members.is_empty() && !members.ends_with('-') && !rest.as_str().starts_with(']') => "-".to_owned(),
            '\\' => literal(rest.next()?),
            other => literal(other),
        };
    }
    *after = rest;
    Some(format!("[{}{members}]", if negated.is_some() { "^" } else { "" }))
}

fn literal(character: char) -> String {
    character.escape_unicode().to_string()
}

fn characters(bytes: &[u8]) -> String {
    let stand_in = |byte: &u8| char::from_u32(INVALID_BYTES + u32::from(*byte));
    bytes
        .utf8_chunks()
        .flat_map(|chunk| chunk.valid().chars().chain(chunk.invalid().iter().filter_map(stand_in)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &str, text: &str) -> bool {
        let syntax = Syntax { has_braces: true, ignores_case: false };
        Wildcard::new(pattern.as_bytes(), syntax).unwrap().matches(text.as_bytes())
    }

    #[test]
    fn a_wildcard_counts_characters() {
        for pattern in ["?.txt", "[à-ü].txt", "[!a].txt", "{é,x}.*"] {
            assert!(matches(pattern, "é.txt"), "{pattern}");
        }
        assert!(!matches("??.txt", "é.txt"));
        let upper = Wildcard::new("É*".as_bytes(), Syntax { ignores_case: true, ..Syntax::default() }).unwrap();
        assert!(upper.matches("été".as_bytes()));
        let invalid = Wildcard::new(b"\xff?", Syntax::default()).unwrap();
        assert_eq!([b"\xff\xfe", b"\xfe\xfe"].map(|text| invalid.matches(text)), [true, false]);
    }

    #[test]
    fn ascii_patterns_match_as_in_fnmatch() {
        let patterns = [
            "*",
            "a*b",
            "?",
            "[ab]",
            "[!ab]",
            "[^a]",
            "[]a]",
            "[!]]",
            "[a-]",
            "[-a]",
            "[a-c]*",
            "[[:digit:]]",
            "[a",
            "a]",
            r"\*",
            r"[\]]",
            "a.b",
            "(a|b)",
            "{a,b}",
            "[&&a]",
            "[[]",
            "*/b",
        ];
        let texts =
            ["", "a", "b", "c", "]", "[", "-", "1", "*", "&", "[a", "a]", "a.b", "a\nb", "a/b", "(a|b)", "{a,b}"];
        for pattern in patterns {
            let wildcard = Wildcard::new(pattern.as_bytes(), Syntax::default()).unwrap();
            for text in texts {
                let [in_c, text_in_c] = [pattern, text].map(|it| std::ffi::CString::new(it).unwrap());
                // SAFETY: both are C strings that outlive the call.
                let expected = unsafe { libc::fnmatch(in_c.as_ptr(), text_in_c.as_ptr(), 0) == 0 };
                assert_eq!(wildcard.matches(text.as_bytes()), expected, "{pattern} {text:?}");
            }
        }
    }
}
