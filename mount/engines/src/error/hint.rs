//! Remedies that only a command can put into words, because they name its flags. The library omits them.

/// Paths and names are escaped for terminals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hint {
    /// Consent to the loss, or else do this.
    Consent {
        alternative: Option<&'static str>,
    },
    /// Consent by running this command.
    ConsentBy(String),
    /// Consent by naming this version.
    ConsentToVersion(String),
    ConsentToDeletions,
    ConsentToOlderFiles,
    ConsentToReplaceShare,
    RaiseDeletionLimit,

    CopyRecursively,
    RemoveRecursively,
    CopyLinkOrTarget,
    UploadLinkTarget,
    WriteIntoSpecialFile,
    KeepExistingFiles,
    ExcludePath,
    UploadWithoutMoving,
    AllowNfsExport,
    /// Later runs have to name the target exactly.
    NameExactTarget,
    ChooseTarget {
        directory: String,
    },

    ReadFixedVersion,
    ChooseVersion,
    ReplaceDirectory,
    /// `source` is `None` if no id selects the restored state.
    FinishOrUndoRestore {
        source: Option<String>,
        undo: String,
    },

    ChooseShareName,
    SeparateShare,
    KeepShareName,
    PassFingerprint {
        user: String,
    },
}
