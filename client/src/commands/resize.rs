//! `tow resize`: changes the CPUs, memory and GPUs of a stopped sandbox.

use clap::{ArgGroup, Args};
use towline_proto::v1;
use towline_sdk::{gpus, human};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::{parse, sandbox};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::json;

/// Arguments of `tow resize`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("size").required(true).multiple(true).args(["cpus", "memory", "gpus"]))]
#[command(override_usage = "tow resize [OPTIONS] <--cpus <N>|--memory <SIZE>|--gpus <GPUS>> <NAME>
       tow resize [OPTIONS] <--cpus <N>|--memory <SIZE>|--gpus <GPUS>>")]
pub struct ResizeArgs {
    /// Name or ID of a stopped sandbox
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Number of CPUs
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub cpus: Option<u32>,
    /// Memory size, for example 512m or 2g
    #[arg(short, long, value_name = "SIZE", value_parser = parse::size_mib)]
    pub memory: Option<u64>,
    /// GPUs on the sandbox's node, as for `tow run --gpus`; `none` removes them
    #[arg(long, value_name = "GPUS", value_parser = gpus::parse)]
    pub gpus: Option<v1::GpuRequest>,
    /// Print the sandbox as JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: ResizeArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let sandbox = sandbox::find(&cluster, &args.name).await?;
    let resized =
        cluster.resize_sandbox_with_gpus(&sandbox, args.cpus, args.memory, args.gpus).await?;
    if towline_sdk::sleep::has_memory(&sandbox) && !towline_sdk::sleep::has_memory(&resized) {
        let name = sandbox::name(&resized);
        env.printer.note(format!("sandbox {name} stays asleep, but its saved memory is discarded"));
    }

    let name = sandbox::name(&resized);
    env.printer.result(&json::sandbox(&resized), &name)?;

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
