//! A dedicated node that asks for, and claims, what belongs to another project.

use prost::Message as _;
use towline_control_core::{Answer, Input, Request, StorageRequest, SupplyChainRequest};
use towline_proto::reason::Reason;
use towline_proto::v1::node_directive::Directive;
use towline_proto::v1::report_checkpoint_request::Outcome;
use towline_proto::v1::{self, Phase, TokenRole};

use super::cluster::{Cluster, ML, POOL, WEB, digest, machine, spec};

/// Returns a cluster in which node `a` serves `web`, and `ml` has the image `secret`.
fn two_projects() -> Cluster {
    let mut cluster = Cluster::new(&["a"]);
    cluster.register(machine("plain", "")).unwrap();
    cluster.create(WEB, spec()).unwrap();
    cluster.upload("plain", ML, 2).unwrap();
    cluster.name_image(ML, "secret", &digest(2));
    cluster.pass(3);
    cluster
}

fn fetch(digest: String, node_id: Vec<u8>) -> Request {
    Request::IssueTicket(v1::IssueTicketRequest {
        image_digest: digest,
        node_id,
        ..Default::default()
    })
}

/// Returns the record of rights that a node would have stored.
pub(super) fn stored_rights(cluster: &Cluster, node: &str) -> v1::RightsRecord {
    let newest = cluster.directives(node).into_iter().rev().find_map(|directive| match directive {
        Directive::Rights(rights) => Some(rights.record),
        _ => None,
    });
    v1::RightsRecord::decode(newest.unwrap().as_slice()).unwrap()
}

/// Returns a node's offer of a sandbox, as it was last told of it.
fn offer_of(cluster: &Cluster, sandbox: &v1::Sandbox) -> v1::ForgottenSandbox {
    let directives = cluster.directives(&cluster.node_of(sandbox));
    let desired = directives.into_iter().rev().find_map(|directive| match directive {
        Directive::Desired(desired) if desired.sandbox_id == sandbox.id => Some(desired),
        _ => None,
    });
    let observed = v1::Observed { phase: Phase::Running.into(), ..Default::default() };
    v1::ForgottenSandbox { desired, observed: Some(observed), access: None }
}

#[test]
fn it_is_told_nothing_of_another_project() {
    let cluster = two_projects();
    let held = |node| format!("{:?}", cluster.directives(node));
    assert!(held("plain").contains(&digest(2)));
    assert!(!held("a").contains(&digest(2)) && !held("a").contains("\"ml\""));

    let mut record = stored_rights(&cluster, "a");
    assert_eq!(record.dedicated_nodes.pop().unwrap().dedication.unwrap().project, "web");
    assert_eq!(record, v1::RightsRecord::default());
}

#[test]
fn without_shared_nodes_each_holds_only_the_images_of_its_project() {
    let mut cluster = Cluster::new(&["a"]);
    cluster.create(WEB, spec()).unwrap();
    cluster.register(machine("b", POOL)).unwrap();
    cluster.create(ML, spec()).unwrap();
    cluster.upload("b", ML, 2).unwrap();
    cluster.name_image(ML, "secret", &digest(2));
    cluster.pass(3);

    let holds = |node| format!("{:?}", cluster.directives(node)).contains(&digest(2));
    assert_eq!((holds("a"), holds("b")), (false, true));
}

#[test]
fn it_fetches_only_the_images_of_its_project() {
    let mut cluster = two_projects();
    let source = cluster.node("plain").id;
    for node_id in [Vec::new(), source] {
        let own = cluster.as_node("a", fetch(digest(1), node_id.clone()));
        let Ok(Answer::ImageTicket { digests, .. }) = own else { panic!("{own:?}") };
        assert_eq!(digests, [digest(1)]);

        let foreign = cluster.as_node("a", fetch(digest(2), node_id));
        assert_eq!(foreign.unwrap_err().reason, Reason::NotFound);
    }

    // Nor can it make the image its project's, or learn that it exists.
    cluster.claim("a", WEB, &digest(2), Vec::new()).unwrap_err();
    let review = v1::ReviewImagesRequest { digests: vec![digest(2)], lacks_room: false };
    let review = cluster.as_node("a", Request::ReviewImages(review));
    let Ok(Answer::ImageReview(review)) = review else { panic!("{review:?}") };
    assert_eq!(review.unused, [digest(2)]);
}

