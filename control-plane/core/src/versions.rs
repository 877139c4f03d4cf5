//! The version table: which command version and snapshot version each replicated feature needs.
//!
//! A log entry or snapshot is written with the oldest version that holds all of its content. A
//! member that does not know that version halts, instead of dropping unknown fields and diverging.
//!
//! Every match here is exhaustive and every message is destructured without `..`, so a new command,
//! field or enum value does not compile until it is classified. To add one: append a [`Feature`],
//! give it a row in [`Feature::versions`], move [`Feature::LATEST`], and add a golden snapshot to
//! the tests. A field bound to `_` needs no newer version than the message that contains it.

mod audit;
mod commands;
mod records;
mod run_sets;
mod storage;
mod supply_chain;

pub(crate) use audit::of_note;
pub(crate) use commands::of_command;
pub(crate) use records::{of_dedup_record, of_node_record, of_sandbox_record, of_snapshot};
use towline_proto::v1::{self, Desired, OnNodeLoss, Priority, TokenRole};

use crate::capacity::requirements::needs_enforcement;

/// A change of the replicated formats. Ordered by age: a member that supports one supports all
/// before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Feature {
    /// The first format.
    Base,
    /// Sandbox timeouts.
    Timeouts,
    /// Pausing and forking.
    Forks,
    /// Resizing.
    Resize,
    /// Several members, and cordoned nodes.
    Members,
    /// Lost nodes, replacement of their sandboxes, and node pools.
    LostNodes,
    /// Drains, and unresponsive guests (`PHASE_UNKNOWN`).
    Drains,
    /// Recovery from a backup or from one member.
    Recovery,
    /// GPUs, priorities, gangs and quotas.
    Scheduling,
    /// Labels from a node's configuration.
    NodeLabels,
    /// Revoked identities and removed nodes.
    Revocation,
    /// Node labels set by operators.
    OperatorLabels,
    /// Image names that belong to a project.
    ProjectImages,
    /// The declarative API, pool objects, autoscaling and the roles of users.
    Resources,
    /// Rotated keys, and drains that a node starts itself.
    KeyRotation,
    /// Requests for all of a node's GPUs, GPU health and memory, idle GPUs, and resizing of GPUs.
    Gpus,
    /// Policies, ceilings, allowances and secrets.
    Policies,
    /// Docker, private folders, services, jobs, run sets and scoped tokens.
    Agents,
    /// Signing keys, attestations, scans and the audit log.
    SupplyChain,
    /// Sandboxes that wait for the initial upload of their folder.
    InitialUpload,
    /// Records of removed users, and transfers of ownership.
    Ownership,
    /// Policies and ceilings that include host lists. An older member could neither expand them for
    /// nodes nor read their limits.
    HostLists,
    /// The default images of projects, and nodes and local images that are not `amd64`.
    Laptops,
    /// Checkpoints, named disks, and sandboxes that move with their disks.
    Checkpoints,
    /// Sleep, shares, and the metadata of sandboxes.
    Sleep,
    /// Uploads that count against a quota, and requests that select a project.
    Fleet,
    /// Sandboxes that follow their folder to a new path.
    RenamedFolders,
    /// A boot with a new size in one command, and writers that give up their named disks.
    Restarts,
    /// Sandboxes from the checkpoint of another folder, and charges for what only checkpoints keep
    /// of a named disk.
    CheckpointContents,
    /// Recoveries that adopt placements, checkpoints, disks and images, and displaced disks.
    Adoption,
    /// Template builds, network restrictions, previews that keep their host name, and the project's
    /// setting for secrets in templates.
    Evaluations,
    /// The revised rules for lost copies and recoveries, and the session of a node's last offer.
    RevisedRules,
    /// The disks of removed sandboxes, which their nodes set aside.
    RemovedDisks,
    /// Recoveries that adopt the rights and the network restrictions that nodes have stored.
    AdoptedRights,
    /// Changes to the settings and the disks of existing sandboxes.
    Changes,
    /// Read-only mounts of named disks, and disks that are filled from a directory.
    ReadOnlyDisks,
    /// Directories that nodes offer, and their mounts.
    NodeDirectories,
    /// Jobs and waiting creations in the queue, the high priority, and the bounds of projects on both.
    /// Also prices and budgets.
    Queue,
    /// Pools with process isolation, their dedicated nodes, and policies that require a microVM.
    DedicatedNodes,
    /// GPUs that have failed while they were in use.
    FailedGpus,
    /// The refresh of the vulnerability database, and policies that read known exploitation or the
    /// dates of fixes.
    Advisories,
}

