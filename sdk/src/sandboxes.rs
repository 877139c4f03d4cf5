//! Creating, finding and changing sandboxes.
//!
//! A write returns once the control plane has committed it. Use [`Client::wait_running`] and its
//! siblings to wait until the node has acted on it.

use std::time::Duration;

use tonic::Streaming;
use towline_proto::ids::SandboxId;
use towline_proto::lifecycle::{BootStep, Lifecycle};
use towline_proto::reason::Reason;
use towline_proto::v1::get_sandbox_request::Which;
use towline_proto::v1::{self, Desired, Phase};
use towline_rpc::details::ErrorDetails;
use towline_rpc::status::RpcError;

use crate::rpc::call;
use crate::session::{RpcClient, new_key};
use crate::{Admin, Client, ErrorKind, Result, human, ids, relocation};

/// Returns a request for the sandbox with this id or name.
pub fn selector(id_or_name: &str) -> v1::GetSandboxRequest {
    let which = match id_or_name.parse::<SandboxId>() {
        Ok(id) => Which::Id(id.to_vec()),
        Err(_) => Which::Name(id_or_name.to_owned()),
    };
    v1::GetSandboxRequest { which: Some(which) }
}

pub(crate) fn id_selector(id: &[u8]) -> v1::GetSandboxRequest {
    v1::GetSandboxRequest { which: Some(Which::Id(id.to_vec())) }
}

/// Returns the sandbox's printable name, or its id if it has no name.
pub fn name(sandbox: &v1::Sandbox) -> String {
    match sandbox.spec.as_ref().map_or("", |spec| &spec.name) {
        "" => ids::id_text::<SandboxId>(&sandbox.id),
        name => human::printable(name),
    }
}

/// Returns the phase that the node last reported.
pub fn phase(sandbox: &v1::Sandbox) -> Phase {
    sandbox.phase()
}

/// Returns the node's printable explanation of the current phase, which may be empty.
pub fn reason(sandbox: &v1::Sandbox) -> String {
    human::printable(sandbox.observed.as_ref().map_or("", |observed| &observed.reason))
}

/// Returns a one-line status, such as `web: preparing image`.
pub fn describe(sandbox: &v1::Sandbox) -> String {
    if let Some(step) = relocation::describe(sandbox) {
        return format!("{}: {step}", name(sandbox));
    }

    let status = match sandbox.lifecycle() {
        Lifecycle::Starting if sandbox.memory_id != 0 => "waking",
        Lifecycle::Starting => match sandbox.boot_step() {
            None | Some(BootStep::Waiting) => "waiting for the node",
            Some(BootStep::Preparing) => "preparing image",
            Some(BootStep::Booting) => "booting",
        },
        Lifecycle::FallingAsleep(_) => "falling asleep",
        Lifecycle::Deleting if is_saving_disks(sandbox) => "saving its named disks",
        Lifecycle::Deleting => "removing",
        state => state.name(),
    };

    match reason(sandbox).as_str() {
        "" => format!("{}: {status}", name(sandbox)),
        reason => format!("{}: {status}: {reason}", name(sandbox)),
    }
}

/// Returns whether the sandbox's removal waits for the final checkpoint of the disks that it writes.
pub(crate) fn is_saving_disks(sandbox: &v1::Sandbox) -> bool {
    let mounts = sandbox.spec.as_ref().map_or(&[][..], v1::SandboxSpec::disk_mounts);
    sandbox.is_deleted()
        && sandbox.phase() != Phase::Gone
        && mounts.iter().any(|mount| !mount.clone && mount.source_digest.is_empty())
}

/// Returns the spec of a sandbox that runs an OCI image with the cluster's defaults.
pub fn spec(image: &str) -> v1::SandboxSpec {
    let source = Some(v1::image_ref::Source::Oci(image.to_owned()));
    v1::SandboxSpec { image: Some(v1::ImageRef { source }), ..Default::default() }
}

/// Returns `count` copies of a spec, with numbered names if it has a name.
pub(crate) fn gang_specs(spec: &v1::SandboxSpec, count: u32) -> Vec<v1::SandboxSpec> {
    (1..=count)
        .map(|number| match spec.name.as_str() {
            "" => spec.clone(),
            name => v1::SandboxSpec { name: format!("{name}-{number}"), ..spec.clone() },
        })
        .collect()
}

