//! Prints sandboxes: as a table with the jobs that have none yet, or one by one as they become ready.

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::lifecycle::{Lifecycle, Memory};
use towline_proto::v1;
use towline_sdk::jobs::{self, State};
use towline_sdk::metadata::{Filter, matches_job};
use towline_sdk::views::JobView;
use towline_sdk::{human, relocation, sleep};
use towline_workspace::branch::{self, Listed};
use towline_workspace::cluster::Cluster;
use towline_workspace::job::{IMAGE_KEY, has_submitted_folder};
use towline_workspace::session::Readiness;
use towline_workspace::{local_image, sandbox, select, state};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::{self, gpus, json, storage};

pub(crate) const HEADING: [&str; 7] =
    ["NAME", "STATUS", "IMAGE", "CPUS", "MEMORY", "AGE", "FOLDER"];

/// Index of the age column, which changes without an event.
pub(crate) const AGE: usize = 5;

/// How each sandbox of a complete list relates to its folder and to the other sandboxes.
#[derive(Debug, Default)]
pub(crate) struct Marks {
    defaults: BTreeSet<Vec<u8>>,
    names: BTreeMap<Vec<u8>, String>,
    branches: BTreeMap<Vec<u8>, Listed>,
}

impl Marks {
    pub(crate) fn of(all: &[v1::Sandbox]) -> Self {
        let names =
            all.iter().map(|sandbox| (sandbox.id.clone(), sandbox::name(sandbox))).collect();
        Self { defaults: select::folder_defaults(all), names, branches: BTreeMap::new() }
    }

    /// Reads the state of the sandboxes' branches from their local repositories.
    pub(crate) async fn read_branches(&mut self, sandboxes: &[v1::Sandbox]) {
        for sandbox in sandboxes {
            if let Some(listed) = branch::listed(sandbox).await {
                self.branches.insert(sandbox.id.clone(), listed);
            }
        }
    }

    pub(crate) fn branch(&self, sandbox: &v1::Sandbox) -> Option<&Listed> {
        self.branches.get(&sandbox.id)
    }

    /// Returns whether `tow run` uses the sandbox in its folder.
    pub(crate) fn is_default(&self, sandbox: &v1::Sandbox) -> bool {
        self.defaults.contains(&sandbox.id)
    }

    /// Returns a sandbox's row, with its mark after the folder.
    pub(crate) fn row(&self, sandbox: &v1::Sandbox) -> Vec<String> {
        let mut row = row(sandbox);
        if let (Some(folder), Some(mark)) = (row.last_mut(), self.mark(sandbox)) {
            *folder = format!("{folder} ({mark})").trim_start().to_owned();
        }
        row
    }

    fn mark(&self, sandbox: &v1::Sandbox) -> Option<String> {
        if towline_workspace::sync::is_folder_gone(sandbox) {
            return Some("folder gone".to_owned());
        }
        let has_folder = sandbox.spec.as_ref().is_some_and(|spec| spec.folder.is_some());
        match sandbox.forked_from.as_ref().map(|origin| self.names.get(&origin.sandbox_id)) {
            Some(Some(source)) => Some(format!("fork of {source}")),
            Some(None) => Some("fork".to_owned()),
            None if self.is_default(sandbox) => Some("default".to_owned()),
            None if has_submitted_folder(sandbox) => Some("job".to_owned()),
            None if has_folder && state::is_fork(sandbox) => Some("private copy".to_owned()),
            None => None,
        }
    }
}

/// Returns the jobs and the waiting creations that get a row of their own unless they have a sandbox.
///
/// Only a table has them by default. Programs take each name of `-q` and each object of `--json` for a
/// sandbox, so with `is_for_program` they appear only if a filter asks for `state=queued`.
pub(crate) async fn jobs_to_list(
    cluster: &Cluster,
    filters: &[Filter],
    is_for_program: bool,
) -> anyhow::Result<Vec<v1::RunSet>> {
    if is_for_program && !filters.iter().any(Filter::selects_queued) {
        return Ok(Vec::new());
    }
    let mut all = cluster.list_jobs().await?;
    all.retain(|job| needs_row(job) && matches_job(filters, job));
    if is_for_program {
        all.retain(|job| State::of(job) == State::Queued);
    }

    // Those that have ended come first, and the others in the order of the queue.
    all.sort_by_key(|job| job.queue.as_ref().map(|place| place.position));
    Ok(all)
}

