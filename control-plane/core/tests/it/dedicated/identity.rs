//! Machines that return after a recovery, under their own name or under that of another.

use towline_control_core::{Input, Request, SessionId, State};
use towline_proto::reason::Reason;
use towline_proto::v1::node_directive::Directive;
use towline_proto::v1::{self, Phase, TokenRole};

use super::cluster::{Cluster, POOL, WEB, digest, machine, spec};
use super::root_on_node::stored_rights;

/// A cluster in which node `a` has a sandbox of `web`, and `plain` is shared.
struct BeforeRecovery {
    cluster: Cluster,
    backup: State,
    own_entry: v1::RightsRecord,
    all_rights: v1::RightsRecord,
}

fn before_recovery() -> BeforeRecovery {
    let mut cluster = Cluster::new(&["a"]);
    cluster.register(machine("plain", "")).unwrap();
    let sandbox = cluster.create(WEB, spec()).unwrap();
    cluster.observe(&sandbox, Phase::Running);
    cluster.pass(3);

    let backup = cluster.world.core.state().clone();
    let own_entry = stored_rights(&cluster, "a");
    let all_rights = stored_rights(&cluster, "plain");
    BeforeRecovery { cluster, backup, own_entry, all_rights }
}

/// Recovers the cluster, and lets the shared node report. Returns the records of both nodes.
fn recovered() -> (Cluster, v1::RightsRecord, v1::RightsRecord) {
    let BeforeRecovery { mut cluster, backup, own_entry, all_rights } = before_recovery();
    cluster.recover(backup);

    let session = cluster.connect(machine("plain", "")).unwrap();
    report_rights(&mut cluster, session, Some(all_rights.clone()));
    cluster.world.input(Input::OffersEnded(session));
    (cluster, own_entry, all_rights)
}

fn report_rights(cluster: &mut Cluster, session: SessionId, record: Option<v1::RightsRecord>) {
    cluster.world.input(Input::Rights(session, record.map(Box::new)));
}

/// Lets a node end its offers, and waits until the recovery releases its sandboxes.
fn end_hold(cluster: &mut Cluster, session: SessionId) {
    cluster.world.input(Input::OffersEnded(session));
    cluster.pass(70);
}

/// Returns whether a node has been sent a sandbox, its secrets or any rights.
fn has_got_data(cluster: &Cluster, node: &str) -> bool {
    cluster.directives(node).iter().any(|directive| {
        matches!(directive, Directive::Desired(_) | Directive::Access(_) | Directive::Rights(_))
    })
}

fn has_got_sandbox(cluster: &Cluster, node: &str) -> bool {
    cluster.directives(node).iter().any(|directive| matches!(directive, Directive::Desired(_)))
}

fn is_revoked(cluster: &Cluster, node: &str) -> bool {
    let mut revocations = cluster.world.core.state().revoked.iter();
    revocations.any(|revocation| revocation.name == node && revocation.admitted_ms == 0)
}

#[test]
fn a_node_gets_its_sandboxes_only_once_it_has_returned_its_own_entry() {
    let (mut cluster, own_entry, _) = recovered();
    let session = cluster.connect(machine("a", POOL)).unwrap();
    end_hold(&mut cluster, session);
    assert!(!has_got_data(&cluster, "a"));

    report_rights(&mut cluster, session, Some(own_entry));
    assert!(has_got_sandbox(&cluster, "a") && !is_revoked(&cluster, "a"));
}

#[test]
fn another_machine_under_the_same_name_is_revoked_and_gets_nothing() {
    let BeforeRecovery { own_entry, all_rights, .. } = before_recovery();
    let of_project = |project: &str| {
        let mut record = own_entry.clone();
        record.dedicated_nodes[0].dedication.as_mut().unwrap().project = project.into();
        Some(record)
    };

    for record in [None, of_project("ml"), of_project(""), Some(all_rights)] {
        let (mut cluster, ..) = recovered();
        let session = cluster.connect(machine("a", POOL)).unwrap();
        report_rights(&mut cluster, session, record.clone());
        end_hold(&mut cluster, session);

        assert!(is_revoked(&cluster, "a") && !has_got_data(&cluster, "a"), "{record:?}");
        cluster.connect(machine("a", POOL)).unwrap_err();
    }
}

#[test]
fn a_node_cannot_skip_its_proof_by_hiding_a_feature() {
    for (name, pool) in [("a", POOL), ("unknown", "")] {
        for hidden in [v1::NodeFeature::Rights, v1::NodeFeature::Inventory] {
            let (mut cluster, ..) = recovered();
            let mut node = machine(name, pool);
            node.features.retain(|feature| *feature != i32::from(hidden));
            assert_eq!(cluster.connect(node).unwrap_err().reason, Reason::FailedPrecondition);
        }
    }
}

#[test]
fn a_node_that_no_record_lists_counts_as_shared_only_with_all_rights() {
    let (mut cluster, _, all_rights) = recovered();
    let source = cluster.node("plain").id;
    let fetch = Request::IssueTicket(v1::IssueTicketRequest {
        image_digest: digest(1),
        node_id: source,
        ..Default::default()
    });

    for (name, record) in [("honest", Some(all_rights)), ("posing", None)] {
        let session = cluster.connect(machine(name, "")).unwrap();
        let import = Request::IssueTicket(v1::IssueTicketRequest {
            node_id: cluster.node(name).id,
            purpose: "import".into(),
            ..Default::default()
        });
        cluster.pass(70);
        cluster.as_node(name, fetch.clone()).unwrap_err();
        cluster.world.ask(WEB, import.clone()).unwrap_err();

        let is_honest = record.is_some();
        report_rights(&mut cluster, session, record);
        assert_eq!(cluster.as_node(name, fetch.clone()).is_ok(), is_honest, "{name}");
        assert_eq!(cluster.world.ask(WEB, import).is_ok(), is_honest, "{name}");
        assert_eq!(is_revoked(&cluster, name), !is_honest, "{name}");
    }
}

#[test]
fn an_operator_vouches_for_a_machine_by_enrolling_it_again() {
    let (mut cluster, ..) = recovered();
    let session = cluster.connect(machine("a", POOL)).unwrap();
    report_rights(&mut cluster, session, None);
    cluster.pass(70);

    let token = cluster.world.token(TokenRole::Node, "a");
    cluster.world.enroll(token, "a").unwrap();
    let session = cluster.connect(machine("a", POOL)).unwrap();
    end_hold(&mut cluster, session);
    assert!(has_got_sandbox(&cluster, "a"));
}
