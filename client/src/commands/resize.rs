//! `tow resize`: changes the CPUs, memory, disk size and GPUs of a sandbox.

use clap::{ArgGroup, Args};
use towline_proto::v1;
use towline_sdk::{gpus, human, sleep};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::{change, parse, sandbox, session};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::foreground::Terminal;
use crate::output::json;

/// Arguments of `tow resize`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("size").required(true).multiple(true).args(["cpus", "memory", "disk", "gpus"]))]
#[command(
    override_usage = "tow resize [OPTIONS] <--cpus <N>|--memory <SIZE>|--disk-size <SIZE>|--gpus <GPUS>> <NAME>
       tow resize [OPTIONS] <--cpus <N>|--memory <SIZE>|--disk-size <SIZE>|--gpus <GPUS>>"
)]
pub struct ResizeArgs {
    /// Name or ID of the sandbox
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Number of CPUs
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub cpus: Option<u32>,
    /// Memory size, for example 512m or 2g
    #[arg(short, long, value_name = "SIZE", value_parser = parse::size_mib)]
    pub memory: Option<u64>,
    /// Disk size, which can only grow
    #[arg(long, value_name = "SIZE", value_parser = parse::size_mib)]
    pub disk: Option<u64>,
    /// GPUs, as for `tow run --gpus`; `none` removes them
    #[arg(long, value_name = "GPUS", value_parser = gpus::parse)]
    pub gpus: Option<v1::GpuRequest>,
    /// Print the sandbox as JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: ResizeArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let sandbox = sandbox::find(&cluster, &args.name).await?;
    let resized = resize(&cluster, &sandbox, &args, env).await?;
    let is_running = resized.lifecycle().is_running();
    if is_running {
        session::resume(&cluster, &resized, env, &Terminal::for_hooks(env)).await?;
    } else if sleep::has_memory(&sandbox) && !sleep::has_memory(&resized) {
        let name = sandbox::name(&resized);
        env.printer.note(format!("sandbox {name} stays asleep, but its saved memory is discarded"));
    }

    let name = sandbox::name(&resized);
    env.printer.result(&json::sandbox(&resized), &name)?;
    if is_running {
        return Ok(Exit::OK);
    }

    let gpus = crate::output::gpus::of_sandbox(&resized);
    let gpus = gpus.map(|gpus| format!(", with GPUs `{gpus}`,")).unwrap_or_default();
    let shape = resized.spec.and_then(|spec| spec.shape).unwrap_or_default();
    let memory = human::mib(shape.memory_mib);
    env.printer.hint(format!(
        "{} CPUs and {memory} of memory{gpus} from the next start (`tow start {name}`)",
        shape.cpus
    ));
    Ok(Exit::OK)
}

async fn resize(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    args: &ResizeArgs,
    env: &Env,
) -> anyhow::Result<v1::Sandbox> {
    let wanted = v1::SandboxChange {
        cpus: args.cpus,
        memory_mib: args.memory,
        disk_mib: args.disk,
        gpus: args.gpus.clone(),
        ..Default::default()
    };

    // Clusters and nodes of every release can give a stopped sandbox other CPUs, memory and GPUs on
    // its own node. Only a sandbox that has to move for them needs more than that.
    if sandbox.has_ended() && args.disk.is_none() {
        let gpus = args.gpus.clone();
        match cluster.resize_sandbox_with_gpus(sandbox, args.cpus, args.memory, gpus).await {
            Ok(resized) => return Ok(resized),
            Err(error) => {
                let plan = cluster.plan_change(sandbox, &wanted, false).await;
                if !plan.is_ok_and(|plan| !plan.node.is_empty()) {
                    return Err(error.into());
                }
            }
        }
    }

    Ok(change::apply(cluster, sandbox.clone(), &wanted, false, env).await?)
}
