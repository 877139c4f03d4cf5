//! Ownership of images: `ada` is in project `red`, `bob` in `blue`, and the operator `root` in
//! `default`.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

mod quota;
mod stores;

use prost::Message as _;
use towline_control_core::raft::snapshot;
use towline_control_core::{Answer, Refusal, RefusalKind, Request, Role};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, TokenRole};

use crate::common::{World, sandbox};

const MIB: u64 = 1 << 20;

pub(crate) fn digest(number: u32) -> String {
    format!("sha256:{number:064}")
}

fn kind<T: std::fmt::Debug>(result: Result<T, Refusal>) -> RefusalKind {
    result.unwrap_err().kind
}

pub(crate) struct Tenants(pub(crate) World);

impl Tenants {
    pub(crate) fn new() -> Self {
        let mut world = World::new();
        for (user, project) in [("ada", "red"), ("bob", "blue")] {
            let token = world.token_in(project, TokenRole::User, user);
            world.enroll(token, user).unwrap();
        }
        Self(world)
    }

    fn upload(&mut self, user: &str, number: u32, bytes: u64) -> Result<Answer, Refusal> {
        let upload = v1::RecordImageUploadRequest {
            user: user.into(),
            digest: digest(number),
            bytes,
            operator: user == "root",
            ..Default::default()
        };
        self.0.ask_as(Role::Node, "n", Request::RecordImageUpload(upload))
    }

    /// Claims a size of one byte, and another project.
    pub(crate) fn put(
        &mut self,
        user: &str,
        name: &str,
        number: u32,
        shared: bool,
    ) -> Result<(), Refusal> {
        let name = name.into();
        let digest = digest(number);
        let project = "red".into();
        let image = Some(v1::Image { name, digest, bytes: 1, project, ..Default::default() });
        let put = v1::PutImageRequest { idempotency_key: self.0.key(), image, shared };
        self.0.ask(user, Request::PutImage(put)).map(drop)
    }

    /// Uploads and names an image of 200 MiB.
    pub(crate) fn import(&mut self, user: &str, name: &str, number: u32) -> Result<(), Refusal> {
        self.upload(user, number, 200 * MIB)?;
        self.put(user, name, number, false)
    }

    pub(crate) fn delete(
        &mut self,
        user: &str,
        name: &str,
        project: Option<&str>,
    ) -> Result<(), Refusal> {
        let name = name.into();
        let project = project.map(str::to_owned);
        let delete = v1::DeleteImageRequest { idempotency_key: self.0.key(), name, project };
        self.0.ask(user, Request::DeleteImage(delete)).map(drop)
    }

    fn images(&mut self, user: &str, request: Request) -> Vec<v1::Image> {
        let Ok(Answer::Images(images)) = self.0.ask(user, request) else { panic!("no images") };
        images
    }

    /// Returns `project/name` of each image that the user sees.
    fn names(&mut self, user: &str) -> Vec<String> {
        let images = self.images(user, Request::ListImages);
        images.iter().map(|image| format!("{}/{}", image.project, image.name)).collect()
    }

    /// Creates a sandbox with 256 MiB of disk and returns its image's digest.
    pub(crate) fn create(&mut self, user: &str, image: &str) -> Result<String, Refusal> {
        let source = Some(v1::image_ref::Source::Oci(image.into()));
        let spec = Some(v1::SandboxSpec {
            image: Some(v1::ImageRef { source }),
            shape: Some(v1::Shape { cpus: 1, memory_mib: 256, disk_mib: 256, processes_max: 0 }),
            ..Default::default()
        });
        let create = v1::CreateSandboxRequest { idempotency_key: self.0.key(), spec };
        let created = sandbox(self.0.ask(user, Request::CreateSandbox(create))?);
        let id = SandboxId::try_from(created.id.as_slice()).unwrap();
        Ok(self.0.core.state().sandboxes.get(id).unwrap().image_digest.clone())
    }

