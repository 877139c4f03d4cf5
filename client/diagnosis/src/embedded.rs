//! The embedded cluster, as far as the doctor examines and repairs it. The program that supervises
//! the cluster implements this interface.

use std::io;
use std::path::{Path, PathBuf};

use futures_util::future::BoxFuture;
use towline_workspace::error::Result;

/// The cluster on this machine, whether or not it runs.
pub trait EmbeddedCluster: Sync {
    /// Returns the reason why the cluster cannot run on this machine, if there is one.
    fn unsupported(&self) -> Option<Obstacle>;

    /// Returns the path of one of Towline's binaries. Fails if it is missing.
    fn binary(&self, name: &str) -> Result<PathBuf>;

    /// Returns the next step when one of Towline's binaries is missing or unusable.
    fn install_hint(&self) -> &'static str;

    /// Returns the directory with the state of both servers.
    fn data_dir(&self) -> &Path;

    /// Returns the directory with the user's certificate and key.
    fn keys_dir(&self) -> &Path;

    /// Returns the directory with the node's images and guest kernels.
    fn cache_dir(&self) -> &Path;

    /// Returns the node agent's data directory.
    fn node_dir(&self) -> PathBuf;

    /// Returns the path of the log of `control-plane` or `node-agent`.
    fn log(&self, server: &str) -> PathBuf;

    /// Returns the guest kernel that the user has configured, if any.
    fn configured_kernel(&self) -> Result<Option<PathBuf>>;

    /// Returns the paths of Syft and Grype that the user has configured.
    fn configured_scanners(&self) -> Result<[Option<PathBuf>; 2]>;

    /// Writes a configuration with the node's settings to `path`.
    fn write_node_config(&self, path: PathBuf) -> Result<()>;

    /// Returns whether the supervisor runs.
    fn is_running(&self) -> io::Result<bool>;

    /// Returns whether `tow down` has stopped the cluster since its last start.
    fn was_stopped(&self) -> bool;

    /// Queries the running cluster.
    fn health(&self) -> BoxFuture<'_, Result<NodeHealth>>;

    /// Starts the cluster unless it runs.
    fn ensure_started(&self) -> BoxFuture<'_, Result<()>>;

    /// Gets a new certificate for the user.
    fn renew_user(&self) -> BoxFuture<'_, Result<()>>;
}

/// A reason why the embedded cluster cannot run.
#[derive(Debug)]
pub struct Obstacle {
    /// A description for the user.
    pub reason: String,
    /// The next step for a user who has no other cluster.
    pub hint: String,
}

/// The state of the running cluster's nodes.
#[derive(Debug)]
pub struct NodeHealth {
    /// Whether sandboxes can be placed.
    pub is_ready: bool,
    /// The version of each node.
    pub versions: Vec<String>,
    /// A description of each node's drivers.
    pub drivers: Vec<String>,
}
