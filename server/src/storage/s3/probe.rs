//! Tries each kind of request that a server needs, for `init` and `doctor`.

use super::{Bucket, S3Error, Store, create};
use object_store::path::Path;
use object_store::{Error, GetOptions, PutMode, PutPayload};

pub(crate) const VERSIONED: &str = "is versioned, so deleting files frees no space";
pub(crate) const FIX_VERSIONED: &str = "suspend versioning, or have a lifecycle rule expire noncurrent versions";
const OVERWRITES: &str = "lets an upload replace an object, so a copy of a data directory can destroy its packs";
const FIX_OVERWRITES: &str = "use a store that honours If-None-Match, or never start a copy of a data directory";

/// The result of a successful probe.
pub(crate) struct Probed {
    pub is_versioned: bool,
    overwrites: bool,
}

impl Probed {
    /// Each problem of the bucket, and its fix.
    pub fn warnings(&self) -> impl Iterator<Item = (&'static str, &'static str)> + use<> {
        let versioned = self.is_versioned.then_some((VERSIONED, FIX_VERSIONED));
        versioned.into_iter().chain(self.overwrites.then_some((OVERWRITES, FIX_OVERWRITES)))
    }
}

impl Bucket {
    /// Uploads, reads, lists and deletes an object of this size.
    pub async fn probe(&self, bytes: usize) -> Result<Probed, S3Error> {
        let (path, payload) =
            (Path::from(format!("probe-{}", std::process::id())), PutPayload::from(vec![0_u8; bytes]));
        let created = self.retry_transient(|store| create(store, path.clone(), payload.clone())).await;
        created.map_err(failed("upload"))?;
        let probed = self.read_back(&path).await;
        let deleted = self.delete(&path).await.map_err(failed("delete"));
        probed.and_then(|probed| deleted.map(|()| probed))
    }

    async fn read_back(&self, path: &Path) -> Result<Probed, S3Error> {
        let read = |store: Store| {
            let path = path.clone();
            async move {
                let options = GetOptions { range: Some((0..1).into()), ..GetOptions::default() };
                Ok(store.get_opts(&path, options).await?.meta.version)
            }
        };
        let version = self.retry_transient(read).await.map_err(failed("read"))?;
        if !self.list(Some("probe".into())).await.map_err(failed("list"))?.contains(path) {
            return Err(S3Error::new("a listing omits a new object; kfs needs a strongly consistent store".into()));
        }
        let overwrites = self.retry_transient(|store| can_overwrite(store, path.clone())).await;
        let overwrites = overwrites.map_err(failed("upload"))?;
        Ok(Probed { is_versioned: version.is_some_and(|version| version != "null"), overwrites })
    }
}

/// Creates an existing object again. Some stores accept `If-None-Match` on uploads, but ignore it.
async fn can_overwrite(store: Store, path: Path) -> Result<bool, Error> {
    match store.put_opts(&path, "x".into(), PutMode::Create.into()).await {
        Err(Error::AlreadyExists { .. }) => Ok(false),
        // The latter means AWS_CONDITIONAL_PUT=disabled.
        Ok(_) | Err(Error::NotImplemented { .. }) => Ok(true),
        Err(error) => Err(error),
    }
}

fn failed(operation: &'static str) -> impl Fn(S3Error) -> S3Error {
    move |error| S3Error { text: format!("cannot {operation} objects: {error}"), ..error }
}
