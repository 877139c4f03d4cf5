//! Builds the templates that E2B's SDKs start by default. Each is a sandbox in which the script
//! `packaging/e2b/install.sh` has run, saved as an image.

use tokio::io::sink;
use towline_proto::start_command::{READY_VARIABLE, SNAPSHOT_VARIABLE, START_VARIABLE};
use towline_proto::v1;
use towline_sdk::e2b::DEFAULT_TEMPLATE;
use towline_sdk::images::{self, SaveOutcome};
use towline_sdk::user::UserSpec;
use towline_sdk::{exec, sandboxes};

use crate::build::log::Log;
use crate::cluster::Cluster;
use crate::error::{Context as _, Exit, Failure, Result};
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::images::names;
use crate::queue::Wait;
use crate::sandbox;
use crate::signal::Termination;

/// The image on which the templates are built, unless the user names another.
pub const DEFAULT_BASE: &str = "debian:trixie-slim";
const INTERPRETER: &str = "code-interpreter-v1";
const INSTALL: &str = include_str!("../../../packaging/e2b/install.sh");
/// The files of the code interpreter.
const FILES: [(&str, &str); 3] = [
    ("interpreter.py", include_str!("../../../packaging/e2b/interpreter.py")),
    ("kernel.py", include_str!("../../../packaging/e2b/kernel.py")),
    ("serve.sh", include_str!("../../../packaging/e2b/serve.sh")),
];
const FOLDER: &str = "/usr/local/lib/towline";
/// The cluster removes a sandbox after this time, if `tow` was killed.
const TIMEOUT_S: u64 = 4 * 3600;

/// Builds both templates in sandboxes like `spec`, and names them in the project.
pub async fn build(
    cluster: &Cluster,
    mut spec: v1::SandboxSpec,
    frontend: &dyn Frontend,
) -> Result<Vec<v1::Image>> {
    spec.timeout_s = TIMEOUT_S;
    spec.remove_on_timeout = true;
    let mut built = Vec::new();
    for name in [DEFAULT_TEMPLATE, INTERPRETER] {
        let saved = build_one(cluster, spec.clone(), name, frontend).await?;
        let v1::Saved { digest, bytes, layers, .. } = saved;
        let source = v1::ImageSource::Saved.into();
        let imported = v1::ImageImported { digest, bytes, layers, source, ..Default::default() };
        built.push(names::put(cluster, name, names::Scope::Project, &imported, frontend).await?);
        // Each template is built on top of the one before it.
        spec.image = sandboxes::spec(&imported.digest).image;
    }
    Ok(built)
}

async fn build_one(
    cluster: &Cluster,
    spec: v1::SandboxSpec,
    name: &str,
    frontend: &dyn Frontend,
) -> Result<v1::Saved> {
    let wait = Wait::default();
    wait.pull(cluster, &spec, frontend).await?;

    // Catch signals before the sandbox exists, so that it is removed after an interruption too.
    let mut signals = Termination::listen().context("installing signal handlers")?;
    let created = wait.create(cluster, spec, frontend).await?;

    let work = Box::pin(async {
        let running = sandbox::wait_running(cluster, &created, frontend.reporter()).await?;
        let guest = Guest::of(frontend, cluster.clone(), &running)?;
        install(&guest, name).await?;

        let _progress = frontend.reporter().progress(format!("saving {name}"));
        // Everything in the sandbox comes from public packages.
        let open = v1::SaveOpen {
            compression: v1::LayerCompression::ZstdFrames.into(),
            settings: Some(settings(name)),
            accept_findings: true,
            ..Default::default()
        };
        match images::save(&guest, open, &()).await? {
            SaveOutcome::Saved(saved) => Ok(saved),
            SaveOutcome::Secrets(_) => {
                Err(Failure::new(format!("the secret scan has refused `{name}`"))
                    .hint("upgrade the node agents"))
            }
        }
    });
    let saved = signals.or(work).await;

    if let Err(error) = cluster.remove_sandbox(&created, &()).await {
        frontend
            .reporter()
            .warning(format!("could not remove {}: {error:#}", sandbox::name(&created)));
    }
    saved.map_err(|signal| {
        Failure::new("the build was interrupted").code(Exit::of_signal(signal).0)
    })?
}

async fn install(guest: &Guest<'_>, name: &str) -> Result<()> {
    run(guest, &[INSTALL, "install.sh", name], "").await?;

    if name == INTERPRETER {
        for (file, content) in FILES {
            run(
                guest,
                &[r#"umask 022 && mkdir -p "$1" && cat >"$1/$2""#, "sh", FOLDER, file],
                content,
            )
            .await?;
        }
    }
    Ok(())
}

/// Runs a script with its arguments as root, and shows its standard error.
async fn run(guest: &Guest<'_>, script: &[&str], input: &str) -> Result<()> {
    let mut command = exec::command(["/bin/sh", "-c"].iter().chain(script).copied());
    "0:0".parse::<UserSpec>().map_err(Failure::other)?.apply(&mut command);
    let mut log = Log::new(guest.reporter());
    if exec::run(guest, command, input.as_bytes(), sink(), &mut log).await?.success() {
        return Ok(());
    }
    log.fail();
    Err(Failure::new("the template's packages could not be installed")
        .hint("the sandbox needs an image of Debian, and a policy that allows the image's package mirrors"))
}

fn settings(name: &str) -> v1::ImageSettings {
    let mut env = vec!["LANG=C.UTF-8".to_owned()];
    if name == INTERPRETER {
        env.extend([
            format!("{START_VARIABLE}=exec sh {FOLDER}/serve.sh"),
            format!("{READY_VARIABLE}=curl -fs --noproxy 127.0.0.1 http://127.0.0.1:49999/health"),
            format!("{SNAPSHOT_VARIABLE}=1"),
        ]);
    }
    v1::ImageSettings {
        env,
        user: Some("user".to_owned()),
        workdir: Some(String::new()),
        message: format!("E2B template {name}"),
        ..Default::default()
    }
}