/// Returns whether a job is worth listing if it has no sandbox. One that has run and whose sandbox was
/// removed is not, but one that ended before it could run must not vanish without a trace.
fn needs_row(job: &v1::RunSet) -> bool {
    match State::of(job) {
        state if !jobs::is_job(job) => state == State::Queued,
        State::Error => true,
        state => !state.is_final() || jobs::sandbox_id(job).is_none(),
    }
}

/// Drops the jobs that one of the sandboxes stands for.
pub(crate) fn drop_jobs_of(sandboxes: &[v1::Sandbox], all_jobs: &mut Vec<v1::RunSet>) {
    let started: BTreeSet<_> = sandboxes
        .iter()
        .filter(|sandbox| !sandbox.is_deleted())
        .map(|sandbox| (sandbox.project.as_str(), sandbox.run_set.as_str()))
        .collect();
    all_jobs.retain(|job| {
        let name = job.spec.as_ref().map_or("", |spec| &spec.name);
        !started.contains(&(job.project.as_str(), name))
    });
}

/// Prints jobs for a program: their objects with `--json`, and otherwise their names.
pub(crate) fn print_jobs(all: &[v1::RunSet], env: &Env) -> std::io::Result<()> {
    all.iter().try_for_each(|job| env.printer.result(&JobView::from(job), jobs::name(job)))
}

pub(crate) fn table(all: &[v1::Sandbox], queued: &[v1::RunSet], marks: &Marks) -> Vec<String> {
    let mut rows = vec![HEADING.map(str::to_owned).to_vec()];
    rows.extend(all.iter().map(|sandbox| marks.row(sandbox)));
    rows.extend(queued.iter().map(job_row));

    let branches = all.iter().map(|sandbox| marks.branch(sandbox).map(describe_branch));
    gpus::insert_column(&mut rows, AGE + 1, "BRANCH", branches.chain(queued.iter().map(|_| None)));
    insert_optional_columns(&mut rows, AGE, all, queued);
    human::table(&rows)
}

/// Adds the columns that appear only if a row has a value for them, around the column `age`. The rows
/// are the heading, the sandboxes and the jobs.
pub(crate) fn insert_optional_columns(
    rows: &mut [Vec<String>],
    age: usize,
    sandboxes: &[v1::Sandbox],
    queued: &[v1::RunSet],
) {
    let ends = sandboxes.iter().map(last_job).chain(queued.iter().map(reason_of_end));
    gpus::insert_column(rows, age + 1, "LAST JOB", ends);

    let checkpoints = sandboxes.iter().map(storage::checkpoint).chain(queued.iter().map(|_| None));
    gpus::insert_column(rows, age + 1, "CHECKPOINT", checkpoints);

    let requests = sandboxes.iter().map(gpus::of_sandbox).chain(queued.iter().map(gpus_of_job));
    gpus::insert_column(rows, age, "GPUS", requests);
}

/// Formats how a sandbox's last job ended: `exited with status 1`.
pub(crate) fn last_job(sandbox: &v1::Sandbox) -> Option<String> {
    let description = jobs::describe_end(sandbox.last_job.as_deref()?);
    Some(human::shortened(&description, MAX_END_CHARS))
}

fn reason_of_end(job: &v1::RunSet) -> Option<String> {
    let end = jobs::end(job).filter(|end| !end.reason.is_empty())?;
    Some(human::shortened(&end.reason, MAX_END_CHARS))
}

fn gpus_of_job(job: &v1::RunSet) -> Option<String> {
    let request = jobs::sandbox_spec(job)?.gpus.as_ref()?;
    Some(towline_sdk::gpus::format(Some(request)))
}

pub(crate) fn job_row(job: &v1::RunSet) -> Vec<String> {
    let view = JobView::from(job);

    // A size of 0 is the default, which is known only once the sandbox is placed.
    let cpus = match view.shape.cpus {
        0 => "-".to_owned(),
        cpus => cpus.to_string(),
    };
    let memory = match view.shape.memory_mib {
        0 => "-".to_owned(),
        mib => human::mib(mib),
    };

    vec![
        view.name,
        output::jobs::status(job),
        jobs::sandbox_spec(job).map(image).unwrap_or_default(),
        cpus,
        memory,
        human::age(view.created_ms),
        view.folder.unwrap_or_default(),
    ]
}

/// Formats a branch: `fix (2 ahead)`.
fn describe_branch(branch: &Listed) -> String {
    let state = branch.ahead.map_or_else(|| "missing".to_owned(), |ahead| format!("{ahead} ahead"));
    let waiting = if branch.waiting { ", more waiting" } else { "" };
    format!("{} ({state}{waiting})", branch.name)
}

