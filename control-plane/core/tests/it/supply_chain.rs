//! Signing keys, attestations and the patch clock: `ada` is in project `red`, `bob` in `blue`, and the
//! operator `root` in `default`.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

mod refresh;

use towline_control_core::raft::snapshot;
use towline_control_core::{
    Answer, Input, Refusal, RefusalKind, Request, Role, SupplyChainAnswer,
    SupplyChainRequest as Ask,
};
use towline_proto::v1::node_directive::Directive;
use towline_proto::v1::resource_spec::Kind;
use towline_proto::v1::{self, ResourceKind, ScanState, VulnerabilitySeverity as Severity};

use crate::common::{World, sandbox};
use crate::images::{Tenants, digest};
use crate::resources::id;

const HOUR_MS: u64 = 3600 * 1000;
const DAY_MS: u64 = 24 * HOUR_MS;

fn actor(name: &str) -> v1::ImageActor {
    v1::ImageActor { name: name.into(), operator: name == "root", project: String::new() }
}

fn finding(id: &str, severity: Severity) -> v1::ImageFinding {
    let id = id.into();
    let package = "libexample".into();
    v1::ImageFinding { id, severity: severity.into(), package, ..Default::default() }
}

fn critical() -> Vec<v1::ImageFinding> {
    vec![finding("TEST-1", Severity::Critical)]
}

impl Tenants {
    fn send(&mut self, caller: &str, request: Ask) -> Result<Answer, Refusal> {
        match caller {
            "n" => self.0.ask_as(Role::Node, caller, Request::SupplyChain(request)),
            _ => self.0.ask(caller, Request::SupplyChain(request)),
        }
    }

    fn read(&mut self, caller: &str, request: Ask) -> Result<SupplyChainAnswer, Refusal> {
        let Answer::SupplyChain(answer) = self.send(caller, request)? else { panic!("not a read") };
        Ok(answer)
    }

    fn keys(&mut self, caller: &str, request: Ask) -> Result<v1::SigningKeys, Refusal> {
        let SupplyChainAnswer::Keys(keys) = self.read(caller, request)? else { panic!("no keys") };
        Ok(keys)
    }

    fn rotate(&mut self, caller: &str, project: &str, id: &str) -> Result<Answer, Refusal> {
        let project = project.into();
        let id = id.into();
        let sealed = b"sealed".to_vec();
        let request = v1::RotateSigningKeyRequest { idempotency_key: self.0.key(), project: None };
        let key = v1::SigningKey { project, id, sealed, ..Default::default() };
        self.send(caller, Ask::RotateKey(request, key))
    }

    fn attest(&mut self, user: &str, image: u32, index: u32, expect: &str) -> Result<(), Refusal> {
        let actor = Some(actor(user));
        let attestations = digest(index);
        let expect = expect.into();
        let set = v1::SetAttestationsRequest { actor, digest: digest(image), attestations, expect };
        self.send("n", Ask::SetAttestations(set)).map(drop)
    }

    fn trust(&mut self, user: &str, image: &str) -> Result<v1::ImageTrust, Refusal> {
        let get = v1::GetImageTrustRequest { image: image.into(), ..Default::default() };
        let SupplyChainAnswer::Image(found) = self.read(user, Ask::GetImage(get))? else {
            panic!()
        };
        Ok(found.image.unwrap())
    }

    fn overdue(&mut self, user: &str) -> Vec<v1::ImageTrust> {
        let list = v1::ListImageTrustRequest { overdue_only: true, ..Default::default() };
        let Ok(SupplyChainAnswer::Images(page)) = self.read(user, Ask::ListImages(list)) else {
            panic!("no images")
        };
        page.images
    }

    fn set_database(&mut self, number: u32, built_ms: u64) -> Result<(), Refusal> {
        let database =
            Some(v1::ScanDatabase { digest: digest(number), built_ms, ..Default::default() });
        let idempotency_key = self.0.key();
        let allow_older = false;
        let set = v1::SetScanDatabaseRequest { idempotency_key, database, allow_older };
        self.send("root", Ask::SetDatabase(set)).map(drop)
    }

    fn report(
        &mut self,
        (image, database): (u32, u32),
        findings: Vec<v1::ImageFinding>,
        error: &str,
    ) -> Result<(), Refusal> {
        let database = digest(database);
        let error = error.into();
        let digest = digest(image);
        let report = v1::ReportScanRequest { digest, database, findings, error, detailed: true };
        self.send("n", Ask::ReportScan(report)).map(drop)
    }

    /// Advances time in one step, and lets the leader review the images.
    fn skip(&mut self, ms: u64) {
        self.0.now += ms;
        self.0.input(Input::Heartbeat(crate::common::SESSION, v1::Heartbeat::default()));
        self.0.pass(2000);
    }

