//! Tests the checker: it must find each bug planted in the product code. `cargo sim --plant` searches for seeds.

use crate::side_by_side;
use kfs_sim::{Plan, run_with};
use proto::planted::Bug;
use std::sync::Mutex;

/// If a recorded seed misses its bug, this many other delay seeds and as many other plans are tried.
const BOUND: u64 = 1000;

/// A seed that finds each bug. One extra record shifts all later delays, so after a miss the test alternates between
/// this plan with other delays and the plans of other seeds.
const FOUND_BY: &[(Bug, u64)] = &[
    (Bug::SkipDedup, 0),
    (Bug::ApplyAcrossGap, 13),
    (Bug::FramesShareAPlace, 0),
    (Bug::ChangesUnsettled, 28),
    (Bug::AnswerBeforeConfirmed, 6),
    (Bug::ViewBeforeConfirmed, 1315),
    (Bug::ForgetInodeInvalidation, 1699),
    (Bug::ForgetContentInvalidation, 8),
    (Bug::TellOneHolder, 2),
    (Bug::LeaseTooShort, 2),
    (Bug::RestoreForgetsHolders, 10),
    (Bug::TickByBrokerClock, 20),
    (Bug::ReplacedAppliedNothing, 11),
    (Bug::ReplacedGoesOn, 69),
    (Bug::RenameKeepsName, 0),
    (Bug::LinkDoesNotCount, 39),
    (Bug::DirKeepsTimes, 0),
    (Bug::RemoveFullDirectory, 17),
    (Bug::TruncateKeepsContent, 10),
    (Bug::WriteKeepsExtents, 0),
    (Bug::MergeOverNewer, 110),
    (Bug::CutLosesTail, 2),
    (Bug::CutPartNotCounted, 2),
    (Bug::UnlinkDoesNotCount, 1),
    (Bug::FreeOpenFile, 89),
    (Bug::AppendAtZero, 22),
    (Bug::WriteBeyondQuota, 32),
    (Bug::CreateBeyondQuota, 54),
    (Bug::ReserveNotSpent, 13),
    (Bug::ReserveOutlivesSession, 1671),
    (Bug::SharedBesideExclusive, 8),
    (Bug::LockOutlivesSession, 18),
    (Bug::UnlockWakesNobody, 8),
    (Bug::CancelForgotten, 8),
    (Bug::LockIgnoresDelegation, 5322),
    (Bug::DelegateLocked, 18),
    (Bug::IgnoreDelegations, 2),
    (Bug::DelegateShared, 5),
    (Bug::MadeNotDelegated, 2108),
    (Bug::RecallDoesNotWait, 103),
    (Bug::ForfeitedGoesOn, 2364),
    (Bug::OvertakenApplied, 62),
    (Bug::RemovedAfterRefused, 62),
    (Bug::AgainOvertaken, 62),
    (Bug::CheckpointOffByOne, 2),
    (Bug::ReplayOneTwice, 2),
    (Bug::LostLogUnsaved, 11),
    (Bug::CheckpointKeepsDeleted, 2),
    (Bug::CheckpointLosesRow, 0),
    (Bug::CheckpointInTwoSteps, 39),
    (Bug::FrozenUnseen, 2),
    (Bug::ThawReadsOld, 0),
    (Bug::IngestOffByOne, 3),
    (Bug::TrimIgnoresSlowest, 2),
    (Bug::TrimUningested, 148),
    (Bug::NeverTakesOver, 20),
    (Bug::NeverYields, 58),
    (Bug::TakeoverSaysNothing, 4160),
    (Bug::DeregisterByClock, 2),
    (Bug::VersionTooEarly, 55),
    (Bug::VersionInOnePartition, 43),
    (Bug::SnapshotLosesRow, 3),
    (Bug::SnapshotOffByOne, 3),
    (Bug::SnapshotLosesContent, 47),
    (Bug::CheckpointWithoutPacks, 10),
    (Bug::SweepQuoted, 43),
    (Bug::ServeDamaged, 101),
    (Bug::NeverHeal, 101),
    (Bug::ResendWithoutAsking, 166),
    (Bug::ResendRenumbered, 0),
    (Bug::IgnorePush, 2),
    (Bug::KernelKeepsRecalled, 50),
    (Bug::GrantFromOldAnswer, 25),
    (Bug::ViewOvertakesAll, 1188),
    (Bug::WriteUnreserved, 32),
    (Bug::MakeUnreserved, 95),
    (Bug::JournalForgetsSending, 16),
    (Bug::JournalResendsAll, 16),
    (Bug::LeaseForever, 298),
    (Bug::LateAnswerRevives, 847),
    (Bug::QuotaForgetsWritten, 2035),
    (Bug::SyncedBeforeStored, 0),
    (Bug::AbsentForEver, 2),
    (Bug::AbsentBeyondFingerprints, 23),
    (Bug::DroppedNamesAbsent, 3),
    (Bug::AttributesForEver, 253),
    (Bug::XattrsForEver, 2975),
    (Bug::ContentForEver, 8),
    (Bug::RenameForgetsTarget, 14),
    (Bug::RemovedNotFound, 1),
    (Bug::CloseDoesNotWait, 1),
    (Bug::UnlockDoesNotWait, 8),
    (Bug::OlderWriteWins, 10),
    (Bug::LeaseFromAnswer, 544),
    (Bug::GiveBackKeeps, 74),
    (Bug::ReadMissesWritten, 34),
    (Bug::ReadMissesCut, 74),
    (Bug::WrittenLosesTime, 69),
];

