//! `towline_node`.

use tonic::async_trait;
use towline_proto::ids::NodeId;
use towline_sdk::admin::{DrainOptions, Expect, Object, ResourceName};
use towline_sdk::views::{is_drained, node_state, stranded_copies};
use towline_sdk::{Reason, ids, sandboxes, v1};

use super::{Resource, delete, expectation, get, identified, import_by, put};
use crate::diagnostic::{Diagnostic, Result};
use crate::operation::Operation;
use crate::schema::{Attribute, Schema, Type};
use crate::value::{Value, object};

const DESCRIPTION: &str = r#"The operator's settings of a node. Creating it waits until a node with this name has joined, so it can refer to a machine that is still booting.

Destroying it drains the node: replaceable sandboxes move, and the others must stop. The node's labels are then removed. A node that has gone silent and holds no sandbox is removed from the cluster; any other stays cordoned. Make the resource depend on its machine, so that the drain comes before the machine is destroyed.

```hcl
resource "towline_node" "big" {
  name             = "big-1"
  labels           = { disk = "nvme" }
  drain_stop_after = "5m"
}
```

Import it by name: `tofu import towline_node.big big-1`."#;

/// Maximum number of sandboxes that a message names.
const NAMES_MAX: usize = 5;

pub(super) struct Node;

#[async_trait(?Send)]
impl Resource for Node {
    fn schema(&self) -> Schema {
        let attributes = [
            Attribute::required("name", Type::IDENTITY, "The node's name.").replaces(),
            Attribute::optional(
                "labels",
                Type::Labels,
                "All of its operator labels. They override those of its configuration.",
            )
            .or(Value::empty_map()),
            Attribute::optional(
                "cordoned",
                Type::Bool,
                "Whether new sandboxes avoid the node. `false` also cancels a drain.",
            )
            .or(false),
            Attribute::optional(
                "drain_on_destroy",
                Type::Bool,
                "Whether destroying the resource drains the node. `false` leaves the node as it is.",
            )
            .or(true)
            .local(),
            Attribute::optional(
                "drain_stop_after",
                Type::TIMEOUT,
                "When the drain stops the sandboxes that cannot move. Without it the drain waits \
                 for them until `timeouts.delete`.",
            )
            .local(),
            Attribute::status("node_id", Type::STRING, "The id that the cluster gave the node."),
            Attribute::status("pool", Type::STRING, "Its pool, or null."),
            Attribute::status(
                "state",
                Type::STRING,
                "`ready`, or `suspect` if its heartbeats are overdue.",
            ),
            gpu_attribute().volatile(),
        ];
        super::with_common_attributes(Schema::new("towline_node", DESCRIPTION, attributes))
    }

    fn claims_name(&self) -> bool {
        false
    }

    fn import(&self, id: &str) -> Result<Value> {
        import_by(&self.schema(), "name", id)
    }

    async fn read(&self, op: &Operation<'_>, state: &Value) -> Result<Option<Value>> {
        Ok(get(op, &state.text("name").into()).await?.as_ref().map(observe))
    }

    async fn create(&self, op: &Operation<'_>, planned: &Value, _: &Value) -> Result<Value> {
        let name = planned.text("name");
        while get::<v1::NodeSpec>(op, &name.into()).await?.is_none() {
            op.pause(&format!(
                "no node `{name}` has joined the cluster; check the `name` in its node agent's \
                 configuration, and that agent's log"
            ))
            .await?;
        }
        Ok(observe(&put(op, &name.into(), spec(planned), Expect::Any).await?))
    }

    async fn update(
        &self,
        op: &Operation<'_>,
        prior: &Value,
        planned: &Value,
        _: &Value,
    ) -> Result<Value> {
        Ok(observe(&put(op, &prior.text("name").into(), spec(planned), expectation(prior)).await?))
    }

    async fn delete(&self, op: &Operation<'_>, prior: &Value) -> Result<()> {
        if !prior.flag("drain_on_destroy") {
            return Ok(());
        }
        match retire(op, prior).await {
            Err(error) if error.is(Reason::NotFound) => Ok(()),
            result => result,
        }
    }
}

/// Returns the attribute whose value is [`gpu_devices`].
pub(crate) fn gpu_attribute() -> Attribute {
    let gpu = vec![
        Attribute::computed("id", Type::STRING, "Its id on the node."),
        Attribute::computed("model", Type::STRING, "The model."),
        Attribute::computed("memory_mib", Type::COUNT, "Its memory in MiB, or null if unknown."),
        Attribute::computed("shared", Type::Bool, "Whether sandboxes can share it."),
        Attribute::computed("free_milli", Type::COUNT, "Free thousandths. 0 if it is unhealthy."),
        Attribute::computed("problem", Type::STRING, "Why it is unhealthy, or null."),
    ];
    Attribute::computed("gpu_devices", Type::Objects(gpu), "Its GPUs.")
}

