//! How many deletions need the user's decision, in a synced folder and in a mirror.

/// Up to this many files may be more than half of the folder.
pub const FEW_FILES: u64 = 10;
const MAX_FILES: u64 = 1000;

/// Whether deleting these of `total` files needs a decision, in a change that also adds `new` ones.
pub fn is_mass_deletion(deleted: u64, new: u64, total: u64) -> bool {
    let is_emptied = deleted > 1 && deleted >= total && 2 * new <= deleted;
    // A new file makes up for a deleted one, so that renames and builds with new names need no decision.
    let lost = deleted.saturating_sub(new);
    is_emptied || lost > MAX_FILES || lost > FEW_FILES && 2 * lost > total
}
