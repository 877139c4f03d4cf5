use super::*;

const HOUR_MS: u64 = 3600 * 1000;
const NOW_MS: u64 = 500_000 * HOUR_MS;
const RULES: &str = include_str!("../../../../packaging/monitoring/alerts.yml");
const RUNBOOKS: &str = include_str!("../../../../docs/operating/runbooks.md");

struct Cluster {
    facts: Facts,
    nodes: Vec<(v1::Node, v1::NodeHealth)>,
}

impl Cluster {
    fn healthy(members: usize, nodes: usize) -> Self {
        let backup = v1::BackupStatus {
            interval_ms: HOUR_MS,
            last_success_ms: NOW_MS - HOUR_MS,
            ..Default::default()
        };
        let member = |number| v1::MemberStatus {
            name: format!("m{number}"),
            voter: true,
            leader: number == 0,
            reachable: true,
            health: Some(v1::MemberHealth { backup: Some(backup.clone()), ..Default::default() }),
            ..Default::default()
        };
        let node = |number| v1::Node {
            name: format!("n{number}"),
            state: v1::NodeState::Ready.into(),
            version: "1".into(),
            ..Default::default()
        };
        let report = v1::NodeHealth {
            file_systems: vec![v1::FileSystemSpace { total_bytes: u64::MAX, ..Default::default() }],
            certificate_expires_ms: NOW_MS + 11 * HOUR_MS,
            ..Default::default()
        };
        let facts = Facts {
            recovery: Vec::new(),
            database_refresh: Some(v1::DatabaseRefresh::default()),
            now_ms: NOW_MS,
            started_ms: NOW_MS,
            for_operator: true,
            members: (0..members).map(member).collect(),
            member_versions: ["1".into()].into(),
        };
        Self { facts, nodes: (0..nodes).map(|number| (node(number), report.clone())).collect() }
    }

    fn report(&mut self, member: usize) -> &mut v1::MemberHealth {
        self.facts.members[member].health.as_mut().unwrap()
    }

    fn backup(&mut self, member: usize) -> &mut v1::BackupStatus {
        self.report(member).backup.as_mut().unwrap()
    }

    fn fail_backup(&mut self) {
        self.backup(0).error = "no space".into();
    }

    fn health(&self) -> v1::ClusterHealth {
        let nodes = self.nodes.iter().map(|(node, report)| (node, Some(Arc::new(report.clone()))));
        assess(self.facts.clone(), nodes)
    }

    fn alerts(&self) -> Vec<String> {
        self.health().problems.into_iter().map(|problem| problem.alert).collect()
    }
}

type Fault = (Alert, fn(&mut Cluster));

/// Independent faults of a cluster with five members and five nodes, the most severe first.
const FAULTS: [Fault; 14] = [
    (Alert::NoLeader, |cluster| cluster.facts.members[0].leader = false),
    (Alert::MemberDiskLow, |cluster| {
        cluster.report(1).file_system.get_or_insert_default().pressure = true;
    }),
    (Alert::MemberDown, |cluster| cluster.facts.members[4].reachable = false),
    (Alert::NodesUnreachable, |cluster| cluster.nodes[0].0.set_state(v1::NodeState::Suspect)),
    (Alert::NodesLost, |cluster| cluster.nodes[1].0.declared_lost = true),
    (Alert::NodeDiskPressure, |cluster| cluster.nodes[2].0.disk_pressure = true),
    (Alert::CertificateExpiring, |cluster| {
        let expired = v1::CertificateExpiry { expires_ms: 1, ..Default::default() };
        cluster.report(2).certificates.push(expired);
    }),
    (Alert::NodeCertificateExpiring, |cluster| {
        cluster.nodes[3].1.certificate_expires_ms = NOW_MS + 5 * HOUR_MS;
    }),
    (Alert::BackupFailed, Cluster::fail_backup),
    (Alert::BackupOverdue, |cluster| cluster.backup(1).last_success_ms -= 2 * HOUR_MS),
    (Alert::DatabaseRefreshFailed, |cluster| {
        cluster.facts.database_refresh.get_or_insert_default().error = "HTTP 404".into();
    }),
    (Alert::GpuUnhealthy, |cluster| {
        cluster.nodes[2]
            .0
            .gpus
            .push(v1::Gpu { problem: "reset failed".into(), ..Default::default() });
    }),
    (Alert::CapacityLow, |cluster| {
        cluster.nodes[4].0.capacity.get_or_insert_default().cpus = 100;
        cluster.nodes[4].0.reserved.get_or_insert_default().cpus = 91;
    }),
    (Alert::MixedVersions, |cluster| cluster.nodes[4].0.version = "2".into()),
];

