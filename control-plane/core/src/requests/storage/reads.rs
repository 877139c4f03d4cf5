//! Reads of checkpoints and named disks. A checkpoint has its owner's files, so users see only their
//! own; others are reported as missing. A named disk is visible to its whole project.

use std::collections::BTreeMap;

use prost::Message as _;
use towline_proto::ids::{CheckpointId, NodeId, TokenId};
use towline_proto::v1::{self, CheckpointKind, CheckpointState, get_checkpoint_request::Which};

use crate::caller::{Caller, Role};
use crate::control_plane::ControlPlane;
use crate::input::Answer;
use crate::input::storage::{StorageAnswer, StorageRequest};
use crate::refusal::{Refusal, excerpt};
use crate::requests::reads::{PAGE_BYTES_MAX, misrouted, page_limit};
use crate::state::State;
use crate::state::data::checkpoints::{checkpoint_id, no_checkpoint};
use crate::state::fleet::nodes::{is_declared_lost, no_node};
use crate::state::tenants::scoped_tokens::E2B_TOKEN_KEY;
use crate::state::tenants::visibility::{token_of_caller, user_of};
use crate::state::workloads::sandboxes::sandbox_id;

/// Maximum number of lineages in one request for the bucket's roots.
const LINEAGES_MAX: usize = 1000;

/// The latest progress that nodes have reported to this leader, by checkpoint.
#[derive(Debug, Default)]
pub(crate) struct Transfers(BTreeMap<CheckpointId, (NodeId, v1::TransferProgress)>);

impl Transfers {
    /// Remembers a node's progress, if it is taking or fetching the checkpoint.
    pub(super) fn record(
        &mut self,
        state: &State,
        node: &str,
        id: CheckpointId,
        progress: v1::TransferProgress,
    ) {
        self.0.retain(|id, (node, _)| is_transferring(state, *node, *id));
        if let Some(node) = state.nodes.id_of(node)
            && is_transferring(state, node, id)
        {
            self.0.insert(id, (node, progress));
        }
    }

    /// Returns a checkpoint as the API shows it.
    fn view(&self, state: &State, checkpoint: &v1::Checkpoint) -> v1::Checkpoint {
        let progress = checkpoint_id(&checkpoint.id).ok().and_then(|id| {
            let (node, progress) = self.0.get(&id)?;
            if is_transferring(state, *node, id) { Some(*progress) } else { None }
        });
        let mut view = v1::Checkpoint { progress, ..checkpoint.clone() };
        view.holders.retain(|node| state.node_record(node).is_some_and(|it| !is_declared_lost(it)));
        view
    }
}

fn is_transferring(state: &State, node: NodeId, id: CheckpointId) -> bool {
    state.checkpoints.get(id).is_some_and(|checkpoint| match checkpoint.state() {
        CheckpointState::Pending => checkpoint.node_id == node.as_bytes(),
        _ => checkpoint.fetchers.iter().any(|fetcher| fetcher == node.as_bytes()),
    })
}

impl ControlPlane {
    pub(crate) fn read_storage(
        &self,
        caller: &Caller,
        request: &StorageRequest,
    ) -> Result<Answer, Refusal> {
        let state = &self.state;
        let answer = match request {
            StorageRequest::GetCheckpoint(get) => {
                let checkpoint = find_checkpoint(state, caller, get.which.as_ref())?;
                StorageAnswer::Checkpoint(Box::new(self.transfers.view(state, checkpoint)))
            }
            StorageRequest::ListCheckpoints(list) => self.list_checkpoints(caller, list)?,
            StorageRequest::ListDisks => {
                let disks = state.disks.iter().filter(|disk| shares_disk(state, caller, disk));
                StorageAnswer::Disks(disks.map(|disk| state.disk_view(disk)).collect())
            }
            StorageRequest::Open(open) => {
                let node = state.nodes.id_of(&caller.name).ok_or_else(|| no_node(&caller.name))?;
                let opened = state.open_checkpoint(node, &open.checkpoint_id)?;
                let holders =
                    opened.holders.iter().filter_map(|id| state.nodes.get(*id)?.node.clone());
                StorageAnswer::Opened {
                    sources: holders.collect(),
                    keyed: opened.keyed_lineages,
                    checkpoint: Box::new(opened.checkpoint),
                }
            }
            StorageRequest::ListBucketRoots(list) if list.lineages.len() > LINEAGES_MAX => {
                return Err(Refusal::invalid(format!(
                    "a request names at most {LINEAGES_MAX} lineages: split it"
                )));
            }
            StorageRequest::ListBucketRoots(list) => {
                StorageAnswer::BucketRoots(self.roots_for(caller, &list.lineages)?)
            }
            _ => return Err(misrouted()),
        };
        Ok(Answer::Storage(answer))
    }

