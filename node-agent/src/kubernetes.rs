//! Connects `kubectl drain` to a node's own drain.
//!
//! `kubectl drain` ignores the pods of a DaemonSet, so each node's pod gets a *drain guard*: a small pod
//! on the same machine, whose eviction lasts until the sandboxes have moved. The next guard can be
//! scheduled only when the machine is uncordoned, and then ends the drain.
//!
//! A separate controller creates the guards, so that a machine with sandboxes cannot create pods.

mod api;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tokio::time::sleep;
use towline_rpc::config_file::{self, CONFIG_BYTES_MAX};

use crate::cluster::drain::{self, DrainClient};
use crate::config::Config;
use api::{Api, Pod};

/// The label of a node's pod that names its entry in the chart's `nodePools`.
const POOL_LABEL: &str = "towline/node-pool";
/// The label of a guard that has the uid of its node's pod.
const GUARDS_LABEL: &str = "towline/guards";
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Ends this node's own drain, waits for `stop`, and then drains the node within `timeout`. If the
/// node's `pod` is being deleted too, this is an update and not a drain.
pub async fn guard(
    config: &Config,
    pod: &str,
    timeout: Duration,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let api = Api::of_this_pod()?;

    // A new guard runs only on a machine that is not cordoned, so any earlier drain is over.
    let resume = async {
        until_done("ending the node's drain", async || DrainClient::load(config)?.cancel().await)
            .await;
        tracing::info!("guarding the node");
        std::future::pending::<!>().await;
    };
    tokio::select! {
        () = stop => {}
        () = resume => {}
    }

    // A node that has never joined has no sandboxes.
    if !pod_stays(&api, pod).await || DrainClient::load(config).is_err() {
        return Ok(());
    }

    // The same drain may be evicting a member. The kubelet ends the attempts after `timeout`.
    let drained =
        until_done("draining the node", async || drain::drain(config, timeout / 2, timeout).await);
    tokio::select! {
        () = drained => {}
        () = async { while pod_stays(&api, pod).await {} } => {}
    }
    Ok(())
}

/// Waits a moment, and returns whether the node's pod exists and is not being deleted.
async fn pod_stays(api: &Api, name: &str) -> bool {
    sleep(POLL_INTERVAL).await;
    let pod = until_done("reading the node's pod", async || api.pod(name).await).await;
    pod.is_some_and(|pod| pod.metadata.deletion_timestamp.is_none())
}

async fn until_done<T>(action: &str, attempt: impl AsyncFn() -> Result<T>) -> T {
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(error) => {
                tracing::warn!(reason = format!("{error:#}"), "{action} failed; trying again");
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Creates the missing guards of the pods that `selector` matches, until `stop` completes.
pub async fn keep_guards(
    selector: &str,
    templates: &Path,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let api = Api::of_this_pod()?;
    let templates =
        read_templates(templates).with_context(|| format!("reading `{}`", templates.display()))?;

    let work = async {
        loop {
            let pods = until_done("listing pods", async || api.pods(selector).await).await;
            for change in changes(&pods, &templates) {
                let result = match change {
                    Change::Create(guard) => api.create(&guard).await,
                    Change::Delete(name) => api.delete(name).await,
                };
                if let Err(error) = result {
                    tracing::warn!(reason = format!("{error:#}"), "a node has no drain guard");
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = stop => Ok(()),
        never = work => never,
    }
}

/// Reads the guard's pod of each pool.
fn read_templates(path: &Path) -> Result<BTreeMap<String, Value>> {
    Ok(serde_json::from_str(&config_file::read(path, CONFIG_BYTES_MAX)?)?)
}

#[derive(Debug, PartialEq)]
enum Change<'a> {
    Create(Value),
    Delete(&'a str),
}

fn changes<'a>(pods: &'a [Pod], templates: &BTreeMap<String, Value>) -> Vec<Change<'a>> {
    let guarded: BTreeSet<_> =
        pods.iter().filter_map(|pod| pod.metadata.labels.get(GUARDS_LABEL)).collect();

    let mut changes = Vec::new();
    for pod in pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none()) {
        let metadata = &pod.metadata;
        if metadata.labels.contains_key(GUARDS_LABEL) {
            // A guard that a machine's shutdown has ended is never restarted.
            if matches!(pod.status.phase.as_str(), "Succeeded" | "Failed") {
                changes.push(Change::Delete(&metadata.name));
            }
        } else if let Some(pool) = metadata.labels.get(POOL_LABEL)
            && let Some(template) = templates.get(pool)
            && let Some(machine) = &pod.spec.node_name
            && !guarded.contains(&metadata.uid)
        {
            changes.push(Change::Create(guard_of(pod, machine, template.clone())));
        }
    }
    changes
}

fn guard_of(pod: &Pod, machine: &str, mut guard: Value) -> Value {
    let name = &pod.metadata.name;
    let uid = &pod.metadata.uid;
    let metadata = &mut guard["metadata"];
    metadata["name"] = json!(format!("{name}-guard"));
    metadata["labels"][GUARDS_LABEL] = json!(uid);
    metadata["annotations"]["towline/node-pod"] = json!(name);
    // Kubernetes deletes the guard with its owner, and `kubectl drain` refuses a pod that has none.
    metadata["ownerReferences"] = json!([{ "apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid, "controller": true }]);
    // Unlike `nodeName`, an affinity goes through the scheduler, which respects a cordon.
    let term = json!({ "matchFields": [{ "key": "metadata.name", "operator": "In", "values": [machine] }] });
    guard["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
        json!({ "nodeSelectorTerms": [term] });
    guard
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_lasting_pod_of_a_node_has_one_guard_that_can_run() {
        let templates = BTreeMap::from([("default".to_owned(), json!({}))]);
        let metadata = json!({ "name": "a", "uid": "1", "labels": { POOL_LABEL: "default" } });
        let mut node = json!({ "metadata": metadata, "spec": { "nodeName": "m" } });
        let list = |pods: Value| serde_json::from_value::<Vec<Pod>>(pods).unwrap();

        let alone = list(json!([node, { "metadata": { "name": "member" } }]));
        let [Change::Create(guard)] = &mut changes(&alone, &templates)[..] else { panic!() };
        assert_eq!(changes(&list(json!([node, guard])), &templates), []);
        guard["status"]["phase"] = json!("Failed");
        assert_eq!(changes(&list(json!([node, guard])), &templates), [Change::Delete("a-guard")]);
        node["metadata"]["deletionTimestamp"] = json!("2027-01-01T00:00:00Z");
        assert_eq!(changes(&list(json!([node])), &templates), []);
    }
}
