//! The requests of dedicated nodes, and the tickets for their image stores.
//!
//! A sandbox may have become root on such a node, and may use its certificate. The node is therefore
//! told and believed only what concerns its own project. The matches on the node's requests refuse
//! whatever they do not name.

use towline_proto::v1::report_checkpoint_request::Outcome;
use towline_proto::v1::{self, NodeFeature, command::What};

use crate::caller::{Caller, Role};
use crate::capacity::dedication::{is_dedicated, is_unused, project_of, serves};
use crate::capacity::features;
use crate::control_plane::ControlPlane;
use crate::formats::command::internal;
use crate::input::storage::StorageRequest;
use crate::input::supply_chain::SupplyChainRequest;
use crate::input::{Answer, Request};
use crate::proposals::Waiter;
use crate::refusal::Refusal;
use crate::state::State;
use crate::state::catalog::images::SHARED;
use crate::state::workloads::sandboxes::node_id;

/// The purposes of the streams that bring images or a registry's credentials to a node. An empty one
/// stands for any.
const SENDING_PURPOSES: [&str; 5] = ["", "import", "pull", "push", "save"];

impl ControlPlane {
    /// Returns the caller's record, if it is a dedicated node.
    pub(super) fn dedicated_caller(&self, caller: &Caller) -> Option<&v1::Node> {
        if caller.role != Role::Node {
            return None;
        }
        self.state.dedicated_node(self.state.nodes.id_of(&caller.name)?)
    }

    /// Refuses a dedicated node's request that concerns another project.
    pub(super) fn check_dedicated_caller(
        &self,
        caller: &Caller,
        request: &Request,
    ) -> Result<(), Refusal> {
        if caller.role != Role::Node || !self.state.pools.has_process_pool() {
            return Ok(());
        }

        // A dedicated node that a recovery has forgotten must not escape the rules by staying unknown.
        let Some(id) = self.state.nodes.id_of(&caller.name) else {
            return Err(Refusal::unavailable("this node has not registered yet: try again"));
        };
        if self.state.awaits_rights(id) || self.state.is_unproven(id) {
            return Err(Refusal::unavailable("this node's project is not known yet: try again"));
        }
        let Some(node) = self.state.dedicated_node(id) else { return Ok(()) };

        if self.is_allowed_for(node, request) {
            return Ok(());
        }
        Err(Refusal::forbidden(format!(
            "node `{}` has process isolation, and may act only for its own project and on what no \
             other has: use a node of another pool",
            node.name
        )))
    }

    fn is_allowed_for(&self, node: &v1::Node, request: &Request) -> bool {
        let state = &self.state;
        match request {
            // The answers to these are limited where they are made.
            Request::DrainSelf(_)
            | Request::ReviewImages(_)
            | Request::IssueTicket(_)
            | Request::Storage(StorageRequest::Open(_))
            | Request::SupplyChain(SupplyChainRequest::GetDatabase) => true,

            // The state machine checks that the node has a duty, and filters its inventory.
            Request::Storage(StorageRequest::Report(report)) => match &report.outcome {
                Some(Outcome::Inventory(inventory)) => !inventory.from_bucket,
                Some(Outcome::Taken(taken)) => !taken.in_bucket,
                _ => true,
            },

            Request::AuthorizeImageRead(read) => serves(node, state.project_of(&read.user)),
            Request::RecordImageUpload(upload) => project_of(node).is_some_and(|project| {
                (upload.operator || state.project_of(&upload.user) == project)
                    && has_manifest(upload)
            }),
            Request::SupplyChain(request) => self.may_use_supply_chain(node, request),
            _ => false,
        }
    }

    fn may_use_supply_chain(&self, node: &v1::Node, request: &SupplyChainRequest) -> bool {
        let state = &self.state;
        let Some(own) = project_of(node) else { return false };
        match request {
            SupplyChainRequest::AddFirstKey(key) => key.project == own,
            SupplyChainRequest::KeyFor(actor, digest) => self.attests_in(own, actor, digest),
            SupplyChainRequest::SetAttestations(set) => {
                // The node may fetch its project's index, so that must not be anything of another.
                let mut records = state.supply_chain.records();
                self.attests_in(own, &set.actor.clone().unwrap_or_default(), &set.digest)
                    && !state.needs_image(&set.attestations)
                    && !records.any(|it| it.attestations == set.attestations && it.project != own)
            }
            SupplyChainRequest::GetImage(get) => match &get.actor {
                Some(actor) => self.acting(actor).is_ok_and(|(_, project)| project == own),
                None => get.project.as_deref().is_some_and(|it| [own, SHARED].contains(&it)),
            },
            SupplyChainRequest::ReportScan(report) => state.may_scan_image(node, &report.digest),
            _ => false,
        }
    }