#[test]
fn only_an_images_manifest_lets_it_claim_the_image() {
    let mut cluster = two_projects();

    // No project has the third image yet, but one may pull it later.
    for image in [2, 3] {
        for manifest in [Vec::new(), vec![9], digest(image).into_bytes()] {
            cluster.claim("a", WEB, &digest(image), manifest).unwrap_err();
        }
        cluster.as_node("a", fetch(digest(image), Vec::new())).unwrap_err();

        cluster.upload("a", WEB, image).unwrap();
        cluster.as_node("a", fetch(digest(image), Vec::new())).unwrap();
    }
}

#[test]
fn it_acts_for_no_other_project() {
    let mut cluster = two_projects();
    let actor = |name: &str, operator| v1::ImageActor {
        name: name.into(),
        operator,
        project: String::new(),
    };
    let trust = v1::GetImageTrustRequest {
        image: "secret".into(),
        actor: None,
        project: Some("ml".into()),
    };
    let read = v1::AuthorizeImageReadRequest { user: ML.into(), digest: digest(2) };

    for request in [
        Request::AuthorizeImageRead(read),
        Request::SupplyChain(SupplyChainRequest::GetImage(trust)),
        Request::SupplyChain(SupplyChainRequest::KeyFor(actor(ML, false), digest(2))),
        Request::SupplyChain(SupplyChainRequest::KeyFor(actor(WEB, true), digest(1))),
        Request::Storage(StorageRequest::ListBucketRoots(Default::default())),
    ] {
        cluster.as_node("plain", request.clone()).unwrap();
        let refusal = cluster.as_node("a", request.clone()).unwrap_err();
        assert!(refusal.message.contains("only for its own project"), "{request:?}: {refusal}");
    }

    let scan = v1::ReportScanRequest { digest: digest(1), ..Default::default() };
    let refusal = cluster.as_node("a", Request::SupplyChain(SupplyChainRequest::ReportScan(scan)));
    assert!(refusal.unwrap_err().message.contains("only for its own project"));
    cluster.upload("a", ML, 3).unwrap_err();
    cluster.upload("a", WEB, 3).unwrap();
}

#[test]
fn an_import_binds_a_node_and_reaches_none_of_another_project() {
    let mut cluster = Cluster::new(&["a"]);
    let node_id = cluster.node("a").id;
    let ticket = |purpose: &str| {
        let purpose = purpose.to_owned();
        Request::IssueTicket(v1::IssueTicketRequest {
            node_id: node_id.clone(),
            purpose,
            ..Default::default()
        })
    };

    cluster.world.ask(ML, ticket("events")).unwrap();
    assert_eq!(cluster.world.ask(WEB, ticket("import")).unwrap_err().reason, Reason::Unavailable);
    cluster.pass(1);
    cluster.world.ask(WEB, ticket("import")).unwrap();

    for user in [ML, "root"] {
        let refusal = cluster.world.ask(user, ticket("import")).unwrap_err();
        assert!(refusal.message.contains("another project"), "{refusal}");
    }
    cluster.world.ask("root", ticket("events")).unwrap();
}

#[test]
fn it_keeps_no_copy_of_another_projects_checkpoint() {
    let mut cluster = Cluster::new(&["a"]);
    cluster.create(WEB, spec()).unwrap();
    cluster.register(machine("b", POOL)).unwrap();
    let sandbox = cluster.create(ML, spec()).unwrap();
    cluster.observe(&sandbox, Phase::Running);

    let create = v1::CreateCheckpointRequest {
        idempotency_key: cluster.world.key(),
        sandbox_id: sandbox.id.clone(),
        ..Default::default()
    };
    cluster.world.ask(ML, Request::Storage(StorageRequest::CreateCheckpoint(create))).unwrap();
    let node = cluster.world.core.state().nodes.id_of("b").unwrap();
    let order = cluster.world.core.state().checkpoint_duties(node).take.remove(0);
    assert!(!order.to_bucket);

    let part =
        v1::CheckpointPart { lineage: sandbox.id, manifest: vec![1; 32], ..Default::default() };
    let taken = Outcome::Taken(v1::CheckpointTaken { parts: vec![part], ..Default::default() });
    cluster.report("b", order.checkpoint_id.clone(), taken).unwrap();
    cluster.pass(15);

    let open = v1::OpenCheckpointRequest { checkpoint_id: order.checkpoint_id };
    let open = Request::Storage(StorageRequest::Open(open));
    assert_eq!(cluster.as_node("a", open.clone()).unwrap_err().reason, Reason::NotFound);

    // A shared node gets the second copy.
    cluster.register(machine("plain", "")).unwrap();
    cluster.pass(15);
    cluster.as_node("plain", open).unwrap();
}

