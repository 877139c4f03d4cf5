//! Stops the embedded cluster: first its sandboxes, whose disks are kept, then its processes.

use std::time::Duration;

use anyhow::Context as _;
use towline_proto::lifecycle::BootStep;
use towline_proto::v1;
use towline_rpc::status::RpcError;
use towline_sdk::session::new_key;

use super::enroll::{self, Admin};
use super::layout::Layout;
use super::lock::Holder;
use super::support::Unsupported;
use crate::error::Failure;
use crate::output::Printer;

/// Timeout for stopping all sandboxes.
const SANDBOXES_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for stopping the supervisor, whose children have 10 s each, in sequence.
const SUPERVISOR_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of [`stop`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stopped {
    /// The cluster was not running.
    WasDown,
    /// The cluster was stopped, along with this many sandboxes.
    Now(usize),
}

impl Stopped {
    /// Returns the result as a line for the user.
    pub(crate) fn text(&self) -> String {
        let down = "the embedded cluster is down";
        match self {
            Self::WasDown => "the embedded cluster was down already".to_owned(),
            Self::Now(0) => down.to_owned(),
            Self::Now(1) => format!("{down}; 1 sandbox was stopped, its disk is kept"),
            Self::Now(count) => {
                format!("{down}; {count} sandboxes were stopped, their disks are kept")
            }
        }
    }
}

/// Stops the cluster if it is running.
pub async fn stop(layout: &Layout, printer: &Printer) -> anyhow::Result<Stopped> {
    let Some(holder) = Holder::find(&layout.lock())? else {
        return match Unsupported::find() {
            None | Some(Unsupported::NoServers) => Ok(Stopped::WasDown),
            Some(unsupported) => {
                let hint = "`tow down --host USER@MACHINE` stops the cluster on another machine";
                Err(unsupported.failure().hint(hint).into())
            }
        };
    };

    let stopped_count = wind_down(layout, printer).await?;
    let _progress = printer.progress("stopping the embedded cluster");
    holder.terminate().context("signalling the supervisor")?;
    let has_exited = tokio::task::spawn_blocking(move || holder.wait(SUPERVISOR_TIMEOUT)).await??;
    if !has_exited {
        return Err(Failure::new("the supervisor did not stop within 30 s")
            .hint(format!("see `{}`", layout.log("supervisor").display()))
            .into());
    }
    Ok(Stopped::Now(stopped_count))
}

/// Does all that precedes the end of the cluster's processes: stops its sandboxes, marks it as down
/// and frees its published ports. Returns the number of sandboxes that were stopped.
pub(crate) async fn wind_down(layout: &Layout, printer: &Printer) -> anyhow::Result<usize> {
    let _progress = printer.progress("stopping sandboxes");
    let stopped_count = stop_sandboxes(layout).await.unwrap_or_else(|error| {
        printer.warning(format!("could not stop all sandboxes: {error:#}"));
        0
    });

    std::fs::write(layout.down_mark(), b"").context("marking the cluster as down")?;
    if let Err(error) = super::ports::update().await {
        printer.warning(format!("published ports may still be in use: {error:#}"));
    }
    Ok(stopped_count)
}

async fn stop_sandboxes(layout: &Layout) -> anyhow::Result<usize> {
    let stop = async {
        let mut admin = enroll::connect(layout).await?;
        let sandboxes = list(&mut admin).await?;
        let running: Vec<_> =
            sandboxes.iter().filter(|sandbox| sandbox.desired().is_up()).collect();

        for sandbox in &running {
            let request = v1::SetDesiredRequest {
                idempotency_key: new_key(),
                id: sandbox.id.clone(),
                desired: v1::Desired::Stopped.into(),
                expect_generation: 0,
                knows_sleep: true,
                keep_disk: false,
            };
            admin.set_desired(request).await.map_err(RpcError::from)?;
        }

        while list(&mut admin).await?.iter().any(has_vm) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        anyhow::Ok(running.len())
    };
    tokio::time::timeout(SANDBOXES_TIMEOUT, stop).await.context("timed out after 60 s")?
}

fn has_vm(sandbox: &v1::Sandbox) -> bool {
    let has_begun = sandbox.boot_step().is_some_and(|step| step != BootStep::Waiting);
    has_begun || sandbox.has_guest() || sandbox.phase() == v1::Phase::Stopping
}

pub(super) async fn list(admin: &mut Admin) -> anyhow::Result<Vec<v1::Sandbox>> {
    let mut all = Vec::new();
    let mut page = Vec::new();
    loop {
        let request = v1::ListSandboxesRequest { page, ..Default::default() };
        let response = admin.list_sandboxes(request).await.map_err(RpcError::from)?.into_inner();
        all.extend(response.sandboxes);
        if response.next_page.is_empty() {
            return Ok(all);
        }
        page = response.next_page;
    }
}