/// One row of the version table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Versions {
    /// `CommandBatch.version`.
    pub(crate) command: u32,
    /// `StateSnapshot.version`.
    pub(crate) snapshot: u32,
}

impl Feature {
    /// The newest feature of this build.
    pub(crate) const LATEST: Self = Self::Advisories;

    /// The version table. Released rows never change.
    pub(crate) const fn versions(self) -> Versions {
        let (command, snapshot) = match self {
            Self::Base => (1, 1),
            Self::Timeouts => (2, 2),
            Self::Forks => (3, 3),
            Self::Resize => (4, 3),
            Self::Members => (5, 4),
            Self::LostNodes => (6, 5),
            Self::Drains => (7, 6),
            Self::Recovery => (8, 7),
            Self::Scheduling => (9, 8),
            Self::NodeLabels => (10, 9),
            Self::Revocation => (11, 10),
            Self::OperatorLabels => (12, 11),
            Self::ProjectImages => (13, 12),
            Self::Resources => (14, 13),
            Self::KeyRotation => (15, 14),
            Self::Gpus => (16, 15),
            Self::Policies => (17, 16),
            Self::Agents => (18, 17),
            Self::SupplyChain => (19, 18),
            Self::InitialUpload => (20, 19),
            Self::Ownership => (21, 20),
            Self::HostLists => (22, 21),
            Self::Laptops => (23, 22),
            Self::Checkpoints => (24, 23),
            Self::Sleep => (25, 24),
            Self::Fleet => (26, 25),
            Self::RenamedFolders | Self::Restarts => (27, 25),
            Self::CheckpointContents | Self::Adoption | Self::Evaluations => (27, 26),
            Self::RevisedRules
            | Self::RemovedDisks
            | Self::AdoptedRights
            | Self::Changes
            | Self::ReadOnlyDisks
            | Self::NodeDirectories
            | Self::Queue
            | Self::DedicatedNodes
            | Self::FailedGpus
            | Self::Advisories => (28, 27),
        };
        Versions { command, snapshot }
    }

    /// Returns this feature if it is in use, else [`Feature::Base`].
    fn when(self, in_use: bool) -> Self {
        if in_use { self } else { Self::Base }
    }
}

/// Returns the newest of `features`, or [`Feature::Base`] if there are none.
pub(crate) fn newest(features: impl IntoIterator<Item = Feature>) -> Feature {
    features.into_iter().max().unwrap_or(Feature::Base)
}

// The messages below occur both in commands and in snapshots.

