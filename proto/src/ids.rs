//! Newtypes for ids, positions and times, so that an inode number cannot be passed as a request number.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The generation of the log. It increases when the topics are recreated, truncated or rolled back, so that reused
/// offsets stay distinct.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Epoch(pub u32);

/// A position in a partition's log. It orders all changes in a namespace: by epoch, then by offset, then by the index
/// within the record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
pub struct Position {
    pub epoch: Epoch,
    pub partition: u32,
    pub offset: u64,
    /// Orders the effects of one record. The high [`Position::FRAME_BITS`] count its frames from 0, and the low bits
    /// count that frame's effects. Effect 0 is the frame's own request; the queued requests that it unblocks follow.
    pub index: u32,
}

/// Serialised as an array without field names, like [`Time`].
impl Serialize for Position {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.epoch, self.partition, self.offset, self.index).serialize(serializer)
    }
}

impl Position {
    /// The number of bits in `index` that identify the frame.
    pub const FRAME_BITS: u32 = 8;
    const EFFECT_BITS: u32 = u32::BITS - Position::FRAME_BITS;

    /// The position of frame number `frame` in this record.
    pub fn of_frame(self, frame: u8) -> Position {
        Position { index: u32::from(frame) << Position::EFFECT_BITS, ..self }
    }

    /// The position of the first effect of this frame.
    pub fn frame_start(self) -> Position {
        self.of_frame(self.frame())
    }

    /// The position that names the inline content of the frame's change number `change`, counted from 0. Each change
    /// has at most 256 pieces.
    pub fn of_change(self, change: u8) -> Position {
        let frame = self.frame_start();
        Position { index: frame.index + (u32::from(change) << 8), ..frame }
    }

    /// The number of the frame within its record.
    pub fn frame(&self) -> u8 {
        (self.index >> Position::EFFECT_BITS) as u8
    }

    /// The number of the effect within its frame.
    pub fn effect(&self) -> u32 {
        self.index & (u32::MAX >> Position::FRAME_BITS)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}@{}", self.epoch.0, self.partition, self.offset)?;
        if self.frame() > 0 {
            write!(f, "+{}", self.frame())?;
        }
        write!(f, ".{}", self.effect())
    }
}

/// The state machine's clock, in milliseconds. Only tick records advance it, so it is the same on every server and
/// stops while no server runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LogTime(pub u64);

impl LogTime {
    /// Adds `ms` milliseconds, saturating.
    pub fn plus_ms(self, ms: u64) -> LogTime {
        LogTime(self.0.saturating_add(ms))
    }
}

/// A wall-clock time relative to 1970, with nanosecond resolution. `secs` is negative before 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
pub struct Time {
    pub secs: i64,
    /// 0 to 999,999,999.
    pub nanos: u32,
}

/// Serialised without field names to save space: each entry of a listing has three times. No field can be added.
impl Serialize for Time {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.secs, self.nanos).serialize(serializer)
    }
}

impl Time {
    pub fn from_millis(ms: i64) -> Time {
        Time { secs: ms.div_euclid(1000), nanos: (ms.rem_euclid(1000) * 1_000_000) as u32 }
    }

    /// Converts nanoseconds since 1970.
    pub fn from_nanos(nanos: i128) -> Time {
        Time { secs: nanos.div_euclid(1_000_000_000) as i64, nanos: nanos.rem_euclid(1_000_000_000) as u32 }
    }

    /// One nanosecond later.
    pub fn just_after(self) -> Time {
        match self.nanos {
            999_999_999.. => Time { secs: self.secs.saturating_add(1), nanos: 0 },
            nanos => Time { nanos: nanos + 1, ..self },
        }
    }
}

/// Converts a timestamp. A time that the system's type cannot hold becomes 1970.
impl From<Time> for SystemTime {
    fn from(time: Time) -> SystemTime {
        let whole = Duration::from_secs(time.secs.unsigned_abs());
        let base = match time.secs >= 0 {
            true => UNIX_EPOCH.checked_add(whole),
            false => UNIX_EPOCH.checked_sub(whole),
        };
        base.and_then(|base| base.checked_add(Duration::from_nanos(time.nanos.into()))).unwrap_or(UNIX_EPOCH)
    }
}

/// Identifies a user's home or a share. A namespace never changes its partition of the request log. The id is at most
/// [`NamespaceId::MAX`], because it forms the high bits of inode numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NamespaceId(pub u32);

impl NamespaceId {
    pub const MAX: NamespaceId = NamespaceId((1 << (63 - Ino::COUNTER_BITS)) - 1);
    /// Users' home namespaces have the numbers below this one.
    pub const FIRST_SHARE: NamespaceId = NamespaceId(1 << 22);

    pub fn is_share(self) -> bool {
        (NamespaceId::FIRST_SHARE..=NamespaceId::MAX).contains(&self)
    }
}

