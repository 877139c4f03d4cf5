//! A working directory for OpenTofu or Terraform, with the provider in a filesystem mirror.

use std::collections::BTreeMap;
use std::fs::{create_dir_all, read_to_string, write};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::cluster::{BOOT, path_in, user_cache};
use crate::{Cluster, Finished, Running};

/// The name of the provider's binary.
pub const PROVIDER: &str = "terraform-provider-towline";

const REQUIREMENTS: &str = r#"terraform {
  required_providers {
    towline = { source = "towline.local/towline/towline" }
  }
}
"#;

/// An initialised root module. Its commands have the environment of the cluster's user.
#[derive(Debug)]
pub struct Workspace<'a> {
    cluster: &'a Cluster,
    program: PathBuf,
    dir: PathBuf,
    variables: BTreeMap<String, String>,
}

impl<'a> Workspace<'a> {
    /// Creates the directory `name` and runs `init` with `program`, which is `tofu` or `terraform`.
    /// The error names a missing prerequisite.
    #[track_caller]
    pub fn new(cluster: &'a Cluster, program: &str, name: &str) -> Result<Self, String> {
        check_prerequisites(cluster.bin(), program)?;
        let dir = cluster.root().join("work").join(name);
        let mirror = dir.join("mirror");
        let version = env!("CARGO_PKG_VERSION");
        let arch = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
        let package = mirror.join(format!("towline.local/towline/towline/{version}/linux_{arch}"));
        create_dir_all(&package).expect("a mirror");
        let binary = package.join(format!("{PROVIDER}_v{version}"));
        std::os::unix::fs::symlink(cluster.bin().join(PROVIDER), binary).expect("a link");
        // Without a `direct` block, no registry is asked.
        let config = format!(
            "disable_checkpoint = true\n\
             provider_installation {{\n  filesystem_mirror {{ path = {mirror:?} }}\n}}\n"
        );
        let program = tools().join("bin").join(program);
        let workspace = Self { cluster, program, dir, variables: BTreeMap::new() };
        workspace.write("cli.tfrc", &config);
        workspace.write("requirements.tf", REQUIREMENTS);
        workspace.run(&["init"]).ok();
        Ok(workspace)
    }

    /// Sets an environment variable for all later commands.
    pub fn set(&mut self, name: &str, value: &str) {
        self.variables.insert(name.to_owned(), value.to_owned());
    }

    /// Writes a file of the module.
    pub fn write(&self, name: &str, text: &str) {
        write(self.dir.join(name), text).expect("a file");
    }

    /// Returns the text of a file in the directory, or nothing if it is missing.
    pub fn read(&self, name: &str) -> String {
        read_to_string(self.dir.join(name)).unwrap_or_default()
    }

    /// Returns a command that is not started yet.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.cluster.command(&self.program, &self.dir);
        command.env("TF_CLI_CONFIG_FILE", self.dir.join("cli.tfrc")).env("CHECKPOINT_DISABLE", "1");
        command.env("TF_IN_AUTOMATION", "1").env("TF_INPUT", "0").env("TF_CLI_ARGS", "-no-color");
        command.envs(&self.variables).args(arguments);
        command
    }

    /// Runs a command to its end.
    #[track_caller]
    pub fn run(&self, arguments: &[&str]) -> Finished {
        Running::start(&mut self.command(arguments), None).finish(BOOT)
    }

    /// Runs `apply` without a prompt.
    #[track_caller]
    pub fn apply(&self) -> Finished {
        self.run(&["apply", "-auto-approve"])
    }

    /// Runs `destroy` without a prompt.
    #[track_caller]
    pub fn destroy(&self) -> Finished {
        self.run(&["destroy", "-auto-approve"])
    }

    /// Panics unless a plan has no changes.
    #[track_caller]
    pub fn assert_converged(&self) {
        self.run(&["plan", "-detailed-exitcode"]).ok();
    }

    /// Saves a plan as `plan`, and its JSON form as `plan.json`. Returns `ADDRESS ACTION` for each
    /// Towline resource that would change, sorted.
    #[track_caller]
    pub fn plan(&self) -> Vec<String> {
        self.run(&["plan", "-out=plan"]).ok();
        let json = self.run(&["show", "-json", "plan"]).ok().out();
        self.write("plan.json", &json);
        let plan: Value = serde_json::from_str(&json).expect("a plan");

        let changes = plan["resource_changes"].as_array().into_iter().flatten();
        let mut changes: Vec<_> = changes.filter_map(describe_change).collect();
        changes.sort();
        changes
    }

    /// Returns the attributes of all instances of a type in the state, by resource name and index.
    pub fn instances(&self, kind: &str) -> Vec<Value> {
        let state: Value =
            serde_json::from_str(&self.read("terraform.tfstate")).unwrap_or_default();
        let resources = state["resources"].as_array().into_iter().flatten();
        let resources = resources.filter(|resource| resource["type"] == kind);
        let instances = resources.filter_map(|resource| resource["instances"].as_array()).flatten();
        instances.map(|instance| instance["attributes"].clone()).collect()
    }
}

/// Returns `ADDRESS ACTION` for an entry of a plan, if it changes a resource of the provider.
fn describe_change(change: &Value) -> Option<String> {
    let address = change["address"].as_str()?;
    let actions = change["change"]["actions"].as_array()?.iter().filter_map(Value::as_str);
    let action = Vec::from_iter(actions).join("+");
    if !address.starts_with("towline_") || action == "no-op" {
        return None;
    }
    Some(format!("{address} {action}"))
}

/// Fails with the reason unless `program` and the provider in `bin` can run, with no route out.
pub fn check_prerequisites(bin: &Path, program: &str) -> Result<(), String> {
    if !towline_test_support::is_offline() {
        return Err(format!("no network namespace for `{program}`"));
    }
    if !tools().join("bin").join(program).is_file() {
        return Err(format!("`{program}` is not installed: tests/setup/terraform.sh all"));
    }
    if !bin.join(PROVIDER).is_file() {
        return Err(format!("`{PROVIDER}` is not built: cargo build -p {PROVIDER}"));
    }
    Ok(())
}

/// Returns the directory that `tests/setup/terraform.sh` installs into.
pub fn tools() -> PathBuf {
    let default = user_cache().unwrap_or_default().join("towline-terraform");
    path_in("TOWLINE_TERRAFORM_TOOLS").unwrap_or(default)
}
