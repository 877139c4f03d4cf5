//! Turns a workspace and a command into a queued job.

use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

use towline_proto::limits::RUN_SET_NAME_MAX;
use towline_proto::v1;
use towline_sdk::user::UserSpec;
use towline_sdk::{ErrorKind, jobs, sandboxes, views};

use super::image;
use super::record::state_id;
use crate::cluster::Cluster;
use crate::error::{Failure, Result};
use crate::folder::{FILE, ProjectFolder};
use crate::guest::Guest;
use crate::images::{pull, second_copy};
use crate::session::Command;
use crate::workspace::Workspace;
use crate::{isolation, packages, state, sync};

/// The key of a job's metadata that has the name of the image to which its folder was added.
pub const IMAGE_KEY: &str = "towline.image";

/// Submits a command as a job, with the folder as it is now. Returns once the cluster has both, and no
/// longer needs this machine. The command's terminal is ignored.
///
/// The options' name is the job's. Their timeout limits the command, and their wait the time in the queue.
pub async fn submit(
    workspace: &Workspace<'_>,
    cluster: &Cluster,
    command: &Command,
) -> Result<v1::RunSet> {
    refuse_unfit_options(workspace, command)?;
    let name = choose_name(workspace, cluster).await?;

    let provided = workspace.provide_for_job(cluster).await?;
    if !pull::may_need(&provided.spec) {
        let failure = Failure::usage("a job cannot use the local image, which needs this machine");
        return Err(failure.hint(format!("choose one with `--image REF`, or `image` in {FILE}")));
    }

    let mut start = command.start.clone();
    // The general-purpose image's entrypoint would pass a missing command to Node.js as a script.
    start.no_entrypoint |= !start.argv.is_empty() && provided.has_general_image();
    let folder = workspace.synced_folder();
    if let Some(folder) = folder {
        packages::update_first(&mut start, &provided.spec, folder)?;
    }

    let requested_isolation = provided.spec.isolation();
    let mut spec = job_spec(v1::SandboxSpec { name, ..provided.spec }, start)?;
    spec.wait_s = workspace.options.wait.timeout().as_secs();
    let job = match folder {
        Some(folder) => submit_with_folder(workspace, cluster, spec, folder).await?,
        None => {
            spec.sandbox.iter_mut().for_each(|sandbox| sandbox.folder = None);
            cluster.submit_job(spec).await?
        }
    };

    isolation::report_job(requested_isolation, &job, workspace.frontend.reporter());
    Ok(job)
}

/// Refuses whatever needs a client while the command runs, or a sandbox before the job has one.
fn refuse_unfit_options(workspace: &Workspace<'_>, command: &Command) -> Result<()> {
    let Workspace { options, config, .. } = workspace;
    let has_volumes = !options.sync.volumes.is_empty() || !config.volumes.is_empty();

    let (what, hint) = if !options.ports.is_empty() {
        ("publish ports", "omit `--publish`; `tow ports NAME PORT` publishes one while it runs")
    } else if !command.forwards.is_empty() {
        ("reach this machine", "omit `--forward` and `--reverse`")
    } else if has_volumes && !options.no_sync {
        ("have volumes", "move the files into the folder, or declare a disk in `[disks]`")
    } else if !config.services.is_empty() {
        ("have services", "start them in the job's command, or use `tow run -d --wait DURATION`")
    } else if options.devcontainer.is_some() {
        ("be a dev container", "use `tow run -d --wait DURATION`")
    } else if options.spec.from.is_some() {
        ("start from a checkpoint", "omit `--from`")
    } else if options.spec.private {
        ("be private", "omit `--private` and `--branch`: a job's changes come to the folder")
    } else if options.remove {
        ("remove itself", "omit `--rm`; `tow rm NAME` fetches its results and removes it")
    } else {
        return Ok(());
    };
    Err(Failure::usage(format!("a job cannot {what}")).hint(hint))
}

