//! Bad input and faults. After each, the next apply converges with nothing orphaned or doubled.

use std::os::unix::process::CommandExt as _;

use rustix::process::{Pid, Signal, kill_process_group};
use towline_end_to_end::Running;
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::run::wait_for;
use towline_end_to_end::terraform::Workspace;
use towline_sdk::v1::{NodeSpec, PoolSpec, ProjectSpec};

use crate::support::{MEMBERS, Site, assert_fails, until_waiting, with_both_programs};

const IMAGE: &str = r#"
variable "layout" {}
resource "towline_image" "base" {
  name = "base:1"
  path = var.layout
}
"#;

const UNKNOWN_AND_NULL: &str = r#"
resource "terraform_data" "later" { input = { name = "later", number = 128, time = "1h", none = null } }
locals { later = terraform_data.later.output }

resource "towline_project" "a" {
  name        = local.later.name
  description = local.later.none
}
resource "towline_quota" "a" {
  project = towline_project.a.id
  cpus    = local.later.number
  disk_mib = local.later.none
}
resource "towline_user" "a" {
  name    = local.later.name
  project = local.later.none
  role    = null
}
resource "towline_node_pool" "a" {
  name         = local.later.name
  labels       = { known = "yes", unknown = local.later.name }
  min_size     = null
  max_size     = local.later.number
  idle_timeout = local.later.time
  timeouts { create = local.later.time }
}
resource "towline_token" "a" {
  name    = local.later.name
  project = local.later.none
  ttl     = local.later.time
  uses    = local.later.none
}
resource "towline_image" "a" {
  name   = local.later.name
  source = local.later.none
  digest = towline_image.base.digest
}
resource "towline_sandbox" "a" {
  name        = local.later.name
  image       = towline_image.a.digest
  isolation   = "process"
  state       = "stopped"
  cpus        = local.later.none
  memory_mib  = local.later.number
  node_labels = local.later.none
  gpu_models  = null
  env         = { A = local.later.name }
}
data "towline_nodes" "a" { pool = local.later.name }
"#;

fn sandbox(name: &str, more: &str) -> String {
    format!(
        "resource \"towline_sandbox\" {name:?} {{\n name = {name:?}\n isolation = \"process\"\n \
         image = towline_image.base.name\n memory_mib = 128\n {more}\n}}\n"
    )
}

fn projects(prefix: &str, count: usize, description: &str) -> String {
    format!(
        "resource \"towline_project\" \"all\" {{\n count = {count}\n \
         name = \"{prefix}${{count.index}}\"\n description = {description:?}\n}}\n"
    )
}

fn count_projects(site: &Site, prefix: &str) -> usize {
    let projects = site.admin(async |admin| admin.list::<ProjectSpec>().await);
    projects.iter().filter(|project| project.name.starts_with(prefix)).count()
}

fn count_sandboxes(site: &Site) -> usize {
    site.admin(async |admin| admin.list_sandboxes().await).len()
}

/// Starts an apply in its own process group, as a shell would.
fn start_apply(workspace: &Workspace<'_>) -> Running {
    workspace.write("trace.log", "");
    Running::start(workspace.command(&["apply", "-auto-approve"]).process_group(0), None)
}

with_both_programs!(each_fault_converges);

fn each_fault_converges(program: &'static str) {
    let site = Site::start(program);
    let workspace = site.workspace("module");
    workspace.write("image.tf", IMAGE);
    unknown_and_null_values(&workspace);
    concurrent_applies(&site);
    interruption_and_timeouts(&site, &workspace);
    pool_in_use(&site, &workspace);
    leader_death(&site);
    drain_on_destroy(&site, &workspace);
    lost_quorum(&site, &workspace);
}

fn unknown_and_null_values(workspace: &Workspace<'_>) {
    workspace.write("main.tf", UNKNOWN_AND_NULL);
    workspace.apply().ok();
    workspace.assert_converged();
    assert_eq!(workspace.instances("towline_sandbox")[0]["phase"], "stopped");
    // A value that turns out to be invalid is rejected before it reaches the cluster.
    workspace.write("main.tf", &UNKNOWN_AND_NULL.replace("\"1h\"", "\"soon\""));
    assert_fails(workspace.apply(), &["`idle_timeout` accepts", "`ttl` accepts"]);
    workspace.write("main.tf", "resource \"towline_project\" \"a\" { name = \"a\\n\\\"$${b}\" }");
    assert_fails(workspace.apply(), &["main.tf line 1", "`name` accepts"]);
    workspace.write("main.tf", "");
    workspace.apply().ok();
}

fn concurrent_applies(site: &Site) {
    let both = ["one", "other"].map(|name| site.workspace(name));
    both.iter().for_each(|workspace| workspace.write("main.tf", &projects("race", 12, "")));
    for finished in both.each_ref().map(start_apply).map(|apply| apply.finish(BOOT)) {
        if finished.code != 0 {
            assert_fails(finished, &["Already exists", "Import it"]);
        }
    }
    let owned = both.each_ref().map(|workspace| workspace.instances("towline_project").len());
    assert_eq!((owned[0] + owned[1], count_projects(site, "race")), (12, 12));
    let [one, other] = both;
    other.destroy().ok();
    one.apply().ok();

    // A saved plan does not overwrite a change that it has not shown.
    one.write("main.tf", &projects("race", 12, "planned"));
    one.plan();
    site.change("race3", |project: &mut ProjectSpec| project.description = "meanwhile".into());
    site.delete::<ProjectSpec>("race4");
    assert_fails(one.run(&["apply", "plan"]), &["Changed since the plan", "race3", "race4"]);
    assert_eq!(site.get::<ProjectSpec>("race3").unwrap().spec.description, "meanwhile");
    assert_eq!(one.plan(), ["towline_project.all[3] update", "towline_project.all[4] create"]);
    one.run(&["apply", "plan"]).ok();
    one.assert_converged();
}

