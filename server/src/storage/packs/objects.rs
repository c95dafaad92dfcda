//! Reads and writes pack files, in a directory or in a bucket.

use super::PackError;
use crate::storage::disk::Disk;
use crate::storage::s3::{Bucket, Upload};
use anyhow::Result;
use bytes::Bytes;
use futures_util::future::try_join_all;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{OBJECT_STORE_COALESCE_DEFAULT, ObjectStore, ObjectStoreExt, PutPayload, coalesce_ranges};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

pub(super) enum Objects {
    /// The data directory, or [`Disk::objects`]. Every error is final.
    Direct(Arc<dyn ObjectStore>),
    Bucket(Arc<Bucket>),
}

impl Objects {
    pub fn open(dir: &std::path::Path, disk: &Disk, bucket: Option<Arc<Bucket>>) -> Result<Objects, PackError> {
        if let Some(objects) = bucket.map(Objects::Bucket).or_else(|| disk.objects.clone().map(Objects::Direct)) {
            return Ok(objects);
        }
        let local = LocalFileSystem::new_with_prefix(dir).map_err(|e| PackError::Read {
            pack: 0,
            objects: dir.display().to_string(),
            reason: e.to_string(),
        })?;
        Ok(Objects::Direct(Arc::new(local.with_fsync(true))))
    }

    pub fn bucket(&self) -> Option<&Arc<Bucket>> {
        match self {
            Objects::Direct(_) => None,
            Objects::Bucket(bucket) => Some(bucket),
        }
    }

    pub async fn get(&self, path: &Path) -> Result<Bytes> {
        match self {
            Objects::Direct(store) => Ok(store.get(path).await?.bytes().await?),
            Objects::Bucket(bucket) => Ok(bucket.read(path, None).await?),
        }
    }

    pub async fn get_range(&self, path: &Path, range: Range<u64>) -> Result<Bytes> {
        match self {
            Objects::Direct(store) => Ok(store.get_range(path, range).await?),
            // HTTP has no empty ranges, and the error would be retried.
            Objects::Bucket(_) if range.is_empty() => Ok(Bytes::new()),
            Objects::Bucket(bucket) => Ok(bucket.read(path, Some(range)).await?),
        }
    }

    pub async fn get_ranges(&self, path: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        if let Objects::Direct(store) = self {
            return Ok(store.get_ranges(path, ranges).await?);
        }
        let fetch = |range: Range<u64>| async move {
            let mut content = Vec::from(self.get_range(path, range.clone()).await?);
            // The library would panic when it slices a truncated object. The padding fails the hash check instead.
            content.resize((range.end - range.start) as usize, 0);
            Ok(Bytes::from(content))
        };
        coalesce_ranges(ranges, fetch, OBJECT_STORE_COALESCE_DEFAULT).await
    }

    /// Reads a few ranges in one disk job or with parallel requests, and nothing between them.
    pub async fn get_scattered(&self, path: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        match self {
            Objects::Direct(store) => Ok(store.get_ranges(path, ranges).await?),
            Objects::Bucket(_) => {
                let requests: Vec<_> = ranges.iter().map(|range| self.get_range(path, range.clone())).collect();
                try_join_all(requests).await
            }
        }
    }

    pub async fn put(&self, path: &Path, payload: PutPayload) -> Result<Upload> {
        match self {
            Objects::Direct(store) => Ok(store.put(path, payload).await.map(|_| Upload::Stored)?),
            Objects::Bucket(bucket) => Ok(bucket.offer(path, payload).await?),
        }
    }

    /// A missing object counts as deleted.
    pub async fn delete(&self, path: &Path) -> Result<()> {
        match self {
            Objects::Direct(store) => match store.delete(path).await {
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                result => Ok(result?),
            },
            Objects::Bucket(bucket) => Ok(bucket.delete(path).await?),
        }
    }
}

impl fmt::Display for Objects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Objects::Direct(store) => write!(f, "{store}"),
            Objects::Bucket(bucket) => write!(f, "{bucket}"),
        }
    }
}
