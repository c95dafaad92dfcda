//! Splits an account list into its `name:password` rows.

use kfs_base::text::password_warning;

pub(crate) const MAX_BYTES: u64 = 16 << 20;

/// Column titles, in lower case and with letters only.
const NAME_TITLES: [&str; 8] = ["user", "users", "username", "userid", "name", "login", "account", "accountname"];
const PASSWORD_TITLES: [&str; 7] = ["password", "passwords", "passwd", "passphrase", "pass", "pwd", "initialpassword"];

pub(crate) struct Row<'a> {
    pub line: usize,
    pub name: &'a str,
    /// Never trimmed. `None` if the row has no colon.
    pub password: Option<&'a str>,
    is_first: bool,
}

/// The rows that name accounts.
pub(crate) fn rows(text: &str) -> impl Iterator<Item = Row<'_>> {
    all_rows(text).filter(|row| !row.is_header())
}

/// Describes each row that is read differently from how its author may have meant it.
pub(crate) fn warnings(text: &str) -> impl Iterator<Item = String> {
    all_rows(text).filter_map(|row| match row.is_header() {
        true => Some(format!("line {}: skipped as a header row; if it is an account, use `user add`", row.line)),
        false => Some(format!("line {}: the password {}", row.line, password_warning(row.password?.as_bytes())?)),
    })
}

fn all_rows(text: &str) -> impl Iterator<Item = Row<'_>> {
    let has_content = |(_, line): &(usize, &str)| !line.trim().is_empty() && !line.trim_start().starts_with('#');
    (1..).zip(text.lines()).filter(has_content).enumerate().map(|(index, (line, text))| {
        let (name, password) = text.split_once(':').unzip();
        Row { line, name: name.unwrap_or_default().trim(), password, is_first: index == 0 }
    })
}

impl Row<'_> {
    fn is_header(&self) -> bool {
        let [name, password] = [self.name, self.password.unwrap_or_default()]
            .map(|text| text.trim().replace([' ', '_', '-', '"'], "").to_lowercase());
        // Concatenated lists repeat their header, but only the usual one is unmistakable below the first row.
        name == "username" && password == "password"
            || self.is_first && NAME_TITLES.contains(&name.as_str()) && PASSWORD_TITLES.contains(&password.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_are_skipped_and_passwords_keep_their_spaces() {
        let text = "# staff\nLogin: Password\n  ann :one\nbob: two \nusername:password\nuser:pass\n";
        let found: Vec<_> = rows(text).map(|row| (row.line, row.name, row.password)).collect();
        assert_eq!(found, [(3, "ann", Some("one")), (4, "bob", Some(" two ")), (6, "user", Some("pass"))]);
        let warnings: Vec<String> = warnings(text).collect();
        assert_eq!(warnings.len(), 3, "{warnings:?}");
        assert!(warnings[0].starts_with("line 2: skipped") && warnings[1].starts_with("line 4: the password starts"));
    }
}
