//! The Terraform provider: its start, and a plan that changes nothing.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use towline_end_to_end::busybox::Busybox;
use towline_end_to_end::terraform::{PROVIDER, Workspace, check_prerequisites};
use towline_end_to_end::{Cluster, Fleet, On, http};

use crate::Row;
use crate::stats::{median, ms};

const RESOURCES: u64 = 200;
const PLAN_RUNS: usize = 9;
const START_RUNS: usize = 51;
const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];
const MAGIC_COOKIE: &str = "d602bf8f470bc67ca7faa0386276bbdd4330efaf76d1a219cb4d6991ca9872b2";

const CONFIG: &str = r#"
variable "digest" {}
resource "towline_project" "all" {
  count = 40
  name  = "p${count.index}"
}
resource "towline_quota" "all" {
  count   = 40
  project = towline_project.all[count.index].name
  cpus    = 8
}
resource "towline_user" "all" {
  count   = 40
  name    = "u${count.index}"
  project = towline_project.all[count.index].name
}
resource "towline_node_pool" "all" {
  count = 25
  name  = "pool${count.index}"
}
resource "towline_token" "all" { count = 25 }
resource "towline_image" "all" {
  count  = 25
  name   = "image:${count.index}"
  digest = var.digest
}
resource "towline_node" "one" { name = "n1" }
resource "towline_sandbox" "all" {
  count      = 4
  name       = "s${count.index}"
  image      = "base:1"
  isolation  = "process"
  cpus       = 1
  memory_mib = 128
}
"#;

/// The same number of resources with no provider, which shows OpenTofu's own share.
const BASELINE: &str = "resource \"terraform_data\" \"all\" { count = 200 }";

pub(crate) fn measure(bin_dir: &Path) -> Result<Vec<Row>> {
    check_prerequisites(bin_dir, "tofu").map_err(anyhow::Error::msg)?;
    let laptop = Cluster::prepare_in(bin_dir).map_err(anyhow::Error::msg)?.without_vms();
    let starts: Vec<_> = (0..START_RUNS).map(|_| start(&laptop)).collect::<Result<_>>()?;
    let start = median(&starts);

    let fleet = Fleet::of(laptop, &MEMBERS, &["n1"], On::OtherMachine);
    enable_metrics(&fleet)?;
    let laptop = &fleet.laptop;
    fleet.log_in("ops", "operator");
    Busybox::find().map_err(anyhow::Error::msg)?.import(laptop);
    let images = laptop.json(["image", "ls", "--json"]);
    let applied = |name: &str, config: &str| {
        let mut workspace = Workspace::new(laptop, "tofu", name).map_err(anyhow::Error::msg)?;
        workspace.set("TF_VAR_digest", images[0]["digest"].as_str().context("no digest")?);
        workspace.write("main.tf", config);
        workspace.apply().ok();
        anyhow::Ok(workspace)
    };
    let module = applied("module", CONFIG)?;
    let baseline = applied("baseline", BASELINE)?;
    let before = served()?;
    module.assert_converged();
    let calls = served()? - before;
    let plan = plan_time(&module);
    let baseline = plan_time(&baseline);
    Ok(vec![
        Row {
            label: "`tofu plan` of 200 resources without changes",
            goal: "≤ 2 s",
            measured: format!("{} ({} for 200 `terraform_data`)", ms(plan), ms(baseline)),
            met: plan <= Duration::from_secs(2),
        },
        Row {
            label: "requests that the members served during that plan",
            goal: "≤ 1 per resource",
            measured: calls.to_string(),
            met: calls <= RESOURCES,
        },
        Row {
            label: "provider start, from spawn to handshake",
            goal: "≤ 50 ms",
            measured: ms(start),
            met: start <= Duration::from_millis(50),
        },
    ])
}

fn start(laptop: &Cluster) -> Result<Duration> {
    let mut command = laptop.command(laptop.bin().join(PROVIDER), laptop.root());
    command.env("TF_PLUGIN_MAGIC_COOKIE", MAGIC_COOKIE).env("PLUGIN_CLIENT_CERT", "present");
    command.env("PLUGIN_UNIX_SOCKET_DIR", laptop.root()).stdout(Stdio::piped());
    let began = Instant::now();
    let mut provider = command.spawn()?;
    let line = provider.stdout.take().and_then(|pipe| BufReader::new(pipe).lines().next());
    let took = began.elapsed();
    provider.kill()?;
    provider.wait()?;
    ensure!(line.context("no handshake")??.starts_with("1|6|unix|"), "unexpected handshake");
    Ok(took)
}

fn plan_time(workspace: &Workspace<'_>) -> Duration {
    let plan = |_| {
        let began = Instant::now();
        workspace.assert_converged();
        began.elapsed()
    };
    median(&(0..PLAN_RUNS).map(plan).collect::<Vec<_>>())
}

/// The benchmark has its own network namespace, so the ports are free.
fn metrics_address(member: usize) -> String {
    format!("127.0.0.1:{}", 7500 + member)
}

fn enable_metrics(fleet: &Fleet) -> Result<()> {
    for (index, member) in MEMBERS.iter().enumerate() {
        let path = fleet.laptop.root().join(format!("data/{member}.toml"));
        let config = std::fs::read_to_string(&path)?;
        std::fs::write(&path, format!("metrics_listen = {:?}\n{config}", metrics_address(index)))?;
        fleet.kill(member);
        fleet.start_member(member);
        fleet.until_caught_up(MEMBERS.len());
    }
    Ok(())
}

/// Returns the number of requests that the members have answered.
fn served() -> Result<u64> {
    let mut total = 0;
    for member in 0..MEMBERS.len() {
        let page = http::get(&metrics_address(member), "/metrics").context("no metrics")?;
        let page = String::from_utf8(page)?;
        let is_count = |line: &&str| line.contains("_request_") && line.contains("_count{");
        for line in page.lines().filter(is_count) {
            total += line.rsplit(' ').next().unwrap_or_default().parse::<u64>()?;
        }
    }
    ensure!(total > 0, "the members report no requests");
    Ok(total)
}

#[cfg(test)]
mod tests {
    #[test]
    #[ignore = "runs in the suite terraform"]
    #[expect(clippy::print_stdout, reason = "the times are shown, and not checked")]
    fn a_plan_makes_at_most_one_call_per_resource() {
        let rows = super::measure(&towline_end_to_end::cluster::bin_dir()).unwrap();
        let table = crate::table(&rows, None);
        println!("{table}");
        assert!(rows[1].met, "{table}");
    }
}
