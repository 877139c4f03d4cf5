//! The largest specs that admission accepts fit the messages that carry them.

use prost::Message;
use towline_control_core::{Answer, Request};
use towline_proto::v1;

use crate::common::{World, sandbox};

/// The default limit of gRPC clients, which is below Towline's own.
const GRPC_DEFAULT_MAX: usize = 4 << 20;

fn create_large(world: &mut World) -> v1::Sandbox {
    let source = Some(v1::image_ref::Source::Local(v1::LocalImage::default()));
    let spec = v1::SandboxSpec {
        image: Some(v1::ImageRef { source }),
        shape: Some(v1::Shape { cpus: 1, memory_mib: 128, disk_mib: 256, ..Default::default() }),
        env: (0..10).map(|n| format!("V{n}={}", "x".repeat(104_000)).into_bytes()).collect(),
        ..Default::default()
    };
    let request = v1::CreateSandboxRequest { idempotency_key: world.key(), spec: Some(spec) };
    sandbox(world.ask("ada", Request::CreateSandbox(request)).expect("it is admitted"))
}

#[test]
fn oversized_lists_are_split_into_pages() {
    let mut world = World::new();
    world.register(8192);
    let mut created: Vec<_> = (0..7).map(|_| create_large(&mut world).id).collect();
    created.sort();
    assert!(world.directives().iter().all(|it| it.encoded_len() < GRPC_DEFAULT_MAX));
    let mut listed = Vec::new();
    let mut page = Vec::new();
    loop {
        let request = v1::ListSandboxesRequest { page, ..Default::default() };
        let Ok(Answer::Sandboxes(answer)) = world.ask("root", Request::ListSandboxes(request))
        else {
            panic!("no list");
        };
        assert!(answer.encoded_len() < GRPC_DEFAULT_MAX, "{}", answer.encoded_len());
        listed.extend(answer.sandboxes.into_iter().map(|sandbox| sandbox.id));
        page = answer.next_page;
        if page.is_empty() {
            break;
        }
    }
    assert_eq!(listed, created);
}
