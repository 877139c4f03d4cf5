//! Prints sandboxes: as a table, or one by one as they become ready.

use towline_proto::v1;
use towline_sdk::{human, relocation, sleep};
use towline_workspace::cluster::Cluster;
use towline_workspace::session::Readiness;
use towline_workspace::{local_image, sandbox};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::{gpus, json, storage};

pub(crate) const HEADING: [&str; 7] =
    ["NAME", "STATUS", "IMAGE", "CPUS", "MEMORY", "AGE", "FOLDER"];

/// Index of the age column, which changes without an event.
pub(crate) const AGE: usize = 5;

pub(crate) fn table(all: &[v1::Sandbox]) -> Vec<String> {
    let mut rows = vec![HEADING.map(str::to_owned).to_vec()];
    rows.extend(all.iter().map(row));
    gpus::insert_column(&mut rows, AGE + 1, "CHECKPOINT", all.iter().map(storage::checkpoint));
    gpus::insert_column(&mut rows, AGE, "GPUS", all.iter().map(gpus::of_sandbox));
    human::table(&rows)
}

pub(crate) fn row(one: &v1::Sandbox) -> Vec<String> {
    let spec = one.spec.clone().unwrap_or_default();
    let shape = spec.shape.unwrap_or_default();
    vec![
        sandbox::name(one),
        status(one),
        json::image(&spec),
        shape.cpus.to_string(),
        human::mib(shape.memory_mib),
        human::age(one.created_ms),
        spec.folder.map(|folder| json::bytes(&folder.path)).unwrap_or_default(),
    ]
}

/// Formats the phase, with the reason for an unrequested stop: `stopped (timeout 2h)`. A move takes
/// the place of the phase. Without a reason, a problem with checkpoints is shown.
pub(crate) fn status(one: &v1::Sandbox) -> String {
    if let Some(step) = relocation::describe(one) {
        return step;
    }
    if sleep::is_asleep(one) {
        let memory = if sleep::has_memory(one) { "memory kept" } else { "disk only" };
        let detail = storage::problem(one).unwrap_or_else(|| memory.to_owned());
        return format!("asleep ({})", human::shortened(&detail, MAX_REASON_CHARS));
    }
    let phase = json::phase(one);
    let reason = sandbox::reason(one);
    let ended = matches!(sandbox::phase(one), v1::Phase::Stopped | v1::Phase::Failed);
    let reason = Some(reason).filter(|reason| ended && !matches!(reason.as_str(), "" | "stopped"));
    match reason.or_else(|| storage::problem(one)) {
        Some(reason) => format!("{phase} ({})", human::shortened(&reason, MAX_REASON_CHARS)),
        None => phase,
    }
}

/// Maximum length of a reason in the table. `tow inspect` shows it in full.
const MAX_REASON_CHARS: usize = 40;

/// Prints each sandbox once it is ready. A failure of one does not prevent printing the others.
pub(crate) async fn print_when_ready(
    cluster: &Cluster,
    made: &[v1::Sandbox],
    readiness: Readiness,
    env: &Env,
) -> Outcome {
    // Serve the local image before waiting for any sandbox, because they all start concurrently.
    local_image::export(cluster, made, &env.printer).await?;
    let mut failed = None;
    for sandbox in made {
        let running = match readiness {
            Readiness::Created => Ok(sandbox.clone()),
            Readiness::Running => sandbox::wait_running(cluster, sandbox, &env.printer).await,
        };
        match running {
            Ok(running) if env.printer.json() => env.printer.object(&json::sandbox(&running))?,
            Ok(running) => env.printer.answer(sandbox::name(&running))?,
            Err(error) => {
                if let Some(earlier) = failed.replace(error) {
                    env.printer.warning(earlier.to_string());
                }
            }
        }
    }
    failed.map_or(Ok(Exit::OK), |error| Err(error.into()))
}
