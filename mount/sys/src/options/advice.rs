//! Suggests the right spelling of a mistyped option, flag or source.

use super::KNOWN;

const MIN_SIMILARITY: f64 = 0.7;
const SOURCE_FORM: &str = "[USER@]HOST:PORT[/PATH], such as alice@kafka1:9092/docs";

/// For a flag such as `--credential`, which `kfs` takes and `kfs-mount` does not.
pub fn for_flag(flag: &str) -> Option<String> {
    match flag.strip_prefix("--")? {
        "user" | "brokers" => Some(format!("the user and the brokers belong in the source: {SOURCE_FORM}")),
        name => {
            let option = nearest(name)?;
            Some(format!("write it as a mount option: -o {option}{}", if option.ends_with('=') { "VALUE" } else { "" }))
        }
    }
}

pub(super) fn for_option(name: &str) -> String {
    if name == "reconnect" {
        return "remove it, because kfs always reconnects".to_owned();
    }
    let Some(nearest) = nearest(name) else { return "`kfs-mount --help` lists the options".to_owned() };
    let related = KNOWN.split(", ").filter(|option| option.ends_with(&format!("_{nearest}")));
    format!("did you mean `{}`?", Vec::from_iter([nearest].into_iter().chain(related)).join("` or `"))
}

pub(super) fn for_port(source: &str, port: &str) -> String {
    let problem = match port {
        "" if source.contains("://") => "a source has no scheme such as PLAINTEXT://".to_owned(),
        "" => "the port is missing".to_owned(),
        _ => format!("port `{port}` is not a number from 1 to 65535"),
    };
    format!("{problem}; write {SOURCE_FORM}")
}

fn nearest(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_lowercase().replace('-', "_");
    let similarity = |option: &str| strsim::normalized_damerau_levenshtein(&name, option.trim_end_matches('='));
    let best = KNOWN.split(", ").max_by(|one, other| similarity(one).total_cmp(&similarity(other)));
    best.filter(|option| similarity(option) >= MIN_SIMILARITY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_close_option_is_suggested() {
        assert_eq!(for_option("allow-other"), "did you mean `allow_other`?");
        assert_eq!(for_option("credentials"), "did you mean `credential=`?");
        assert!(for_option("reconnect").contains("always reconnects"));
        assert!(for_option("frobnicate").contains("--help"));
    }

    #[test]
    fn flags_lead_to_options_or_the_source() {
        assert!(for_flag("--password-file").unwrap().ends_with("-o password_file=VALUE"));
        assert!(for_flag("--allow-other").unwrap().ends_with("-o allow_other"));
        assert!(for_flag("--user").unwrap().contains("[USER@]"));
        assert_eq!(for_flag("--foregruond"), None);
    }
}
