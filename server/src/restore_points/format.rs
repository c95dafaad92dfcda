//! How a restore point is stored below its server's prefix.
//!
//! ```text
//! points/NUMBER-TIME.N          part N: encrypted MessagePack items
//! points/NUMBER-TIME.manifest   a format byte, the point's key encrypted to the recovery key, the encrypted manifest
//! points/NUMBER-TIME.damaged    the same, for a point that lacks some content
//! ```
//! Each point has a random key. The encryption authenticates each object's name, so objects cannot be swapped.

use crate::backup::TIME_IN_NAMES;
use crate::storage::packs::export::Exported;
use crate::storage::s3::{Bucket, block_on};
use crate::storage::store::Checkpoint;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use jiff::Timestamp;
use object_store::path::Path;
use proto::keys::{KeyPair, NamespaceKey, PublicKey};
use proto::seal::{Key, open_blob, open_blob_of, seal_blob, seal_blob_of};
use proto::{Epoch, NamespaceId, ServerId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use zeroize::ZeroizeOnDrop;

const FORMAT: u8 = 1;
/// The directory of the points. Its name sorts after the packs, so that a listing can skip the packs.
const DIRECTORY: &str = "points";
const MANIFEST: &str = "manifest";
const DAMAGED_MANIFEST: &str = "damaged";
const PURPOSE: &str = "kfs restore point v1";
const PART_BYTES: usize = if cfg!(test) { 100 } else { 8 << 20 };
/// A point's key is encrypted like a namespace key, with a namespace and key generation that never occur.
const KEY_NAMESPACE: NamespaceId = NamespaceId(u32::MAX);
const KEY_EPOCH: u32 = u32::MAX;
const WRAPPED_KEY_BYTES: usize = 80;

/// Identifies one of a server's restore points. Their numbers rise even if the clock is set back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PointId {
    pub number: u64,
    pub unix_s: u64,
    /// The point lacks content. The manifest's name records this, because the server cannot decrypt its points.
    pub is_damaged: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Item {
    Row {
        key: Bytes,
        value: Bytes,
    },
    /// Ends a partition. Partitions come in order.
    Checkpoint(Checkpoint),
    Ingested {
        partition: u32,
        epoch: Epoch,
        next_offset: u64,
        last: Option<[u8; 32]>,
    },
    Content(Exported),
}

#[derive(Serialize, Deserialize, ZeroizeOnDrop)]
pub(super) struct Manifest {
    pub parts: u32,
    /// The size of the content.
    pub bytes: u64,
    /// The text of `cluster.key`.
    #[serde(with = "serde_bytes")]
    pub key_file: Vec<u8>,
}

impl PointId {
    pub fn time(self) -> Timestamp {
        Timestamp::from_second(self.unix_s as i64).unwrap_or_default()
    }

    /// The point's name in `--list` and `--point`.
    pub fn name(self, server: ServerId) -> String {
        format!("{}-{:.8}", self.time().strftime(TIME_IN_NAMES), server.to_string())
    }

    pub fn manifest(self) -> Path {
        self.object(if self.is_damaged { DAMAGED_MANIFEST } else { MANIFEST })
    }

    fn object(self, suffix: impl std::fmt::Display) -> Path {
        format!("{DIRECTORY}/{:010}-{}.{suffix}", self.number, self.unix_s).into()
    }

    fn of(path: &Path) -> Option<PointId> {
        let (stem, suffix) = path.as_ref().strip_prefix(DIRECTORY)?.strip_prefix('/')?.split_once('.')?;
        let (number, time) = stem.split_once('-')?;
        Some(PointId {
            number: number.parse().ok()?,
            unix_s: time.parse().ok()?,
            is_damaged: suffix == DAMAGED_MANIFEST,
        })
    }
}

#[derive(Default)]
pub(super) struct Listing {
    /// The finished points, oldest first.
    pub points: Vec<PointId>,
    pub parts: Vec<(PointId, Path)>,
}

impl Listing {
    pub fn read(bucket: &Bucket) -> Result<Listing> {
        let mut listing = Listing::default();
        for path in block_on(bucket.list(Some(DIRECTORY[..1].into())))? {
            match PointId::of(&path) {
                Some(point) if path == point.manifest() => listing.points.push(point),
                Some(point) => listing.parts.push((point, path)),
                None => {}
            }
        }
        listing.points.sort();
        Ok(listing)
    }
}

pub(super) struct PointWriter<'a> {
    bucket: &'a Bucket,
    id: PointId,
    key: Key,
    wrapped_key: Vec<u8>,
    part: Vec<u8>,
    parts: u32,
    bytes: u64,
}

