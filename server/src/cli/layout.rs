//! Chooses the layout for `kfs-server topics`, which may run before a data directory exists.

use crate::storage::data::{DataError, Identity};
use anyhow::bail;
use kfs_config::Config;
use proto::log::Layout;

/// The layout of the configured data directory, else the one from `--layout`, else the standard one.
pub(super) fn for_topics(flag: Option<Layout>, config: &Config) -> anyhow::Result<Layout> {
    let assumed = flag.unwrap_or_default();
    let Some(data) = &config.server.data else { return Ok(assumed) };
    let layout = match Identity::read(data, config.server.key_file.as_deref()) {
        Ok(identity) => identity.cluster_key.layout(),
        Err(DataError::NotInitialised { .. }) => assumed,
        Err(error) => {
            kfs_base::errln!("kfs-server: warning: assuming the {assumed} layout: {error}");
            assumed
        }
    };
    if flag.is_some_and(|flag| flag != layout) {
        bail!("the cluster of {} has the {layout} layout, which cannot change; omit --layout", data.display());
    }
    Ok(layout)
}
