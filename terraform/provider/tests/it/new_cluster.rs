//! A cluster that the same apply creates: the provider block is unknown during the plan, the token
//! file does not exist yet, and the control plane starts late.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, Stdio};

use towline_end_to_end::cluster::BOOT;
use towline_end_to_end::terraform::Workspace;
use towline_end_to_end::{Cluster, Running};

use crate::support::{assert_fails, until_waiting, with_both_programs};

const SECRET: &str = "planted-operator-secret-0123456789abcdef";

/// The test has its own network namespace, so the port is free.
const CONFIG: &str = r#"
variable "secret" { ephemeral = true }
variable "generation" { default = 1 }
variable "connect_timeout" { default = null }

resource "terraform_data" "cluster" {
  input            = { endpoint = "127.0.0.1:7420", token_file = "operator.secret" }
  triggers_replace = var.generation
  provisioner "local-exec" {
    command     = "echo \"$SECRET\" > operator.secret"
    environment = { SECRET = var.secret }
  }
}

provider "towline" {
  endpoint        = terraform_data.cluster.output.endpoint
  token_file      = terraform_data.cluster.output.token_file
  connect_timeout = var.connect_timeout
}

resource "towline_node_pool" "cpu" { name = "cpu" }
resource "towline_token" "node" {}
data "towline_cluster" "this" { depends_on = [terraform_data.cluster] }
ephemeral "towline_join_token" "nodes" {}

resource "terraform_data" "joined" {
  provisioner "local-exec" {
    command     = "printf %s \"$TOKEN\" > joined"
    environment = { TOKEN = ephemeral.towline_join_token.nodes.token }
  }
}
"#;

/// A control plane of one member, which is killed on drop.
pub(crate) struct Member(Child);

impl Member {
    pub(crate) fn start(cluster: &Cluster, data: &str) -> Self {
        let root = cluster.root();
        let member = root.join("member.secret");
        let operator = root.join("operator.secret");
        for (path, secret) in [(&member, "m".repeat(32).as_str()), (&operator, SECRET)] {
            std::fs::write(path, secret).unwrap();
            std::fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
        }
        let data = root.join("data").join(data);
        let address = "127.0.0.1:7420";
        let config = format!(
            "data_dir = {data:?}\nlisten = {address:?}\nadvertise = {address:?}\n\
             member_name = \"m1\"\ninitial_members = [{address:?}]\n\
             member_secret_file = {member:?}\noperator_secret_file = {operator:?}\n"
        );
        std::fs::write(root.join("member.toml"), config).unwrap();
        let mut command = cluster.command(cluster.bin().join("towline-control-plane"), root);
        command.args(["--config", "member.toml"]).stdin(Stdio::null()).stdout(Stdio::null());
        Self(
            command
                .stderr(std::fs::File::create(data.with_extension("log")).unwrap())
                .spawn()
                .unwrap(),
        )
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

with_both_programs!(one_apply_is_enough);

fn one_apply_is_enough(program: &'static str) {
    let cluster = Cluster::prepare().unwrap();
    let mut workspace = Workspace::new(&cluster, program, "module").unwrap();
    workspace.set("TF_LOG", "TRACE");
    workspace.set("TF_LOG_PATH", "trace.log");
    workspace.set("TF_VAR_secret", SECRET);
    workspace.write("main.tf", &format!("{CONFIG}\ndata \"towline_nodes\" \"early\" {{}}"));
    assert_fails(workspace.run(&["plan"]), &["not known yet", "depends_on"]);

    workspace.write("main.tf", CONFIG);
    let apply = Running::start(&mut workspace.command(&["apply", "-auto-approve"]), None);
    until_waiting(&workspace, "could not log in");
    let member = Member::start(&cluster, "first");
    apply.finish(BOOT).ok();
    workspace.assert_converged();
    assert!(workspace.read("joined").starts_with("tow1."));

    drop(member);
    let impatient = workspace.run(&["plan", "-var=connect_timeout=2s"]);
    assert_fails(impatient, &["127.0.0.1:7420"]);

    // A new cluster at the same address rejects the kept certificate, so the provider logs in again.
    let _member = Member::start(&cluster, "second");
    workspace.set("TF_VAR_generation", "2");
    assert!(workspace.apply().ok().out().contains("were not refreshed"));
    assert_eq!(workspace.plan(), ["towline_node_pool.cpu create", "towline_token.node create"]);
    workspace.run(&["apply", "plan"]).ok();

    workspace.write("operator.secret", &SECRET.replace("operator", "mistaken"));
    assert_fails(workspace.run(&["plan"]), &["Login refused"]);
    for name in ["trace.log", "terraform.tfstate", "plan.json"] {
        assert!(!workspace.read(name).contains("-secret-0123456789"), "{name} has the secret");
    }
}
