//! Records each device's destructive actions, in the partition where they happen. All of its state is in rows.
//!
//! No request removes an entry, and no action displaces one. Each device has one list per kind of action, and a full
//! list counts what it cannot hold. Entries expire by log time, which no client can advance.

use super::features::Feature;
use super::kv::Kv;
use super::notice::Caller;
use super::rows::{Key, ShareRow, Transaction, decode, prefix_end, table};
use proto::login::CredentialId;
use proto::message::{ActionKind, DeviceAction, UserName};
use proto::{LogTime, NamespaceId, Time};

pub(super) const MAX_PER_KIND: usize = 64;
const LIFETIME_MS: u64 = 90 * 24 * 3_600_000;
/// The most lists per user: twice what a user's devices can fill. Only a password login can add devices, and so exceed
/// it.
const MAX_LISTS_PER_USER: usize = 4096;

/// One device's actions of one kind, oldest first, each with its expiry time.
type List = Vec<(LogTime, DeviceAction)>;

/// Records a device's action. Does nothing for a login with the password.
pub fn record(txn: &mut Transaction, by: &Caller, share: Option<&ShareRow>, kind: ActionKind) {
    let Some(key) = list_key(by, &kind).filter(|_| txn.ctx.has(Feature::DeviceActions)) else { return };
    let mut list = unexpired(txn, &key);
    if list.is_empty() {
        evict_lists(txn, by.home);
    }
    let (time, expiry) = (txn.ctx.append_ms.map_or(txn.ctx.time, Time::from_millis), txn.ctx.now.plus_ms(LIFETIME_MS));
    let (action, is_full) =
        (DeviceAction::new(time, share.map(|share| share.path().into()), kind), list.len() >= MAX_PER_KIND);
    match list.last_mut() {
        // Merge repeated actions: clients resend requests, and one purge takes many requests.
        Some((until, last)) if (&last.share, &last.kind) == (&action.share, &action.kind) => {
            (*until, last.time) = (expiry, time)
        }
        Some((until, last)) if is_full => (*until, last.unlisted) = (expiry, last.unlisted + 1),
        _ => list.push((expiry, action)),
    }
    txn.rows.put(&key, &list);
}

/// Whether [`record`] would only count this action.
pub fn is_full(txn: &mut Transaction, by: &Caller, kind: &ActionKind) -> bool {
    list_key(by, kind).is_some_and(|key| unexpired(txn, &key).len() >= MAX_PER_KIND)
}

/// The recorded actions of a device, which can include expired entries.
pub fn actions_of_device(kv: &mut dyn Kv, home: NamespaceId, device: &str) -> Vec<DeviceAction> {
    let (prefix, mut actions) = (device_prefix(home, device).done(), Vec::new());
    kv.scan(&prefix, &prefix_end(&prefix), &mut |_, list| {
        actions.extend(decode::<List>(list).into_iter().map(|(_, action)| action));
        true
    });
    actions
}

pub fn forget_user(txn: &mut Transaction, home: NamespaceId) {
    lists(txn, home).iter().for_each(|(_, key)| txn.rows.delete(key));
}

fn unexpired(txn: &mut Transaction, key: &[u8]) -> List {
    let mut list: List = txn.rows.get(key).unwrap_or_default();
    list.retain(|(expiry, _)| txn.ctx.now < *expiry);
    list
}

fn evict_lists(txn: &mut Transaction, home: NamespaceId) {
    let mut lists = lists(txn, home);
    lists.sort();
    let expired = lists.partition_point(|(expiry, _)| *expiry <= txn.ctx.now);
    let excess = (lists.len() + 1).saturating_sub(MAX_LISTS_PER_USER);
    lists.iter().take(expired.max(excess)).for_each(|(_, key)| txn.rows.delete(key));
}

/// The last expiry and the key of each of a user's lists.
fn lists(txn: &mut Transaction, home: NamespaceId) -> Vec<(LogTime, Vec<u8>)> {
    let (prefix, mut lists) = (user_prefix(home).done(), Vec::new());
    txn.rows.scan(&prefix, &prefix_end(&prefix), &mut |key, list| {
        lists.extend(decode::<List>(list).last().map(|(expiry, _)| (*expiry, key.to_vec())));
        true
    });
    lists
}

fn list_key(by: &Caller, kind: &ActionKind) -> Option<Vec<u8>> {
    let Some(CredentialId::Device(device)) = &by.credential else { return None };
    let number = match kind {
        ActionKind::DeletedSnapshot { .. } => 1,
        ActionKind::ShortenedRetention { .. } => 2,
        ActionKind::PurgedHistory => 3,
        ActionKind::ChangedMember { .. } => 4,
        ActionKind::TransferredShare { .. } => 5,
        ActionKind::LeftShare { .. } => 6,
        ActionKind::DeletedShare => 7,
        ActionKind::RevokedDevice { .. } => 8,
    };
    Some(device_prefix(by.home, device).bytes(&[number]).done())
}

/// Truncates a device name, because version 1 accepted any length.
pub fn shortened(device: &str) -> &str {
    &device[..device.floor_char_boundary(UserName::MAX_BYTES)]
}

fn device_prefix(home: NamespaceId, device: &str) -> Key {
    user_prefix(home).bytes(blake3::hash(device.as_bytes()).as_bytes())
}

fn user_prefix(home: NamespaceId) -> Key {
    Key::new(table::DEVICE_ACTIONS).u32(home.0)
}