pub(crate) fn gpu_devices(node: &v1::Node) -> Vec<Value> {
    let devices = node.gpus.iter().filter(|gpu| !gpu.gone).map(|gpu| {
        let offered: u32 = if gpu.problem.is_empty() { 1000 } else { 0 };
        object! {
            id: gpu.id.as_str(),
            model: gpu.model.as_str(),
            memory_mib: Some(gpu.memory_mib).filter(|mib| *mib != 0),
            shared: gpu.shared,
            free_milli: offered.saturating_sub(gpu.reserved_milli),
            problem: Value::non_empty(&gpu.problem),
        }
    });
    devices.collect()
}

fn spec(planned: &Value) -> v1::NodeSpec {
    v1::NodeSpec { labels: planned.pairs("labels"), cordoned: planned.flag("cordoned") }
}

fn observe(Object { name, version, spec, status, .. }: &Object<v1::NodeSpec>) -> Value {
    let observed = object! {
        labels: Value::from_pairs(&spec.labels),
        cordoned: spec.cordoned,
        node_id: ids::id_text::<NodeId>(&status.id),
        pool: Value::non_empty(&status.pool),
        state: node_state(status),
        gpu_devices: gpu_devices(status),
    };
    identified(observed, name, *version)
}

/// Drains a node, and removes as much of it as the cluster allows.
async fn retire(op: &Operation<'_>, prior: &Value) -> Result<()> {
    let name = prior.text("name");
    let key = ResourceName::from(name);
    let options = DrainOptions {
        names: vec![name.to_owned()],
        stop_after_s: prior.get("drain_stop_after").as_duration().map(|it| it.as_secs()),
        ..Default::default()
    };
    op.write(async |cluster| cluster.admin.drain_nodes(options.clone()).await).await?;

    // Wait for the drain. Only stopped sandboxes that cannot move stay on the node after it.
    let stopped = loop {
        let Some(node) = get::<v1::NodeSpec>(op, &key).await? else { return Ok(()) };
        let node = node.status;
        let mut on_node = op.call(async |cluster| cluster.admin.list_sandboxes().await).await?;
        on_node.retain(|sandbox| sandbox.node_id == node.id);
        if is_drained(&node) {
            break on_node;
        }
        if node.drain.is_none() {
            let detail = format!("Someone uncordoned node `{name}` before it was drained.");
            return Err(Diagnostic::error("Drain cancelled", detail));
        }

        on_node.retain(|sandbox| !sandbox.is_down() || sandbox.relocation().is_some());
        if on_node.is_empty()
            && let Some(problem) = stranded_copies(&node)
        {
            let detail = format!(
                "The drain cannot finish: {problem}. Add a node, remove them, or declare the node \
                 lost once its node agent has stopped."
            );
            return Err(Diagnostic::error("Node has the only copy of data", detail));
        }
        op.pause(&drain_status(&node, &on_node)).await?;
    };

    put(op, &key, v1::NodeSpec { labels: Vec::new(), cordoned: true }, Expect::Any).await?;
    if !stopped.is_empty() {
        op.warnings.borrow_mut().push(Diagnostic::warning(
            "Drained node still holds disks",
            format!(
                "Node `{name}` has the disks of stopped sandboxes, which are lost if its machine \
                 is destroyed: {}.",
                names(&stopped)
            ),
        ));
    }

    match delete::<v1::NodeSpec>(op, &key).await {
        // The node still responds or has disks, so it stays in the cluster, cordoned.
        Err(error) if error.is(Reason::FailedPrecondition) || error.is(Reason::InUse) => Ok(()),
        result => result,
    }
}

fn drain_status(node: &v1::Node, running: &[v1::Sandbox]) -> String {
    let next_step = match node.state() {
        v1::NodeState::Ready => "stop them, or apply `drain_stop_after` first",
        _ => "the node is not responding, so declare it lost if its machine is gone",
    };
    format!("node `{}` is draining and still runs {}; {next_step}", node.name, names(running))
}

fn names(listed: &[v1::Sandbox]) -> String {
    let names: Vec<_> = listed.iter().take(NAMES_MAX).map(sandboxes::name).collect();
    match listed.len().saturating_sub(NAMES_MAX) {
        0 => format!("`{}`", names.join("`, `")),
        more => format!("`{}` and {more} more", names.join("`, `")),
    }
}
