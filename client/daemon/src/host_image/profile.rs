//! The access profile: which blocks of this machine's system the nodes of one cluster have asked for, in that
//! order. The next node is told, and need not spend a round trip on each file.
//!
//! It is a cache. What is damaged counts as empty, and of two that add to it in the same moment one may lose.
//! Left to the node: what is fetched when (`towline_images::local::Ahead`).

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use towline_images::Digest;
use towline_images::local::Server;
use towline_proto::limits::PROFILE_BLOCKS_MAX;
use towline_proto::v1::{AccessProfile, AccessedBlock, LocalContentWanted};
use towline_sdk::config::write_private;

/// Between two writes of the file.
const PAUSE: Duration = Duration::from_secs(1);

/// That of one cluster, by the places of one manifest.
#[derive(Debug, Clone)]
pub(super) struct Profile {
    file: PathBuf,
    server: Arc<Server>,
}

impl Profile {
    /// No cluster learns what was read in another.
    pub(super) fn of(cache: &Path, context: &str, server: Arc<Server>) -> Self {
        Self { file: cache.join("profiles").join(Digest::of(context.as_bytes()).hex()), server }
    }

    /// Its blocks, as far as the manifest has them.
    pub(super) async fn blocks(&self) -> Vec<LocalContentWanted> {
        let profile = self.clone();
        spawn_blocking(move || profile.read()).await.unwrap_or_default()
    }

    /// Adds what is asked for, until nobody can ask any more.
    pub(super) async fn record(self, mut asked: mpsc::Receiver<LocalContentWanted>) {
        let mut blocks = Vec::new();
        while asked.recv_many(&mut blocks, PROFILE_BLOCKS_MAX).await > 0 {
            let (profile, blocks) = (self.clone(), std::mem::take(&mut blocks));
            if let Ok(Err(error)) = spawn_blocking(move || profile.add(&blocks)).await {
                tracing::warn!(%error, file = %self.file.display(), "access profile not kept");
            }
            if !asked.is_closed() {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }

    fn read(&self) -> Vec<LocalContentWanted> {
        let bytes = fs::read(&self.file).unwrap_or_default();
        let placed = |AccessedBlock { path, block }| {
            Some(LocalContentWanted { entry: self.server.manifest().find(&path)?, block })
        };
        let blocks = AccessProfile::decode(&*bytes).unwrap_or_default().blocks;
        blocks.into_iter().filter_map(placed).take(PROFILE_BLOCKS_MAX).collect()
    }

    /// What is known keeps its place; the oldest make room.
    fn add(&self, asked: &[LocalContentWanted]) -> io::Result<()> {
        let mut all = self.read();
        let before = all.len();
        let mut known: BTreeSet<_> = all.iter().map(|it| (it.entry, it.block)).collect();
        // A node may ask for anything, and entry 0 stands for the manifest.
        let of_files = asked.iter().filter(|it| it.entry != 0 && self.server.block_len(**it) > 0);
        all.extend(of_files.filter(|it| known.insert((it.entry, it.block))));
        if all.len() == before {
            return Ok(());
        }
        let named = |it: &LocalContentWanted| AccessedBlock {
            path: self.server.manifest().path(it.entry),
            block: it.block,
        };
        let newest = &all[all.len().saturating_sub(PROFILE_BLOCKS_MAX)..];
        let profile = AccessProfile { blocks: newest.iter().map(named).collect() };
        write_private(&self.file, &profile.encode_to_vec())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use towline_images::local;

    use super::*;

    fn system(folder: &Path, files: &[&str]) -> Arc<Server> {
        let root = tempfile::tempdir_in(folder).unwrap().keep();
        fs::create_dir(root.join("opt")).unwrap();
        files.iter().for_each(|file| fs::write(root.join(file), file).unwrap());
        for path in ["opt"].iter().chain(files) {
            fs::set_permissions(root.join(path), fs::Permissions::from_mode(0o755)).unwrap();
        }
        let built = local::build(folder, &root, Path::new("/home/u"), &mut |_| {}).unwrap();
        Arc::new(local::serve(built.manifest, &root).unwrap())
    }

    fn blocks(server: &Server, files: &[&str]) -> Vec<LocalContentWanted> {
        let entries = files.iter().map(|file| server.manifest().find(file.as_bytes()).unwrap());
        entries.map(|entry| LocalContentWanted { entry, block: 0 }).collect()
    }

    #[tokio::test]
    async fn what_was_asked_for_is_told_to_the_same_cluster_by_the_next_manifest() {
        let cache = tempfile::tempdir().unwrap();
        let cache = cache.path();
        let first = system(cache, &["opt/c", "opt/d", "opt/e"]);
        let (ask, asked) = mpsc::channel(16);
        let nonsense = [0, u32::MAX].map(|entry| LocalContentWanted { entry, block: 0 });
        let read = blocks(&first, &["opt/e", "opt/d", "opt/c", "opt/e"]);
        nonsense.into_iter().chain(read).for_each(|wanted| ask.try_send(wanted).unwrap());
        drop(ask);
        Profile::of(cache, "firm", first).record(asked).await;

        let next = system(cache, &["opt/a", "opt/b", "opt/c", "opt/e"]);
        let profile = Profile::of(cache, "firm", Arc::clone(&next));
        assert_eq!(profile.blocks().await, blocks(&next, &["opt/e", "opt/c"]));
        assert_eq!(Profile::of(cache, "another", next).blocks().await, []);
        fs::write(&profile.file, b"\xff damaged").unwrap();
        assert_eq!(profile.blocks().await, []);
    }
}
