//! A three-member cluster for the full tests, and assertions on diagnostics.

use std::path::PathBuf;

use serde_json::json;
use tokio::runtime::Runtime;
use towline_end_to_end::cluster::{SHORT, bin_dir};
use towline_end_to_end::oci::{File, layer, layout};
use towline_end_to_end::run::wait_for;
use towline_end_to_end::terraform::{Workspace, check_prerequisites};
use towline_end_to_end::{Cluster, Finished, Fleet, On};
use towline_sdk::admin::{Expect, Kind, Object, ResourceName};
use towline_sdk::{Admin, Client};

pub(crate) const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];

/// Declares an ignored test per program. The function takes the program's name.
macro_rules! with_both_programs {
    ($test:ident) => {
        mod $test {
            #[test]
            #[ignore = "runs in the suite terraform"]
            fn opentofu() {
                super::$test("tofu");
            }

            #[test]
            #[ignore = "runs in the suite terraform"]
            fn terraform() {
                super::$test("terraform");
            }
        }
    };
}
pub(crate) use with_both_programs;

/// Three members, the node `n1`, the node `n2` in the pool `cpu`, and an operator beside Terraform.
pub(crate) struct Site {
    pub(crate) fleet: Fleet,
    /// The provider's join token, which has one use.
    pub(crate) token: String,
    program: &'static str,
    admin: Admin,
    runtime: Runtime,
}

impl Site {
    pub(crate) fn start(program: &'static str) -> Self {
        check_prerequisites(&bin_dir(), program).unwrap();
        let laptop = Cluster::prepare().unwrap().without_vms();
        let fleet = Fleet::of(laptop, &MEMBERS, &["n1", "n2"], On::OtherMachine);
        let root = fleet.laptop.root();
        for (node, pool) in [("n1", ""), ("n2", "pool = \"cpu\"\n")] {
            let path = root.join(format!("data/{node}.toml"));
            let config = std::fs::read_to_string(&path).unwrap();
            // The tests' registry is on loopback.
            std::fs::write(path, format!("private_registries = [\"127.0.0.1\"]\n{pool}{config}"))
                .unwrap();
            fleet.kill(node);
            fleet.start_node_agent(node);
        }
        fleet.log_in("ops", "operator");
        wait_for("n2 to join its pool", SHORT, || {
            (fleet.node("n2")["pool"] == "cpu").then_some(())
        });
        let token = fleet.laptop.tow(["token", "create", "--role", "operator"]).finish(SHORT);
        let token = token.ok().out();
        std::fs::write(root.join("operator.token"), &token).unwrap();
        let runtime = Runtime::new().unwrap();
        let config = root.join("config/towline/config.toml");
        let admin = runtime
            .block_on(async { Client::from_config(&config, Some("ops")).await.unwrap().admin() });
        Self { fleet, token, program, admin, runtime }
    }

    /// Returns a workspace whose provider logs in with the token, and which logs to `trace.log`.
    pub(crate) fn workspace(&self, name: &str) -> Workspace<'_> {
        let mut workspace = Workspace::new(&self.fleet.laptop, self.program, name).unwrap();
        let endpoint = MEMBERS.map(|member| self.fleet.endpoint(member)).join(",");
        let file = self.fleet.laptop.root().join("operator.token");
        let block = format!(
            "provider \"towline\" {{\n endpoint = {endpoint:?}\n token_file = {file:?}\n}}"
        );
        workspace.write("provider.tf", &block);
        workspace.set("TF_LOG", "TRACE");
        workspace.set("TF_LOG_PATH", "trace.log");
        workspace.set("TF_VAR_layout", busybox_layout(&self.fleet.laptop, "1").to_str().unwrap());
        workspace
    }

    pub(crate) fn admin<T>(&self, call: impl AsyncFnOnce(&Admin) -> towline_sdk::Result<T>) -> T {
        self.runtime.block_on(call(&self.admin)).unwrap()
    }

    pub(crate) fn get<K: Kind>(&self, name: impl Into<ResourceName>) -> Option<Object<K>> {
        self.admin(async |admin| admin.get(name).await)
    }

    /// Changes an object behind Terraform's back.
    pub(crate) fn change<K: Kind>(&self, name: impl Into<ResourceName>, edit: impl FnOnce(&mut K)) {
        let name: ResourceName = name.into();
        let mut spec = self.get::<K>(name.clone()).unwrap().spec;
        edit(&mut spec);
        self.admin(async |admin| admin.put(name, spec, Expect::Any).await);
    }

    /// Deletes an object behind Terraform's back.
    pub(crate) fn delete<K: Kind>(&self, name: impl Into<ResourceName>) {
        self.admin(async |admin| admin.delete::<K>(name, Expect::Any).await);
    }
}

/// Writes an OCI layout with a shell and the file `/version`.
pub(crate) fn busybox_layout(cluster: &Cluster, version: &str) -> PathBuf {
    let busybox = std::fs::read("/bin/busybox").unwrap();
    let files = [
        File { path: "bin/sh", mode: 0o755, content: &busybox },
        File { path: "bin/cat", mode: 0o755, content: &busybox },
        File { path: "etc/passwd", mode: 0o644, content: b"root:x:0:0::/:/bin/sh\n" },
        File { path: "version", mode: 0o644, content: version.as_bytes() },
    ];
    let folder = cluster.root().join(format!("layout-{version}"));
    if !folder.exists() {
        layout(&folder, &[layer(&files)], &json!({ "Env": ["PATH=/bin"] }));
    }
    folder
}

/// Panics unless the command failed and its diagnostics contain all `phrases`, however wrapped.
#[track_caller]
pub(crate) fn assert_fails(finished: Finished, phrases: &[&str]) {
    let text = finished.expect(1).err().split_whitespace().collect::<Vec<_>>().join(" ");
    for phrase in phrases {
        assert!(text.contains(phrase), "`{phrase}` is not in: {text}");
    }
    assert!(!text.contains("bug in the provider"), "{text}");
}

/// Waits until the provider has logged that it waits for `reason`.
#[track_caller]
pub(crate) fn until_waiting(workspace: &Workspace<'_>, reason: &str) {
    let is_logged = |line: &str| line.contains("waiting: ") && line.contains(reason);
    wait_for(reason, SHORT, || workspace.read("trace.log").lines().any(is_logged).then_some(()));
}