/// The point in the log at which a possibly stale read was served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AsOf {
    /// The revision of the state.
    pub revision: u64,
    /// Time of the latest change that the member had applied; 0 if unknown.
    pub unix_ms: u64,
}

impl Client {
    /// Creates a sandbox, which then starts.
    ///
    /// The cluster does not act on `spec.remove_on_exit`. Call [`Self::remove_sandbox`].
    pub async fn create_sandbox(&self, spec: v1::SandboxSpec) -> Result<v1::Sandbox> {
        self.create_sandbox_waiting(spec, Duration::ZERO, &()).await
    }

    /// Creates `count` sandboxes atomically. A named spec yields `NAME-1`, `NAME-2` and so on.
    pub async fn create_gang(
        &self,
        spec: &v1::SandboxSpec,
        count: u32,
    ) -> Result<Vec<v1::Sandbox>> {
        self.create_gang_waiting(spec, count, Duration::ZERO, &()).await
    }

    /// Creates `count` copies of a running sandbox's memory and disk. An empty `name` is generated.
    pub async fn fork_sandbox(
        &self,
        sandbox: &v1::Sandbox,
        count: u32,
        name: String,
    ) -> Result<Vec<v1::Sandbox>> {
        let id = sandbox.id.clone();
        let request = v1::ForkSandboxRequest { idempotency_key: new_key(), id, count, name };
        Ok(call!(self.control_plane(), fork_sandbox, request).await?.sandboxes)
    }

    /// Returns the sandbox with this id or name, if it exists. An id may be shortened to a unique start.
    pub async fn find_sandbox(&self, id_or_name: &str) -> Result<Option<v1::Sandbox>> {
        if ids::is_shortened(id_or_name, SandboxId::PREFIX) {
            return self.sandbox_by_start(id_or_name).await;
        }
        self.get_sandbox(self.selector(id_or_name)).await
    }

    /// Like [`Self::find_sandbox`], but fails if the name only fits a sandbox of the caller in a project
    /// that they have left. The error has that sandbox's full name.
    pub async fn find_own_sandbox(&self, id_or_name: &str) -> Result<Option<v1::Sandbox>> {
        if ids::is_shortened(id_or_name, SandboxId::PREFIX) {
            return self.sandbox_by_start(id_or_name).await;
        }
        match call!(self.control_plane(), get_sandbox, self.selector(id_or_name)).await {
            Err(error) if error.is_left_project() => Err(error),
            Err(error) if error.kind() == ErrorKind::Refused(Reason::NotFound) => Ok(None),
            answer => Ok(Some(answer?).filter(|sandbox| self.selection.includes(&sandbox.project))),
        }
    }

    /// Returns the sandbox with this id, if it exists.
    pub async fn sandbox_by_id(&self, id: &[u8]) -> Result<Option<v1::Sandbox>> {
        self.get_sandbox(id_selector(id)).await
    }

    async fn sandbox_by_start(&self, start: &str) -> Result<Option<v1::Sandbox>> {
        let all = self.list_sandboxes(None).await?;
        match ids::complete(start, all, |sandbox| ids::id_text::<SandboxId>(&sandbox.id))? {
            Some(listed) => self.sandbox_by_id(&listed.id).await,
            None => Ok(None),
        }
    }

    fn selector(&self, id_or_name: &str) -> v1::GetSandboxRequest {
        selector(&self.selection.qualify::<SandboxId>(id_or_name))
    }

    async fn get_sandbox(&self, request: v1::GetSandboxRequest) -> Result<Option<v1::Sandbox>> {
        match call!(self.control_plane(), get_sandbox, request).await {
            Err(error) if error.kind() == ErrorKind::Refused(Reason::NotFound) => Ok(None),
            answer => Ok(Some(answer?).filter(|sandbox| self.selection.includes(&sandbox.project))),
        }
    }

    /// Lists the sandboxes that the caller may see, or only those of one workspace folder.
    pub async fn list_sandboxes(&self, folder: Option<v1::Folder>) -> Result<Vec<v1::Sandbox>> {
        Ok(self.admin().list_sandbox_pages(folder, None).await?.0)
    }

