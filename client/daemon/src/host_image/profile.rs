//! The access profile: the blocks of the host image that one cluster's nodes have requested, in
//! order of first use.
//!
//! The profile is sent with each new stream, so that the node can prefetch instead of spending a
//! round trip on each file. The node decides when to fetch each block.
//!
//! The file is only a cache. A corrupt file counts as empty, and concurrent updates may be lost.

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

/// Minimum interval between writes of the file.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// The access profile of one cluster, resolved against one manifest.
#[derive(Debug, Clone)]
pub(super) struct Profile {
    file: PathBuf,
    server: Arc<Server>,
}

impl Profile {
    /// Returns the profile of a context. Profiles are separate so that no cluster learns which
    /// files another has read.
    pub(super) fn of(cache: &Path, context: &str, server: Arc<Server>) -> Self {
        Self { file: cache.join("profiles").join(Digest::of(context.as_bytes()).hex()), server }
    }

    /// Returns the profile's blocks, omitting files that are not in the manifest.
    pub(super) async fn blocks(&self) -> Vec<LocalContentWanted> {
        let profile = self.clone();
        spawn_blocking(move || profile.read()).await.unwrap_or_default()
    }

    /// Appends requested blocks to the profile until the channel closes.
    pub(super) async fn record(self, mut requests: mpsc::Receiver<LocalContentWanted>) {
        let mut blocks = Vec::new();
        while requests.recv_many(&mut blocks, PROFILE_BLOCKS_MAX).await > 0 {
            let profile = self.clone();
            let blocks = std::mem::take(&mut blocks);
            if let Ok(Err(error)) = spawn_blocking(move || profile.add(&blocks)).await {
                tracing::warn!(%error, file = %self.file.display(), "access profile not saved");
            }
            if !requests.is_closed() {
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
        }
    }

    fn read(&self) -> Vec<LocalContentWanted> {
        let bytes = fs::read(&self.file).unwrap_or_default();
        let blocks = AccessProfile::decode(&*bytes).unwrap_or_default().blocks;
        let resolved = blocks.into_iter().filter_map(|AccessedBlock { path, block }| {
            Some(LocalContentWanted { entry: self.server.manifest().find(&path)?, block })
        });
        resolved.take(PROFILE_BLOCKS_MAX).collect()
    }

    /// Appends new blocks. Known blocks keep their position, and the oldest are evicted at the
    /// limit.
    fn add(&self, requests: &[LocalContentWanted]) -> io::Result<()> {
        let mut all = self.read();
        let before = all.len();
        let mut known: BTreeSet<_> = all.iter().map(|block| (block.entry, block.block)).collect();
        for request in requests {
            // Requests are untrusted, and entry 0 is the manifest itself.
            let is_of_file = request.entry != 0 && self.server.block_len(*request) > 0;
            if is_of_file && known.insert((request.entry, request.block)) {
                all.push(*request);
            }
        }
        if all.len() == before {
            return Ok(());
        }

        let newest = &all[all.len().saturating_sub(PROFILE_BLOCKS_MAX)..];
        let blocks = newest.iter().map(|block| AccessedBlock {
            path: self.server.manifest().path(block.entry),
            block: block.block,
        });
        let profile = AccessProfile { blocks: blocks.collect() };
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
    async fn the_profile_is_per_cluster_and_survives_a_new_manifest() {
        let cache = tempfile::tempdir().unwrap();
        let cache = cache.path();
        let first = system(cache, &["opt/c", "opt/d", "opt/e"]);
        let (sender, requests) = mpsc::channel(16);
        let invalid = [0, u32::MAX].map(|entry| LocalContentWanted { entry, block: 0 });
        let read = blocks(&first, &["opt/e", "opt/d", "opt/c", "opt/e"]);
        invalid.into_iter().chain(read).for_each(|wanted| sender.try_send(wanted).unwrap());
        drop(sender);
        Profile::of(cache, "firm", first).record(requests).await;

        let next = system(cache, &["opt/a", "opt/b", "opt/c", "opt/e"]);
        let profile = Profile::of(cache, "firm", Arc::clone(&next));
        assert_eq!(profile.blocks().await, blocks(&next, &["opt/e", "opt/c"]));
        assert_eq!(Profile::of(cache, "another", next).blocks().await, []);
        fs::write(&profile.file, b"\xff damaged").unwrap();
        assert_eq!(profile.blocks().await, []);
    }
}
