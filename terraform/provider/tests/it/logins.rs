//! The provider's own login, from the first apply to `destroy`.

use std::path::PathBuf;

use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::run::wait_for;
use towline_end_to_end::terraform::Workspace;
use towline_end_to_end::{Cluster, Fleet, Running};

use crate::new_cluster::start_member;
use crate::support::{assert_fails, with_both_programs};

const ENDPOINT: &str = "127.0.0.1:7420";

const CONFIG: &str = r#"
variable "user" { default = null }
variable "keep" { default = null }
provider "towline" {
  user       = var.user
  keep_login = var.keep
}
resource "towline_project" "own" { name = basename(abspath(path.root)) }
resource "towline_signing_key" "shared" {}
"#;

/// Holds an apply between two calls to the cluster, until the file `go` exists.
const PAUSE: &str = r#"
resource "terraform_data" "pause" {
  input = towline_project.own.name
  provisioner "local-exec" { command = "echo yes > paused; until [ -e go ]; do sleep 0.1; done" }
}
resource "towline_node_pool" "late" { name = terraform_data.pause.output }
"#;

/// One member, and the operator `ops`.
struct Office {
    fleet: Fleet,
    program: &'static str,
}

impl Office {
    fn start(program: &'static str) -> Self {
        let fleet = Fleet::without_servers(Cluster::prepare().unwrap());
        start_member(&fleet);
        let secret = fleet.laptop.root().join("operator.secret");
        let login = ["login", ENDPOINT, "--user=ops", "--token-file", secret.to_str().unwrap()];
        wait_for("a login", BOOT, || {
            (fleet.laptop.tow(login).finish(SHORT).code == 0).then_some(())
        });
        Self { fleet, program }
    }

    /// Returns a configuration whose provider keeps its files on `machine`.
    fn workspace(&self, name: &str, machine: &str, token_file: &str) -> Workspace<'_> {
        let root = self.fleet.laptop.root();
        let mut workspace = Workspace::new(&self.fleet.laptop, self.program, name).unwrap();
        workspace.set("XDG_STATE_HOME", root.join(machine).to_str().unwrap());
        workspace.set("TOWLINE_ENDPOINT", ENDPOINT);
        workspace.set("TOWLINE_TOKEN_FILE", root.join(token_file).to_str().unwrap());
        workspace.write("main.tf", CONFIG);
        workspace
    }

    fn write_token(&self, file: &str) {
        let create =
            self.fleet.laptop.tow(["token", "create", "--role=operator", "--name=terraform"]);
        std::fs::write(self.fleet.laptop.root().join(file), create.finish(SHORT).ok().out())
            .unwrap();
    }

    fn lists(&self, user: &str) -> bool {
        self.fleet
            .laptop
            .json(["access", "ls", "--json"])
            .iter()
            .any(|access| access["name"] == user)
    }

    fn files(&self, machine: &str) -> Vec<PathBuf> {
        let dir = self.fleet.laptop.root().join(machine).join("towline/terraform");
        dir.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect()
    }
}

with_both_programs!(a_join_token_serves_until_the_last_destroy);

fn a_join_token_serves_until_the_last_destroy(program: &'static str) {
    let office = Office::start(program);
    office.write_token("first.token");
    let one = office.workspace("one", "laptop", "first.token");
    let two = office.workspace("two", "laptop", "first.token");
    one.apply().ok();
    one.run(&["destroy", "-auto-approve", "-var=keep=true"]).ok();
    one.apply().ok();
    one.run(&["destroy", "-auto-approve", "-target=towline_project.own"]).ok();
    // This apply looks like `destroy` if it plans and deletes the only resource first.
    one.write("main.tf", &CONFIG.replace("resource \"towline_signing_key", "# "));
    one.run(&["apply", "-auto-approve", "-refresh=false"]).ok();
    two.apply().ok();
    one.destroy().ok();
    assert!(office.lists("terraform"));
    assert!(two.destroy().ok().out().contains("The provider logs out"));
    assert!(!office.lists("terraform") && office.files("laptop").is_empty());
    assert_fails(one.apply(), &["Login refused", "--name terraform"]);

    // Another machine has a login with the same name, which it could not repeat.
    office.write_token("first.token");
    office.write_token("second.token");
    let three = office.workspace("three", "desktop", "second.token");
    one.apply().ok();
    three.apply().ok();
    assert!(three.destroy().ok().out().contains("tow access rm terraform"));
    assert!(office.files("desktop").is_empty());

    // A released provider has not listed the resources that need its key.
    office.files("laptop").iter().for_each(|dir| drop(std::fs::remove_file(dir.join("identity"))));
    assert!(one.destroy().ok().out().contains("Other configurations may need"));
    one.apply().ok();
}

with_both_programs!(the_operator_secret_locks_nobody_out);

fn the_operator_secret_locks_nobody_out(program: &'static str) {
    let office = Office::start(program);
    let mut one = office.workspace("one", "runner1", "operator.secret");
    one.apply().ok();
    let two = office.workspace("two", "runner2", "operator.secret");
    two.write("pause.tf", PAUSE);
    let running = Running::start(&mut two.command(&["apply", "-auto-approve"]), None);
    wait_for("the pause", BOOT, || (!two.read("paused").is_empty()).then_some(()));

    // A machine that starts empty applies a saved plan.
    one.run(&["plan", "-destroy", "-out=plan"]).ok();
    one.set("XDG_STATE_HOME", office.fleet.laptop.root().join("runner3").to_str().unwrap());
    one.run(&["apply", "plan"]).ok();
    let is_gone = !office.lists("terraform") && office.files("runner3").is_empty();
    two.write("go", "");
    running.finish(BOOT).ok();
    assert!(is_gone);

    for (user, stays) in [("ops", true), ("ci", false)] {
        one.set("TF_VAR_user", user);
        one.apply().ok();
        one.destroy().ok();
        assert_eq!(office.lists(user), stays);
        assert!(office.files("runner3").is_empty());
    }
}
