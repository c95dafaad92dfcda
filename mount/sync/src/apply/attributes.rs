//! Copies and merges modes and modification times.

use super::Executor;
use crate::local::modes;
use crate::model::{Base, Item, Node, RelPath, Side};
use kfs_engines::error::Result;
use kfs_engines::job::only_mtime;
use proto::Time;
use proto::message::{AttrChange, View};

impl Executor<'_> {
    /// The base keeps the scanned versions, so that the next scan still notices a concurrent write.
    pub(super) async fn copy_attributes(
        &self,
        path: &RelPath,
        item: &Item,
        mode: Option<Side>,
        mtime: Option<Side>,
    ) -> Result<Base> {
        let scanned = item.both().expect("the planner has seen both sides");
        let content = item.base.as_ref().map(|base| base.content.clone()).unwrap_or_default();
        let mut base = Base { nodes: scanned, content };
        if mode.is_some() && !item.has_base() {
            self.merge_modes(path, item, &mut base).await?;
            return Ok(base);
        }
        for side in Side::BOTH.into_iter().filter(|side| [mode, mtime].contains(&Some(*side))) {
            let source = scanned[side.other()];
            let (mode, mtime) =
                ((mode == Some(side)).then_some(source.mode), (mtime == Some(side)).then_some(source.mtime));
            base.nodes[side] = self.change(path, side, scanned[side], mode, mtime).await?;
        }
        Ok(base)
    }

    /// Settles the mode of two sides that turn out to be equal.
    pub(super) async fn merge_modes(&self, path: &RelPath, item: &Item, base: &mut Base) -> Result<()> {
        let Some(now) = item.both().filter(|now| now.local.mode != now.remote.mode) else { return Ok(()) };
        let (mode, side) = (item.merged_mode(Side::Local, now.local), item.frozen.map_or(Side::Local, Side::other));
        if mode != now[side].mode {
            self.change(path, side, now[side], Some(mode), None).await?;
        }
        if item.frozen.is_none() && mode != now.remote.mode {
            base.nodes.remote.mode = self.change(path, Side::Remote, now.remote, Some(mode), None).await?.mode;
        }
        // What still differs from a frozen side counts as a change, so that no later round widens the mode.
        let recorded = item.frozen.map_or(mode, |frozen| now[frozen].mode);
        base.nodes[side] = Node { mode: recorded, ..base.nodes[side] }.unverified();
        Ok(())
    }

    async fn change(
        &self,
        path: &RelPath,
        side: Side,
        old: Node,
        mode: Option<u32>,
        mtime: Option<Time>,
    ) -> Result<Node> {
        let new = Node { mode: mode.unwrap_or(old.mode), mtime: mtime.unwrap_or(old.mtime), ..old };
        if side == Side::Local {
            let file = self.disk.open(path, old)?;
            mode.map_or(Ok(()), |mode| modes::set(&file, old, mode))?;
            mtime.map_or(Ok(()), |mtime| rustix::fs::futimens(&file, &only_mtime(mtime)))?;
            return Ok(Node { mtime: Node::local(&file.metadata()?).mtime, ..new }.unverified());
        }
        let (namespace, mut change) = (self.remote.of(old.ino()), AttrChange { mtime, ..AttrChange::default() });
        if let Some(mode) = mode {
            namespace.client.requests().catch_up(View::Getattr { ino: old.ino() }).await?;
            change.mode = Some(modes::changed(namespace.stat(path, old.ino()).await?.mode, old, mode));
        }
        namespace.uploader.set_attributes(old.ino(), change).await?;
        Ok(new)
    }
}
