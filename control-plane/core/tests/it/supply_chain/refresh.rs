//! The automatic refresh of the vulnerability database.

use std::collections::BTreeMap;

use towline_control_core::raft::snapshot;
use towline_control_core::{
    Answer, Effect, Input, Refusal, RefusalKind, Request, Role, SessionId, SupplyChainAnswer,
    SupplyChainRequest as Ask,
};
use towline_proto::v1::node_directive::Directive;
use towline_proto::v1::resource_spec::Kind;
use towline_proto::v1::{self, Isolation, NodeFeature, ResourceKind};

use super::HOUR_MS;
use crate::common::World;
use crate::images::digest;
use crate::resources::id;

const URL: &str = "https://mirror.example/databases";

/// A cluster whose first node is too old to refresh the database.
struct Cluster {
    world: World,
    sessions: BTreeMap<SessionId, String>,
}

impl Cluster {
    fn with_shared_nodes(names: &[&str]) -> Self {
        let mut cluster = Self { world: World::new(), sessions: BTreeMap::new() };
        names.iter().for_each(|name| cluster.add_node(name, ""));
        cluster
    }

    fn add_node(&mut self, name: &str, pool: &str) {
        let driver = v1::Driver { isolation: Isolation::Process.into(), ..Default::default() };
        let node = v1::RegisterNode {
            name: name.into(),
            boot_id: "first".into(),
            pool: pool.into(),
            capacity: Some(v1::Capacity { cpus: 8, memory_mib: 8192, disk_mib: 100_000 }),
            drivers: vec![driver],
            features: vec![NodeFeature::DatabaseRefresh.into()],
            ..Default::default()
        };
        self.world.key += 1;
        self.world.now += 1;
        let session = SessionId(100 + self.world.key);
        self.world.input(Input::OpenSession(session, node));
        self.sessions.insert(session, name.to_owned());
    }

    fn set(&mut self, url: &str, interval_s: u32) -> Result<(), Refusal> {
        let idempotency_key = self.world.key();
        let set = v1::SetDatabaseRefreshRequest { idempotency_key, url: url.into(), interval_s };
        self.world.ask("root", Request::SupplyChain(Ask::SetRefresh(set))).map(drop)
    }

    fn status(&mut self) -> v1::ScanDatabaseStatus {
        match self.world.ask("ada", Request::SupplyChain(Ask::GetDatabase)) {
            Ok(Answer::SupplyChain(SupplyChainAnswer::Database(status))) => status,
            other => panic!("no status: {other:?}"),
        }
    }

    fn error(&mut self) -> String {
        self.status().refresh.unwrap().error
    }

    /// Advances time, and returns the node that must then make an attempt, with the attempt's id.
    fn assigned_after(&mut self, ms: u64) -> Option<(String, u64)> {
        self.world.now += ms;
        for session in self.sessions.clone().into_keys() {
            self.world.input(Input::Heartbeat(session, v1::Heartbeat::default()));
        }
        self.world.pass(2000);

        let mut latest = BTreeMap::new();
        for effect in &self.world.seen {
            let Effect::Directives(session, directives) = effect else { continue };
            for directive in directives {
                if let Some(Directive::ImageDuties(duties)) = &directive.directive {
                    latest.insert(*session, duties.refresh.clone());
                }
            }
        }

        let mut assigned = latest.into_iter().filter_map(|(session, duty)| {
            let attempt = duty?.attempt;
            Some((self.sessions[&session].clone(), attempt))
        });
        let first = assigned.next();
        assert_eq!(assigned.next(), None, "two nodes refresh at once");
        first
    }

    fn report(
        &mut self,
        (node, attempt): &(String, u64),
        report: v1::ReportDatabaseRefreshRequest,
    ) -> Result<(), Refusal> {
        let report = v1::ReportDatabaseRefreshRequest { attempt: *attempt, ..report };
        let request = Request::SupplyChain(Ask::ReportRefresh(report));
        self.world.ask_as(Role::Node, node, request).map(drop)
    }
}

