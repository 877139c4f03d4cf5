//! Interprets a devcontainer.json. Pure.

use std::path::{Path, PathBuf};

use towline_proto::v1;

use super::layer::Layer;
use super::mounts::{Mount, Workspace};
use super::table::{self, Invalid, Table};
use super::variables::Variables;
use super::{compose, features};
use crate::folder::FolderConfig;
use crate::recipe::{Image, Recipe};
use crate::spec::SpecOptions;

/// Keys that describe an editor or a container engine. A sandbox loses nothing without them.
const HARMLESS: &[&str] = &[
    "$schema",
    "capAdd",
    "customizations",
    "extensions",
    "init",
    "name",
    "otherPortsAttributes",
    "portsAttributes",
    "secrets",
    "securityOpt",
    "settings",
    "shutdownAction",
    "updateRemoteUserUID",
];

/// Flags of `docker run` that lift a restriction which a microVM does not have, or that set a name.
const HARMLESS_FLAGS: &[&str] = &[
    "--cap-add",
    "--group-add",
    "--hostname",
    "--init",
    "--ipc",
    "--label",
    "--name",
    "--platform",
    "--rm",
    "--security-opt",
    "--shm-size",
    "--ulimit",
    "--userns",
];

/// The description of the container in which commands run.
#[derive(Debug)]
pub(super) enum Source {
    Image(Image),
    Compose(compose::Selection),
}

/// The content of a devcontainer.json. Its values may be secrets.
pub(crate) struct Devcontainer {
    /// The directory at which the file's relative paths start.
    pub(super) directory: PathBuf,
    pub(super) source: Source,
    pub(super) features: features::Selection,
    pub(super) workspace: Workspace,
    pub(super) layer: Layer,
    pub(super) variables: Variables,
}

impl std::fmt::Debug for Devcontainer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Devcontainer").finish_non_exhaustive()
    }
}

impl Devcontainer {
    /// Returns the name of the image, if the file itself has one.
    pub(crate) fn image_name(&self) -> Option<&str> {
        match &self.source {
            Source::Image(Image::Named(name)) => Some(name),
            Source::Image(Image::Built(_)) | Source::Compose(_) => None,
        }
    }

    /// Raises the sizes that no flag has set to the file's minimums. A builder gets them too.
    pub(crate) fn size(&self, spec: &mut v1::SandboxSpec, flags: &SpecOptions) {
        self.layer.requirements.apply(spec, flags);
    }

    /// Requests a GPU if the file needs one.
    pub(crate) fn configure(&self, config: &mut FolderConfig) {
        if self.layer.requirements.gpu {
            config.gpus.get_or_insert_with(|| "1".into());
        }
    }
}

/// Parses a file whose relative paths start at `directory`.
pub(super) fn parse(
    text: &str,
    directory: &Path,
    mut variables: Variables,
) -> Result<Devcontainer, Invalid> {
    let mut keys = table::object(text)?;

    // Drop the keys that have no effect before replacing variables, so that their variables cause
    // neither errors nor warnings.
    let initializes = keys.remove("initializeCommand").is_some();
    keys.retain(|key, _| !HARMLESS.contains(&key.as_str()));

    variables.choose_workspace(&keys)?;
    let mut table = Table::new("", variables.apply(keys)?);
    let workspace = Workspace {
        folder: table.take("workspaceFolder", "an absolute path", Workspace::path)?,
        mount: table.take("workspaceMount", Mount::EXPECTED, Workspace::mount)?.flatten(),
    };
    let mut layer = Layer::read(&mut table, "")?;
    layer.settings.digest = blake3::hash(text.as_bytes()).to_hex().to_string();
    let source = source(&mut table, directory, &mut layer.lost)?;
    let features = features::Selection::read(&mut table, directory, &mut layer.lost)?;
    apply_run_args(&table.strings("runArgs")?, &mut layer);

    if initializes {
        layer.lost.push(
            "initializeCommand does not run, because it would run on this machine; run it yourself \
             if the container needs its results"
                .into(),
        );
    }
    layer.lost.extend(table.unread(&[]));
    let directory = directory.to_owned();
    Ok(Devcontainer { directory, source, features, workspace, layer, variables })
}

fn source(table: &mut Table, directory: &Path, lost: &mut Vec<String>) -> Result<Source, Invalid> {
    let image = table.string("image")?;
    let mut build = table.table("build")?;
    // Earlier versions of the specification had these two keys at the top level.
    let dockerfile = build.string("dockerfile")?.or(table.string("dockerFile")?);
    let context = build.string("context")?.or(table.string("context")?);
    let target = build.string("target")?;
    let args = build.env("args")?;
    lost.extend(build.unread(&["cacheFrom"]));

    let files = table.strings("dockerComposeFile")?;
    if !files.is_empty() {
        return Ok(Source::Compose(compose::Selection {
            files: files.iter().map(|file| directory.join(file)).collect(),
            service: table.string("service")?.ok_or(Invalid::NoImage)?,
            others: table.take("runServices", "a list of names", |value| {
                serde_json::from_value(value).ok()
            })?,
        }));
    }

    let Some(dockerfile) = dockerfile else {
        return image.map(|name| Source::Image(Image::Named(name))).ok_or(Invalid::NoImage);
    };
    Ok(Source::Image(Image::Built(Recipe {
        context: directory.join(context.unwrap_or_default()),
        dockerfile: directory.join(dockerfile),
        target,
        args,
        ..Recipe::default()
    })))
}

