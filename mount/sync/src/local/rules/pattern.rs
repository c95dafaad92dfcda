//! Parses the lines of ignore files, and matches paths against them.

use super::{RuleKind, Syntax};
use gix_ignore::glob::pattern::Case;
use gix_ignore::glob::{Pattern, wildmatch};
use kfs_engines::error::{Result, ensure};
use unicode_normalization::UnicodeNormalization;

const UTF_8_BOM: &[u8] = "\u{feff}".as_bytes();
/// The most patterns that the braces of one line may stand for.
const MAX_EXPANSIONS: usize = 4096;

/// A pattern is repeated in each other spelling that it matches.
pub fn parse(text: &[u8], kind: RuleKind, syntax: Syntax) -> Result<Vec<Pattern>> {
    let is_own = kind == RuleKind::Kfsignore;
    // A power cut leaves a run of zeros. Git's files have single ones where a program on Windows has appended UTF-16.
    let damage: &[u8] = if is_own { &[0] } else { &[0; 3] };
    let mut patterns = Vec::new();
    for (number, line) in (1..).zip(lines(text)) {
        ensure!(
            !line.windows(damage.len()).any(|bytes| bytes == damage),
            "line {number} has a NUL byte, so the file is damaged; restore or rewrite it"
        );
        let mut spellings = vec![line.to_vec()];
        if is_own && syntax == Syntax::GitAndBraces && !line.starts_with(b"#") {
            spellings = expand_braces(line);
            ensure!(spellings.len() <= MAX_EXPANSIONS, "line {number} has too many alternatives in braces; split it");
        }
        // Unlike git, kfs ignores any white space at the end of a line.
        let trimmed = |line: &Vec<u8>| {
            Some(str::from_utf8(line).ok()?.trim_end().as_bytes().to_vec()).filter(|it| is_own && it != line)
        };
        spellings.extend(Vec::from_iter(spellings.iter().filter_map(trimmed)));
        for spelling in spellings {
            patterns.extend(parse_line(&spelling));
            patterns.extend(composed(&spelling).filter(|_| is_own).and_then(|line| parse_line(&line)));
        }
    }
    Ok(patterns)
}

/// As in git, a CR that precedes no LF belongs to its line.
pub fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.strip_prefix(UTF_8_BOM).unwrap_or(text).split(|byte| *byte == b'\n')
}

/// `None` for a comment or an empty line.
pub fn parse_line(line: &[u8]) -> Option<Pattern> {
    // Git stops at a NUL byte. The first newline keeps gix from dropping a byte order mark that git would keep.
    let line = line.split(|byte| *byte == 0).next()?;
    gix_ignore::parse(&[b"\n", line, b"\n"].concat(), false).next().map(|(pattern, ..)| pattern)
}

pub fn matches(pattern: &Pattern, path: &[u8], is_dir: bool, case: Case) -> bool {
    let name_start = path.iter().rposition(|byte| *byte == b'/').map(|slash| slash + 1);
    let mode = wildmatch::Mode::NO_MATCH_SLASH_LITERAL;
    pattern.matches_repo_relative_path(path.into(), name_start, Some(is_dir), case, mode)
}

/// The text in Unicode's NFC, if that differs. Names from macOS are often in NFD, while typed text is not.
pub fn composed(bytes: &[u8]) -> Option<Vec<u8>> {
    let text = str::from_utf8(bytes).ok().filter(|text| !text.is_ascii())?;
    Some(String::from_iter(text.nfc()).into_bytes()).filter(|composed| composed != bytes)
}

/// The line and all that its braces stand for. It stops once there are too many.
fn expand_braces(line: &[u8]) -> Vec<Vec<u8>> {
    let mut lines = vec![line.to_vec()];
    let mut next = 0;
    while let Some(line) = lines.get(next).filter(|_| lines.len() <= MAX_EXPANSIONS).cloned() {
        next += 1;
        // The last opening brace is an innermost one.
        let is_opening = |at: &usize| line[*at] == b'{' && !line[..*at].ends_with(b"\\");
        let Some(open) = (0..line.len()).rfind(is_opening) else { continue };
        let Some(close) = (open..line.len()).find(|at| line[*at] == b'}') else { continue };
        let alternatives = line[open + 1..close].split(|byte| *byte == b',').filter(|it| !it.is_empty());
        lines.extend(alternatives.map(|middle| [&line[..open], middle, &line[close + 1..]].concat()));
    }
    lines
}
