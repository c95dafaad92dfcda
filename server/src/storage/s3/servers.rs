//! Finds the servers that have a prefix below a bucket URL.

use super::{Bucket, Environment, Location, S3Error, block_on};
use crate::text::unhex;
use object_store::ObjectStore;
use proto::ServerId;
use std::sync::Arc;

impl Location {
    pub fn servers(&self) -> Result<Vec<ServerId>, S3Error> {
        let client = Environment::of_process().builder(self)?.build()?;
        let bucket = Bucket::new(Arc::new(client), self.url.to_string());
        let listing = block_on(bucket.retry_transient(|store| {
            let prefix = self.url.prefix.clone();
            async move { store.list_with_delimiter(Some(&prefix)).await }
        }))?;
        Ok(listing.common_prefixes.iter().filter_map(|path| unhex(path.filename()?).map(ServerId)).collect())
    }
}
