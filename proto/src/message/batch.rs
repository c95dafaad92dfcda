//! Independent operations that share one request and one reply (machine version 9).

use super::{Assumptions, Extension, Op, Relocate, Upload, View};
use crate::ids::Time;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Up to [`Batch::MAX_ITEMS`] reads, or as many changes. The server checks and executes each like a request of its own.
///
/// → `Each`, without leases. An item that would have to wait gets `Again`. The reply ends early if the work or the
/// reply grows too large, and the remaining items have then had no effect. The payloads of the items follow each other,
/// in the request and in the reply.
///
/// The items are encoded without field names, which would take most of the space.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch(Bytes);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchItem {
    pub op: Op,
    pub extension: Option<Extension>,
    /// `None` repeats the assumptions of the previous item.
    pub assumes: Option<Box<Assumptions>>,
    pub time: Time,
    pub payload_bytes: u32,
}

impl Batch {
    pub const MAX_ITEMS: usize = 64;
    /// The longest page that a batch can list.
    pub const MAX_PAGE: u32 = 128;

    pub fn new(items: &[BatchItem]) -> Batch {
        Batch(rmp_serde::to_vec(items).expect("a batch has an encoding").into())
    }

    /// `None` unless this is a valid batch.
    pub fn items(&self) -> Option<Vec<BatchItem>> {
        let items: Vec<BatchItem> = crate::msgpack::decode(&self.0).ok()?;
        let is_change = items.first()?.op.is_change();
        let fits =
            |item: &BatchItem| item.op.is_change() == is_change && Batch::accepts(&item.op, item.extension.as_ref());
        (items.len() <= Batch::MAX_ITEMS && items.iter().all(fits)).then_some(items)
    }

    /// Whether an operation can be an item.
    pub fn accepts(op: &Op, extension: Option<&Extension>) -> bool {
        match op {
            Op::View(View::Statfs) => matches!(extension, Some(Extension::Path(_))),
            Op::View(View::Scan { limit, .. }) if *limit > Batch::MAX_PAGE => false,
            Op::View(View::Readdir { .. } | View::Walk { .. } | View::Fingerprints { .. }) => false,
            Op::View(_) => matches!(extension, None | Some(Extension::At { cache: false, .. } | Extension::NoRecall)),
            Op::Upload(Upload::Create { .. } | Upload::Setattr { .. } | Upload::Rename { .. }) | Op::Delete(_) => {
                extension.is_none_or(modifies_one_change)
            }
            Op::Upload(_) | Op::Lock(_) | Op::Session(_) => false,
        }
    }
}

fn modifies_one_change(extension: &Extension) -> bool {
    matches!(
        extension,
        Extension::Checked(_)
            | Extension::Content(_)
            | Extension::Continue { .. }
            | Extension::Publish(_)
            | Extension::Restore { .. }
            | Extension::Relocate(Relocate::Copy(_) | Relocate::CopyFile { .. } | Relocate::Discard)
    )
}
