//! Encodes the in-memory state for checkpoints.
//!
//! The dump is hashed, so a version-1 state keeps its format byte for byte. Later states use a format number that
//! version-1 programs refuse.

use super::Live;
use super::authors::SessionAuthors;
use super::burst::Bursts;
use super::courtesy::Courtesy;
use super::displaced::Displaced;
use super::features::Feature;
use super::feed::Watchers;
use super::flush::Flushes;
use super::history::{Cleanup, Gaps, Holds};
use super::relocate::Relocations;
use super::revocation::Revocation;
use super::rights::Access;
use super::unshown::Unshown;
use proto::{NamespaceId, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const FORMAT_V1: u8 = 2;
const FORMAT_V2: u8 = 3;
const FORMAT_V3: u8 = 4;
/// MessagePack's headers for arrays of two and three elements.
const PAIR: u8 = 0x92;
const TRIPLE: u8 = 0x93;

/// In-memory state that machine version 2 adds. It must keep its default value until the version is raised.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LiveV2 {
    pub cleanups: BTreeMap<NamespaceId, Cleanup>,
    pub relocations: Relocations,
    pub watchers: Watchers,
    /// The rights of the sessions that opened after the raise.
    pub access: BTreeMap<SessionId, Access>,
    /// Partition 0: revocations that are not in force everywhere yet.
    pub revocations: Vec<Revocation>,
    #[serde(skip_serializing_if = "Courtesy::is_empty")]
    pub courtesy: Courtesy,
    #[serde(skip_serializing_if = "Displaced::is_empty")]
    pub displaced: Displaced,
    #[serde(skip_serializing_if = "Unshown::is_empty")]
    pub unshown: Unshown,
}

/// The same for machine version 3.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LiveV3 {
    pub authors: SessionAuthors,
    pub holds: Holds,
    pub gaps: Gaps,
    pub bursts: Bursts,
    pub flushes: Flushes,
    /// Cleanups take turns, from this namespace on.
    pub cleanup_turn: NamespaceId,
}

impl Live {
    pub(super) fn dump(&self) -> Vec<u8> {
        let (has_v2, has_v3) =
            (Feature::SecondDumpPart.is_in(self.version), Feature::ThirdDumpPart.is_in(self.version));
        let mut out = match (has_v2, has_v3) {
            (false, _) => vec![FORMAT_V1],
            (true, false) => vec![FORMAT_V2, PAIR],
            (true, true) => vec![FORMAT_V3, TRIPLE],
        };
        rmp_serde::encode::write(&mut out, self).expect("the state has an encoding");
        if has_v2 {
            rmp_serde::encode::write_named(&mut out, &self.v2).expect("the state has an encoding");
        }
        if has_v3 {
            rmp_serde::encode::write_named(&mut out, &self.v3).expect("the state has an encoding");
        }
        out
    }

    pub(super) fn from_dump(dump: &[u8]) -> Result<Live, String> {
        let live = match dump.split_first() {
            Some((&FORMAT_V1, rest)) => rmp_serde::from_slice(rest),
            Some((&FORMAT_V2, rest)) => rmp_serde::from_slice(rest).map(|(live, v2)| Live { v2, ..live }),
            Some((&FORMAT_V3, rest)) => rmp_serde::from_slice(rest).map(|(live, v2, v3)| Live { v2, v3, ..live }),
            Some((version, _)) => return Err(format!("unknown version {version}")),
            None => return Err("it is empty".into()),
        };
        live.map_err(|error| error.to_string())
    }
}
