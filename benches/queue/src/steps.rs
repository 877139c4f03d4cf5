//! The longest step of the Raft loop while 100,000 jobs are queued.
//!
//! Each job has an image of its own, as a job with a folder does. Jobs are submitted, start, end, are
//! cancelled and are listed, and the leader changes once. Time is simulated, and a step is measured
//! in CPU time of the thread, so that other programs on the machine do not count.

mod cluster;
mod nodes;
mod timings;

use anyhow::Context as _;
use towline_control_core::{Answer, Caller, RefusalKind, Request, Role};
use towline_proto::v1::{self, ResourceKind, image_ref::Source, resource_spec::Kind};

use self::cluster::Cluster;
use self::nodes::{NODES, node_name};

const QUEUED_JOBS: usize = 100_000;
const PROJECTS: usize = 100;
/// The submissions between two ticks while the queue fills.
const SUBMISSIONS_PER_TICK: usize = 50;
/// The duration of the full queue, before and after the change of leader: five minutes each.
const FULL_TICKS: usize = 3000;
/// Interval between two rounds of reads and other requests.
const ROUND_TICKS: usize = 10;
/// Interval between two changes of rights, each of which the leader passes on to the nodes.
const RIGHTS_TICKS: usize = 600;
/// The image of the sandboxes that are created outside the queue.
const SHARED_IMAGE: &str = "base";
/// The most digests that a node may ask about at once.
const REVIEWED_DIGESTS: usize = 1024;

pub(crate) fn measure() -> anyhow::Result<()> {
    let mut load = Load { cluster: Cluster::start()?, submitted: 0, cancelled: 0, keys: 0 };
    let outcome = load.play();

    let nodes = &load.cluster.nodes;
    println!(
        "{} jobs submitted, {} started, {} ended, {} cancelled and {} queued, on {NODES} nodes\n",
        load.submitted,
        nodes.started_jobs,
        nodes.ended_jobs,
        load.cancelled,
        load.queued()
    );
    load.cluster.timings.print();
    outcome
}

/// The users of the cluster.
struct Load {
    cluster: Cluster,
    submitted: usize,
    cancelled: usize,
    keys: usize,
}

impl Load {
    fn play(&mut self) -> anyhow::Result<()> {
        self.create_projects()?;
        self.name_shared_image()?;
        while self.queued() < QUEUED_JOBS {
            self.top_up()?;
            self.cluster.tick()?;
        }
        self.keep_full()?;

        let started_before = self.cluster.nodes.started_jobs;
        self.cluster.change_leader()?;
        self.keep_full()?;
        let has_started_more = self.cluster.nodes.started_jobs > started_before;
        anyhow::ensure!(has_started_more, "the new leader starts no job");
        Ok(())
    }

    fn queued(&self) -> usize {
        self.submitted.saturating_sub(self.cluster.nodes.started_jobs + self.cancelled)
    }

    fn key(&mut self) -> Vec<u8> {
        self.keys += 1;
        format!("key-{:012}", self.keys).into_bytes()
    }

    fn create_projects(&mut self) -> anyhow::Result<()> {
        for number in 0..PROJECTS {
            let name = user(number).name;
            let project = v1::ProjectSpec { max_queued: Some(10_000), ..Default::default() };
            self.put(ResourceKind::Project, &name, Kind::Project(project))?;
            self.add_user(&name, &name)?;
        }
        Ok(())
    }

    fn name_shared_image(&mut self) -> anyhow::Result<()> {
        let name = SHARED_IMAGE.to_owned();
        let image = Some(v1::Image { name, digest: digest(0), ..Default::default() });
        let put = v1::PutImageRequest { idempotency_key: self.key(), image, shared: true };
        self.cluster.call("Name an image", operator(), Request::PutImage(put)).map(drop)
    }

    fn add_user(&mut self, name: &str, project: &str) -> anyhow::Result<()> {
        let member = v1::UserSpec { project: project.to_owned(), role: v1::TokenRole::User.into() };
        self.put(ResourceKind::User, name, Kind::User(member))
    }

    fn put(&mut self, kind: ResourceKind, name: &str, spec: Kind) -> anyhow::Result<()> {
        let request = Request::PutResource(v1::PutResourceRequest {
            idempotency_key: self.key(),
            id: Some(v1::ResourceId { kind: kind.into(), name: name.into(), ..Default::default() }),
            spec: Some(v1::ResourceSpec { kind: Some(spec) }),
            expect_version: None,
        });
        self.cluster.call("Change rights", operator(), request).map(drop)
    }

    fn keep_full(&mut self) -> anyhow::Result<()> {
        for tick in 0..FULL_TICKS {
            self.top_up()?;
            self.cluster.tick()?;
            if tick.is_multiple_of(ROUND_TICKS) {
                let round = tick / ROUND_TICKS;
                self.read(round)?;
                self.cancel_newest()?;
                self.create_sandbox(round)?;
            }
            if tick % RIGHTS_TICKS == RIGHTS_TICKS / 2 {
                self.add_user(&format!("newcomer-{}", self.keys), &user(0).name)?;
            }
        }
        Ok(())
    }