#[test]
fn a_recovery_believes_it_only_about_its_own_project() {
    let mut cluster = Cluster::new(&["a"]);
    let backup = cluster.world.core.state().clone();
    cluster.pass(1);
    let own = cluster.create(WEB, spec()).unwrap();
    cluster.register(machine("b", POOL)).unwrap();
    let foreign = cluster.create(ML, spec()).unwrap();
    cluster.pass(1);

    let offers = [offer_of(&cluster, &own), offer_of(&cluster, &foreign)];
    let record = stored_rights(&cluster, "a");
    cluster.recover(backup);

    let session = cluster.connect(machine("a", POOL)).unwrap();
    cluster.world.input(Input::Rights(session, Some(Box::new(record))));
    for offer in offers {
        cluster.world.input(Input::Forgotten(session, Box::new(offer)));
    }
    let name = |project: &str| v1::ImageName {
        project: project.into(),
        name: "planted".into(),
        digest: digest(9),
        created_ms: own.created_ms,
        ..Default::default()
    };
    let images = vec![name("web"), name("ml"), name("")];
    let inventory = v1::NodeInventory { images, is_last: true, ..Default::default() };
    cluster.report_inventory("a", inventory).unwrap();

    let state = cluster.world.core.state();
    let adopted: Vec<_> = state.sandboxes.after(None).map(|(id, _)| id.to_vec()).collect();
    assert_eq!(adopted, [own.id]);
    let planted = state.images.iter().filter(|image| image.name == "planted");
    assert_eq!(planted.map(|image| image.project.as_str()).collect::<Vec<_>>(), ["web"]);
}

#[test]
fn after_a_recovery_only_a_new_machine_counts_as_unused() {
    let mut cluster = Cluster::new(&["known"]);
    let backup = cluster.world.core.state().clone();
    cluster.recover(backup);

    // These two may have served a project since the backup, and withhold their records.
    for name in ["known", "unknown"] {
        let session = cluster.connect(machine(name, POOL)).unwrap();
        cluster.world.input(Input::Rights(session, None));
        assert!(cluster.dedication(name).closed, "{name}");
    }
    cluster.pass(70);
    cluster.create(WEB, spec()).unwrap_err();

    let token = cluster.world.token(TokenRole::Node, "new");
    cluster.world.enroll(token, "new").unwrap();
    let session = cluster.connect(machine("new", POOL)).unwrap();
    cluster.world.input(Input::Rights(session, None));
    let created = cluster.create(WEB, spec()).unwrap();
    assert_eq!(cluster.node_of(&created), "new");
}

#[test]
fn the_rights_of_a_shared_node_expose_one_that_claims_to_be_shared() {
    let mut cluster = Cluster::new(&[]);
    cluster.register(machine("plain", "")).unwrap();
    let backup = cluster.world.core.state().clone();
    cluster.register(machine("a", POOL)).unwrap();
    cluster.create(WEB, spec()).unwrap();
    cluster.pass(1);

    let record = stored_rights(&cluster, "plain");
    cluster.recover(backup);
    assert_eq!(cluster.connect(machine("a", "")).unwrap_err().reason, Reason::Unavailable);

    let session = cluster.connect(machine("plain", "")).unwrap();
    cluster.world.input(Input::Rights(session, Some(Box::new(record))));
    assert!(cluster.connect(machine("a", "")).unwrap_err().message.contains("cannot leave pool"));

    cluster.connect(machine("a", POOL)).unwrap();
    assert_eq!(cluster.dedication("a").project, "web");
}
