//! Rewrites a `.gitignore` line so that the `ignore` crate matches it as git does.
//!
//! The crate expands braces, lets a class match a slash, has no escapes inside a class, and takes only exactly two
//! stars for any number of directories.

use anyhow::{Result, ensure};
use std::collections::BTreeSet;

/// No name contains it. At the start of a class, it keeps `!` and `^` literal.
const FILLER: char = '\0';

/// `None` if the line matches nothing.
pub fn translate(line: &str) -> Result<Option<String>> {
    if line.starts_with('#') {
        return Ok(None);
    }
    let (negation, mut rest) = line.split_at(usize::from(line.starts_with('!')));
    let mut glob = negation.to_owned();
    // The slash that a negated class gets must not anchor the pattern.
    if rest.contains('[') {
        let is_anchored = rest.trim_end_matches(' ').trim_end_matches('/').contains('/');
        glob += if is_anchored { "/" } else { "**/" };
        rest = rest.strip_prefix('/').unwrap_or(rest);
    }
    while let Some(next) = take(&mut rest) {
        match next {
            // The crate drops a backslash before a final slash, even an escaped one.
            '\\' if rest.starts_with('\\') => glob.extend(take(&mut rest).map(|_| r"[\]")),
            '\\' => glob.extend(['\\'].into_iter().chain(take(&mut rest))),
            '{' | '}' => glob.extend(['\\', next]),
            '*' if rest.starts_with("**") => {}
            '[' => match class(&mut rest)? {
                Some(class) => glob += &class,
                None => return Ok(None),
            },
            _ => glob.push(next),
        }
    }
    Ok(Some(glob))
}

/// Translates the text after `[`. `None` if the class is not closed.
fn class(rest: &mut &str) -> Result<Option<String>> {
    let is_negated = rest.starts_with(['!', '^']) && take(rest).is_some();
    let (mut ascii, mut others) = (BTreeSet::new(), String::new());
    while !rest.starts_with(']') || ascii.is_empty() && others.is_empty() {
        if let Some(end) =
            rest.find(']').filter(|end| *end > 2 && rest.starts_with("[:") && rest[..*end].ends_with(':'))
        {
            others += &rest[..=end];
            *rest = &rest[end + 1..];
            continue;
        }
        let Some(first) = take_escaped(rest) else { return Ok(None) };
        let is_range = rest.starts_with('-') && !rest.starts_with("-]") && take(rest).is_some();
        let last = if is_range { take_escaped(rest).unwrap_or(first) } else { first };
        ensure!(first <= last, "the range {first}-{last} is reversed");
        ascii.extend(first..=last.min('\x7f'));
        if !last.is_ascii() {
            others.extend(is_range.then_some([first.max('\x7f'), '-']).into_iter().flatten().chain([last]));
        }
    }
    take(rest);
    ascii.remove(&'/');
    ascii.extend(is_negated.then_some('/'));
    // `]` is literal only at the start, and `-` only at the end.
    let (start, end) = (ascii.take(&']').unwrap_or(FILLER), ascii.take(&'-'));
    let members = String::from_iter(ascii.into_iter().chain(end));
    Ok(Some(format!("[{}{start}{others}{members}]", if is_negated { "!" } else { "" })))
}

fn take_escaped(rest: &mut &str) -> Option<char> {
    take(rest).and_then(|next| if next == '\\' { take(rest) } else { Some(next) })
}

fn take(rest: &mut &str) -> Option<char> {
    let next = rest.chars().next()?;
    *rest = &rest[next.len_utf8()..];
    Some(next)
}