/// Applies the flags of `docker run` that have an equivalent, and names those that matter.
fn apply_run_args(words: &[String], layer: &mut Layer) {
    let mut words = words.iter().peekable();
    let mut lost = Vec::new();
    while let Some(word) = words.next() {
        // A flag's value follows `=` or a space, or else is the next word unless that is another
        // flag.
        let (flag, value) = word.split_once(['=', ' ']).unwrap_or_else(|| {
            (word, words.next_if(|next| !next.starts_with('-')).map_or("", String::as_str))
        });
        match (flag, value.split_once('=')) {
            ("-e" | "--env", Some((name, value))) if !name.is_empty() => {
                layer.container_env.insert(name.to_owned(), value.to_owned());
            }
            ("-u" | "--user", _) => layer.container_user = value.parse().ok(),
            ("-v" | "--volume", _) => layer.mounts.extend(Mount::of_short_form(value)),
            ("--mount", _) => layer.mounts.extend(Mount::of_value(value.into())),
            ("--privileged", _) => layer.privileged = true,
            ("--gpus", _) => lost.push("--gpus (pass `--gpus 1` to `tow`)"),
            ("--env-file", _) => lost.push("--env-file (pass it to `tow`)"),
            ("--net" | "--network", _) => lost.push("--network (`--reverse` reaches a local port)"),
            _ if HARMLESS_FLAGS.contains(&flag) || !flag.starts_with('-') => {}
            _ => lost.push(flag),
        }
    }

    if !lost.is_empty() {
        layer.lost.push(format!("runArgs: not supported, so ignored: {}", lost.join(", ")));
    }
}

#[cfg(test)]
mod tests {
    use super::super::layer::{Requirements, Stage};
    use super::*;

    fn read(text: &str) -> Result<Devcontainer, Invalid> {
        parse(text, Path::new("/app/.devcontainer"), Variables::new(Path::new("/app"), [].into()))
    }

    #[test]
    fn supported_keys_are_read_and_losses_named() {
        let found = read(
            r#"{ // A comment.
                "name": "x", "containerUser": "root", "remoteUser": "dev", "customizations": {},
                "build": {"dockerfile": "Dockerfile", "context": "..", "args": {"V": 3}, "options": []},
                "forwardPorts": [80, "localhost:81", "db:5432"], "appPort": ["0.0.0.0:1:2", "3:4"],
                "hostRequirements": {"cpus": 8, "memory": "16gb", "gpu": "optional"},
                "postCreateCommand": {"a": "make", "b": ["ls", "${containerWorkspaceFolder}"]},
                "workspaceFolder": "/src/${localWorkspaceFolderBasename}", "remoteUsr": "dev",
                "runArgs": ["--cap-add=SYS_PTRACE", "--name", "x", "-e", "A=b", "--device", "/dev/x"],
                "mounts": ["source=${localEnv:HOME}/.aws,target=/aws,type=bind"],
                "initializeCommand": "echo ${localEnv:X}", "features": {"fish": {}}, /* more */
            }"#,
        )
        .unwrap();
        let Source::Image(Image::Built(recipe)) = &found.source else { panic!("no build") };
        assert_eq!(recipe.context, Path::new("/app/.devcontainer/.."));
        assert_eq!(recipe.args["V"], "3");
        let layer = found.layer;
        assert_eq!(layer.remote_user, Some("dev".parse().unwrap()));
        assert_eq!(layer.settings.ports, [(80, 80), (81, 81), (3, 4)]);
        assert_eq!(layer.service_ports, [("db".to_owned(), 5432)]);
        assert_eq!(layer.container_env["A"], "b");
        let needs = Requirements { cpus: 8, memory_mib: 16384, disk_mib: 0, gpu: false };
        assert_eq!(layer.requirements, needs);
        assert_eq!(layer.settings.commands[&Stage::PostCreate]["b"], ["ls", "/src/app"]);
        let losses = ["appPort", "build.options", "fish", "--device", "initialize", "remoteUsr"];
        assert_eq!(layer.lost.len(), losses.len(), "{:?}", layer.lost);
        for (warning, word) in layer.lost.iter().zip(losses) {
            assert!(warning.contains(word), "{warning}");
        }
        assert!(found.variables.withheld.is_empty());
    }

    #[test]
    fn malformed_files_are_refused() {
        assert!(matches!(read("{\"image\": \"a\" \"b\": 1}"), Err(Invalid::Syntax(_))));
        assert!(matches!(read(""), Err(Invalid::NotAnObject)));
        assert!(matches!(read("{}"), Err(Invalid::NoImage)));
        assert!(matches!(read(r#"{"dockerComposeFile": "a"}"#), Err(Invalid::NoImage)));
        assert!(matches!(read(r#"{"image": "a\u0000"}"#), Err(Invalid::Value(..))));
        for key in [
            r#""forwardPorts": [70000]"#,
            r#""containerEnv": {"A=B": ""}"#,
            r#""onCreateCommand": 1"#,
            r#""waitFor": "later""#,
            r#""userEnvProbe": "bash""#,
            r#""mounts": ["source=a"]"#,
            r#""features": {"./a": []}"#,
        ] {
            let found = read(&format!(r#"{{"image": "a", {key}}}"#));
            assert!(matches!(found, Err(Invalid::Type(..))), "{key}");
        }
    }
}
