//! `towline_checkpoint`.

use std::time::{Duration, UNIX_EPOCH};

use tonic::async_trait;
use towline_proto::ids::{CheckpointId, SandboxId};
use towline_sdk::v1::{self, CheckpointState};
use towline_sdk::{Reason, checkpoints, ids};

use super::{Resource, id_or_name, import_in_project};
use crate::diagnostic::{Diagnostic, Result};
use crate::operation::Operation;
use crate::schema::{Attribute, Schema, Type};
use crate::value::{Value, object};

const DESCRIPTION: &str = r#"A checkpoint of a sandbox's disks, without its memory. Creating it waits until it is ready. It stays when its sandbox is replaced or destroyed.

A `towline_sandbox` starts from it with `from_checkpoint`, and its own sandbox goes back to it with `restore_to`.

```hcl
resource "towline_checkpoint" "prepared" {
  name    = "prepared"
  sandbox = towline_sandbox.dev.name
}
```

Import it by `NAME` or `PROJECT/NAME`: `tofu import towline_checkpoint.prepared prepared`."#;

pub(super) struct Checkpoint;

#[async_trait(?Send)]
impl Resource for Checkpoint {
    fn schema(&self) -> Schema {
        let attributes = [
            Attribute::required("name", Type::NAME, "The name.").replaces(),
            Attribute::required("sandbox", Type::SANDBOX_NAME, "The name of the sandbox.")
                .replaces(),
            Attribute::computed("id", Type::STRING, "The id, for `from_checkpoint`."),
            Attribute::computed("project", Type::STRING, "Its project."),
            Attribute::computed("sandbox_id", Type::STRING, "The id of the sandbox."),
            Attribute::computed(
                "captured_at",
                Type::STRING,
                "The time of its content, in RFC 3339.",
            ),
            Attribute::timeouts(),
        ];
        Schema::new("towline_checkpoint", DESCRIPTION, attributes)
    }

    fn import(&self, id: &str) -> Result<Value> {
        import_in_project(&self.schema(), id)
    }

    async fn read(&self, op: &Operation<'_>, state: &Value) -> Result<Option<Value>> {
        Ok(find(op, state)
            .await?
            .filter(|checkpoint| !has_failed(checkpoint))
            .as_ref()
            .map(observe))
    }

    async fn create(&self, op: &Operation<'_>, planned: &Value, _: &Value) -> Result<Value> {
        // The record of a failed attempt keeps its name for a few minutes.
        if let Some(failed) = find(op, planned).await?.filter(has_failed) {
            delete(op, &failed).await?;
        }

        let sandbox_name = planned.text("sandbox");
        let sandbox =
            op.call(async |cluster| cluster.client.find_sandbox(sandbox_name).await).await?;
        let sandbox = sandbox.ok_or_else(|| {
            Diagnostic::invalid("sandbox", format!("There is no sandbox `{sandbox_name}`."))
        })?;

        let name = planned.text("name");
        let requested =
            op.write(async |cluster| cluster.client.request_checkpoint(&sandbox, name).await);
        let pending = match requested.await {
            // An unanswered attempt took the name.
            Err(error) if error.is(Reason::AlreadyExists) && op.is_uncertain() => {
                find(op, planned).await?.ok_or(error)?
            }
            result => result?,
        };

        op.progress.replace(Some(observe(&pending)));
        let ready = op.call(async |cluster| cluster.client.wait_checkpoint(&pending, op).await);
        Ok(observe(&ready.await?))
    }

    async fn delete(&self, op: &Operation<'_>, prior: &Value) -> Result<()> {
        let Some(checkpoint) = find(op, prior).await? else { return Ok(()) };
        delete(op, &checkpoint).await
    }
}

/// Returns the checkpoint with the `id`, else the `name`, of an object.
pub(super) async fn find(op: &Operation<'_>, object: &Value) -> Result<Option<v1::Checkpoint>> {
    let key = id_or_name(object);
    op.call(async |cluster| cluster.client.find_checkpoint(&key).await).await
}

async fn delete(op: &Operation<'_>, checkpoint: &v1::Checkpoint) -> Result<()> {
    match op.write(async |cluster| cluster.client.delete_checkpoint(checkpoint).await).await {
        Err(error) if error.is(Reason::NotFound) => Ok(()),
        result => result,
    }
}

fn has_failed(checkpoint: &v1::Checkpoint) -> bool {
    checkpoint.state() == CheckpointState::Failed
}

fn observe(checkpoint: &v1::Checkpoint) -> Value {
    let captured = UNIX_EPOCH + Duration::from_millis(checkpoint.captured_ms);
    object! {
        id: ids::id_text::<CheckpointId>(&checkpoint.id),
        name: checkpoint.name.as_str(),
        project: checkpoint.project.as_str(),
        sandbox: checkpoints::sandbox_name(checkpoint),
        sandbox_id: ids::id_text::<SandboxId>(&checkpoint.sandbox_id),
        captured_at: humantime::format_rfc3339_seconds(captured).to_string(),
    }
}
