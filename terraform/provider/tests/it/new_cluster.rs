//! A cluster that the same apply creates: the provider block is unknown during the plan, the token
//! file does not exist yet, and the control plane starts late.

use towline_end_to_end::cluster::BOOT;
use towline_end_to_end::terraform::Workspace;
use towline_end_to_end::{Cluster, Fleet, Running};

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

/// Founds a control plane of one member at the address in `CONFIG`, with `SECRET` for its operator.
pub(crate) fn start_member(fleet: &Fleet) {
    fleet.found_alone("m1", "127.0.0.1:7420", SECRET);
}

with_both_programs!(one_apply_is_enough);

fn one_apply_is_enough(program: &'static str) {
    let fleet = Fleet::without_servers(Cluster::prepare().unwrap());
    let mut workspace = Workspace::new(&fleet.laptop, program, "module").unwrap();
    workspace.set("TF_LOG", "TRACE");
    workspace.set("TF_LOG_PATH", "trace.log");
    workspace.set("TF_VAR_secret", SECRET);
    workspace.write("main.tf", &format!("{CONFIG}\ndata \"towline_nodes\" \"early\" {{}}"));
    assert_fails(workspace.run(&["plan"]), &["not known yet", "depends_on"]);

    workspace.write("main.tf", CONFIG);
    let apply = Running::start(&mut workspace.command(&["apply", "-auto-approve"]), None);
    until_waiting(&workspace, "could not log in");
    start_member(&fleet);
    apply.finish(BOOT).ok();
    workspace.assert_converged();
    assert!(workspace.read("joined").starts_with("tow1."));

    fleet.lose_disk("m1");
    let impatient = workspace.run(&["plan", "-var=connect_timeout=2s"]);
    assert_fails(impatient, &["127.0.0.1:7420"]);

    // A new cluster at the same address rejects the kept certificate, so the provider logs in again.
    start_member(&fleet);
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
