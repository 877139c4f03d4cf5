//! Conversions to `--json` values.
//!
//! [`towline_sdk::views`] defines the formats of the API's records. Fields are added but never
//! changed, which the snapshot tests enforce.

use std::path::Path;

use serde::Serialize;
use serde_json::Value;
use towline_proto::ids::SandboxId;
use towline_proto::v1;
use towline_sdk::exec::commands::Command;
pub use towline_sdk::ids::id_text;
use towline_sdk::views::{
    CapacityView, CommandView, ExitStatusView, ImageView, NodeView, SandboxView,
};
pub use towline_sdk::views::{
    desired, image_name as image, is_drained, isolation, node_state, on_node_loss, phase, priority,
};

/// The fields that identify the sandbox of a command's output.
#[derive(Debug, Serialize)]
pub(crate) struct SandboxRef {
    pub(crate) sandbox: String,
    pub(crate) sandbox_id: String,
}

impl From<&v1::Sandbox> for SandboxRef {
    fn from(record: &v1::Sandbox) -> Self {
        Self {
            sandbox: towline_sdk::sandboxes::name(record),
            sandbox_id: id_text::<SandboxId>(&record.id),
        }
    }
}

/// Converts a view to a JSON value, whose keys are sorted.
pub(crate) fn value(view: impl Serialize) -> Value {
    serde_json::to_value(view).expect("views have only string keys")
}

/// Returns a sandbox as `tow ls --json` and `tow inspect --json` print it.
pub fn sandbox(sandbox: &v1::Sandbox) -> Value {
    value(SandboxView::from(sandbox))
}

/// Returns a sandbox with its published ports.
pub fn sandbox_with_ports(sandbox: &v1::Sandbox, ports: &[v1::PublishedPort]) -> Value {
    #[derive(Serialize)]
    struct WithPorts {
        #[serde(flatten)]
        sandbox: SandboxView,
        ports: Vec<Value>,
    }
    value(WithPorts { sandbox: sandbox.into(), ports: ports.iter().map(port).collect() })
}

/// Returns a command as `tow top --commands --json` prints it.
pub(crate) fn command(sandbox: &v1::Sandbox, command: &Command) -> Value {
    #[derive(Serialize)]
    struct InSandbox {
        #[serde(flatten)]
        command: CommandView,
        #[serde(flatten)]
        sandbox: SandboxRef,
    }
    value(InSandbox { command: command.into(), sandbox: sandbox.into() })
}

/// Returns a node as `tow node ls --json` prints it.
pub fn node(node: &v1::Node) -> Value {
    value(NodeView::from(node))
}

/// Returns an amount of node resources.
pub fn capacity(of: v1::Capacity) -> Value {
    value(CapacityView::from(of))
}

/// Returns an image as `tow image ls --json` prints it.
pub fn image_record(image: &v1::Image) -> Value {
    value(ImageView::from(image))
}

/// Returns the result of `tow image export`.
pub fn image_exported(image: &v1::Image, path: &Path, bytes: u64) -> Value {
    #[derive(Serialize)]
    #[serde(tag = "schema", rename = "towline.exported/1")]
    struct Exported<'a> {
        name: &'a str,
        digest: &'a str,
        path: String,
        bytes: u64,
    }
    value(Exported {
        name: &image.name,
        digest: &image.digest,
        path: path.display().to_string(),
        bytes,
    })
}

/// Returns the result of `tow image push`.
pub fn image_pushed(name: &str, pushed: &v1::ImagePushed) -> Value {
    #[derive(Serialize)]
    #[serde(tag = "schema", rename = "towline.pushed/1")]
    struct Pushed<'a> {
        name: &'a str,
        digest: &'a str,
        reference: &'a str,
        bytes_sent: u64,
        blobs_sent: u32,
        blobs_there: u32,
        blobs_mounted: u32,
        #[serde(skip_serializing_if = "Option::is_none")]
        attestations: Option<u32>,
    }
    value(Pushed {
        name,
        digest: &pushed.digest,
        reference: &pushed.reference,
        bytes_sent: pushed.bytes_sent,
        blobs_sent: pushed.blobs_sent,
        blobs_there: pushed.blobs_there,
        blobs_mounted: pushed.blobs_mounted,
        attestations: Some(pushed.attestations).filter(|count| *count > 0),
    })
}