fn of_spec(spec: &v1::SandboxSpec) -> Feature {
    let v1::SandboxSpec {
        name: _,
        image,
        shape,
        isolation: _,
        policy: _,
        folder,
        user,
        env: _,
        remove_on_exit: _,
        timeout_s,
        git,
        on_node_loss: _,
        pool,
        gpus,
        priority: _,
        node_labels,
        gpu_idle_s,
        allow: _,
        secrets: _,
        docker,
        private_folder,
        service,
        folder_from_image,
        remove_on_timeout,
        initial_upload,
        storage,
        sleep,
        metadata,
        project,
        restriction,
        changed_revision,
        // Only the leader reads it, and proposes an ordinary removal.
        remove_if_abandoned: _,
        submitted_folder,
    } = spec;

    newest([
        Feature::Queue.when(*submitted_folder),
        Feature::Changes.when(*changed_revision != 0),
        newest(restriction.iter().map(|v1::NetworkRestriction { allow: _ }| Feature::Evaluations)),
        newest(storage.as_deref().map(storage::of_storage_spec)),
        Feature::Fleet.when(!project.is_empty()),
        Feature::InitialUpload.when(*initial_upload),
        newest(sleep.as_deref().map(of_sleep_spec)),
        Feature::Sleep.when(!metadata.is_empty()),
        newest(docker.iter().map(|v1::DockerSpec { disk_mib: _, disabled }| {
            Feature::Agents.max(Feature::Changes.when(*disabled))
        })),
        newest(service.iter().map(
            |v1::ServiceSpec { owner_id: _, name: _, ports: _, owner_env: _, argv: _ }| {
                Feature::Agents
            },
        )),
        Feature::Agents.when(*private_folder || *folder_from_image || *remove_on_timeout),
        newest(image.iter().map(of_image_ref)),
        newest(shape.iter().map(
            |v1::Shape { cpus: _, memory_mib: _, disk_mib: _, processes_max: _ }| Feature::Base,
        )),
        newest(folder.iter().map(|v1::Folder { path: _, device: _, inode: _ }| Feature::Base)),
        newest(user.iter().map(
            |v1::User { name: _, uid: _, gid: _, groups: _, home: _, shell: _ }| Feature::Base,
        )),
        newest(git.iter().map(|v1::GitIdentity { name: _, email: _ }| Feature::Base)),
        newest(gpus.iter().map(of_gpu_request)),
        match spec.isolation() {
            v1::Isolation::Unspecified | v1::Isolation::Vm | v1::Isolation::Process => {
                Feature::Base
            }
        },
        match spec.on_node_loss() {
            OnNodeLoss::Unspecified | OnNodeLoss::Wait => Feature::Base,
            OnNodeLoss::Replace => Feature::LostNodes,
            OnNodeLoss::Restore => Feature::Checkpoints,
        },
        match spec.priority() {
            Priority::Unspecified => Feature::Base,
            Priority::Low | Priority::Normal => Feature::Scheduling,
            Priority::High => Feature::Queue,
        },
        Feature::Timeouts.when(*timeout_s != 0),
        Feature::LostNodes.when(!pool.is_empty()),
        Feature::NodeLabels.when(!node_labels.is_empty()),
        Feature::Gpus.when(*gpu_idle_s != 0),
        Feature::Policies.when(needs_enforcement(spec)),
    ])
}

fn of_change(change: &v1::SandboxChange) -> Feature {
    let v1::SandboxChange {
        cpus: _,
        memory_mib: _,
        disk_mib: _,
        gpus,
        gpu_idle_s: _,
        pool: _,
        docker: _,
        policy: _,
        add_secrets: _,
        remove_secrets: _,
        add_mounts,
        remove_mounts: _,
    } = change;

    let parts = gpus.iter().map(of_gpu_request).chain(add_mounts.iter().map(storage::of_mount));
    Feature::Changes.max(newest(parts))
}

fn of_sleep_spec(v1::SleepSpec { idle_s: _, at_timeout }: &v1::SleepSpec) -> Feature {
    Feature::Sleep.max(newest(at_timeout.iter().map(of_sleep_options)))
}

fn of_sleep_options(options: &v1::SleepOptions) -> Feature {
    let v1::SleepOptions { until_started: _, discard_memory: _ } = options;
    Feature::Sleep
}

fn of_share(share: &v1::Share) -> Feature {
    let v1::Share {
        id: _,
        port: _,
        public: _,
        created_ms: _,
        expires_ms: _,
        creator: _,
        operator: _,
        issued_ms: _,
        keep_host,
    } = share;
    Feature::Sleep.max(Feature::Evaluations.when(*keep_host))
}

fn of_gpu_request(request: &v1::GpuRequest) -> Feature {
    let v1::GpuRequest { count: _, share_milli: _, models: _, all } = request;
    Feature::Scheduling.max(Feature::Gpus.when(*all))
}