/// An inode number: unique over all namespaces and never reused. The upper bits
/// are the namespace, the lower ones a counter that starts at 1, the root.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Ino(pub u64);

impl Ino {
    pub const COUNTER_BITS: u32 = 40;

    pub fn new(namespace: NamespaceId, counter: u64) -> Ino {
        #[cfg(feature = "simulation")]
        assert!(counter < 1 << Ino::COUNTER_BITS);
        Ino((u64::from(namespace.0) << Ino::COUNTER_BITS) | counter)
    }

    /// The root directory of a namespace.
    pub fn root(namespace: NamespaceId) -> Ino {
        Ino::new(namespace, 1)
    }

    /// The numbers that a namespace's inodes can have.
    pub fn all_of(namespace: NamespaceId) -> std::ops::RangeInclusive<Ino> {
        Ino::new(namespace, 0)..=Ino::new(namespace, (1 << Ino::COUNTER_BITS) - 1)
    }

    pub fn namespace(self) -> NamespaceId {
        NamespaceId((self.0 >> Ino::COUNTER_BITS) as u32)
    }

    pub fn counter(self) -> u64 {
        self.0 & ((1 << Ino::COUNTER_BITS) - 1)
    }
}

/// A session: the hash of the login's transcript, so it is bound to that login
/// and cannot be chosen.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SessionId(#[serde(with = "serde_bytes")] pub [u8; 16]);

/// Identifies a server for the lifetime of its data directory.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ServerId(#[serde(with = "serde_bytes")] pub [u8; 16]);

/// Identifies a server run: one server process from start to exit. A new run ends the server's previous run.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RunId(#[serde(with = "serde_bytes")] pub [u8; 16]);

macro_rules! hex_id {
    ($($name:ident),*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&hex::encode(self.0))
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{self}")
            }
        }
        impl $name {
            /// Generates a random id.
            pub fn random() -> Self {
                let mut id = [0; 16];
                crate::random::fill(&mut id);
                Self(id)
            }
        }
    )*};
}
hex_id!(SessionId, ServerId, RunId);

impl SessionId {
    /// Ends the id of a home session whose ticket another session has fetched.
    pub const LENT_MARKER: &[u8; 8] = b"borrowed";

    pub fn is_lent(&self) -> bool {
        self.0.ends_with(Self::LENT_MARKER)
    }
}

/// Numbers a session's requests in one partition, from 1 and without gaps. The session's open is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RequestNo(pub u64);

impl RequestNo {
    pub fn next(self) -> RequestNo {
        RequestNo(self.0 + 1)
    }
}

/// Numbers a session's notifications in one partition, from 1 and without gaps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NotificationNo(pub u64);

impl NotificationNo {
    pub fn next(self) -> NotificationNo {
        NotificationNo(self.0 + 1)
    }
}

/// A directory entry's name: 1 to 255 bytes, no `/` and no NUL, not `.` or `..`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "serde_bytes::ByteBuf", into = "serde_bytes::ByteBuf")]
pub struct Name(Vec<u8>);

/// Why some bytes are not a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("a name has at most {} bytes", Name::MAX_BYTES)]
    TooLong,
    #[error("a name must not be empty, `.` or `..`, or contain `/` or NUL")]
    Invalid,
}

impl Name {
    pub const MAX_BYTES: usize = 255;

    pub fn new(bytes: &[u8]) -> Result<Name, NameError> {
        if bytes.len() > Name::MAX_BYTES {
            return Err(NameError::TooLong);
        }
        if bytes.is_empty() || bytes == b"." || bytes == b".." || bytes.iter().any(|b| matches!(b, b'/' | 0)) {
            return Err(NameError::Invalid);
        }
        Ok(Name(bytes.to_vec()))
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl TryFrom<serde_bytes::ByteBuf> for Name {
    type Error = NameError;

    fn try_from(bytes: serde_bytes::ByteBuf) -> Result<Name, NameError> {
        Name::new(&bytes)
    }
}

impl From<Name> for serde_bytes::ByteBuf {
    fn from(name: Name) -> Self {
        serde_bytes::ByteBuf::from(name.0)
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0.escape_ascii())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_are_rejected() {
        for bad in [&b""[..], b".", b"..", b"a/b", b"a\0"] {
            assert_eq!(Name::new(bad), Err(NameError::Invalid));
        }
        assert_eq!(Name::new(&[b'a'; 256]), Err(NameError::TooLong));
        assert!(Name::new(&[0xff; 255]).is_ok());
    }

    #[test]
    fn inode_numbers_carry_their_namespace() {
        let ino = Ino::root(NamespaceId::MAX);
        assert_eq!(ino.namespace(), NamespaceId::MAX);
        assert!(ino.0 < 1 << 63);
    }
}
