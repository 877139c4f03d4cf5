//! Snapshots, which are the checkpoints that users take.

use axum::Json;
use axum::extract::Path;
use axum::response::Response;
use http::StatusCode;
use serde::{Deserialize, Serialize};
use towline_proto::ids::CheckpointId;
use towline_proto::shares;
use towline_proto::v1::{self, CheckpointKind, CheckpointState};
use towline_sdk::ids::id_text;
use towline_sdk::{e2b, human};

use super::error::{Error, Result};
use super::request::{Body, Caller, NamedSandbox, Others, Query};
use super::{list, templates};

#[derive(Serialize)]
pub(super) struct Snapshot {
    #[serde(rename = "snapshotID")]
    id: String,
    names: [String; 1],
}

impl From<v1::Checkpoint> for Snapshot {
    fn from(checkpoint: v1::Checkpoint) -> Self {
        Self { id: id_text::<CheckpointId>(&checkpoint.id), names: [checkpoint.name] }
    }
}

#[derive(Deserialize)]
pub(super) struct SnapshotRequest {
    name: Option<String>,
    memory: Option<bool>,
    #[serde(flatten)]
    others: Others,
}

/// Takes a checkpoint, and responds once it is ready.
pub(super) async fn create(
    NamedSandbox(caller, sandbox): NamedSandbox,
    Body(request): Body<SnapshotRequest>,
) -> Result<(StatusCode, Json<Snapshot>)> {
    request.others.refuse()?;
    if request.memory == Some(true) {
        return Err(Error::unsupported(
            "a snapshot has only the file system: ask for that mode, or fork the sandbox",
        ));
    }
    let name = e2b::without_default_tag(request.name.as_deref().unwrap_or_default());
    let pending = caller.client().request_checkpoint(&sandbox, name).await?;
    let ready = caller.client().wait_checkpoint(&pending, &()).await?;
    Ok((StatusCode::CREATED, Json(ready.into())))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct SnapshotQuery {
    #[serde(rename = "sandboxID")]
    sandbox_id: Option<String>,
    name: Option<String>,
    limit: Option<usize>,
    next_token: Option<String>,
}

/// Lists a page of the token's snapshots, the newest first.
pub(super) async fn list(caller: Caller, Query(query): Query<SnapshotQuery>) -> Result<Response> {
    let size = list::page_size(query.limit)?;
    let last = query.next_token.as_deref().map(str::parse::<CheckpointId>).transpose();
    let last = last.map_err(|_| list::invalid_token())?.map(|id| id.to_vec());
    let sandbox = query.sandbox_id.as_deref().map(shares::parse_short_id);
    let name = query.name.as_deref().map(e2b::without_default_tag);

    let checkpoints = caller.client().list_checkpoints(None).await?;
    let selected = checkpoints.into_iter().rev().filter(|checkpoint| {
        checkpoint.kind() == CheckpointKind::Manual
            && checkpoint.state() == CheckpointState::Ready
            && sandbox.is_none_or(|id| id.is_some_and(|id| checkpoint.sandbox_id == id.as_bytes()))
            && name.is_none_or(|name| name == checkpoint.name)
            && last.as_ref().is_none_or(|last| checkpoint.id < *last)
    });
    let items = selected.map(Snapshot::from).map(|snapshot| (snapshot.id.clone(), snapshot));
    Ok(list::respond(items, size))
}

/// Deletes a snapshot, or else a built template.
pub(super) async fn delete(caller: Caller, Path(template): Path<String>) -> Result<StatusCode> {
    let client = caller.client();
    let name = e2b::without_default_tag(&template);
    let checkpoint = client.find_checkpoint(name).await?;
    match checkpoint.filter(|checkpoint| checkpoint.kind() == CheckpointKind::Manual) {
        Some(checkpoint) => client.delete_checkpoint(&checkpoint).await?,
        None if name.parse::<CheckpointId>().is_err()
            && templates::delete(&caller, &template).await? => {}
        None => {
            let name = human::excerpt(name);
            return Err(Error::missing(format!("there is no snapshot or template `{name}`")));
        }
    }
    Ok(StatusCode::NO_CONTENT)
}