fn of_image_ref(v1::ImageRef { source }: &v1::ImageRef) -> Feature {
    use v1::image_ref::Source;
    match source {
        None | Some(Source::Oci(_)) => Feature::Base,
        Some(Source::Local(v1::LocalImage { home: _, lent: _, architecture })) => {
            Feature::Laptops.when(!architecture.is_empty())
        }
    }
}

fn of_desired(desired: Desired) -> Feature {
    of_version(desired.first_version())
}

/// Returns the feature that has introduced a phase or a desired state with this command version.
fn of_version(command: u32) -> Feature {
    let features = [Feature::Base, Feature::Forks, Feature::Drains];
    let feature = features.into_iter().find(|feature| feature.versions().command >= command);
    feature.unwrap_or(Feature::LATEST)
}

fn of_observed(observed: &v1::Observed) -> Feature {
    let v1::Observed {
        sandbox_id: _,
        epoch: _,
        generation: _,
        phase: _,
        reason: _,
        driver: _,
        isolation: _,
        image_digest: _,
        main_exit: _,
        start: _,
        freed_bytes: _,
        // No command's effect depends on a cause, and its readers fall back on the reason. A version
        // would end the option of a downgrade with the first timeout.
        cause: _,
        job,
        usage,
        hibernated,
        // Only the leader reads these, and nodes report them again in each session.
        guest_outdated: _,
        guest_follows_changes: _,
        // It only decides `Sandbox.last_job`, which is for display.
        detached: _,
    } = observed;

    if *usage != 0 || *hibernated {
        return Feature::Sleep;
    }
    if let Some(v1::JobStatus { id: _, exit: _, interrupted: _ }) = job {
        return Feature::Agents;
    }
    of_version(observed.phase().first_version())
}

fn of_job(job: &v1::Job) -> Feature {
    let v1::Job { id: _, argv: _, env: _, offline: _, cwd, with_entrypoint } = job;
    Feature::Agents.max(Feature::Queue.when(!cwd.is_empty() || *with_entrypoint))
}

fn of_scoped_token(record: &v1::ScopedTokenRecord) -> Feature {
    let v1::ScopedTokenRecord { token, secret_sha256: _, ended_ms: _ } = record;
    let Some(token) = token else { return Feature::Agents };
    let v1::ScopedToken {
        id: _,
        user: _,
        project: _,
        parent_id: _,
        scope,
        expires_ms: _,
        description: _,
        created_ids: _,
    } = token;
    let (None
    | Some(v1::TokenScope {
        verbs: _,
        sandboxes_max: _,
        sandbox_ids: _,
        policy: _,
        allow: _,
        secrets: _,
    })) = scope;
    Feature::Agents
}

fn of_image(image: &v1::Image) -> Feature {
    let v1::Image {
        name: _,
        digest: _,
        bytes: _,
        created_ms: _,
        sandboxes: _,
        project,
        holders,
        lost: _,
        build,
        // No command's effect depends on these two, and clients treat their absence with care. A
        // version would end the option of a downgrade with the first pull.
        source: _,
        creator: _,
    } = image;

    Feature::ProjectImages
        .when(!project.is_empty() || !holders.is_empty())
        .max(newest(build.iter().map(of_build)))
}

fn of_build(build: &v1::TemplateBuild) -> Feature {
    let v1::TemplateBuild { ids: _, cpus: _, memory_mib: _, key: _ } = build;
    Feature::Evaluations
}

fn of_image_upload(upload: &v1::ImageUpload) -> Feature {
    // A member that drops `consumed` only protects the image for longer.
    let v1::ImageUpload { project: _, digest: _, bytes: _, expires_ms: _, charged, consumed: _ } =
        upload;
    Feature::ProjectImages.max(Feature::Fleet.when(*charged))
}

fn of_token(token: &v1::TokenRecord) -> Feature {
    let v1::TokenRecord {
        id: _,
        secret_sha256: _,
        role: _,
        project: _,
        expires_ms: _,
        uses_left: _,
        name: _,
    } = token;
    match token.role() {
        TokenRole::Unspecified | TokenRole::User | TokenRole::Node | TokenRole::Operator => {
            Feature::Base
        }
        TokenRole::Member => Feature::Members,
    }
}

