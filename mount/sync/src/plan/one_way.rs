//! Replaces the steps that would change a frozen side.

use super::{Fate, Step};
use crate::model::{Item, Side};

/// The step and the fate instead of the two-way ones. Without a step, the sides stay different.
pub(super) fn restrict(item: &Item, step: Step, fate: Fate, below: Fate) -> (Option<Step>, Fate) {
    let Some(frozen) = item.frozen else { return (Some(step), fate) };
    let step = match step {
        // A missing file returns. Otherwise, nothing in a deleted or renamed directory would be updated again.
        Step::Delete(side)
            if side == frozen && (side == Side::Remote || item.reverts) && item.now[side.other()].is_none() =>
        {
            let create = if item.now[side].is_some_and(|node| node.is_dir()) { Step::Mkdir } else { Step::Copy };
            return (Some(create(side.other())), Fate::Stays);
        }
        // The first merge of two modes spares the frozen side.
        Step::Attributes { .. } if !item.has_base() => Some(step),
        step if item.reverts => return revert(item, frozen, step, fate, below),
        Step::Delete(Side::Remote) if frozen == Side::Remote => Some(Step::MoveAside),
        Step::Delete(side) | Step::Mkdir(side) | Step::Copy(side) if side == frozen => None,
        Step::Attributes { mode, mtime } if mode.or(mtime) == Some(frozen) => None,
        Step::Attributes { mode, mtime } => {
            Some(Step::Attributes { mode, mtime: mtime.filter(|side| *side != frozen) })
        }
        step => Some(step),
    };
    (step, fate)
}

/// Makes the other side equal to the frozen one.
fn revert(item: &Item, frozen: Side, step: Step, fate: Fate, below: Fate) -> (Option<Step>, Fate) {
    let changed = frozen.other();
    let is_removable = below == Fate::Gone || item.now[changed].is_some_and(|node| !node.is_dir());
    let clear = if is_removable { Step::Delete(changed) } else { Step::MoveAside };
    let step = match step {
        Step::Copy(_) | Step::Mkdir(_) if item.now[frozen].is_none() => {
            return if is_removable { (Some(clear), Fate::Gone) } else { (None, below) };
        }
        Step::Delete(side) if side == frozen => clear,
        Step::MoveAside => clear,
        Step::Copy(_) | Step::Compare => Step::Copy(changed),
        Step::Attributes { mode, mtime } => {
            Step::Attributes { mode: mode.and(Some(changed)), mtime: mtime.and(Some(changed)) }
        }
        step => step,
    };
    (Some(step), fate)
}
