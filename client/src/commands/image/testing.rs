//! The flags that test an image before it gets its name.

use std::path::PathBuf;

use clap::Args;
use towline_policy::Pattern;
use towline_proto::v1;
use towline_supply_chain::trial::{self, Test, Words};
use towline_workspace::{parse, spec};

/// The flags of a test and its sandbox.
#[derive(Debug, Args)]
pub struct TestArgs {
    /// Command that must succeed in the image, run without a shell (repeatable)
    #[arg(long, value_name = "CMD", value_parser = trial::parse)]
    test: Vec<Words>,
    /// Start the image's own command first, and wait until it listens on this port
    #[arg(long, value_name = "PORT", requires = "test", value_parser = clap::value_parser!(u16).range(1..))]
    serve: Option<u16>,
    /// Copy this directory to /tmp/test for the test; it does not enter the image
    #[arg(long, value_name = "DIR", requires = "test")]
    test_files: Option<PathBuf>,
    /// Fail the test after this time
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse::timeout_s)]
    timeout: u64,
    /// Number of virtual CPUs for the test
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1024))]
    cpus: Option<u32>,
    /// Memory size for the test, for example 4g
    #[arg(short, long, value_name = "SIZE", value_parser = parse::size_mib)]
    memory: Option<u64>,
    /// Disk size for the test, for example 40g
    #[arg(long, value_name = "SIZE", value_parser = parse::size_mib)]
    disk: Option<u64>,
    /// Policy for the test [default: none]
    #[arg(long, value_name = "NAME", value_parser = spec::policy)]
    policy: Option<String>,
    /// Allow a destination in addition to the policy's (repeatable)
    #[arg(long, value_name = "HOST", value_parser = Pattern::parse)]
    allow: Vec<Pattern>,
    /// Test on a node in this pool
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
    /// Isolation for the test: `vm`, or `process` on nodes that allow it
    #[arg(long, value_name = "KIND", value_parser = spec::isolation)]
    isolation: Option<v1::Isolation>,
}

impl TestArgs {
    /// Returns the flags that give another command's sandbox the same size and place.
    pub(super) fn placement_flags(&self) -> Vec<String> {
        let mut flags = Vec::new();
        flags.extend(self.cpus.map(|cpus| format!("--cpus={cpus}")));
        flags.extend(self.memory.map(|mib| format!("--memory={mib}m")));
        flags.extend(self.disk.map(|mib| format!("--disk-size={mib}m")));
        flags.extend(self.pool.as_ref().map(|pool| format!("--pool={pool}")));
        if self.isolation == Some(v1::Isolation::Process) {
            flags.push("--isolation=process".to_owned());
        }
        flags
    }

    pub(super) fn to_test(&self) -> Test {
        let mut test = Test::default();
        test.commands.clone_from(&self.test);
        test.serve = self.serve;
        test.files.clone_from(&self.test_files);
        test.timeout_s = self.timeout;
        test.sandbox.cpus = self.cpus;
        test.sandbox.memory = self.memory;
        test.sandbox.disk = self.disk;
        test.sandbox.policy.clone_from(&self.policy);
        test.sandbox.allow.clone_from(&self.allow);
        test.sandbox.pool.clone_from(&self.pool);
        test.sandbox.isolation = self.isolation;
        test
    }
}