    fn top_up(&mut self) -> anyhow::Result<()> {
        let missing = QUEUED_JOBS.saturating_sub(self.queued());
        for _ in 0..missing.min(SUBMISSIONS_PER_TICK) {
            self.submit()?;
        }
        Ok(())
    }

    /// Uploads the next job's image to a node, and submits the job.
    fn submit(&mut self) -> anyhow::Result<()> {
        let number = self.submitted;
        self.submitted += 1;

        let upload = Request::RecordImageUpload(v1::RecordImageUploadRequest {
            user: user(number).name,
            digest: digest(number),
            bytes: 1 << 20,
            ..Default::default()
        });
        self.cluster.call("Record an upload", node(number), upload)?;

        let item = v1::RunSetItem { argv: vec![b"train".to_vec()], ..Default::default() };
        let spec = v1::RunSetSpec {
            name: job_name(number),
            kind: v1::RunSetKind::Job.into(),
            items: vec![item],
            sandbox: Some(Box::new(sandbox_spec(job_name(number), number))),
            // Some jobs have a time limit, and may therefore pass others.
            timeout_s: if number.is_multiple_of(3) { 300 } else { 0 },
            ..Default::default()
        };
        let request = v1::CreateRunSetRequest { idempotency_key: self.key(), spec: Some(spec) };
        self.cluster.call("Submit a job", user(number), Request::CreateRunSet(request)).map(drop)
    }

    /// Makes the reads of users, of an operator, of a node and of monitoring.
    fn read(&mut self, round: usize) -> anyhow::Result<()> {
        let jobs = Request::ListRunSets(v1::ListRunSetsRequest::default());
        self.cluster.call("List jobs", user(round), jobs.clone())?;
        self.cluster.call("List jobs", operator(), jobs)?;

        let sandboxes = Request::ListSandboxes(v1::ListSandboxesRequest::default());
        self.cluster.call("List sandboxes", user(round), sandboxes)?;
        self.cluster.call("Read the inventory", operator(), Request::GetInventory)?;

        let digests = (0..REVIEWED_DIGESTS).map(|offset| digest(round * 100 + offset)).collect();
        let review = Request::ReviewImages(v1::ReviewImagesRequest { digests, lacks_room: false });
        self.cluster.call("Review a node's images", node(round), review)?;
        self.cluster.monitor()
    }

    /// Reads the newest job, which is the last in the queue, and cancels it.
    fn cancel_newest(&mut self) -> anyhow::Result<()> {
        self.submit()?;
        let number = self.submitted - 1;

        let get = Request::GetRunSet(v1::GetRunSetRequest { name: job_name(number) });
        let Answer::RunSet(job) = self.cluster.call("Read a job", user(number), get)? else {
            anyhow::bail!("the response has no job");
        };
        job.queue.as_ref().context("a queued job has no position")?;

        let cancel = v1::CancelRunSetRequest { idempotency_key: self.key(), id: job.id };
        self.cluster.call("Cancel a job", user(number), Request::CancelRunSet(cancel))?;
        self.cancelled += 1;
        Ok(())
    }

    /// Asks for a sandbox outside the queue, which a full cluster usually refuses.
    fn create_sandbox(&mut self, round: usize) -> anyhow::Result<()> {
        let number = self.submitted - 1;
        let image = Some(v1::ImageRef { source: Some(Source::Oci(SHARED_IMAGE.to_owned())) });
        let name = format!("plain-{round}-{number}");
        let spec = v1::SandboxSpec { image, timeout_s: 30, ..sandbox_spec(name, number) };
        let request = v1::CreateSandboxRequest { idempotency_key: self.key(), spec: Some(spec) };

        match self.cluster.ask("Create a sandbox", user(number), Request::CreateSandbox(request))? {
            Err(refusal) if refusal.kind != RefusalKind::Exhausted => anyhow::bail!("{refusal}"),
            _ => Ok(()),
        }
    }
}

fn sandbox_spec(name: String, number: usize) -> v1::SandboxSpec {
    // The number of sizes has no common factor with that of projects, so each project has them all.
    let cpus = [1, 2, 4, 4, 8, 16, 32][number % 7];
    let memory_mib = u64::from(cpus) * 4096;
    v1::SandboxSpec {
        name,
        image: Some(v1::ImageRef { source: Some(Source::Oci(digest(number))) }),
        shape: Some(v1::Shape { cpus, memory_mib, disk_mib: 1024, processes_max: 0 }),
        ..Default::default()
    }
}

fn job_name(number: usize) -> String {
    format!("job-{number}")
}

/// Returns the digest of a job's image. Like real digests, these are in no order.
fn digest(number: usize) -> String {
    let scattered = (number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    format!("sha256:{}", format!("{scattered:016x}").repeat(4))
}

/// Returns the only user of a project, which has the same name.
fn user(number: usize) -> Caller {
    Caller { role: Role::User, name: format!("team-{}", number % PROJECTS) }
}

fn node(number: usize) -> Caller {
    Caller { role: Role::Node, name: node_name(number % NODES) }
}

fn operator() -> Caller {
    Caller { role: Role::Operator, name: "operator".to_owned() }
}