    /// Sets the disk quota of `red`.
    fn limit_disk(&mut self, mib: u64) {
        let quota = Some(v1::Amounts { disk_mib: Some(mib), ..Default::default() });
        let set =
            v1::SetQuotaRequest { idempotency_key: self.0.key(), project: "red".into(), quota };
        self.0.ask("root", Request::SetQuota(set)).unwrap();
    }

    fn used_mib(&mut self) -> u64 {
        let Ok(Answer::Project(own)) = self.0.ask("ada", Request::GetOwnProject) else {
            panic!("no project")
        };
        own.used.unwrap().disk_mib.unwrap()
    }

    fn review(&mut self, node: &str, number: u32) -> v1::ReviewImagesResponse {
        let request = v1::ReviewImagesRequest { digests: vec![digest(number)], lacks_room: false };
        match self.0.ask_as(Role::Node, node, Request::ReviewImages(request)) {
            Ok(Answer::ImageReview(review)) => review,
            other => panic!("not a review: {other:?}"),
        }
    }

    pub(crate) fn is_unused(&mut self, number: u32) -> bool {
        self.review("n", number).unused == [digest(number)]
    }

    /// Lets all uploads expire, without any write by a client.
    fn pass_an_hour(&mut self) {
        self.0.now += 3_540_000;
        self.0.pass(130_000);
    }

    fn may_read(&mut self, user: &str, number: u32) -> bool {
        let read = v1::AuthorizeImageReadRequest { user: user.into(), digest: digest(number) };
        self.0.ask_as(Role::Node, "n", Request::AuthorizeImageRead(read)).is_ok()
    }

    /// Returns the newest command version in the log, and the snapshot's version.
    pub(crate) fn versions(&self) -> (u32, u32) {
        let batches =
            self.0.log.iter().filter_map(|it| v1::CommandBatch::decode(&it.data[..]).ok());
        let bytes = snapshot::encode(self.0.core.state());
        assert_eq!(&snapshot::decode(1, &bytes).unwrap(), self.0.core.state());
        let layout = v1::StateSnapshot::decode(&bytes[..]).unwrap().version;
        (batches.map(|batch| batch.version).max().unwrap(), layout)
    }
}

#[test]
fn another_project_reaches_an_image_neither_by_name_nor_by_digest() {
    let mut it = Tenants::new();
    it.import("ada", "app:1", 1).unwrap();
    assert_eq!(it.create("ada", &digest(1)), Ok(digest(1)));
    it.put("ada", "app:2", 1, false).unwrap();
    assert!(it.may_read("ada", 1) && !it.may_read("bob", 1));
    assert!(it.names("bob").is_empty());
    assert_eq!(kind(it.create("bob", "app:1")), RefusalKind::NotFound);
    assert_eq!(kind(it.create("bob", &digest(1))), RefusalKind::NotFound);
    assert_eq!(kind(it.put("bob", "mine:1", 1, false)), RefusalKind::NotFound);
    assert_eq!(kind(it.delete("bob", "app:1", None)), RefusalKind::NotFound);
    assert_eq!(kind(it.delete("bob", "app:1", Some("red"))), RefusalKind::Denied);

    it.import("bob", "app:1", 2).unwrap();
    assert_eq!(it.create("ada", "app:1"), Ok(digest(1)));
    assert_eq!(it.create("bob", "app:1"), Ok(digest(2)));
    it.delete("bob", "app:1", None).unwrap();
    assert_eq!(it.names("ada"), ["red/app:1", "red/app:2"]);
    assert_eq!(it.images("root", Request::ListAllImages).len(), 2);
    it.delete("root", "app:2", Some("red")).unwrap();
    assert_eq!(it.names("ada"), ["red/app:1"]);
}

