//! The cluster key, which only the servers of a cluster hold.

use super::file::{KeyFileError, SecretFile, encode};
use crate::credential::Suite;
use crate::ids::{Epoch, SessionId};
use crate::log::Layout;
use crate::random::Source;
use crate::seal::{Key, derive_key};
use opaque_ke::ServerSetup;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::Path;
use zeroize::Zeroizing;

const FILE: SecretFile = SecretFile {
    title: "kfs cluster key, version 1",
    comments: &[
        "Every server of the cluster needs this file, and nobody else may have it:",
        "whoever has it can pass for a server. It opens no file's content.",
        "Without it, no user of the cluster can ever log in again: keep a copy.",
    ],
};

/// Earlier releases would derive another id from a replaced secret, so they must refuse its file.
const REPLACED_FILE: SecretFile = SecretFile { title: "kfs cluster key, version 2", ..FILE };

/// A cluster's secret and its OPAQUE server setup.
///
/// The use of each derived key is part of the format. Where a key encrypts several kinds of data, a context or purpose
/// string separates them.
#[derive(Clone)]
pub struct ClusterKey {
    secret: Key,
    opaque: ServerSetup<Suite>,
    /// Stored with the key because every server and administrative command needs both, and it never changes.
    layout: Layout,
    /// The id that the cluster's first secret gave, and the number of replacements since.
    replaced: Option<(ClusterId, u32)>,
}

impl ClusterKey {
    /// Generates the key of a new cluster with the standard partition counts.
    pub fn generate() -> ClusterKey {
        ClusterKey::generate_with_layout(Layout::Standard)
    }

    /// The key of a new cluster with the given partition counts.
    pub fn generate_with_layout(layout: Layout) -> ClusterKey {
        ClusterKey { secret: Key::random(), opaque: ServerSetup::new(&mut Source), layout, replaced: None }
    }

    /// The same cluster's key with a new secret. The OPAQUE setup stays, because every credential depends on it.
    pub fn successor(&self) -> ClusterKey {
        let replaced = Some((self.id(), self.generation().saturating_add(1)));
        ClusterKey { secret: Key::random(), replaced, ..self.clone() }
    }

    /// How often the secret has been replaced.
    pub fn generation(&self) -> u32 {
        self.replaced.map_or(0, |(_, generation)| generation)
    }

    /// The cluster's partition counts.
    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// Writes the key file with mode 0600. Fails if the file exists.
    pub fn write(&self, path: &Path) -> Result<(), KeyFileError> {
        let opaque = Zeroizing::new(self.opaque.serialize().to_vec());
        let (secret, opaque, layout) = (encode(self.secret.as_bytes()), encode(&opaque), self.stored_layout());
        let mut fields = vec![("secret", secret.as_str()), ("opaque", opaque.as_str())];
        fields.extend(layout.as_deref().map(|layout| ("layout", layout)));
        let Some((id, generation)) = self.replaced else { return FILE.write(path, &fields) };
        let (id, generation) = (encode(&id.0), generation.to_string());
        fields.extend([("cluster", id.as_str()), ("generation", generation.as_str())]);
        REPLACED_FILE.write(path, &fields)
    }

    /// Reads a key file; refuses one that others can read.
    pub fn read(path: &Path) -> Result<ClusterKey, KeyFileError> {
        let (fields, replaced) = match FILE.read(path) {
            Err(error @ KeyFileError::Format { .. }) => {
                let fields = REPLACED_FILE.read(path).or(Err(error))?;
                let generation = fields.get("generation")?.parse();
                let generation = generation.map_err(|_| fields.malformed("`generation` is not a number".into()))?;
                let id = ClusterId(*fields.array("cluster")?);
                (fields, Some((id, generation)))
            }
            fields => (fields?, None),
        };
        let opaque = ServerSetup::deserialize(&fields.bytes("opaque")?)
            .map_err(|_| fields.malformed("the value of `opaque` is damaged".into()))?;
        let layout = fields.find("layout").map_or(Ok(Layout::Standard), str::parse);
        let layout = layout.map_err(|reason| fields.malformed(reason))?;
        Ok(ClusterKey { secret: Key::from_bytes(*fields.array("secret")?), opaque, layout, replaced })
    }

    /// Identifies the cluster without revealing its secret.
    pub fn id(&self) -> ClusterId {
        if let Some((id, _)) = self.replaced {
            return id;
        }
        // The id covers the layout, so a data directory refuses a key file whose layout was edited.
        let hash = self.derive("kfs 2026-11 cluster id v1", self.stored_layout().unwrap_or_default().as_bytes());
        ClusterId(hash.as_bytes()[..16].try_into().expect("16 bytes"))
    }

    /// Changes with any damage to the key, and reveals nothing of it. The id does not cover the part for logins.
    pub fn checksum(&self) -> [u8; 32] {
        let opaque = Zeroizing::new(self.opaque.serialize().to_vec());
        let checksum = self.derive("kfs 2027-01 cluster key checksum v1", &opaque);
        let Some((id, generation)) = self.replaced else { return *checksum.as_bytes() };
        let rest = format!("{id} {generation} {}", self.layout);
        *checksum.derive("kfs 2027-01 replaced cluster key checksum v1", rest.as_bytes()).as_bytes()
    }

    /// Seals the tickets that open sessions.
    pub fn ticket_key(&self) -> Key {
        self.derive("kfs 2026-11 cluster ticket key v1", &[])
    }

    /// Seals the servers' own records in the log, per epoch.
    pub fn server_key(&self, epoch: Epoch) -> Key {
        self.derive("kfs 2026-11 cluster server key v1", &epoch.0.to_le_bytes())
    }

    /// Seals replies to administrative commands.
    pub fn admin_key(&self) -> Key {
        self.derive("kfs 2026-11 cluster admin key v1", &[])
    }

    /// Seals the server's state between the two steps of a login.
    pub(crate) fn half_state_key(&self) -> Key {
        self.derive("kfs 2026-11 cluster login key v1", &[])
    }

    /// Authenticates the chunk records that a session uploads. The session receives this key at login, and servers
    /// derive it without state. A server that uploads uses its run id as the session.
    pub fn chunk_key(&self, session: SessionId) -> Key {
        self.derive("kfs 2026-11 cluster chunk key v1", &session.0)
    }

    pub(crate) fn opaque(&self) -> &ServerSetup<Suite> {
        &self.opaque
    }

    /// The standard layout is implied, as in key files that predate layouts.
    fn stored_layout(&self) -> Option<String> {
        (self.layout != Layout::Standard).then(|| self.layout.to_string())
    }

    fn derive(&self, context: &'static str, input: &[u8]) -> Key {
        derive_key(context, &[self.secret.as_bytes(), input])
    }
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterKey({})", self.id())
    }
}

/// The public identifier of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterId(#[serde(with = "serde_bytes")] pub [u8; 16]);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}