    /// Answers a node that is about to collect garbage in the bucket. A request without lineages asks
    /// whether that is this node's duty.
    fn roots_for(
        &self,
        caller: &Caller,
        lineages: &[Vec<u8>],
    ) -> Result<v1::ListBucketRootsResponse, Refusal> {
        let state = &self.state;
        let node = state.nodes.id_of(&caller.name);
        let has_bucket =
            node.is_some_and(|id| state.node_has(id.as_bytes(), v1::NodeFeature::Bucket));

        if lineages.is_empty() {
            let window = if state.awaits_bucket() { state.forgotten.last() } else { None };
            return Ok(v1::ListBucketRootsResponse {
                is_other_nodes_duty: is_other_nodes_duty(state, node),
                inventory_since_ms: window.map_or(0, |window| window.from_ms.max(1)),
                ..state.bucket_roots(lineages)
            });
        }

        // An older node does not ask whose duty it is. It does skip a lineage whose roots it cannot
        // read, so a refusal keeps it from collecting.
        if !has_bucket && is_other_nodes_duty(state, node) {
            return Err(Refusal::precondition("another node collects the bucket"));
        }
        Ok(state.bucket_roots(lineages))
    }

    fn list_checkpoints(
        &self,
        caller: &Caller,
        request: &v1::ListCheckpointsRequest,
    ) -> Result<StorageAnswer, Refusal> {
        let state = &self.state;
        let from = match request.page.as_slice() {
            [] => None,
            page => Some(checkpoint_id(page)?),
        };
        let sandbox = match request.sandbox_id.as_slice() {
            [] => None,
            id => Some(sandbox_id(id)?),
        };

        let mut wanted = state.checkpoints.after(from).filter(|checkpoint| {
            let had_no_disk =
                checkpoint.state() == CheckpointState::Ready && checkpoint.parts.is_empty();
            checkpoint.kind() != CheckpointKind::Disk
                && !had_no_disk
                && sandbox.is_none_or(|id| checkpoint.sandbox_id == id.as_bytes())
                && is_visible(state, caller, checkpoint)
        });

        let mut page = v1::ListCheckpointsResponse::default();
        let mut bytes = 0;
        for checkpoint in wanted.by_ref().take(page_limit(request.limit)) {
            bytes += checkpoint.encoded_len();
            page.checkpoints.push(self.transfers.view(state, checkpoint));
            if bytes >= PAGE_BYTES_MAX {
                break;
            }
        }

        if let (Some(last), Some(_)) = (page.checkpoints.last(), wanted.next()) {
            page.next_page = last.id.clone();
        }
        Ok(StorageAnswer::Checkpoints(page))
    }
}

fn is_other_nodes_duty(state: &State, node: Option<NodeId>) -> bool {
    state.bucket_collector().is_some_and(|collector| Some(collector) != node)
}

/// Finds a checkpoint that is visible to the caller.
pub(crate) fn find_checkpoint<'a>(
    state: &'a State,
    caller: &Caller,
    which: Option<&Which>,
) -> Result<&'a v1::Checkpoint, Refusal> {
    let (checkpoint, description) = match which {
        Some(Which::Id(bytes)) => {
            let id = checkpoint_id(bytes)?;
            (state.checkpoints.get(id), id.to_string())
        }
        Some(Which::Name(path)) => {
            let (project, name) = path
                .rsplit_once('/')
                .unwrap_or_else(|| (state.project_of(&caller.name), path.as_str()));
            (state.checkpoints.named(project, name), excerpt(path))
        }
        None => return Err(Refusal::invalid("no checkpoint specified: give an id or a name")),
    };
    checkpoint
        .filter(|checkpoint| is_visible(state, caller, checkpoint))
        .ok_or_else(|| no_checkpoint(&description))
}

/// The holder of a scoped token sees only the checkpoints of the token's sandboxes, and its snapshots.
fn is_visible(state: &State, caller: &Caller, checkpoint: &v1::Checkpoint) -> bool {
    match token_of_caller(caller) {
        Some(token) => {
            (state.scoped_tokens.covers(token, &checkpoint.sandbox_id)
                || is_snapshot_for(state, token, checkpoint))
                && checkpoint.owner == user_of(state, caller).name
        }
        None => caller.role == Role::Operator || checkpoint.owner == caller.name,
    }
}

/// Returns whether a token sees a checkpoint as an E2B snapshot. The token that created the sandbox
/// does, even after the sandbox is removed, and so does any token that may manage images.
fn is_snapshot_for(state: &State, id: TokenId, checkpoint: &v1::Checkpoint) -> bool {
    let creator = checkpoint.spec.as_ref().and_then(|spec| spec.metadata.get(E2B_TOKEN_KEY));
    let (Some(creator), Some(token)) = (creator, state.scoped_tokens.get(id)) else { return false };
    let verbs = token.scope.as_ref().map_or(&[][..], |scope| &scope.verbs);
    checkpoint.kind() == CheckpointKind::Manual
        && checkpoint.project == token.project
        && (creator.parse().ok() == Some(id) || verbs.contains(&v1::Verb::Images.into()))
}

fn shares_disk(state: &State, caller: &Caller, disk: &v1::Disk) -> bool {
    caller.role == Role::Operator || disk.project == state.projects.of_user(&caller.name)
}
