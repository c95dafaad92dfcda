//! A lock workload: clients increment a counter in a shared file. Each lock holder must see the previous holder's
//! write, and no increment may be lost while its session lives.

use super::history::{Found, Inner, Operation, as_operation};
use super::rng::Rng;
use super::work::{CALLER, OP_TIMEOUT, Work};
use kfs_client::{CallError, WaitLimit};
use kfs_fs::error::FsError;
use kfs_fs::{CreateHow, LockCall, ROOT};
use proto::message::{LockKind, LockMode, LockRange, Refusal};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// The file's name, which no other step uses.
const NAME: &[u8] = b"counter";

/// The longest wait for a lock. Every holder soon releases it, or loses it with its session.
const LOCK_WAIT: Duration = Duration::from_secs(600);

/// One access to the counter under a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Count {
    /// Reads twice under a shared lock instead of incrementing.
    pub looks: bool,
    pub kind: Kind,
    /// The delay between opening the file and requesting the lock.
    pub open_ms: u16,
    pub hold_ms: u16,
    /// Interrupts the wait for the lock after this time.
    pub give_up_ms: Option<u16>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    Range,
    Flock,
}

impl Count {
    /// Draws a random access. A run uses one lock kind, because range locks and flocks do not exclude each other.
    pub fn draw(rng: &mut Rng, kind: Kind) -> Count {
        Count {
            looks: rng.chance(200),
            kind,
            open_ms: 0,
            hold_ms: *rng.pick(&[0, 0, 5, 80, 1500, 12_000]),
            give_up_ms: if rng.chance(150) { Some(rng.range(1, 3000) as u16) } else { None },
        }
    }
}

/// An access to the counter that succeeded from lock to unlock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counted {
    /// The value read, before any increment.
    pub value: u64,
    pub looked: bool,
    /// The program held the lock between the logical times `from` and `to`.
    pub from: u64,
    pub to: u64,
}

impl Work {
    pub async fn count(&self, text: String, count: Count) {
        let operation = self.history.invoked(self.client, text);
        self.history.waits(operation);
        let counted = as_operation(operation, self.counting(count)).await;
        self.history.returned(operation, counted.map_or(Found::Nothing, Found::Counted));
    }

    async fn counting(&self, count: Count) -> Result<Counted, FsError> {
        let (fs, p) = (&self.fs, &WaitLimit::within(OP_TIMEOUT));
        let made = self.kernel.changing(fs.files().create(CALLER, ROOT, NAME, 0o600, CreateHow::default(), p)).await;
        let opened = match made {
            // Like the kernel, repeat the lookup and open the existing file.
            Err(error) if error.is(Refusal::Exists) => {
                fs.files().open(fs.names().lookup(ROOT, NAME, p).await?.ino, false, p).await?
            }
            made => made?.1,
        };
        let kind = if count.kind == Kind::Range { LockKind::OpenFile } else { LockKind::Flock };
        tokio::time::sleep(Duration::from_millis(count.open_ms.into())).await;
        let call = LockCall { owner: opened.handle, kind: Some(kind), pid: 0, range: LockRange::WHOLE };
        let counted = self.count_locked(opened.handle, call, count, p).await;
        let flushed = fs.files().flush(opened.handle, p).await;
        fs.files().release(opened.handle)?;
        flushed?;
        counted
    }

    async fn count_locked(&self, handle: u64, call: LockCall, count: Count, p: &WaitLimit) -> Result<Counted, FsError> {
        let mode = if count.looks { LockMode::Shared } else { LockMode::Exclusive };
        let waits = count.give_up_ms.map_or(LOCK_WAIT, |ms| Duration::from_millis(ms.into()));
        let until = WaitLimit::within(LOCK_WAIT).or(Arc::new(move || Box::pin(tokio::time::sleep(waits))));
        let locked = self.fs.files().lock(handle, call, mode, true, &until).await;
        if count.give_up_ms.is_none()
            && let Err(error) = &locked
            && (matches!(error, FsError::Call(CallError::Interrupted)) || error.is(Refusal::Cancelled))
        {
            self.history.violated(format!("client {} waits for a lock for ever", self.client));
        }
        locked?;
        let from = self.history.moment();
        let value = self.counter(handle, p).await?;
        tokio::time::sleep(Duration::from_millis(count.hold_ms.into())).await;
        let again = if count.looks { self.counter(handle, p).await? } else { value };
        if again != value {
            self.history.violated(format!("under a lock the counter was {value} and then {again}"));
        }
        if !count.looks {
            self.fs.files().write(handle, 0, &(value + 1).to_le_bytes(), p).await?;
        }
        let to = self.history.moment();
        self.fs.files().unlock(handle, call, p).await?;
        Ok(Counted { value, looked: count.looks, from, to })
    }

    async fn counter(&self, handle: u64, p: &WaitLimit) -> Result<u64, FsError> {
        let read = self.fs.files().read(handle, 0, 8, p).await?;
        let mut bytes = [0; 8];
        bytes[..read.len()].copy_from_slice(&read);
        Ok(u64::from_le_bytes(bytes))
    }
}

/// Checks mutual exclusion and that no increment is lost, separately before and after a log loss. An increment
/// interrupted by the end of its session may or may not count.
pub fn check(history: &Inner) -> Result<(), String> {
    check_some(history, |operation| operation.returned < history.log_lost)?;
    check_some(history, |operation| history.is_past_loss(operation.client, operation.invoked))
}

fn check_some(history: &Inner, is_meant: impl Fn(&Operation) -> bool) -> Result<(), String> {
    let counted = history.operations.iter().filter_map(|operation| match &operation.found {
        Found::Counted(counted) if is_meant(operation) => Some((counted, operation)),
        _ => None,
    });
    let mut counted: Vec<_> = counted.collect();
    counted.sort_by_key(|(counted, _)| counted.from);
    for (index, (one, first)) in counted.iter().enumerate() {
        for (other, second) in &counted[index + 1..] {
            let says = |what: &str| {
                Err(format!(
                    "{what}: client {} counted from {} and client {} from {}",
                    first.client, one.value, second.client, other.value
                ))
            };
            let both_look = one.looked && other.looked;
            if other.from < one.to && !both_look {
                return says("two had a lock at once");
            }
            if other.from > one.to && other.value < one.value + u64::from(!one.looked) {
                return says("a count was lost");
            }
        }
    }
    Ok(())
}
