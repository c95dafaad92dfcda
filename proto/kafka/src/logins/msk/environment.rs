//! The `AWS_*` variables and the profiles in `~/.aws`. Nothing here uses the network.

use std::collections::BTreeMap;
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::path::Path;
use zeroize::Zeroizing;

pub(super) const INSTANCE_ENDPOINT: &str = "AWS_EC2_METADATA_SERVICE_ENDPOINT";
pub(super) const CONTAINER_ENDPOINT: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
pub(super) const CONFIG_FILE: &str = "AWS_CONFIG_FILE";
pub(super) const CREDENTIALS_FILE: &str = "AWS_SHARED_CREDENTIALS_FILE";
const MAX_FILE_BYTES: u64 = 4 << 20;

/// Named settings. An empty value counts as absent.
#[derive(Default)]
pub(super) struct Table(pub BTreeMap<String, String>);

impl Table {
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }
}

pub(super) struct Environment(pub Table);

impl Environment {
    /// Only this function knows the default files and metadata addresses, so tests cannot reach them.
    pub fn of_process() -> Environment {
        let mut variables = BTreeMap::from([(INSTANCE_ENDPOINT.to_owned(), "http://169.254.169.254".to_owned())]);
        if let Some(home) = std::env::home_dir() {
            for (variable, name) in [(CONFIG_FILE, "config"), (CREDENTIALS_FILE, "credentials")] {
                let path = home.join(".aws").join(name);
                // A home directory that systemd hides is no error.
                variables.extend(path.exists().then(|| (variable.to_owned(), path.display().to_string())));
            }
        }
        let all = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        variables.extend(all.filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty()));
        if let Some(path) = variables.remove("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") {
            variables.insert(CONTAINER_ENDPOINT.to_owned(), format!("http://169.254.170.2{path}"));
        }
        Environment(Table(variables))
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name)
    }

    pub fn is_true(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Empty if the profile does not exist. The credentials file overrides the configuration file.
    pub fn profile(&self, name: &str) -> Result<Table, String> {
        let mut profile = Table::default();
        for path in [CONFIG_FILE, CREDENTIALS_FILE].into_iter().filter_map(|variable| self.get(variable)) {
            match kfs_base::text::read_file(Path::new(path), MAX_FILE_BYTES) {
                Ok(text) => add_section(&text, name, &mut profile),
                Err(error) if matches!(error.kind(), NotFound | NotADirectory) => {}
                Err(error) => return Err(format!("cannot read {path}: {error}")),
            }
        }
        Ok(profile)
    }
}

pub(super) fn read_token(path: &str) -> Result<Zeroizing<String>, String> {
    let text = kfs_base::text::read_file(Path::new(path), MAX_FILE_BYTES);
    text.map(|text| Zeroizing::new(text.trim().to_owned())).map_err(|error| format!("cannot read {path}: {error}"))
}

fn add_section(text: &str, name: &str, profile: &mut Table) {
    let (mut is_selected, mut key_indent) = (false, usize::MAX);
    for line in text.lines().filter(|line| !line.trim_start().starts_with(['#', ';'])) {
        let indent = line.len() - line.trim_start().len();
        if let Some((header, _)) = line.trim_start().strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            is_selected = header.trim().strip_prefix("profile ").unwrap_or(header).trim() == name;
            key_indent = usize::MAX;
        } else if let Some((key, value)) = line.split_once('=').filter(|_| is_selected && indent <= key_indent) {
            // Deeper lines are the nested settings of one service.
            key_indent = indent;
            let comment = [" #", " ;", "\t#", "\t;"].into_iter().filter_map(|start| value.find(start)).min();
            profile
                .0
                .insert(key.trim().to_ascii_lowercase(), value[..comment.unwrap_or(value.len())].trim().to_owned());
        }
    }
}