    /// Lists sandboxes from any member's local state. Works without a quorum, and may be stale.
    pub async fn list_sandboxes_stale(&self) -> Result<(Vec<v1::Sandbox>, AsOf)> {
        self.admin().list_sandbox_pages(None, Some(0)).await
    }

    /// Opens a stream of all visible sandboxes and of each change after revision `after`.
    ///
    /// Follows one redirect to the leader and does not retry. If the stream ends, reopen it with the
    /// last bookmark.
    pub async fn watch_sandboxes(&self, after: u64) -> Result<Streaming<v1::WatchEvent>> {
        let mut redirected = false;
        loop {
            let mut details = None;
            let slot = &mut details;
            let opened = self
                .session()
                .call_once(|mut rpc: RpcClient| async move {
                    let opened = rpc.watch(v1::WatchRequest { after_revision: after }).await;
                    opened.inspect_err(|status| *slot = ErrorDetails::from_status(status))
                })
                .await;

            match opened {
                Ok(stream) => return Ok(stream),
                Err(RpcError::Elsewhere { ask: Some(_), .. }) if !redirected => redirected = true,
                Err(error) => {
                    let endpoint = &self.session().context().endpoint;
                    return Err(crate::Error::from_rpc(endpoint, error, details));
                }
            }
        }
    }

    /// Changes the CPUs and memory of a stopped sandbox. `None` leaves a value unchanged.
    pub async fn resize_sandbox(
        &self,
        sandbox: &v1::Sandbox,
        cpus: Option<u32>,
        memory_mib: Option<u64>,
    ) -> Result<v1::Sandbox> {
        self.resize_sandbox_with_gpus(sandbox, cpus, memory_mib, None).await
    }

    /// Like [`Self::resize_sandbox`], and also changes the GPUs. An empty request removes them.
    pub async fn resize_sandbox_with_gpus(
        &self,
        sandbox: &v1::Sandbox,
        cpus: Option<u32>,
        memory_mib: Option<u64>,
        gpus: Option<v1::GpuRequest>,
    ) -> Result<v1::Sandbox> {
        let request = v1::ResizeSandboxRequest {
            idempotency_key: new_key(),
            id: sandbox.id.clone(),
            cpus: cpus.unwrap_or_default(),
            memory_mib: memory_mib.unwrap_or_default(),
            gpus,
        };
        call!(self.control_plane(), resize_sandbox, request).await
    }

    /// Stops a sandbox `ttl_s` seconds from now and after each later start. 0 disables the timeout.
    pub async fn set_ttl(&self, sandbox: &v1::Sandbox, ttl_s: u64) -> Result<v1::Sandbox> {
        let request =
            v1::SetExpiryRequest { idempotency_key: new_key(), id: sandbox.id.clone(), ttl_s };
        call!(self.control_plane(), set_expiry, request).await
    }

    /// Binds the caller's sandboxes and run sets of a folder to its new path. A sandbox mounts the folder
    /// there from its next boot on.
    pub async fn rename_folder(&self, from: v1::Folder, to: v1::Folder) -> Result<()> {
        let request =
            v1::RenameFolderRequest { idempotency_key: new_key(), from: Some(from), to: Some(to) };
        call!(self.control_plane(), rename_folder, request).await.map(drop)
    }

    /// Reports for each node whether a sandbox with this spec would fit. Creates nothing.
    pub async fn explain_placement(
        &self,
        spec: v1::SandboxSpec,
    ) -> Result<v1::ExplainPlacementResponse> {
        let request = v1::ExplainPlacementRequest { spec: Some(self.requested_spec(spec)) };
        call!(self.control_plane(), explain_placement, request).await
    }

    /// Returns for each pool how many sandboxes with this spec currently fit.
    pub async fn list_offers(&self, spec: v1::SandboxSpec) -> Result<Vec<v1::Offer>> {
        let request = v1::ListOffersRequest { spec: Some(self.requested_spec(spec)) };
        Ok(call!(self.control_plane(), list_offers, request).await?.offers)
    }

    /// Requests that a sandbox run, pause, stop or be deleted.
    pub async fn set_desired(
        &self,
        sandbox: &v1::Sandbox,
        desired: Desired,
    ) -> Result<v1::Sandbox> {
        self.request_state(state_request(sandbox, desired)).await
    }

