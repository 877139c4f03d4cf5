//! The flags that describe a sandbox.

use clap::Args;
use towline_policy::Pattern;
use towline_proto::v1;
use towline_sdk::{disks, gpus, metadata, sleep, storage};
use towline_workspace::parse;
use towline_workspace::spec::{SpecOptions, isolation, node_label, on_node_loss, policy, priority};

/// Flags that describe a sandbox.
#[derive(Debug, Clone, Default, PartialEq, Args)]
pub struct SpecArgs {
    /// Image to use, pulled if missing; `local` selects this machine's own system
    #[arg(long, value_name = "REF")]
    pub image: Option<String>,
    /// Name of the sandbox
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Create a sandbox with a private copy of the folder, whose changes arrive only by `tow apply`
    #[arg(long)]
    pub private: bool,
    /// Number of virtual CPUs
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub cpus: Option<u32>,
    /// Memory size, for example 512m or 2g
    #[arg(short, long, value_name = "SIZE", value_parser = parse::size_mib)]
    pub memory: Option<u64>,
    /// Disk size, for example 20g
    #[arg(long, value_name = "SIZE", value_parser = parse::size_mib)]
    pub disk: Option<u64>,
    /// GPUs: a number, `all`, a share such as 0.5, or `none`; models go first, as in H100:2 or
    /// 'L4|A10:1'
    #[arg(long, value_name = "GPUS", value_parser = gpus::parse)]
    pub gpus: Option<v1::GpuRequest>,
    /// Stop the sandbox once it has not used its GPUs for this long, for example 15m
    #[arg(long, value_name = "DURATION", value_parser = parse::timeout_s)]
    pub gpu_idle: Option<u64>,
    /// Stop the sandbox this long after each start, for example 30m or 2h. A sandbox of `tow run --rm` is
    /// then removed
    #[arg(long, value_name = "DURATION", value_parser = parse::timeout_s)]
    pub timeout: Option<u64>,
    /// Put the sandbox to sleep after this long without use, for example 10m, or never with `off`
    #[arg(long, value_name = "DURATION", value_parser = sleep::parse_idle)]
    pub idle: Option<u64>,
    /// Attach a key and a value, for `tow ls --filter` (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = metadata::parse_entry)]
    pub metadata: Vec<(String, String)>,
    /// Policy: `public` (internet access, the default), `dev` (package registries and git hosts),
    /// `none`, or one from `tow policy ls`
    #[arg(long, alias = "network", alias = "net", value_name = "NAME")]
    #[arg(value_parser = policy)]
    pub policy: Option<String>,
    /// Allow a destination in addition to the policy's, such as db.example.com:5432 (repeatable)
    #[arg(long, value_name = "HOST", value_parser = Pattern::parse)]
    pub allow: Vec<Pattern>,
    /// Put the placeholder of a secret from `tow secret ls` in $NAME (repeatable)
    #[arg(long, value_name = "NAME")]
    pub secret: Vec<String>,
    /// Create a sandbox with the image and disks of a checkpoint
    #[arg(long, value_name = "CHECKPOINT", conflicts_with = "disk_mount")]
    pub from: Option<String>,
    /// Take a checkpoint at this interval and at each stop, and keep a copy off the node
    #[arg(long, value_name = "DURATION", value_parser = storage::parse_interval)]
    pub checkpoint_every: Option<u64>,
    /// Mount a disk from `tow disk ls` as its only writer; append :ro to share it with other
    /// readers, or :clone for a private copy. @NAME mounts a directory of the node (repeatable)
    #[arg(long, value_name = "DISK:PATH", value_parser = disks::parse_mount)]
    pub disk_mount: Vec<v1::DiskMount>,
    /// Action if the node is lost: `wait` for the node and its disk (the default), `restore` the
    /// sandbox from a checkpoint on another node, or `replace` it with a new one from its image
    #[arg(long, value_name = "ACTION", value_parser = on_node_loss)]
    pub on_node_loss: Option<v1::OnNodeLoss>,
    /// Run on a node in this pool [default: the default pool, or else a node in no pool]
    #[arg(long, value_name = "NAME")]
    pub pool: Option<String>,
    /// Require a node label, for example zone=a (repeatable; all must match)
    #[arg(long, value_name = "KEY=VALUE", value_parser = node_label)]
    pub node_label: Vec<String>,
    /// Priority: `normal`; `high` to go first in the queue; or `low` to allow preemption, which stops the
    /// sandbox and keeps its disk
    #[arg(long, value_name = "LEVEL", value_parser = priority)]
    pub priority: Option<v1::Priority>,
    /// Start the image's Docker daemon or Podman, with half of the disk for its data
    #[arg(long)]
    pub docker: bool,
    /// Isolation: `vm`, or `process` on nodes that allow it
    #[arg(long, value_name = "KIND", value_parser = isolation)]
    pub isolation: Option<v1::Isolation>,
}

impl SpecArgs {
    /// Returns the flags as the workspace library takes them.
    pub(crate) fn options(&self) -> SpecOptions {
        let flags = self.clone();
        let mut options = SpecOptions::default();
        options.image = flags.image;
        options.name = flags.name;
        options.private = flags.private;
        options.cpus = flags.cpus;
        options.memory = flags.memory;
        options.disk = flags.disk;
        options.gpus = flags.gpus;
        options.gpu_idle = flags.gpu_idle;
        options.timeout = flags.timeout;
        options.idle = flags.idle;
        options.metadata = flags.metadata;
        options.policy = flags.policy;
        options.allow = flags.allow;
        options.secret = flags.secret;
        options.from = flags.from;
        options.checkpoint_every = flags.checkpoint_every;
        options.disk_mounts = flags.disk_mount;
        options.on_node_loss = flags.on_node_loss;
        options.pool = flags.pool;
        options.node_label = flags.node_label;
        options.priority = flags.priority;
        options.docker = flags.docker;
        options.isolation = flags.isolation;
        options
    }
}
