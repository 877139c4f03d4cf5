//! Run sets and other new sandboxes on full nodes, and the lifetime of a set's image.

use towline_control_core::{Answer, Request, Role};
use towline_proto::reason::Reason;
use towline_proto::v1::resource_spec::Kind;
use towline_proto::v1::{self, AttemptState, Desired, ResourceKind, node_directive::Directive};

use super::cluster::{Cluster, DIGEST};
use crate::images::{Tenants, digest};
use crate::resources::id;

const REASON: &str = "is short of disk space";

#[test]
fn a_full_node_takes_nothing_new_even_from_a_new_leader() {
    let mut cluster = Cluster::new(&[8]);
    let revision = cluster.world.core.state().revision;
    cluster.full.insert(0);
    cluster.pass(100);
    assert_eq!(cluster.world.core.state().revision, revision, "older members ignore the report");
    cluster.restart();

    let spec = Cluster::sandbox_spec("");
    let source = cluster.source.id.clone();
    let fork = v1::ForkSandboxRequest {
        idempotency_key: cluster.world.key(),
        id: source.clone(),
        count: 1,
        ..Default::default()
    };
    let gang = v1::CreateGangRequest {
        idempotency_key: cluster.world.key(),
        specs: vec![spec.clone(); 2],
    };
    for refusal in [
        cluster.create(spec.clone()).unwrap_err(),
        cluster.world.ask("ada", Request::ForkSandbox(fork)).unwrap_err(),
        cluster.world.ask("ada", Request::CreateGang(gang)).unwrap_err(),
        cluster.try_fan("ada", cluster.spec(1)).unwrap_err(),
    ] {
        assert!(
            refusal.reason == Reason::NoCapacity && refusal.message.contains(REASON),
            "{refusal}"
        );
    }
    let why = Request::ExplainPlacement(v1::ExplainPlacementRequest { spec: Some(spec) });
    let Ok(Answer::Placement(explained)) = cluster.world.ask("ada", why) else { panic!() };
    assert_eq!(explained.nodes[0].reason, REASON);
    for desired in [Desired::Stopped, Desired::Running] {
        cluster.world.set(&source, desired).unwrap();
        cluster.pass(100);
    }
    assert_eq!(Tenants(cluster.world).versions(), (1, 1), "a downgrade remains possible");
}

#[test]
fn attempts_wait_for_a_node_with_space() {
    let mut cluster = Cluster::new(&[8, 8]);
    cluster.full.extend([0, 1]);
    cluster.pass(100);
    cluster.fan(v1::RunSetSpec { image_digest: DIGEST.into(), ..cluster.spec(1) });
    assert!(cluster.set().reason.contains(REASON), "{:?}", cluster.set());
    cluster.full.remove(&1);
    cluster.pass(2000);
    assert_eq!(cluster.states(), [AttemptState::Running]);
    assert_eq!(cluster.attempt(1).node, "other");
}

#[test]
fn a_sets_image_has_two_holders_and_is_released_with_the_set() {
    let mut cluster = Cluster::new(&[8, 8]);
    let quota = Kind::Quota(v1::Amounts { disk_mib: Some(1 << 20), ..Default::default() });
    cluster.world.write("root", &id(ResourceKind::Quota, "default"), quota, None).unwrap();
    let upload = v1::RecordImageUploadRequest {
        user: "ada".into(),
        digest: digest(2),
        ..Default::default()
    };
    cluster.world.ask_as(Role::Node, "n", Request::RecordImageUpload(upload)).unwrap();
    cluster.fan(v1::RunSetSpec { image_digest: digest(2), ..cluster.spec(1) });
    assert!(cluster.attempt(1).forked, "no sandbox refers to the image");
    let lists = cluster.world.directives().into_iter().filter(|directive| {
        matches!(directive, Directive::HeldImages(held) if held.digests.contains(&digest(2)))
    });
    assert_eq!(lists.count(), 2);
    let delete =
        v1::DeleteRunSetRequest { idempotency_key: cluster.world.key(), id: cluster.set().id };
    cluster.ask("ada", Request::DeleteRunSet(delete)).unwrap();
    assert!(Tenants(cluster.world).is_unused(2));
}
