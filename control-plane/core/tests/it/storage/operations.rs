//! The collector of the bucket, and the requests of older clients.

use towline_control_core::{Answer, RefusalKind, Request, Role, StorageAnswer, StorageRequest};
use towline_proto::v1;

use super::cluster::{NODES, spec};
use crate::common::World;

#[test]
fn one_node_collects_the_bucket_and_another_takes_over_from_it() {
    let mut world = World::with_storage();
    let collectors = |world: &mut World| {
        let collects = |name: &&str| {
            let request = Request::Storage(StorageRequest::ListBucketRoots(Default::default()));
            let answer = world.ask_as(Role::Node, name, request).unwrap();
            matches!(answer, Answer::Storage(StorageAnswer::BucketRoots(duty)) if !duty.is_other_nodes_duty)
        };
        NODES.into_iter().map(|(name, _)| name).filter(collects).collect::<Vec<_>>()
    };
    let first = collectors(&mut world);
    assert_eq!(first.len(), 1);

    let others: Vec<_> = NODES.into_iter().filter(|(name, _)| *name != first[0]).collect();
    world.work_on(&others, 20_000);
    let second = collectors(&mut world);
    assert!(second.len() == 1 && second != first, "{second:?}");
}

#[test]
fn the_drain_of_an_older_client_is_refused_if_it_would_end_commands() {
    let mut world = World::with_storage();
    let sandbox = world.launch("eve", spec(Default::default())).unwrap();
    let mut drain = |moves_disks| {
        let names = vec![world.node_name(&sandbox.node_id).to_owned()];
        let request = v1::DrainNodesRequest {
            idempotency_key: world.key(),
            names,
            moves_disks,
            ..Default::default()
        };
        world.ask("root", Request::DrainNodes(request))
    };
    assert_eq!(drain(false).unwrap_err().kind, RefusalKind::Precondition);
    drain(true).unwrap();
}