pub(crate) fn row(sandbox: &v1::Sandbox) -> Vec<String> {
    let spec = sandbox.spec.clone().unwrap_or_default();
    let shape = spec.shape.unwrap_or_default();
    vec![
        sandbox::name(sandbox),
        status(sandbox),
        image(&spec),
        shape.cpus.to_string(),
        human::mib(shape.memory_mib),
        human::age(sandbox.created_ms),
        spec.folder.map(|folder| json::bytes(&folder.path)).unwrap_or_default(),
    ]
}

/// Returns the image that the user chose. A job's own image is only a digest, since it also has the folder.
fn image(spec: &v1::SandboxSpec) -> String {
    match spec.metadata.get(IMAGE_KEY) {
        Some(base) if spec.submitted_folder => base.clone(),
        _ => json::image(spec),
    }
}

/// Formats the state, with the reason for an unrequested stop: `stopped (timeout 2h)`. A move shows
/// its step. Without a reason, a problem with checkpoints is shown.
pub(crate) fn status(sandbox: &v1::Sandbox) -> String {
    if let Some(step) = relocation::describe(sandbox) {
        return step;
    }
    if sleep::is_asleep(sandbox) {
        if sandbox::has_lost_disk(sandbox) {
            return "asleep (its disk is lost)".to_owned();
        }
        let memory = match sandbox.sleeping_memory() {
            Some(Memory::Saved) => "memory kept",
            Some(Memory::Frozen) => "frozen",
            _ => "disk only",
        };
        let detail = storage::problem(sandbox).unwrap_or_else(|| memory.to_owned());
        return format!("asleep ({})", human::shortened(&detail, MAX_REASON_CHARS));
    }

    let state = sandbox.lifecycle();
    let name = state.name();
    let reason = sandbox::reason(sandbox);
    let has_ended = matches!(state, Lifecycle::Stopped | Lifecycle::Failed);
    let detail = if has_ended && !matches!(reason.as_str(), "" | "stopped") {
        Some(reason)
    } else {
        storage::problem(sandbox)
    };
    match detail {
        Some(reason) => format!("{name} ({})", human::shortened(&reason, MAX_REASON_CHARS)),
        None => name.to_owned(),
    }
}

/// Maximum length of a reason in the table. `tow inspect` shows it in full.
const MAX_REASON_CHARS: usize = 40;
/// The same for an exit status with its reason.
const MAX_END_CHARS: usize = 60;

/// Prints each sandbox once it is ready. A failure of one does not prevent printing the others.
pub(crate) async fn print_when_ready(
    cluster: &Cluster,
    sandboxes: &[v1::Sandbox],
    readiness: Readiness,
    env: &Env,
) -> Outcome {
    // Serve the local image before waiting for any sandbox, because they all start concurrently.
    local_image::export(cluster, sandboxes, &env.printer).await?;

    // The last error is returned, and earlier ones are printed as warnings.
    let mut last_error = None;
    for sandbox in sandboxes {
        let running = match readiness {
            Readiness::Created => Ok(sandbox.clone()),
            Readiness::Running => sandbox::wait_running(cluster, sandbox, &env.printer).await,
        };
        match running {
            Ok(running) if env.printer.json() => env.printer.object(&json::sandbox(&running))?,
            Ok(running) => env.printer.answer(sandbox::name(&running))?,
            Err(error) => {
                if let Some(earlier) = last_error.replace(error) {
                    env.printer.warning(earlier.to_string());
                }
            }
        }
    }
    last_error.map_or(Ok(Exit::OK), |error| Err(error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_folder(id: u8, path: &str) -> v1::Sandbox {
        let folder = Some(v1::Folder { path: path.into(), ..Default::default() });
        let spec = v1::SandboxSpec { name: format!("box{id}"), folder, ..Default::default() };
        v1::Sandbox {
            id: vec![id; 16],
            created_ms: id.into(),
            spec: Some(spec),
            ..Default::default()
        }
    }

    #[test]
    fn forks_and_the_default_of_each_folder_are_marked() {
        let fork = |id, source| {
            let origin = v1::ForkOrigin { sandbox_id: vec![source; 16], ..Default::default() };
            v1::Sandbox { forked_from: Some(origin), ..in_folder(id, "/a") }
        };
        let all =
            [in_folder(2, "/a"), in_folder(1, "/a"), in_folder(3, "/b"), fork(4, 1), fork(5, 9)];
        let marks = Marks::of(&all);
        let folders: Vec<String> = all.iter().filter_map(|one| marks.row(one).pop()).collect();
        assert_eq!(
            folders,
            ["/a (default)", "/a", "/b (default)", "/a (fork of box1)", "/a (fork)"]
        );
    }
}
