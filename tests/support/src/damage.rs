//! Seeded damage to stored files, for tests. `KFS_DAMAGE_SEED` selects other cases than the fixed ones.
//!
//! After any damage, a reader must give the right result, or an error that names the file and the remedy.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

const SECTOR_BYTES: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    FlipBit { offset: usize, bit: u8 },
    ZeroSector { offset: usize },
    Truncate { length: usize },
    Empty,
}

impl Damage {
    /// The empty file, a zeroed first and last sector, and up to `rounds` cases of each other kind.
    pub fn cases(file_bytes: usize, rounds: usize) -> Vec<Damage> {
        let seed: u64 = std::env::var("KFS_DAMAGE_SEED").map_or(0, |text| text.parse().expect("a whole number"));
        let mut stream = blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof();
        let mut below = |bound: usize| {
            let mut bytes = [0; 8];
            stream.fill(&mut bytes);
            (u64::from_le_bytes(bytes) % bound as u64) as usize
        };
        let zero = |offset: usize| Damage::ZeroSector { offset: offset - offset % SECTOR_BYTES };
        let seeded = (0..rounds).flat_map(|_| {
            let flip = Damage::FlipBit { offset: below(file_bytes), bit: below(8) as u8 };
            [flip, zero(below(file_bytes)), Damage::Truncate { length: below(file_bytes) }]
        });
        let mut cases = Vec::new();
        for damage in [Damage::Empty, zero(0), zero(file_bytes - 1)].into_iter().chain(seeded) {
            if !cases.contains(&damage) {
                cases.push(damage);
            }
        }
        cases
    }

    pub fn applied_to(self, intact: &[u8]) -> Vec<u8> {
        let mut bytes = intact.to_vec();
        match self {
            Damage::FlipBit { offset, bit } => bytes[offset] ^= 1 << bit,
            Damage::ZeroSector { offset } => bytes[offset..intact.len().min(offset + SECTOR_BYTES)].fill(0),
            Damage::Truncate { length } => bytes.truncate(length),
            Damage::Empty => bytes.clear(),
        }
        bytes
    }
}

/// Writes each of [`Damage::cases`] to `path` and calls `check`, which may move the file. Then restores the file.
pub fn for_each(path: &Path, rounds: usize, mut check: impl FnMut(Damage)) {
    let intact = std::fs::read(path).expect("the intact file is readable");
    let cases = Damage::cases(intact.len(), rounds);
    let mut failed = cases.clone();
    failed.retain(|damage| {
        std::fs::write(path, damage.applied_to(&intact)).expect("the file is writable");
        catch_unwind(AssertUnwindSafe(|| check(*damage))).is_err()
    });
    assert!(failed.is_empty(), "{} of {} cases failed for {}: {failed:?}", failed.len(), cases.len(), path.display());
    std::fs::write(path, intact).expect("the file is writable");
}

#[track_caller]
pub fn assert_explains(message: &str, path: &Path, remedy: &str) {
    assert!(message.contains(&*path.to_string_lossy()), "does not name {}: {message}", path.display());
    assert!(message.contains(remedy), "does not advise {remedy:?}: {message}");
}