impl<'a> PointWriter<'a> {
    pub fn new(bucket: &'a Bucket, id: PointId, recovery: &PublicKey) -> Result<PointWriter<'a>> {
        let secret = NamespaceKey::generate(KEY_EPOCH);
        let wrapped_key = secret.seal_to(recovery, KEY_NAMESPACE)?;
        Ok(PointWriter { bucket, id, key: object_key(&secret), wrapped_key, part: Vec::new(), parts: 0, bytes: 0 })
    }

    pub fn id(&self) -> PointId {
        self.id
    }

    pub fn add(&mut self, item: &Item) -> Result<()> {
        if let Item::Content(content) = item {
            self.bytes += content.chunks().iter().map(|chunk| u64::from(chunk.bytes)).sum::<u64>();
        }
        rmp_serde::encode::write(&mut self.part, item)?;
        if self.part.len() >= PART_BYTES { self.write_part() } else { Ok(()) }
    }

    pub fn finish(mut self, key_file: &[u8], is_damaged: bool) -> Result<()> {
        self.write_part()?;
        let path = PointId { is_damaged, ..self.id }.manifest();
        let manifest = Manifest { parts: self.parts, bytes: self.bytes, key_file: key_file.to_vec() };
        let encrypted = seal_blob_of(&self.key, PURPOSE, path.as_ref().as_bytes(), &manifest)?;
        self.upload(&path, [&[FORMAT][..], &self.wrapped_key, &encrypted].concat())
    }

    fn write_part(&mut self) -> Result<()> {
        let path = self.id.object(self.parts);
        self.upload(&path, seal_blob(&self.key, PURPOSE, path.as_ref().as_bytes(), &self.part))?;
        self.part.clear();
        self.parts += 1;
        Ok(())
    }

    fn upload(&self, path: &Path, content: Vec<u8>) -> Result<()> {
        block_on(self.bucket.create(path, content.into())).with_context(|| format!("cannot write {path}"))
    }
}

pub(super) struct PointReader {
    pub bucket: Arc<Bucket>,
    pub id: PointId,
    pub manifest: Manifest,
    key: Key,
}

impl PointReader {
    /// `None` if the recovery key does not decrypt the manifest.
    pub fn open(bucket: &Arc<Bucket>, id: PointId, recovery: &KeyPair) -> Result<Option<PointReader>> {
        let path = id.manifest();
        let stored = download(bucket, &path)?;
        let Some((&format, rest)) = stored.split_first() else { return Ok(None) };
        ensure!(format <= FORMAT, "{path} has format {format}, but this kfs-server supports {FORMAT}; upgrade it");
        Ok(rest.split_at_checked(WRAPPED_KEY_BYTES).and_then(|(wrapped_key, encrypted)| {
            let key = object_key(&recovery.open_namespace_key(KEY_NAMESPACE, KEY_EPOCH, wrapped_key).ok()?);
            let manifest = open_blob_of(&key, PURPOSE, path.as_ref().as_bytes(), encrypted).ok()?;
            Some(PointReader { bucket: bucket.clone(), id, manifest, key })
        }))
    }

    pub fn part(&self, number: u32) -> Result<Vec<Item>> {
        let path = self.id.object(number);
        let plain = open_blob(&self.key, PURPOSE, path.as_ref().as_bytes(), &download(&self.bucket, &path)?);
        let plain = plain.ok().with_context(|| format!("{path} is damaged; choose another point with --point"))?;
        let (mut rest, mut items) = (plain.as_slice(), Vec::new());
        while !rest.is_empty() {
            items.push(proto::msgpack::take(&mut rest).with_context(|| format!("cannot decode {path}"))?);
        }
        Ok(items)
    }
}

fn object_key(secret: &NamespaceKey) -> Key {
    secret.journal_key(PURPOSE)
}

fn download(bucket: &Bucket, path: &Path) -> Result<Bytes> {
    block_on(bucket.read(path, None)).with_context(|| format!("cannot read {bucket}/{path}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use object_store::ObjectStoreExt;
    use object_store::memory::InMemory;

    #[test]
    fn a_point_needs_its_manifest_its_recovery_key_and_its_own_parts() {
        let (store, recovery) = (Arc::new(InMemory::new()), KeyPair::generate());
        let (bucket, id) = (
            Arc::new(Bucket::new(store.clone(), "bucket".into())),
            PointId { number: 7, unix_s: 9, is_damaged: false },
        );
        let mut writer = PointWriter::new(&bucket, id, &recovery.public()).unwrap();
        (0..50_u8).for_each(|n| writer.add(&Item::Row { key: vec![n].into(), value: "secret".into() }).unwrap());
        assert!(Listing::read(&bucket).unwrap().points.is_empty());
        writer.finish(b"secret", false).unwrap();
        assert_eq!(Listing::read(&bucket).unwrap().points, [id]);
        for path in block_on(bucket.list(None)).unwrap() {
            assert!(!download(&bucket, &path).unwrap().windows(6).any(|text| text == b"secret"), "{path}");
        }

        assert!(PointReader::open(&bucket, id, &KeyPair::generate()).unwrap().is_none());
        let reader = PointReader::open(&bucket, id, &recovery).unwrap().unwrap();
        let items = (0..reader.manifest.parts).flat_map(|part| reader.part(part).unwrap());
        assert!(items.map(|item| if let Item::Row { key, .. } = item { key[0] } else { u8::MAX }).eq(0..50_u8));
        block_on(store.copy(&id.object(0), &id.object(1))).unwrap();
        assert!(reader.part(1).is_err_and(|error| error.to_string().contains("is damaged")));
    }
}
