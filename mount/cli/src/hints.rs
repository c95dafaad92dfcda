//! Words the engines' hints with the commands' flags.

use kfs_base::consent::ADD_YES;
use kfs_engines::error::Hint;

pub fn append(text: String, hints: &[Hint]) -> String {
    hints.iter().fold(text, |text, hint| format!("{text}; {}", words(hint)))
}

pub fn words(hint: &Hint) -> String {
    match hint {
        Hint::Consent { alternative: None } => ADD_YES.into(),
        Hint::Consent { alternative: Some(alternative) } => format!("{alternative}, or add --yes"),
        Hint::ConsentBy(command) => format!("to confirm that, run `{command}`"),
        Hint::ConsentToVersion(version) => format!("to confirm that, pass --at with the id of version {version}"),
        Hint::ConsentToDeletions => "check the source with --dry-run, then add --yes or --max-delete N".into(),
        Hint::ConsentToOlderFiles => "add --keep-newer to skip them, or --yes to replace them".into(),
        Hint::ConsentToReplaceShare => "choose another name with --name, or add --yes".into(),
        Hint::RaiseDeletionLimit => "list them with --dry-run, or raise --max-delete".into(),

        Hint::CopyRecursively => "-r copies directories".into(),
        Hint::RemoveRecursively => "-r removes directories and their contents".into(),
        Hint::CopyLinkOrTarget => "-L copies its target, and -r the link itself".into(),
        Hint::UploadLinkTarget => "-L uploads what it leads to".into(),
        Hint::WriteIntoSpecialFile => "omit -r to write to it".into(),
        Hint::KeepExistingFiles => "-n keeps existing files".into(),
        Hint::ExcludePath => "fix that path, or skip it with --exclude".into(),
        Hint::UploadWithoutMoving => "upload without --move".into(),
        Hint::AllowNfsExport => {
            "have clients write under an excluded name and rename, then add --allow-nfs-export".into()
        }
        Hint::NameExactTarget => "later runs need -T to update it, and not a copy inside it".into(),
        Hint::ChooseTarget { directory } => format!("add -T for the first, or use -t {directory} for the second"),

        Hint::ReadFixedVersion => "`--at now` reads a version that cannot change".into(),
        Hint::ChooseVersion => "choose a version with --at, such as `--at yesterday`".into(),
        Hint::ReplaceDirectory => "move that away, or use --delete".into(),
        Hint::FinishOrUndoRestore { source, undo } => {
            let retry = source.as_ref().map_or("again".to_owned(), |source| format!("with --at {source}"));
            format!("restore it {retry} to finish, or with --at {undo} to go back")
        }

        Hint::ChooseShareName => "choose a name with --name".into(),
        Hint::SeparateShare => "for a separate share, choose a name with --name".into(),
        Hint::KeepShareName => "omit --name".into(),
        Hint::PassFingerprint { user } => {
            format!("ask {user} for the output of `kfs shares --fingerprint` and pass it with --fingerprint")
        }
    }
}