/// Returns the requested name, or else the folder's with a random suffix. A name that is taken is
/// refused here already, so that the folder is not uploaded in vain.
async fn choose_name(workspace: &Workspace<'_>, cluster: &Cluster) -> Result<String> {
    if let Some(name) = &workspace.options.spec.name {
        if cluster.find_own_sandbox(name).await?.is_some() {
            let hint = format!("choose another `--name`, or remove it: `tow rm {name}`");
            return Err(Failure::new(format!("sandbox {name} already exists")).hint(hint));
        }
        return Ok(name.clone());
    }

    let [a, b, c] = towline_system::random()?;
    let folder = workspace.synced_folder().and_then(|folder| folder.path.file_name());
    let stem = name_stem(folder.unwrap_or_default().as_bytes());
    Ok(format!("{stem}-{a:02x}{b:02x}{c:02x}"))
}

/// Returns the start of a default name: the letters and digits of a folder's name.
fn name_stem(folder_name: &[u8]) -> String {
    let text = String::from_utf8_lossy(folder_name).to_ascii_lowercase();
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric());
    let mut stem = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");

    stem.truncate(RUN_SET_NAME_MAX / 2);
    let stem = stem.trim_end_matches('-');
    if stem.is_empty() { "job".to_owned() } else { stem.to_owned() }
}

/// Returns the spec of a job that runs a command in a sandbox.
fn job_spec(mut sandbox: v1::SandboxSpec, start: v1::ExecStart) -> Result<v1::RunSetSpec> {
    // The command is the sandbox's only one, so its user can be the sandbox's.
    if !start.user_spec.is_empty() {
        let user: UserSpec = start.user_spec.parse().map_err(Failure::other)?;
        sandbox.user = Some(user.for_sandbox());
    }
    sandbox.initial_upload = false;
    let timeout_s = std::mem::take(&mut sandbox.timeout_s);

    let mut spec = jobs::spec(sandbox, start.argv, start.env);
    spec.timeout_s = timeout_s;
    for item in &mut spec.items {
        item.cwd.clone_from(&start.cwd);
        item.with_entrypoint = !start.no_entrypoint;
    }
    Ok(spec)
}

async fn submit_with_folder(
    workspace: &Workspace<'_>,
    cluster: &Cluster,
    mut spec: v1::RunSetSpec,
    folder: &ProjectFolder,
) -> Result<v1::RunSet> {
    let frontend = workspace.frontend;
    let sandbox = spec.sandbox.get_or_insert_default();
    let stored = image::store(cluster, sandbox, folder, frontend).await?;
    sync::set_mark(&folder.path)?;
    folder.remember(cluster.context());

    let base_name = views::image_name(sandbox);
    sandbox.metadata.insert(IMAGE_KEY.to_owned(), base_name);
    sandbox.image = sandboxes::spec(&stored.digest).image;
    sandbox.submitted_folder = true;

    // A private folder keeps the sandbox from being the folder's default, and from live sync.
    sandbox.private_folder = true;

    let state_id = state_id(&stored.digest);
    let job = match cluster.submit_job(spec).await {
        Ok(job) => job,
        // After any other error, the job may exist.
        Err(error) if matches!(error.kind(), ErrorKind::Refused(_) | ErrorKind::InvalidInput) => {
            return state::forget(&state_id).and(Err(error.into()));
        }
        Err(error) => return Err(error.into()),
    };

    // The job exists now, so whatever else fails is only a warning.
    let follow = v1::FollowJob {
        run_set_id: job.id.clone(),
        folder: folder.path.as_os_str().as_bytes().to_vec(),
        state: state::directory(&state_id)?.into_os_string().into_vec(),
    };
    let store = Guest::image_store(frontend, cluster.context())?;
    if let Err(error) = store.daemon().follow_job(follow).await {
        let name = jobs::name(&job);
        frontend.reporter().warning(format!(
            "the results will not arrive by themselves ({:#}): `tow wait {name}` fetches them",
            Failure::from(error)
        ));
    }
    second_copy::wait_for_job(cluster, &job, &stored.node_id, frontend).await;
    Ok(job)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_folder_gives_a_valid_name() {
        assert_eq!(name_stem(b"My_App v2"), "my-app-v2");
        assert_eq!(name_stem("\u{65e5}\u{672c}".as_bytes()), "job");
        assert_eq!(name_stem(b"aaaaaaaaaaaaaaaaaaaaaaa.b"), "a".repeat(23));
    }
}