#[test]
fn any_set_of_faults_gives_exactly_its_problems_and_users_learn_nothing_from_reports() {
    for set in 0..1 << FAULTS.len() {
        let mut cluster = Cluster::healthy(5, 5);
        let mut expected = Vec::new();
        for (_, (alert, cause)) in FAULTS.iter().enumerate().filter(|(bit, _)| set >> bit & 1 == 1)
        {
            cause(&mut cluster);
            expected.push(alert.name());
        }
        assert_eq!(cluster.alerts(), expected);

        cluster.facts.for_operator = false;
        let with_reports = cluster.health();
        cluster.facts.member_versions.clear();
        cluster.facts.members.iter_mut().for_each(|member| member.health = None);
        let nodes = cluster.nodes.iter().map(|(node, _)| (node, None));
        assert_eq!(assess(cluster.facts, nodes), with_reports);
    }
}

#[test]
fn the_quorum_is_at_risk_if_a_voter_is_down_and_no_other_may_fail() {
    for voters in 1..=7 {
        for down in 0..=(voters - 1) / 2 {
            let mut cluster = Cluster::healthy(voters, 0);
            cluster.facts.members[voters - down..]
                .iter_mut()
                .for_each(|member| member.reachable = false);
            let dead_learner = v1::MemberStatus::default();
            cluster.facts.members.push(dead_learner);
            let survives_another = 2 * (voters - down - 1) > voters;
            let is_at_risk = cluster.alerts().contains(&Alert::QuorumAtRisk.name());
            assert_eq!(is_at_risk, down > 0 && !survives_another, "{down} of {voters}");
        }
    }
}

#[test]
fn a_certificate_that_is_renewed_in_time_is_no_problem() {
    for days in [1, 6, 90, 365, 3650] {
        let lifetime_ms = days * 24 * HOUR_MS;
        assert_eq!(near_expiry(NOW_MS + lifetime_ms / 3, lifetime_ms, NOW_MS), None);
        assert_eq!(near_expiry(NOW_MS + EXPIRY_NOTICE_MS, lifetime_ms, NOW_MS), None);
        assert!(near_expiry(NOW_MS + 5 * HOUR_MS, lifetime_ms, NOW_MS).is_some());
    }
}

#[test]
fn the_first_backup_is_awaited_from_the_start() {
    let mut cluster = Cluster::healthy(1, 0);
    cluster.backup(0).last_success_ms = 0;
    assert_eq!(cluster.health().problems, []);
    cluster.facts.now_ms += 3 * HOUR_MS;
    assert_eq!(cluster.alerts(), [Alert::BackupOverdue.name()]);
}

#[test]
fn many_problems_of_one_kind_hide_no_other_kind() {
    let mut cluster = Cluster::healthy(3, 10_000);
    cluster.nodes.iter_mut().for_each(|(node, _)| node.set_state(v1::NodeState::Suspect));
    cluster.fail_backup();
    assert_eq!(cluster.alerts()[LISTED_MAX..], [Alert::BackupFailed.name()]);
    assert_eq!(cluster.health().omitted_problems, 9990);
}

#[test]
fn every_problem_has_a_rule_and_every_rule_links_to_its_runbook() {
    let rules: BTreeMap<&str, &str> =
        RULES.split("- alert: ").skip(1).map(|rule| rule.split_once('\n').unwrap()).collect();
    for alert in FAULTS.iter().map(|(alert, _)| *alert).chain([Alert::QuorumAtRisk]) {
        assert_eq!(
            rules[alert.name().as_str()].contains("severity: critical"),
            alert.is_critical()
        );
    }
    let sections: BTreeSet<&str> =
        RUNBOOKS.lines().filter_map(|line| line.strip_prefix("## ")).collect();
    assert_eq!(sections, rules.keys().copied().collect());
    let pages = rules.iter().map(|(name, rule)| {
        let link = rule.split_once("runbook_url:").expect(name).1;
        link.split_once(&format!("#{}\n", name.to_lowercase())).expect(name).0
    });
    assert_eq!(pages.collect::<BTreeSet<_>>().len(), 1);
}