fn of_member(member: &v1::MemberRecord) -> Feature {
    let v1::MemberRecord { id: _, name: _, address: _, wanted: _, understands: _ } = member;
    Feature::Members
}

fn of_key_ring(ring: &v1::KeyRing) -> Feature {
    let v1::KeyRing { generation: _, phase: _, since_ms: _, sealed: _ } = ring;
    Feature::KeyRotation
}

fn of_amounts(amounts: &v1::Amounts) -> Feature {
    let v1::Amounts { sandboxes: _, cpus: _, memory_mib: _, disk_mib: _, gpus_milli: _ } = amounts;
    Feature::Scheduling
}

fn of_resource_id(id: &v1::ResourceId) -> Feature {
    use v1::ResourceKind as Kind;
    let v1::ResourceId { kind: _, name: _, project: _ } = id;
    match id.kind() {
        Kind::Unspecified
        | Kind::Project
        | Kind::Quota
        | Kind::User
        | Kind::Pool
        | Kind::Node
        | Kind::Token
        | Kind::Image
        | Kind::Sandbox => Feature::Resources,
        Kind::Policy | Kind::Ceiling | Kind::Secret => Feature::Policies,
    }
}

fn of_resource_spec(v1::ResourceSpec { kind }: &v1::ResourceSpec) -> Feature {
    use v1::resource_spec::Kind;
    Feature::Resources.max(match kind {
        None
        | Some(
            Kind::User(v1::UserSpec { project: _, role: _ })
            | Kind::Node(v1::NodeSpec { labels: _, cordoned: _ })
            | Kind::Token(v1::TokenSpec {})
            | Kind::Image(v1::ImageSpec { digest: _, bytes: _ }),
        ) => Feature::Base,
        Some(Kind::Project(project)) => {
            let v1::ProjectSpec {
                description: _,
                default_image,
                default_idle_s,
                refuse_template_secrets,
                max_priority,
                max_queued,
                budget,
            } = project;
            newest([
                Feature::Queue.when(*max_priority != 0 || max_queued.is_some()),
                newest(budget.iter().map(of_budget)),
                Feature::Laptops.when(!default_image.is_empty()),
                Feature::Sleep.when(*default_idle_s != 0),
                Feature::Evaluations.when(*refuse_template_secrets),
            ])
        }
        Some(Kind::Quota(quota)) => of_amounts(quota),
        Some(Kind::Pool(pool)) => of_pool_spec(pool),
        Some(Kind::Policy(policy) | Kind::Ceiling(policy)) => of_policy_spec(policy),
        Some(Kind::Secret(secret)) => of_secret_spec(secret),
        Some(Kind::Sandbox(settings)) => {
            let v1::SandboxSettings { desired: _, cpus: _, memory_mib: _, timeout_s: _ } = settings;
            of_desired(settings.desired())
        }
    })
}

fn of_pool_spec(pool: &v1::PoolSpec) -> Feature {
    let v1::PoolSpec {
        labels: _,
        min_size: _,
        max_size: _,
        idle_timeout_s: _,
        is_default: _,
        prices,
        isolation,
    } = pool;
    newest([
        Feature::Resources,
        newest(prices.iter().map(of_prices)),
        Feature::DedicatedNodes.when(*isolation != 0),
    ])
}

fn of_dedication(dedication: &v1::Dedication) -> Feature {
    let v1::Dedication { project: _, project_created_ms: _, closed: _ } = dedication;
    Feature::DedicatedNodes
}

fn of_prices(prices: &v1::Prices) -> Feature {
    let v1::Prices {
        cpu_hour_micros: _,
        memory_gib_hour_micros: _,
        gpu_hour_micros: _,
        storage_gib_month_micros: _,
    } = prices;
    Feature::Queue
}