fn downloaded(number: u32, built_ms: u64) -> v1::ReportDatabaseRefreshRequest {
    let database = v1::ScanDatabase { digest: digest(number), built_ms, ..Default::default() };
    v1::ReportDatabaseRefreshRequest { database: Some(database), ..Default::default() }
}

fn failed(error: &str, lacks_scanner: bool) -> v1::ReportDatabaseRefreshRequest {
    v1::ReportDatabaseRefreshRequest { error: error.into(), lacks_scanner, ..Default::default() }
}

#[test]
fn one_node_refreshes_at_each_interval_while_the_refresh_is_on() {
    let mut cluster = Cluster::with_shared_nodes(&["a", "b"]);
    assert_eq!(cluster.assigned_after(HOUR_MS), None);
    assert_eq!(cluster.set(URL, 0).unwrap_err().kind, RefusalKind::Invalid);

    cluster.set(URL, 6 * 3600).unwrap();
    let first = cluster.assigned_after(0).unwrap();
    cluster.report(&first, downloaded(1, 2000)).unwrap();
    assert!(cluster.report(&first, downloaded(2, 3000)).is_err());
    assert_eq!(cluster.assigned_after(5 * HOUR_MS), None);

    // An older database does not replace the current one.
    let second = cluster.assigned_after(HOUR_MS).unwrap();
    assert_eq!(second.0, first.0);
    cluster.report(&second, downloaded(3, 1000)).unwrap();

    let state = cluster.world.core.state();
    assert_eq!(&snapshot::decode(1, &snapshot::encode(state)).unwrap(), state);

    // A download that was under way when the refresh was turned off does not count.
    let third = cluster.assigned_after(6 * HOUR_MS).unwrap();
    cluster.set("", 0).unwrap();
    assert!(cluster.report(&third, downloaded(4, 4000)).is_err());
    assert_eq!(cluster.assigned_after(0), None);
    let status = cluster.status();
    assert_eq!((status.database.unwrap().digest, status.refresh), (digest(1), None));
}

#[test]
fn after_a_failure_other_nodes_try_at_once_and_then_all_wait() {
    let mut cluster = Cluster::with_shared_nodes(&["a", "b", "c"]);
    cluster.set(URL, 6 * 3600).unwrap();

    let mut tried = Vec::new();
    for report in [failed("no grype", true), failed("HTTP\n404", false), failed("no grype", true)] {
        let attempt = cluster.assigned_after(0).unwrap();
        cluster.report(&attempt, report).unwrap();
        tried.push(attempt.0);
    }
    assert_eq!(cluster.error(), format!("node `{}`: HTTP?404", tried[1]));
    tried.sort();
    assert_eq!(tried, ["a", "b", "c"]);
    assert_eq!(cluster.assigned_after(0), None);
    assert_eq!(cluster.world.core.metrics().count().images.unwrap().refresh_is_failing, Some(true));

    let retry = cluster.assigned_after(HOUR_MS).unwrap();
    cluster.report(&retry, Default::default()).unwrap();
    assert_eq!(cluster.error(), "");
}

#[test]
fn a_dedicated_node_is_neither_asked_nor_believed() {
    let mut cluster = Cluster::with_shared_nodes(&[]);
    let pool = v1::PoolSpec { isolation: Isolation::Process.into(), ..Default::default() };
    cluster.world.write("root", &id(ResourceKind::Pool, "rented"), Kind::Pool(pool), None).unwrap();
    cluster.add_node("rented", "rented");
    cluster.set(URL, 3600).unwrap();
    assert_eq!(cluster.assigned_after(0), None);

    let refresh = cluster.status().refresh.unwrap();
    assert!(!refresh.running && !refresh.error.is_empty());
    let refusal = cluster.report(&("rented".into(), refresh.attempt), downloaded(1, 1000));
    assert_eq!(refusal.unwrap_err().kind, RefusalKind::Denied);
    assert_eq!(cluster.status().database, None);

    cluster.add_node("shared", "");
    assert_eq!(cluster.assigned_after(0).unwrap().0, "shared");
}
