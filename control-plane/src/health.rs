//! This member's readiness, as `/readyz` and gRPC health checks report it, and gRPC reflection.
//! The submodules judge the health of the whole cluster.

mod alert;
pub(crate) mod monitor;
pub(crate) mod problems;
mod recovery;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::sync::watch;
use tonic_health::ServingStatus;
use tonic_health::server::{HealthReporter, health_reporter};
use towline_rpc::generated::control_plane_server::SERVICE_NAME;
use towline_rpc::grpc::Routes;

use crate::bootstrap::unattended::Forming;
use crate::driver::Handle;

/// Interval for updating the gRPC health status.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);
/// Time after which a member that does not respond counts as not ready.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// The encoded `FileDescriptorSet` of the member's services.
const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The source of this member's readiness, from the start of the process.
#[derive(Debug, Default)]
pub(crate) struct Health {
    /// The reason why the member is not ready, until it has a core.
    waiting: watch::Sender<String>,
    started: OnceLock<(Handle, Forming)>,
    pub(crate) monitor: monitor::Monitor,
}

impl Health {
    /// Records why the member has not started yet. Returns whether the reason has changed.
    pub(crate) fn set_waiting(&self, reason: &str) -> bool {
        self.waiting.send_replace(reason.to_owned()) != reason
    }

    /// Records that the member has started.
    pub(crate) fn set_started(&self, core: Handle, forming: Forming) {
        let _ = self.started.set((core, forming));
    }

    /// Returns the core, if the member has started.
    pub(crate) fn core(&self) -> Option<&Handle> {
        self.started.get().map(|(core, _)| core)
    }

    /// Returns what the member is waiting for before it starts.
    pub(crate) fn waiting(&self) -> String {
        match self.waiting.borrow().as_str() {
            "" => "starting".to_owned(),
            reason => reason.to_owned(),
        }
    }

    /// Returns whether this member founded the cluster, and some initial members do not vote yet.
    pub(crate) async fn is_forming(&self) -> bool {
        let Some((core, forming)) = self.started.get() else { return true };
        !core.readiness().await.is_ok_and(|readiness| forming.is_complete(readiness.voters))
    }

    /// Returns the reason why the member cannot serve requests, or `None` if it can.
    pub(crate) async fn unready(&self) -> Option<String> {
        let Some((core, forming)) = self.started.get() else { return Some(self.waiting()) };
        let reason = match tokio::time::timeout(CHECK_TIMEOUT, core.readiness()).await {
            Ok(Ok(readiness)) if forming.is_complete(readiness.voters) => readiness.unready?,
            Ok(Ok(_)) => "waiting for all initial members to join",
            Ok(Err(_)) => "stopping",
            Err(_) => "stalled",
        };
        Some(reason.to_owned())
    }
}

/// Returns the gRPC health and reflection services, and the task that updates the health status.
pub(crate) async fn services(
    health: Arc<Health>,
) -> Result<(Routes, impl Future<Output = ()> + Send + 'static)> {
    let (reporter, server) = health_reporter();
    report(&reporter, ServingStatus::NotServing).await;
    let routes = Routes::new(server)
        .add_service(reflection().build_v1().context("reading the schema")?)
        .add_service(reflection().build_v1alpha().context("reading the schema")?);

    let update = async move {
        let mut was_ready = false;
        let mut interval = tokio::time::interval(UPDATE_INTERVAL);
        loop {
            interval.tick().await;
            let is_ready = health.unready().await.is_none();
            if is_ready != was_ready {
                was_ready = is_ready;
                let status =
                    if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
                report(&reporter, status).await;
            }
        }
    };
    Ok((routes, update))
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

async fn report(reporter: &HealthReporter, status: ServingStatus) {
    for service in ["", SERVICE_NAME] {
        reporter.set_service_status(service, status).await;
    }
}
