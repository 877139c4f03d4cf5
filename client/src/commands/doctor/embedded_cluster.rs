//! Gives the doctor's checks access to the embedded cluster.

use std::io;
use std::path::{Path, PathBuf};

use futures_util::future::BoxFuture;
use towline_diagnosis::{EmbeddedCluster, NodeHealth, Obstacle};
use towline_workspace::error::Result;

use crate::embedded::{self, Holder, INSTALL_HINT, Layout, Unsupported};
use crate::error::to_failure;
use crate::output::Printer;
use crate::output::lines::drivers;

/// The current user's embedded cluster.
pub(super) struct LocalCluster {
    pub(super) layout: Layout,
    /// Shows the progress of a start.
    pub(super) printer: Printer,
}

impl EmbeddedCluster for LocalCluster {
    fn unsupported(&self) -> Option<Obstacle> {
        let unsupported = Unsupported::find()?;
        Some(Obstacle { reason: unsupported.to_string(), hint: unsupported.hint() })
    }

    fn binary(&self, name: &str) -> Result<PathBuf> {
        Layout::binary(name).map_err(to_failure)
    }

    fn install_hint(&self) -> &'static str {
        INSTALL_HINT
    }

    fn data_dir(&self) -> &Path {
        &self.layout.data
    }

    fn keys_dir(&self) -> &Path {
        &self.layout.keys
    }

    fn cache_dir(&self) -> &Path {
        &self.layout.cache
    }

    fn node_dir(&self) -> PathBuf {
        self.layout.node()
    }

    fn log(&self, server: &str) -> PathBuf {
        self.layout.log(server)
    }

    fn configured_kernel(&self) -> Result<Option<PathBuf>> {
        embedded::configured_kernel(&self.layout).map_err(to_failure)
    }

    fn configured_scanners(&self) -> Result<[Option<PathBuf>; 2]> {
        embedded::configured_scanners(&self.layout).map_err(to_failure)
    }

    fn write_node_config(&self, path: PathBuf) -> Result<()> {
        embedded::write_node_config(&self.layout, path).map_err(to_failure)
    }

    fn is_running(&self) -> io::Result<bool> {
        Ok(Holder::find(&self.layout.lock())?.is_some())
    }

    fn was_stopped(&self) -> bool {
        self.layout.down_mark().exists()
    }

    fn health(&self) -> BoxFuture<'_, Result<NodeHealth>> {
        Box::pin(async {
            let health = embedded::health(&self.layout).await.map_err(to_failure)?;
            Ok(NodeHealth {
                is_ready: health.is_ready(),
                versions: health.nodes.iter().map(|node| node.version.clone()).collect(),
                drivers: health.nodes.iter().map(drivers).collect(),
            })
        })
    }

    fn ensure_started(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            embedded::ensure_started(&self.layout, &self.printer)
                .await
                .map(drop)
                .map_err(to_failure)
        })
    }

    fn renew_user(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { embedded::renew_user(&self.layout).await.map_err(to_failure) })
    }
}