    fn assigned_scans(&mut self) -> Vec<String> {
        self.skip(0);
        let duties = self.0.directives().into_iter().rev().find_map(|it| match it {
            Directive::ImageDuties(duties) => Some(duties.scan),
            _ => None,
        });
        duties.unwrap()
    }

    /// Returns for each event that the node received whether it is about overdue findings.
    fn events(&self) -> Vec<bool> {
        let events = self.0.directives().into_iter().filter_map(|it| match it {
            Directive::ImageEvent(event) => Some(event.overdue),
            _ => None,
        });
        events.collect()
    }
}

#[test]
fn only_a_node_gets_a_sealed_key_and_only_for_an_image_of_the_project() {
    let mut tenants = Tenants::new();
    tenants.import("ada", "app", 1).unwrap();
    tenants.rotate("ada", "red", "first").unwrap();
    tenants.rotate("ada", "red", "second").unwrap();
    let keys = tenants.keys("ada", Ask::ListKeys(None)).unwrap().keys;
    let listed: Vec<_> =
        keys.iter().map(|it| (&*it.id, it.retired_ms > 0, it.sealed.len())).collect();
    assert_eq!(listed, [("second", false, 0), ("first", true, 0)]);

    let key_for = |user| Ask::KeyFor(actor(user), digest(1));
    assert_eq!(tenants.keys("n", key_for("ada")).unwrap().keys[0].sealed, b"sealed");
    assert_eq!(tenants.keys("n", key_for("bob")).unwrap_err().kind, RefusalKind::NotFound);
    let foreign = Ask::ListKeys(Some("red".into()));
    for refused in [
        tenants.send("root", key_for("ada")),
        tenants.send("bob", foreign),
        tenants.rotate("bob", "red", "third"),
        tenants.rotate("bob", "", "third"),
        tenants.send("ada", Ask::SetAttestations(Default::default())),
        tenants.send("ada", Ask::ReportScan(Default::default())),
        tenants.send("ada", Ask::SetDatabase(Default::default())),
    ] {
        assert_eq!(refused.unwrap_err().kind, RefusalKind::Denied);
    }
    assert_eq!(tenants.versions(), (19, 18));
}

#[test]
fn attestations_belong_to_a_project_unless_the_image_is_shared() {
    let mut tenants = Tenants::new();
    tenants.import("ada", "app", 1).unwrap();
    tenants.attest("ada", 1, 10, "").unwrap();
    assert!(tenants.attest("ada", 1, 11, "").unwrap_err().message.contains("just changed"));
    assert_eq!(tenants.trust("bob", &digest(1)).unwrap_err().kind, RefusalKind::NotFound);
    tenants.import("bob", "app", 1).unwrap();
    assert_eq!(tenants.trust("bob", "app").unwrap().attestations, "");

    tenants.put("root", "base", 2, true).unwrap();
    tenants.attest("root", 2, 20, "").unwrap();
    tenants.attest("ada", 2, 21, &digest(20)).unwrap();
    assert_eq!(tenants.trust("ada", "base").unwrap().attestations, digest(21));
    assert_eq!(tenants.trust("bob", "base").unwrap().attestations, digest(20));
}

#[test]
fn record_lasts_as_long_as_a_name_or_a_sandbox() {
    let mut tenants = Tenants::new();
    for (name, number) in [("used", 1), ("unused", 2)] {
        tenants.import("ada", name, number).unwrap();
        tenants.attest("ada", number, 10 + number, "").unwrap();
    }
    tenants.create("ada", "used").unwrap();
    for name in ["used", "unused"] {
        tenants.delete("ada", name, None).unwrap();
    }
    tenants.skip(2 * HOUR_MS);
    let kept: Vec<_> = tenants.0.core.state().supply_chain.records().map(|it| &it.digest).collect();
    assert_eq!(kept, [&digest(1)]);
}

#[test]
fn finding_is_overdue_after_its_deadline_and_raises_each_event_once() {
    let mut tenants = Tenants::new();
    tenants.import("ada", "app", 1).unwrap();
    tenants.create("ada", "app").unwrap();
    tenants.set_database(90, 1_000_000).unwrap();
    assert_eq!(tenants.assigned_scans(), [digest(1)]);
    for _holder in 0..2 {
        tenants.report((1, 90), critical(), "").unwrap();
    }
    assert!(tenants.assigned_scans().is_empty());
    tenants.skip(7 * DAY_MS - HOUR_MS);
    assert!(tenants.overdue("ada").is_empty());

    // Neither a new database nor a new image restarts the clock. Another project has its own.
    tenants.set_database(91, 1_000_000 + 6 * DAY_MS).unwrap();
    assert_eq!(tenants.trust("ada", "app").unwrap().scan_state(), ScanState::Outdated);
    assert!(tenants.report((1, 90), Vec::new(), "").is_err());
    tenants.import("ada", "saved", 2).unwrap();
    tenants.import("bob", "app", 1).unwrap();
    for image in [1, 2] {
        tenants.report((image, 91), critical(), "").unwrap();
    }
    tenants.skip(HOUR_MS);
    tenants.skip(HOUR_MS);
    let overdue: Vec<_> = tenants.overdue("ada").iter().map(|it| it.sandboxes.len()).collect();
    assert_eq!(overdue, [1, 0]);
    assert!(tenants.overdue("bob").is_empty());
    assert_eq!(tenants.events(), [false, true]);
    let counts = tenants.0.core.metrics().count().images.unwrap();
    assert_eq!((counts.overdue, counts.overdue_sandboxes, counts.unscanned), (2, 1, 0));

    let document = "[images.deadlines]\ncritical = '10d'".into();
    let ceiling = Kind::Ceiling(v1::PolicySpec { document });
    // The node is too old for the section, and runs a sandbox under the ceiling.
    let refusal = tenants.0.write("root", &id(ResourceKind::Ceiling, "red"), ceiling, None);
    assert!(refusal.unwrap_err().message.contains("upgrade its node agent"));
    let state = tenants.0.core.state();
    assert_eq!(&snapshot::decode(1, &snapshot::encode(state)).unwrap(), state);
}