/// Returns the exit status of a process.
pub fn exit_status(status: &v1::ExitStatus) -> Value {
    value(ExitStatusView::from(status))
}

/// Converts bytes to text, replacing invalid UTF-8.
pub fn bytes(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns the protocol name for JSON output.
pub fn protocol(udp: bool) -> &'static str {
    if udp { "udp" } else { "tcp" }
}

/// Returns the JSON representation of a published port.
pub fn port(port: &v1::PublishedPort) -> Value {
    let asked = port.asked.clone().unwrap_or_default();
    value(PortView {
        port: asked.port,
        protocol: protocol(asked.udp),
        host_port: port.host_port,
        asked_port: asked.host_port,
        addresses: &port.addresses,
        connections: port.connections,
        problem: &port.problem,
        leased: port.leased,
        sandbox: &port.sandbox_name,
        sandbox_id: id_text::<SandboxId>(&port.sandbox_id),
    })
}

/// The `--json` form of a published port.
#[derive(Serialize)]
struct PortView<'a> {
    port: u32,
    protocol: &'a str,
    host_port: u32,
    asked_port: u32,
    addresses: &'a [String],
    connections: u32,
    problem: &'a str,
    leased: bool,
    sandbox: &'a str,
    sandbox_id: String,
}

/// The JSON view of new attestations.
#[derive(Debug, Serialize)]
pub(crate) struct AttestedView<'a> {
    key: &'a str,
    predicate_types: &'a [String],
    omitted: &'a [String],
}

impl<'a> From<&'a v1::Attested> for AttestedView<'a> {
    fn from(attested: &'a v1::Attested) -> Self {
        Self {
            key: &attested.key_id,
            predicate_types: &attested.predicate_types,
            omitted: &attested.omitted,
        }
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::ids::NodeId;

    use super::*;

    /// The JSON format is a public interface: a changed snapshot is a breaking change.
    #[test]
    fn a_sandbox_is_printed_as_reviewed() {
        let spec = v1::SandboxSpec {
            name: "quick-otter".into(),
            image: Some(v1::ImageRef {
                source: Some(v1::image_ref::Source::Oci("debian:12".into())),
            }),
            shape: Some(v1::Shape {
                cpus: 2,
                memory_mib: 2048,
                disk_mib: 20480,
                processes_max: 4096,
            }),
            isolation: v1::Isolation::Vm.into(),
            policy: "public".into(),
            folder: Some(v1::Folder { path: b"/home/me/\xffp".to_vec(), device: 1, inode: 2 }),
            ..Default::default()
        };
        let status = v1::ExitStatus {
            how: Some(v1::exit_status::How::Signal(9)),
            reason: "out of memory".into(),
            usage: Some(v1::Usage { user_us: 1, system_us: 2, rss_max_kib: 3, wall_us: 4 }),
        };
        let observed = v1::Observed {
            phase: v1::Phase::Stopped.into(),
            driver: "qemu".into(),
            isolation: "vm (kvm)".into(),
            start: "warm".into(),
            main_exit: Some(status),
            ..Default::default()
        };
        let sandbox = v1::Sandbox {
            id: SandboxId::from_parts(1, [0; 10]).to_vec(),
            node_id: NodeId::from_parts(2, [0; 10]).to_vec(),
            project: "default".into(),
            owner: "me".into(),
            desired: v1::Desired::Stopped.into(),
            spec: Some(spec),
            observed: Some(observed),
            ..Default::default()
        };
        insta::assert_json_snapshot!(super::sandbox(&sandbox));
    }

    #[test]
    fn images_that_go_out_keep_their_fields() {
        let digest = "sha256:ab".to_owned();
        let image =
            v1::Image { name: "app:1".into(), digest: digest.clone(), ..Default::default() };
        let pushed = v1::ImagePushed {
            digest,
            reference: "reg.example/app:1".into(),
            bytes_sent: 1,
            blobs_sent: 2,
            blobs_there: 3,
            blobs_mounted: 4,
            attestations: 0,
        };
        let exported = super::image_exported(&image, super::Path::new("app.tar"), 5);
        insta::assert_json_snapshot!([exported, super::image_pushed("app:1", &pushed)]);
    }
}