    /// Requests that a sandbox runs. Unlike [`Self::set_desired`], this also resumes one that a
    /// policy's rule has paused.
    pub async fn start_or_resume(&self, sandbox: &v1::Sandbox) -> Result<v1::Sandbox> {
        // Such a sandbox stays paused until its desired state changes.
        if crate::feed::paused_by_rule(sandbox).is_some() {
            self.set_desired(sandbox, Desired::Paused).await?;
        }
        self.set_desired(sandbox, Desired::Running).await
    }

    /// Like [`Self::set_desired`], but fails with [`ErrorKind::SandboxChanged`] if anybody has requested
    /// another state since the record was read.
    pub async fn set_desired_if_unchanged(
        &self,
        sandbox: &v1::Sandbox,
        desired: Desired,
    ) -> Result<v1::Sandbox> {
        self.request_state_if_unchanged(sandbox, state_request(sandbox, desired)).await
    }

    pub(crate) async fn request_state_if_unchanged(
        &self,
        sandbox: &v1::Sandbox,
        request: v1::SetDesiredRequest,
    ) -> Result<v1::Sandbox> {
        let request = v1::SetDesiredRequest { expect_generation: sandbox.generation, ..request };
        let refusal = match self.request_state(request).await {
            Err(error) if error.kind() == ErrorKind::Refused(Reason::FailedPrecondition) => error,
            result => return result,
        };

        // Other preconditions are refused with the same reason, so read the generation to find out
        // whether it was this one that failed.
        match self.sandbox_by_id(&sandbox.id).await? {
            Some(current) if current.generation == sandbox.generation => Err(refusal),
            _ => {
                let name = name(sandbox);
                let message = format!("sandbox {name} has changed since it was read");
                Err(crate::Error::new(ErrorKind::SandboxChanged, message).with_sandbox(name))
            }
        }
    }

    pub(crate) async fn request_state(
        &self,
        request: v1::SetDesiredRequest,
    ) -> Result<v1::Sandbox> {
        call!(self.control_plane(), set_desired, request).await
    }
}

/// Returns the request for a sandbox's desired state, without a precondition.
pub(crate) fn state_request(sandbox: &v1::Sandbox, desired: Desired) -> v1::SetDesiredRequest {
    v1::SetDesiredRequest {
        idempotency_key: new_key(),
        id: sandbox.id.clone(),
        desired: desired.into(),
        expect_generation: 0,
        knows_sleep: true,
        keep_disk: false,
    }
}

impl Admin {
    /// Reads all pages of the sandbox list. The returned revision is that of the first.
    pub(crate) async fn list_sandbox_pages(
        &self,
        folder: Option<v1::Folder>,
        mut minimum_revision: Option<u64>,
    ) -> Result<(Vec<v1::Sandbox>, AsOf)> {
        let mut sandboxes = Vec::new();
        let mut page = Vec::new();
        let mut first = None;
        loop {
            let folder = folder.clone();
            let request = v1::ListSandboxesRequest { limit: 0, page, folder, minimum_revision };
            let response = call!(self.control_plane(), list_sandboxes, request).await?;
            sandboxes.extend(self.selection.filter(response.sandboxes, |sandbox| &sandbox.project));

            let as_of = AsOf { revision: response.revision, unix_ms: response.as_of_ms };
            let first = *first.get_or_insert(as_of);
            if response.next_page.is_empty() {
                return Ok((sandboxes, first));
            }

            page = response.next_page;
            // Another member may serve the next page, and must not be behind the first.
            minimum_revision = minimum_revision.map(|_| first.revision);
        }
    }
}

/// Returns whether the sandbox has a checkpoint with a copy off its node.
pub fn is_protected(sandbox: &v1::Sandbox) -> bool {
    sandbox.storage.as_ref().is_some_and(|storage| storage.protected_ms != 0)
}

/// Returns the error for an operation on a sandbox whose node is lost.
pub fn lost(sandbox: &v1::Sandbox) -> crate::Error {
    let name = name(sandbox);
    let mut message = format!("sandbox {name} is lost: its node and its disk are gone");
    if is_protected(sandbox) {
        message.push_str(", but it can be restored from a checkpoint");
    }
    crate::Error::new(ErrorKind::SandboxLost, message).with_sandbox(name)
}