#[test]
fn missing_failed_and_stale_scans_are_told_apart() {
    let mut tenants = Tenants::new();
    tenants.import("ada", "app", 1).unwrap();
    let state = |tenants: &mut Tenants| tenants.trust("ada", "app").unwrap().scan_state();
    assert_eq!(state(&mut tenants), ScanState::Unspecified);
    tenants.set_database(90, 1_000_000).unwrap();
    tenants.report((1, 90), Vec::new(), "grype crashed").unwrap();
    assert_eq!(state(&mut tenants), ScanState::Failed);
    assert!(tenants.assigned_scans().is_empty());
    tenants.skip(HOUR_MS);
    assert_eq!(tenants.assigned_scans(), [digest(1)]);
    tenants.report((1, 90), Vec::new(), "").unwrap();
    assert_eq!(state(&mut tenants), ScanState::Current);
    tenants.skip(14 * DAY_MS);
    assert_eq!(state(&mut tenants), ScanState::Stale);
    assert!(tenants.set_database(91, 1).unwrap_err().message.contains("newer"));
    assert!(tenants.set_database(91, 99 * DAY_MS).unwrap_err().message.contains("future"));
}

#[test]
fn report_is_counted_in_full_and_its_most_severe_findings_are_kept() {
    let mut tenants = Tenants::new();
    tenants.import("ada", "app", 1).unwrap();
    tenants.set_database(90, 1_000_000).unwrap();
    let low = (0..1000).map(|number| finding(&format!("LOW-{number}"), Severity::Low));
    let hostile = finding(&format!("\x1b[2J{}", "é".repeat(500)), Severity::Critical);
    tenants.report((1, 90), low.chain([hostile.clone(), hostile]).collect(), "").unwrap();
    let scan = tenants.trust("ada", "app").unwrap().scan.unwrap();
    let counts = scan.counts.unwrap();
    assert_eq!((scan.findings.len(), counts.critical, counts.low), (256, 1, 1000));
    assert_eq!(scan.findings[0].id, format!("?[2J{}", "é".repeat(62)));
}

#[test]
fn findings_that_another_project_knows_do_not_crowd_out_an_overdue_one() {
    let mut tenants = Tenants::new();
    tenants.set_database(90, 1_000_000).unwrap();
    let many: Vec<_> =
        (0..256).map(|number| finding(&format!("MANY-{number}"), Severity::Critical)).collect();
    tenants.import("bob", "app", 1).unwrap();
    tenants.report((1, 90), many.clone(), "").unwrap();
    tenants.skip(HOUR_MS);
    tenants.import("ada", "old", 2).unwrap();
    tenants.report((2, 90), critical(), "").unwrap();

    tenants.skip(7 * DAY_MS);
    tenants.import("ada", "new", 3).unwrap();
    tenants.report((3, 90), [many, critical()].concat(), "").unwrap();
    assert_eq!(tenants.trust("ada", "new").unwrap().overdue, 1);
}

#[test]
fn sandbox_under_image_rules_is_not_placed_on_an_older_node() {
    let mut world = World::new();
    let policy = Kind::Policy(v1::PolicySpec { document: "[images]\nrequire = ['sbom']".into() });
    world.write("ada", &id(ResourceKind::Policy, "prod"), policy, None).unwrap();
    let source = Some(v1::image_ref::Source::Local(v1::LocalImage::default()));
    let image = Some(v1::ImageRef { source });
    let policy = "prod".into();
    let spec = Some(v1::SandboxSpec { image, policy, ..Default::default() });
    let create = v1::CreateSandboxRequest { idempotency_key: world.key(), spec };
    let refusal = world.ask("ada", Request::CreateSandbox(create)).map(sandbox).unwrap_err();
    assert!(refusal.message.contains("`[images]`"), "{refusal}");
}
