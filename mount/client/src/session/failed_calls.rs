//! The changes that took effect, or may have, although their callers got an error. The log and `kfs status` name them.
//!
//! A home and its shares have one list, which therefore outlasts the session of an idle share.

use kfs_base::mutex::lock;
use proto::NamespaceId;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// Older calls remain only in the log.
const MAX_CALLS: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The server has not replied yet.
    Pending,
    Applied,
    Withdrawn,
    /// The server no longer knows whether it applied the change.
    Unknown,
}

#[derive(Clone)]
pub struct FailedCall {
    number: u64,
    namespace: NamespaceId,
    /// The change in words, with escaped paths.
    description: String,
}

#[derive(Default)]
pub struct FailedCalls(Mutex<Calls>);

#[derive(Default)]
struct Calls {
    count: u64,
    listed: BTreeMap<u64, (FailedCall, Effect)>,
}

impl FailedCalls {
    pub fn add(&self, namespace: NamespaceId, description: String, effect: Effect) -> FailedCall {
        let number = {
            let mut calls = lock(&self.0);
            calls.count += 1;
            calls.count
        };
        let call = FailedCall { number, namespace, description };
        self.update(call.clone(), effect);
        call
    }

    pub fn update(&self, call: FailedCall, effect: Effect) {
        let place = if call.namespace.is_share() { format!(" in share {}", call.namespace.0) } else { String::new() };
        tracing::warn!("a failed call {}{place}", call.describe(effect));
        let listed = &mut lock(&self.0).listed;
        if effect == Effect::Withdrawn {
            listed.remove(&call.number);
        } else {
            listed.insert(call.number, (call, effect));
        }
        if listed.len() > MAX_CALLS {
            listed.pop_first();
        }
    }

    /// Oldest first.
    pub fn of(&self, namespace: NamespaceId) -> Vec<String> {
        let calls = lock(&self.0);
        let own = calls.listed.values().filter(|(call, _)| call.namespace == namespace);
        own.map(|(call, effect)| call.describe(*effect)).collect()
    }
}

impl FailedCall {
    fn describe(&self, effect: Effect) -> String {
        let effect = match effect {
            Effect::Pending => "may still take effect",
            Effect::Applied => "took effect",
            Effect::Withdrawn => "was withdrawn",
            Effect::Unknown => "may have taken effect",
        };
        format!("{effect}: {}", self.description)
    }
}
