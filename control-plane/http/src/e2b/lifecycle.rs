//! Reading, connecting to, pausing and killing a sandbox, and its timeout.

use std::time::Duration;

use axum::Json;
use http::StatusCode;
use serde::Deserialize;
use towline_proto::reason::Reason;
use towline_proto::v1::{self, Desired, SleepTrigger};
use towline_sdk::removal::Intent;
use towline_sdk::{ErrorKind, human, processes, sandboxes};

use super::capacity;
use super::error::{Error, Result};
use super::request::{Body, Caller, NamedSandbox, Others};
use super::start::{self, Timeout};
use super::view::{self, Connection, Detail, State};

/// Time for which a kill waits until the sandbox no longer counts against the token and the quota.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn get(NamedSandbox(caller, sandbox): NamedSandbox) -> Json<Detail> {
    Json(Detail::new(&sandbox, &caller.ingress.address))
}

/// Removes a sandbox, unless it has a workspace folder, whose changes only `tow` can examine.
pub(super) async fn kill(NamedSandbox(caller, sandbox): NamedSandbox) -> Result<StatusCode> {
    let has_folder = sandbox.spec.as_ref().is_some_and(|spec| spec.folder.is_some());
    let intent = if has_folder { Intent::Automatic } else { Intent::Requested };
    let (deleting, _) = match caller.client().delete_sandbox(&sandbox, intent).await {
        Err(error) if error.kind() == ErrorKind::WouldLoseWork => {
            let name = sandboxes::name(&sandbox);
            let message = format!(
                "sandbox {name} may have the only copy of some work, which this API cannot check: \
                 remove it with `tow rm {name}`"
            );
            return Err(Error::new(StatusCode::CONFLICT, message));
        }
        deleted => deleted?,
    };

    // The removal is committed, so the request succeeds even if the node takes longer than this.
    let removed = Box::pin(caller.client().wait_removed(&deleting, &()));
    let _ = tokio::time::timeout(REMOVAL_TIMEOUT, removed).await;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
pub(super) struct TimeoutRequest {
    timeout: u32,
    #[serde(flatten)]
    others: Others,
}

pub(super) async fn set_timeout(
    NamedSandbox(caller, sandbox): NamedSandbox,
    Body(request): Body<TimeoutRequest>,
) -> Result<StatusCode> {
    request.others.refuse()?;
    caller.client().set_ttl(&sandbox, Timeout::new(Some(request.timeout)).seconds()).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PauseRequest {
    memory: Option<bool>,
    require_healthy_guest: Option<bool>,
    #[serde(flatten)]
    others: Others,
}

/// Puts a sandbox to sleep, which suspends its timeout.
pub(super) async fn pause(
    NamedSandbox(caller, sandbox): NamedSandbox,
    Body(request): Body<PauseRequest>,
) -> Result<StatusCode> {
    request.others.refuse()?;

    // A sandbox that has fallen asleep by itself does not count as paused, because its timeout
    // still runs.
    let is_paused = match &sandbox.sleep {
        Some(sleep) => sleep.trigger() != SleepTrigger::Idle,
        None => sandbox.desired() != Desired::Running && sandbox.expires_ms == 0,
    };
    if is_paused {
        return Err(Error::new(StatusCode::CONFLICT, "the sandbox is already paused"));
    }

    sleep(&caller, &sandbox, &request).await.map_err(Error::without_conflict)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn sleep(caller: &Caller, sandbox: &v1::Sandbox, request: &PauseRequest) -> Result<()> {
    let client = caller.client();
    if request.require_healthy_guest == Some(true) && sandbox.sleep.is_none() {
        processes::stats(&client.connect(sandbox).await?, false).await?;
    }
    let discard_memory = request.memory == Some(false);
    let resumes = view::auto_pause(sandbox).is_some_and(|options| !options.until_started);
    let options = v1::SleepOptions { until_started: discard_memory || !resumes, discard_memory };
    let falling_asleep = Box::new(client.sleep_sandbox(sandbox, options).await?);
    client.wait_asleep(&falling_asleep, &()).await?;
    Ok(())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ConnectRequest {
    timeout: Option<u32>,
    /// If false, a paused sandbox boots from its disk.
    memory: Option<bool>,
    cpu_count: Option<u32>,
    #[serde(rename = "memoryMB")]
    memory_mb: Option<u64>,
    #[serde(flatten)]
    others: Others,
}

impl ConnectRequest {
    fn resizes(&self, sandbox: &v1::Sandbox) -> bool {
        let shape = sandbox.spec.as_ref().and_then(|spec| spec.shape).unwrap_or_default();
        self.cpu_count.is_some_and(|cpus| cpus != shape.cpus)
            || self.memory_mb.is_some_and(|memory_mib| memory_mib != shape.memory_mib)
    }
}

/// Resumes a sandbox if it is paused, and extends its timeout. One without a timeout gets none.
pub(super) async fn connect(
    NamedSandbox(caller, mut sandbox): NamedSandbox,
    Body(request): Body<ConnectRequest>,
) -> Result<(StatusCode, Json<Connection>)> {
    request.others.refuse()?;
    let is_paused = view::state(&sandbox) == Some(State::Paused);
    if request.resizes(&sandbox) && !(is_paused && request.memory == Some(false)) {
        return Err(Error::unsupported(
            "a sandbox changes its size only when it boots: pause it, and resume it with a reboot",
        ));
    }

    let timeout = Timeout::new(request.timeout);
    let has_timeout = sandbox.spec.as_ref().is_some_and(|spec| spec.timeout_s != 0);
    let mut extends =
        has_timeout && sandbox.expires_ms < human::now_ms() + timeout.seconds() * 1000;

    // The resumption comes first, so that its refusal leaves the timeout as it is.
    if is_paused {
        *sandbox = match resume(&caller, &sandbox, &request).await {
            Ok(resumed) => resumed,
            Err(error) => {
                return Err(capacity::convert(
                    caller.client(),
                    error,
                    &sandbox.spec.unwrap_or_default(),
                )
                .await);
            }
        };
    }

    if extends {
        let ttl_s = if is_paused { timeout.while_starting() } else { timeout.seconds() };
        match caller.client().set_ttl(&sandbox, ttl_s).await {
            // A token that may only wake the sandbox has done so, and the old timeout applies.
            Err(error) if is_paused && error.kind() == ErrorKind::Refused(Reason::Forbidden) => {
                extends = false;
            }
            changed => drop(changed?),
        }
    }

    let is_public = view::is_public(&sandbox, &caller.ingress.address);
    let connection = start::open(&caller, &sandbox, is_public).await?;
    if is_paused && extends {
        timeout.restart(&caller, &sandbox).await?;
    }
    Ok((if is_paused { StatusCode::CREATED } else { StatusCode::OK }, Json(connection)))
}

async fn resume(
    caller: &Caller,
    sandbox: &v1::Sandbox,
    request: &ConnectRequest,
) -> towline_sdk::Result<v1::Sandbox> {
    let client = caller.client();
    if request.memory == Some(false) {
        let cpus = request.cpu_count.unwrap_or_default();
        let memory_mib = request.memory_mb.unwrap_or_default();
        return client.reboot_sandbox(sandbox, v1::BootSize { cpus, memory_mib }, &()).await;
    }
    if sandbox.wakes_on_use() {
        return client.wake_sandbox(sandbox).await;
    }
    // This leaves a sandbox paused that a policy's rule has paused.
    client.set_desired(sandbox, Desired::Running).await
}
