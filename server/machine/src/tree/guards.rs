//! Refuses a job's change if a path or file is no longer what the job has listed (machine version 9).
//!
//! The checks are ordinary reads. They recall delegations, and so see what a mount has completed locally.

use crate::command::ClientRequest;
use crate::rows::{InodeRow, Transaction, inode_key};
use proto::Ino;
use proto::message::{Guard, Lease, Refusal};
use proto::planted::{Bug, planted};

pub fn check_guards(txn: &mut Transaction, request: &ClientRequest) -> Result<(), Refusal> {
    let Some(assumes) = &request.assumes else { return Ok(()) };
    if planted(Bug::IgnoreGuards) {
        return Ok(());
    }
    assumes.guards.iter().try_for_each(|guard| check(txn, guard))
}

fn check(txn: &mut Transaction, guard: &Guard) -> Result<(), Refusal> {
    let namespace = guard.dir.namespace();
    let is_home = txn.ctx.member_home == Some(namespace) && guard.unchanged.is_none();
    if guard.ino.namespace() != namespace || namespace != txn.ctx.namespace && !is_home {
        return Err(Refusal::NotPermitted);
    }
    // A share that its user has not created can lie in another partition than the home.
    if !txn.rows.exists(Ino::root(namespace)) {
        return Ok(());
    }
    let found = follow(txn, guard);
    let Some(unchanged) = guard.unchanged else {
        if found == Some(guard.ino) {
            return Ok(());
        }
        let inode = txn.rows.get::<InodeRow>(&inode_key(guard.ino));
        let is_elsewhere = inode.is_some_and(|inode| inode.attr.nlink > 0);
        return Err(if is_elsewhere { Refusal::Moved } else { Refusal::Stale });
    };
    let attr = txn.inode(found.ok_or(Refusal::NotFound)?)?.attr;
    txn.results.reads_attr(&attr);
    if attr.ino == guard.ino && unchanged.holds_for(&attr) { Ok(()) } else { Err(Refusal::Conflict) }
}

/// The inode that the guard's names lead to now.
fn follow(txn: &mut Transaction, guard: &Guard) -> Option<Ino> {
    let mut ino = guard.dir;
    for name in &guard.names {
        // A session has nothing to do with the leases of another namespace.
        if ino.namespace() == txn.ctx.namespace {
            txn.results.reads.push(Lease::Dir(ino));
        }
        ino = txn.rows.dirent(ino, name)?.ino;
    }
    Some(ino)
}
