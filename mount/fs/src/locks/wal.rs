//! Keeps a SQLite database in WAL mode on one mount at a time.
//!
//! Its connections share an index by mapping `DATABASE-shm`. Two mounts cannot share memory, so their commits would
//! overwrite each other. Each connection holds a shared lock on byte 128 of that file. This mount refuses the lock
//! while another mount holds it, which needs nothing of that mount or of the server.

use super::{LockCall, Locks};
use crate::error::FsError;
use crate::write::{File, FileHandle};
use kfs_client::WaitLimit;
use proto::message::{LockHolder, LockMode, LockRange, Refusal};
use proto::{Ino, Name};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

const CONNECTION_BYTE: LockRange = LockRange { start: 128, end: 128 };
/// The interval between warnings about one database, because programs retry in a loop.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Checks one SQLite connection at a time, so every other local holder of [`CONNECTION_BYTE`] has passed the check.
#[derive(Default)]
pub struct WalGate(Mutex<LastLogged>);

type LastLogged = Option<(Ino, Instant)>;

impl Locks {
    /// Whether this call registers or looks for a connection to a WAL database.
    pub fn is_wal_connection(&self, ino: Ino, call: &LockCall) -> bool {
        call.range == CONNECTION_BYTE && self.database_of(ino, b"-shm").is_some()
    }

    /// `F_GETLK` that fails if another mount has the database open. SQLite tests the lock first and reports a failed
    /// test at once, whereas it retries a refused lock for 10 s.
    pub async fn test_wal_connection(
        self: &Arc<Self>,
        handle: &FileHandle,
        call: LockCall,
        mode: LockMode,
        timeout: &WaitLimit,
    ) -> Result<Option<LockHolder>, FsError> {
        let mut logged = timeout.wait(self.wal.0.lock()).await?;
        handle.file().locks().wait_idle(timeout).await?;
        let is_open_here = connections(handle.file()) > 0;
        match self.test_lock(handle, call, mode, timeout).await? {
            Some(_) if !is_open_here => Err(self.refuse_connection(handle.ino(), &mut logged)),
            holder => Ok(holder),
        }
    }

    /// Takes SQLite's connection lock, and fails if another mount holds it too. Locking precedes the test, so two
    /// mounts that start together cannot both succeed.
    pub async fn lock_wal_connection(
        self: &Arc<Self>,
        number: u64,
        handle: &Arc<FileHandle>,
        call: LockCall,
        mode: LockMode,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let mut logged = timeout.wait(self.wal.0.lock()).await?;
        let (file, owner) = (handle.file(), call.lock(mode).owner);
        file.locks().wait_idle(timeout).await?;
        // Find the WAL file now, because its name may be evicted by the time of the unlock.
        let wal = self.find_wal(file.ino());
        file.locks().with_owners(|owners| owners.wal = wal.or(owners.wal));
        let is_conversion = file.locks().with_owners(|owners| owners.has(owner, CONNECTION_BYTE));
        self.lock(number, handle, call, mode, false, timeout).await?;
        if mode == LockMode::Exclusive || is_conversion || connections(file) > 1 {
            return Ok(());
        }
        let error = match self.test_lock(handle, call, LockMode::Exclusive, timeout).await {
            Ok(None) => return Ok(()),
            Ok(Some(_)) => self.refuse_connection(handle.ino(), &mut logged),
            Err(error) => error,
        };
        self.release_in_background(file, vec![owner], CONNECTION_BYTE);
        Err(error)
    }

    /// The `-wal` file to flush if this unlock ends a SQLite connection. SQLite closes that file only afterwards, when
    /// another mount may already be reading it.
    pub(super) fn wal_to_flush(&self, unlocked: &File, range: LockRange) -> Option<Arc<File>> {
        let wal = unlocked.locks().with_owners(|owners| owners.wal).filter(|_| range.overlaps(CONNECTION_BYTE))?;
        self.writer.files().get(wal)
    }

    fn find_wal(&self, index: Ino) -> Option<Ino> {
        let database = self.database_of(index, b"-shm")?;
        let open = self.writer.files().all().into_iter().map(|file| file.ino());
        // A deleted log of the same name may still be open, and usually has a lower number.
        open.filter(|ino| self.database_of(*ino, b"-wal").as_ref() == Some(&database)).max()
    }

    fn database_of(&self, ino: Ino, suffix: &[u8]) -> Option<(Ino, Name)> {
        let (dir, name) = self.context.client().names().get(ino)?;
        Some((dir, Name::new(name.as_bytes().strip_suffix(suffix)?).ok()?))
    }

    fn refuse_connection(&self, ino: Ino, logged: &mut LastLogged) -> FsError {
        if logged.is_none_or(|(last, when)| last != ino || when.elapsed() >= LOG_INTERVAL)
            && let Some((_, name)) = self.database_of(ino, b"-shm")
        {
            *logged = Some((ino, Instant::now()));
            tracing::warn!(
                "refused to open the SQLite database {name:?}: another mount has it open in WAL mode, which needs \
                 shared memory; close it there, or switch it to `PRAGMA journal_mode=DELETE`"
            );
        }
        FsError::refused(Refusal::NoLocks)
    }
}

fn connections(file: &File) -> usize {
    file.locks().with_owners(|owners| owners.count_in(CONNECTION_BYTE))
}