fn interruption_and_timeouts(site: &Site, workspace: &Workspace<'_>) {
    let absent =
        |more| format!("resource \"towline_node\" \"absent\" {{\n name = \"n9\"\n {more}\n}}\n");
    let waiting = |more| {
        sandbox("fits", "cpus = 1")
            + &absent(more)
            + &sandbox("late", &format!("node_labels = {{ rack = \"z\" }}\n cpus = 1\n {more}"))
    };
    workspace.write("main.tf", &waiting(""));
    let apply = start_apply(workspace);
    until_waiting(workspace, "rack=z");
    until_waiting(workspace, "n9");
    kill_process_group(Pid::from_raw(apply.pid()).unwrap(), Signal::INT).unwrap();
    assert_eq!(apply.finish(SHORT).code, 1);
    assert!(site.fleet.laptop.find(&["terraform-provider-towline"]).is_none());

    workspace.write("main.tf", &waiting("timeouts { create = \"2s\" }"));
    assert_fails(workspace.apply(), &["rack=z", "no node `n9` has joined"]);

    site.change("n1", |node: &mut NodeSpec| node.labels = vec!["rack=z".into()]);
    workspace.write("main.tf", &waiting("").replace(&absent(""), ""));
    workspace.apply().ok();
    workspace.assert_converged();
    assert_eq!(count_sandboxes(site), 2);
}

fn pool_in_use(site: &Site, workspace: &Workspace<'_>) {
    let config = |max: u32| {
        format!(
            "resource \"towline_node_pool\" \"cpu\" {{\n name = \"cpu\"\n max_size = {max}\n}}\n"
        ) + &sandbox("pooled", "cpus = 1\n pool = towline_node_pool.cpu.name")
    };
    workspace.write("main.tf", &config(2));
    workspace.apply().ok();
    workspace.write("main.tf", &config(0));
    assert_fails(workspace.apply(), &["Still in use", "n2"]);
    assert_eq!(site.get::<PoolSpec>("cpu").unwrap().spec.max_size, Some(2));
    workspace.write("main.tf", &config(1));
    workspace.apply().ok();
    workspace.assert_converged();
}

fn leader_death(site: &Site) {
    let workspace = site.workspace("leader");
    let tokens = "resource \"towline_token\" \"all\" {\n count = 60\n role = \"user\"\n \
                  project = towline_project.all[count.index].name\n}\n";
    let more = "resource \"towline_token\" \"early\" {\n count = 60\n name = \"early\"\n}\n";
    workspace.write("main.tf", &(projects("many", 60, "") + tokens + more));
    let leader = site.fleet.leader();
    let mut apply = start_apply(&workspace);
    wait_for("the first write", SHORT, || (count_projects(site, "many") > 0).then_some(()));
    site.fleet.kill(&leader);
    assert!(!apply.ended());
    apply.finish(BOOT).ok();
    workspace.assert_converged();
    let tokens = site.admin(async |admin| admin.list_tokens().await);
    assert_eq!((count_projects(site, "many"), tokens.len()), (60, 120));
    site.fleet.start_member(&leader);
    site.fleet.until_caught_up(MEMBERS.len());
}

fn drain_on_destroy(site: &Site, workspace: &Workspace<'_>) {
    let nodes = site.workspace("nodes");
    let node =
        |more: &str| format!("resource \"towline_node\" \"n2\" {{\n name = \"n2\"\n {more}\n}}\n");
    nodes.write("main.tf", &node("timeouts { delete = \"2s\" }"));
    nodes.apply().ok();
    assert_fails(nodes.destroy(), &["Timed out", "still runs `pooled`"]);
    nodes.write("main.tf", &node("drain_stop_after = \"1s\""));
    nodes.apply().ok();
    assert!(nodes.destroy().ok().out().contains("Drained node still holds disks"));
    assert_eq!(workspace.plan(), ["towline_sandbox.pooled update"]);
    workspace.write("main.tf", "");
    workspace.apply().ok();
    assert_eq!(count_sandboxes(site), 0);

    // The record of a node whose machine is gone is removed.
    nodes.apply().ok();
    let state = nodes.read("terraform.tfstate");
    site.fleet.kill("n2");
    site.fleet.until_node_is("n2", "suspect");
    nodes.destroy().ok();
    assert!(site.get::<NodeSpec>("n2").is_none());
    nodes.write("terraform.tfstate", &state);
    assert_eq!(nodes.plan(), ["towline_node.n2 create"]);
}

fn lost_quorum(site: &Site, workspace: &Workspace<'_>) {
    workspace.write("main.tf", &projects("quorum", 1, ""));
    workspace.plan();
    MEMBERS[..2].iter().for_each(|member| site.fleet.kill(member));
    workspace.write("trace.log", "");
    let apply = Running::start(&mut workspace.command(&["apply", "plan"]), None);
    until_waiting(workspace, "");
    MEMBERS[..2].iter().for_each(|member| site.fleet.start_member(member));
    apply.finish(BOOT).ok();
    workspace.assert_converged();
}