fn of_budget(v1::Budget { monthly_micros: _, stop_when_spent: _ }: &v1::Budget) -> Feature {
    Feature::Queue
}

fn of_policy_spec(v1::PolicySpec { document }: &v1::PolicySpec) -> Feature {
    newest([
        Feature::Policies,
        Feature::HostLists.when(towline_policy::includes_lists(document)),
        Feature::DedicatedNodes.when(towline_policy::requires_vm(document)),
        Feature::Advisories.when(towline_policy::uses_advisory_details(document)),
    ])
}

fn of_secret_spec(secret: &v1::SecretSpec) -> Feature {
    let v1::SecretSpec { hosts: _, header: _, value: _, sealed: _ } = secret;
    Feature::Policies
}

fn of_gpu(gpu: &v1::Gpu) -> Feature {
    let v1::Gpu {
        id: _,
        model: _,
        shared: _,
        reserved_milli: _,
        gone: _,
        memory_mib,
        problem,
        failure,
    } = gpu;
    newest([
        Feature::Scheduling,
        Feature::Gpus.when(*memory_mib != 0 || !problem.is_empty()),
        Feature::FailedGpus.when(*failure != 0),
    ])
}

fn of_driver(driver: &v1::Driver) -> Feature {
    let v1::Driver {
        name: _,
        isolation: _,
        snapshot: _,
        hotplug: _,
        gpu: _,
        accel: _,
        fork: _,
        accel_reason: _,
    } = driver;
    Feature::Base
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::{SandboxSpec, command::What, outcome};

    use super::*;

    #[test]
    fn the_usage_history_begins_with_the_version_of_prices() {
        assert_eq!(crate::state::usage::FIRST_COMMAND_VERSION, Feature::Queue.versions().command);
    }

    /// The versions are those of the first release.
    #[test]
    fn each_spec_field_needs_its_version_wherever_the_spec_is_stored() {
        let base = SandboxSpec::default;
        let cases = [
            (base(), 1, 1),
            (SandboxSpec { timeout_s: 60, ..base() }, 2, 2),
            (SandboxSpec { pool: "gpu".into(), ..base() }, 6, 5),
            (SandboxSpec { on_node_loss: OnNodeLoss::Replace.into(), ..base() }, 6, 5),
            (SandboxSpec { gpus: Some(Default::default()), ..base() }, 9, 8),
            (SandboxSpec { priority: Priority::Normal.into(), ..base() }, 9, 8),
            (SandboxSpec { node_labels: vec!["a=b".into()], timeout_s: 1, ..base() }, 10, 9),
        ];
        for (spec, command, snapshot) in cases {
            let version = |what| {
                of_command(&v1::Command { idempotency: None, what: Some(what) }).versions().command
            };
            let spec = Some(spec);
            let create = v1::CreateSandboxCommand { spec: spec.clone(), ..Default::default() };
            assert_eq!(version(What::CreateSandbox(create.clone())), command, "{spec:?}");
            let gang = v1::CreateGangCommand { sandboxes: vec![create] };
            assert_eq!(version(What::CreateGang(gang)), command.max(9), "{spec:?}");
            let desired = Some(v1::DesiredSandbox { spec: spec.clone(), ..Default::default() });
            let sandbox = Some(v1::ForgottenSandbox { desired, observed: None, access: None });
            let adopt = v1::AdoptSandboxCommand { sandbox, ..Default::default() };
            assert_eq!(version(What::AdoptSandbox(adopt)), command.max(8), "{spec:?}");

            let sandbox = v1::Sandbox { spec, ..Default::default() };
            let record = v1::SandboxRecord { sandbox: Some(sandbox.clone()), ..Default::default() };
            assert_eq!(of_sandbox_record(&record).versions().snapshot, snapshot, "{sandbox:?}");
            let outcome = Some(v1::Outcome { what: Some(outcome::What::Sandbox(sandbox)) });
            let record = v1::DedupRecord { outcome, ..Default::default() };
            assert_eq!(of_dedup_record(&record).versions().snapshot, snapshot, "{record:?}");
        }
    }
}