    /// Returns whether an attestation is made with a project's own key, by somebody who acts in it.
    fn attests_in(&self, project: &str, actor: &v1::ImageActor, digest: &str) -> bool {
        // Any other refusal is left to the request itself, which explains it.
        self.acting(actor).is_ok_and(|(_, acting)| acting == project)
            && self.attesting_project(actor, digest).ok().is_none_or(|signer| signer == project)
    }

    /// Returns a dedicated node's ticket for an image of its project. It opens nothing else.
    pub(super) fn image_ticket(
        &self,
        caller: &v1::Node,
        digest: &str,
        source: impl FnOnce() -> Result<v1::Node, Refusal>,
    ) -> Result<Answer, Refusal> {
        let state = &self.state;
        let project = project_of(caller).filter(|_| may_fetch(state, caller, digest));
        let project = project.ok_or_else(|| {
            Refusal::not_found(format!("the project of node `{}` has no such image", caller.name))
        })?;

        // An older node agent would serve any image for this ticket.
        let source = source()?;
        if let Some(feature) = features::missing(&source, &[NodeFeature::ImageTickets]) {
            return Err(features::unsupported(&source, feature));
        }

        let indexes = [project, SHARED].map(|it| state.supply_chain.attestations(it, digest));
        let digests = std::iter::once(digest).chain(indexes).filter(|it| !it.is_empty());
        Ok(Answer::ImageTicket {
            node: Box::new(source),
            digests: digests.map(str::to_owned).collect(),
        })
    }

    /// Refuses to open the image store of another project's node. An unused node is bound first, if
    /// the caller is about to put something on it. The ticket is limited to its purpose.
    pub(super) fn prepare_store_ticket(
        &mut self,
        caller: &Caller,
        request: &v1::IssueTicketRequest,
    ) -> Result<(), Refusal> {
        if !request.sandbox_id.is_empty() || !request.image_digest.is_empty() {
            return Ok(());
        }
        let id = node_id(&request.node_id)?;
        let Some(node) = self.state.dedicated_node(id) else { return Ok(()) };
        let project = self.state.project_of(&caller.name);
        let sends_data = !request.collect && SENDING_PURPOSES.contains(&request.purpose.as_str());

        if serves(node, project) {
            if sends_data {
                // The transfer may take minutes, and the node must not be released meanwhile.
                self.scheduling.autoscaler.note_placement(id);
            }
            return Ok(());
        }
        if is_unused(node) && sends_data {
            let bind =
                v1::DedicateNodeCommand { node_id: id.to_vec(), project: project.to_owned() };
            self.pending.push((Waiter::Internal, internal(What::DedicateNode(bind))));
            return Err(Refusal::unavailable(
                "the node is being dedicated to your project: try again",
            ));
        }

        // An operator may inspect and prune any node.
        if is_unused(node) || (caller.role == Role::Operator && !sends_data) {
            return Ok(());
        }
        Err(Refusal::forbidden(format!(
            "node `{}` is dedicated to another project: use another node, or add one",
            node.name
        )))
    }
}

/// Returns whether the report of an upload has the manifest that its digest names.
///
/// The project may run and export the image afterwards, from any node that has it. A digest appears in
/// logs and must not be enough for that, but only somebody who could read the image has its manifest.
fn has_manifest(upload: &v1::RecordImageUploadRequest) -> bool {
    let hash = ring::digest::digest(&ring::digest::SHA256, &upload.manifest);
    let mut digest = "sha256:".to_owned();
    digest.extend(hash.as_ref().iter().map(|byte| format!("{byte:02x}")));
    digest == upload.digest
}

/// Returns a node's place in the list from which clients choose where to pull and import images. Shared
/// nodes come first, so that no machine is bound only for that.
pub(super) fn place_in_list(node: &v1::Node, project: &str) -> (bool, bool, bool) {
    (is_dedicated(node), !serves(node, project), !is_unused(node))
}

/// Returns whether a node may have an image or an artifact.
pub(super) fn may_fetch(state: &State, node: &v1::Node, digest: &str) -> bool {
    if !is_dedicated(node) || state.may_have_image(node, digest) {
        return true;
    }
    let Some(project) = project_of(node) else { return false };

    let tables = &state.supply_chain;
    let mut records = tables.records().filter(|it| [project, SHARED].contains(&&*it.project));
    tables.database.iter().any(|database| database.digest == digest)
        || records.any(|record| record.attestations == digest)
}