#[test]
fn a_shared_name_is_changed_by_operators_and_shadowed_per_project() {
    let mut it = Tenants::new();
    it.put("root", "base:latest", 1, true).unwrap();
    it.put("root", "private:1", 3, false).unwrap();
    assert_eq!(it.names("bob"), ["/base:latest"]);
    assert_eq!(kind(it.put("bob", "base:latest", 1, true)), RefusalKind::Denied);
    assert_eq!(kind(it.delete("bob", "base:latest", None)), RefusalKind::Denied);
    assert_eq!(kind(it.delete("bob", "base:latest", Some(""))), RefusalKind::Denied);

    it.import("bob", "base:latest", 2).unwrap();
    assert_eq!(it.names("bob"), ["blue/base:latest"]);
    assert_eq!(it.create("bob", "base"), Ok(digest(2)));
    assert_eq!(it.create("ada", "base"), Ok(digest(1)));
    it.delete("bob", "base:latest", None).unwrap();
    let count = |it: &mut Tenants, user| it.images(user, Request::ListImages)[0].sandboxes;
    assert_eq!(["ada", "bob", "root"].map(|user| count(&mut it, user)), [1, 0, 1]);

    it.put("root", "base:latest", 4, false).unwrap();
    assert_eq!(it.create("bob", "base"), Ok(digest(4)), "the name stays shared");
    it.delete("root", "base:latest", None).unwrap();
    assert!(it.names("bob").is_empty());
}

#[test]
fn an_upload_can_be_named_only_by_its_project_and_only_for_a_while() {
    let mut it = Tenants::new();
    for number in 0..=256 {
        it.upload("ada", number, MIB).unwrap();
    }
    assert_eq!(kind(it.put("bob", "a:1", 1, false)), RefusalKind::NotFound);
    assert_eq!(kind(it.put("ada", "a:1", 0, false)), RefusalKind::NotFound, "it was the oldest");
    it.put("ada", "a:1", 1, false).unwrap();
    it.0.pass(3_601_000);
    assert_eq!(kind(it.put("ada", "a:2", 2, false)), RefusalKind::NotFound);
}

#[test]
fn images_count_against_the_disk_quota_with_the_size_that_the_node_reports() {
    let mut it = Tenants::new();
    it.limit_disk(556);
    it.put("root", "shared:1", 9, true).unwrap();
    it.import("ada", "a:1", 1).unwrap();
    it.import("ada", "b:1", 2).unwrap();
    it.put("ada", "same:1", 1, false).unwrap();
    assert_eq!(it.used_mib(), 400);
    assert_eq!(kind(it.import("ada", "c:1", 3)), RefusalKind::Exhausted);
    assert_eq!(kind(it.create("ada", "a:1")), RefusalKind::Exhausted);
    it.import("ada", "b:1", 3).expect("the image that it replaces no longer counts");
    it.delete("ada", "b:1", None).unwrap();
    it.create("ada", "a:1").unwrap();
}

#[test]
fn only_names_of_projects_need_the_new_formats() {
    let mut it = Tenants::new();
    it.put("root", "base:1", 1, true).unwrap();
    it.create("ada", "base:1").unwrap();
    assert_eq!(it.versions(), (1, 1), "as an earlier release writes them");
    it.upload("ada", 2, MIB).unwrap();
    assert_eq!(it.versions(), (13, 12));
    it.put("ada", "app:1", 2, false).unwrap();
    assert_eq!(it.versions(), (13, 12));
}

#[test]
fn beside_an_older_member_operators_write_shared_names_and_users_none() {
    let mut it = Tenants::new();
    let address = "127.0.0.1:2".into();
    let idempotency_key = it.0.key();
    let request = v1::JoinRequest { address, idempotency_key, ..Default::default() };
    // This member never advertises a version.
    it.0.ask_as(Role::Member, "m2", Request::AddMember { name: "m2".into(), request }).unwrap();
    it.put("root", "base:1", 1, false).unwrap();
    assert_eq!(it.create("ada", "base:1"), Ok(digest(1)));
    let refusals = [
        it.import("ada", "app:1", 2),
        it.put("ada", "base:1", 1, false),
        it.delete("ada", "base:1", None),
    ];
    for refused in refusals {
        let message = refused.unwrap_err().message;
        assert!(message.contains("is of an older version"), "{message}");
    }
    it.delete("root", "base:1", None).unwrap();
    let (commands, layout) = it.versions();
    assert!(commands < 13 && layout < 12, "{commands}, {layout}");
}
