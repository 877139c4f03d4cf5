//! The published ports of the embedded cluster, which the daemon binds only while it is up.

use towline_daemon::client::DaemonClient;
use towline_daemon::runtime_dir::RuntimeDir;
use towline_proto::v1;
use towline_sdk::config::EMBEDDED;

/// Makes a running daemon close or bind the ports now, instead of when it notices that the cluster has
/// stopped or started. A request for the list of ports has that effect.
pub(super) async fn update() -> anyhow::Result<()> {
    let daemon = DaemonClient::new(RuntimeDir::discover()?, EMBEDDED)?;
    if daemon.status().await?.is_some_and(|status| status.ports > 0) {
        daemon.list_ports(v1::ListPorts::default()).await?;
    }
    Ok(())
}