/// Seeds for the delays, where the plan of [`FOUND_BY`] finds its bug only with other delays than its own.
const DELAYS: &[(Bug, u64)] = &[
    (Bug::ForgetInodeInvalidation, 27),
    (Bug::ChangesUnsettled, 4),
    (Bug::ReplacedAppliedNothing, 8),
    (Bug::LockIgnoresDelegation, 15),
    (Bug::LockOutlivesSession, 1),
    (Bug::DelegateLocked, 2),
    (Bug::ForfeitedGoesOn, 1),
    (Bug::MadeNotDelegated, 20),
    (Bug::GrantFromOldAnswer, 2),
    (Bug::KernelKeepsRecalled, 29),
    (Bug::ViewOvertakesAll, 7),
    (Bug::QuotaForgetsWritten, 7),
    (Bug::LateAnswerRevives, 0),
    (Bug::XattrsForEver, 4),
    (Bug::ViewBeforeConfirmed, 4),
    (Bug::RemoveFullDirectory, 0),
    (Bug::RemovedAfterRefused, 0),
    (Bug::CheckpointInTwoSteps, 3),
    (Bug::ServeDamaged, 4),
    (Bug::NeverHeal, 4),
    (Bug::DroppedNamesAbsent, 0),
    (Bug::ReadMissesCut, 3),
    (Bug::GiveBackKeeps, 0),
    (Bug::AnswerBeforeConfirmed, 2),
    (Bug::ReserveOutlivesSession, 1),
    (Bug::OvertakenApplied, 0),
    (Bug::AgainOvertaken, 0),
    (Bug::TrimUningested, 0),
    (Bug::RenameForgetsTarget, 0),
    (Bug::RemovedNotFound, 48),
];

#[test]
fn every_planted_bug_is_found() {
    let missed = Mutex::new(Vec::new());
    side_by_side(FOUND_BY.len() as u64, |number| {
        let (bug, seed) = FOUND_BY[number as usize];
        let delays = DELAYS.iter().find(|(of, _)| *of == bug).map_or(seed, |(_, delays)| *delays);
        let found_by = Plan { seed: delays, ..Plan::to_find(bug, seed) };
        let others = (0..BOUND).flat_map(|seed| [Plan { seed, ..found_by.clone() }, Plan::to_find(bug, seed)]);
        let mut plans = std::iter::once(found_by.clone()).chain(others);
        // A plan that also fails without the bug does not count.
        let fails = |plan: &Plan, bug| run_with(plan, false, bug).violation.is_some();
        match plans.position(|plan| fails(&plan, Some(bug)) && !fails(&plan, None)) {
            None => missed.lock().expect("nobody panics here").push(bug),
            Some(0) => {}
            Some(tries) => {
                let table = if tries % 2 == 1 { "DELAYS" } else { "FOUND_BY" };
                println!("{bug:?} took {tries} more runs; record the seed {} in {table}", (tries - 1) / 2);
            }
        }
    });
    let missed = missed.into_inner().expect("nobody panics here");
    assert!(missed.is_empty(), "not found within {BOUND} seeds: {missed:?}");
}
