//! How many deletions need the user's decision, in a synced folder and in a mirror.

/// Up to this many files may be more than half of the folder.
pub const FEW_FILES: u64 = 10;
const MAX_FILES: u64 = 1000;

/// Whether deleting `files` of `total` at once needs a decision.
pub fn is_mass_deletion(files: u64, total: u64) -> bool {
    is_many(files, total) || files > 1 && files >= total
}

/// Like [`is_mass_deletion`], but a small folder may lose all its files.
pub fn is_many(files: u64, total: u64) -> bool {
    files > MAX_FILES || files > FEW_FILES && 2 * files > total
}
