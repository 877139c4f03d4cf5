//! Builds the spec of a new sandbox. Flags take precedence over environment variables, and those
//! over the folder's `towline.toml`.
//!
//! This module only validates input and produces a [`v1::SandboxSpec`]. The control plane decides
//! whether the cluster can satisfy it.

pub(crate) mod edits;
pub(crate) mod host;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use towline_policy::Pattern;
use towline_proto::{labels, v1};
use towline_sdk::{env_vars, gpus, human, small_file};

use crate::error::Failure;
use crate::folder::{FolderConfig, ProjectFolder};
use crate::output::{Printer, Style};
use crate::parse::env_files::{self, Syntax};
use crate::{parse, user};

/// The image name that selects this machine's own system.
pub const LOCAL: &str = "local";
/// Maximum size of an env file, equal to the limit on a command's arguments and environment.
const ENV_FILE_MAX: u64 = towline_proto::limits::ARGV_ENV_MAX as u64;
/// Maximum number of warnings printed for one env file.
const WARNINGS_MAX: usize = 5;

/// Flags that describe a sandbox.
#[derive(Debug, Clone, Default, PartialEq, Args)]
pub struct SpecArgs {
    /// Image to use, pulled if missing; `local` selects this machine's own system
    #[arg(long, value_name = "REF")]
    pub image: Option<String>,
    /// Name of the sandbox
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Create a sandbox with a private copy of the folder, whose changes arrive only by `tow apply`
    #[arg(long)]
    pub private: bool,
    /// Number of virtual CPUs
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub cpus: Option<u32>,
    /// Memory size, for example 512m or 2g
    #[arg(long, value_name = "SIZE", value_parser = parse::size_mib)]
    pub memory: Option<u64>,
    /// Disk size, for example 20g
    #[arg(long, value_name = "SIZE", value_parser = parse::size_mib)]
    pub disk: Option<u64>,
    /// GPUs: a number, `all`, a share such as 0.5, or `none`; models go first, as in H100:2 or
    /// 'L4|A10:1'
    #[arg(long, value_name = "GPUS", value_parser = gpus::parse)]
    pub gpus: Option<v1::GpuRequest>,
    /// Stop the sandbox once it has not used its GPUs for this long, for example 15m
    #[arg(long, value_name = "DURATION", value_parser = parse::timeout_s)]
    pub gpu_idle: Option<u64>,
    /// Stop (but do not remove) the sandbox this long after each start, for example 30m or 2h
    #[arg(long, value_name = "DURATION", value_parser = parse::timeout_s)]
    pub timeout: Option<u64>,
    /// Policy: `public` (internet access, the default), `dev` (package registries and git hosts),
    /// `none`, or one from `tow policy ls`
    #[arg(long, visible_alias = "network", alias = "net", value_name = "NAME")]
    #[arg(value_parser = policy)]
    pub policy: Option<String>,
    /// Allow a destination in addition to the policy's, such as db.example.com:5432 (repeatable)
    #[arg(long, value_name = "HOST", value_parser = Pattern::parse)]
    pub allow: Vec<Pattern>,
    /// Put the placeholder of a secret from `tow secret ls` in $NAME (repeatable)
    #[arg(long, value_name = "NAME")]
    pub secret: Vec<String>,
    /// Action if the node is lost: `wait` for the node and its disk (the default), or `replace` the
    /// sandbox with a new one from its image on another node
    #[arg(long, value_name = "ACTION", value_parser = on_node_loss)]
    pub on_node_loss: Option<v1::OnNodeLoss>,
    /// Run on a node in this pool (default: a node in no pool)
    #[arg(long, value_name = "NAME")]
    pub pool: Option<String>,
    /// Require a node label, for example zone=a (repeatable; all must match)
    #[arg(long, value_name = "KEY=VALUE", value_parser = node_label)]
    pub node_label: Vec<String>,
    /// Priority: `normal`, or `low` to allow preemption (the sandbox is stopped and its disk kept)
    #[arg(long, value_name = "LEVEL", value_parser = priority)]
    pub priority: Option<v1::Priority>,
    /// Start the image's Docker daemon or Podman, with half of the disk for its data
    #[arg(long)]
    pub docker: bool,
    /// Isolation: `vm`, or `process` on nodes that allow it
    #[arg(long, value_name = "KIND", value_parser = isolation)]
    pub isolation: Option<v1::Isolation>,
}

/// Parses the name of a policy.
pub(crate) fn policy(text: &str) -> Result<String, String> {
    match text {
        // Docker's names for its default network.
        "bridge" | "default" => Ok("public".to_owned()),
        "host" => {
            Err("a sandbox cannot share this machine's network: use `-p` to reach its ports, \
                       and `--reverse` to let it reach yours"
                .into())
        }
        _ if Path::new(text).extension().is_some_and(|it| it == "toml") => {
            Err("expected a name; `tow policy apply NAME FILE` gives a file one".into())
        }
        _ => match towline_policy::check_policy_name(text) {
            Ok(()) => Ok(text.to_owned()),
            Err(error) => Err(error.to_string()),
        },
    }
}

fn on_node_loss(text: &str) -> Result<v1::OnNodeLoss, String> {
    match text {
        "wait" => Ok(v1::OnNodeLoss::Wait),
        "replace" => Ok(v1::OnNodeLoss::Replace),
        _ => Err("expected `wait` or `replace`".into()),
    }
}

fn node_label(text: &str) -> Result<String, String> {
    labels::check(text).map(|()| text.to_owned())
}

fn priority(text: &str) -> Result<v1::Priority, String> {
    match text {
        "low" => Ok(v1::Priority::Low),
        "normal" => Ok(v1::Priority::Normal),
        _ => Err("expected `low` or `normal`".into()),
    }
}

pub(crate) fn isolation(text: &str) -> Result<v1::Isolation, String> {
    match text {
        "vm" => Ok(v1::Isolation::Vm),
        "process" => Ok(v1::Isolation::Process),
        _ => Err(format!("unknown isolation `{text}`: expected `vm` or `process`")),
    }
}

impl SpecArgs {
    /// Returns the spec for a new sandbox, bound to `folder` if one is given.
    pub fn to_spec(
        &self,
        folder: Option<&ProjectFolder>,
        config: &FolderConfig,
    ) -> anyhow::Result<v1::SandboxSpec> {
        let (image, user) = self.image(config)?;
        self.check_private(folder, config)?;
        let local = user.is_some();
        let mut env =
            if local { host::for_sandbox(folder.map(|it| it.path.as_path())) } else { Vec::new() };
        env.extend(config.variables());
        let (gpus, idle_s) = (self.gpus(config)?, self.gpu_idle_s(config)?);
        // The control plane refuses an idle time without GPUs, so the key is then ignored.
        let gpu_idle_s = if gpus.is_some() || self.gpu_idle.is_some() { idle_s } else { 0 };
        Ok(v1::SandboxSpec {
            name: self.name.clone().unwrap_or_default(),
            image: Some(image),
            shape: Some(self.shape(config)?),
            isolation: self.isolation.unwrap_or(v1::Isolation::Vm).into(),
            policy: self.policy(config)?,
            folder: folder.map(ProjectFolder::to_proto),
            user,
            env,
            remove_on_exit: false,
            remove_on_timeout: false,
            timeout_s: self.timeout_s(config)?,
            git: None,
            on_node_loss: self.on_node_loss(config)?.into(),
            pool: self.pool.clone().or_else(|| config.pool.clone()).unwrap_or_default(),
            gpus,
            gpu_idle_s,
            allow: distinct(self.allow.iter().map(Pattern::to_string)),
            secrets: self.secrets()?,
            docker: self.docker(config)?,
            priority: self.priority(config)?.into(),
            node_labels: match self.node_label.is_empty() {
                true => config.node_labels.clone(),
                false => self.node_label.clone(),
            },
            private_folder: self.private,
            ..Default::default()
        })
    }

    fn check_private(
        &self,
        folder: Option<&ProjectFolder>,
        config: &FolderConfig,
    ) -> anyhow::Result<()> {
        let text = if self.private && folder.is_none() {
            "`--private` needs a project folder, which `--no-sync` and `-n` exclude"
        } else if self.private && self.on_node_loss(config)? == v1::OnNodeLoss::Replace {
            "`--private` needs `--on-node-loss wait`: a replacement would not have the folder"
        } else {
            return Ok(());
        };
        Err(Failure::usage(text).into())
    }

    /// Returns the requested image name, if any.
    pub fn wanted_image(&self, config: &FolderConfig) -> Option<String> {
        self.explicit_image().or_else(|| config.image.clone())
    }

    /// Returns the image from `--image` or `TOWLINE_IMAGE`, ignoring the folder's configuration.
    fn explicit_image(&self) -> Option<String> {
        let from_env =
            || Some(env_vars::get(env_vars::TOWLINE_IMAGE)?.to_string_lossy().into_owned());
        self.image.clone().or_else(from_env)
    }

    fn image(&self, config: &FolderConfig) -> anyhow::Result<(v1::ImageRef, Option<v1::User>)> {
        use v1::image_ref::Source;
        let wanted = self.wanted_image(config).unwrap_or_else(|| LOCAL.to_owned());
        if wanted.is_empty() {
            return Err(Failure::usage("the image name is empty").into());
        }
        if wanted != LOCAL {
            return Ok((v1::ImageRef { source: Some(Source::Oci(wanted)) }, None));
        }
        let user = user::current()?;
        // Only an explicit `--image local` exports this system to other machines. The default and
        // `towline.toml` never do.
        let local = v1::LocalImage { home: user.home.clone(), lent: self.image.is_some() };
        Ok((v1::ImageRef { source: Some(Source::Local(local)) }, Some(user)))
    }

    /// Returns the policy from the flag or the folder. An empty string selects the control plane's
    /// default.
    pub(crate) fn policy(&self, config: &FolderConfig) -> anyhow::Result<String> {
        match (&self.policy, &config.policy) {
            (Some(name), _) => Ok(name.clone()),
            (None, Some(name)) => policy(name).map_err(|error| {
                Failure::usage(format!("`{}`: policy: {error}", crate::folder::FILE)).into()
            }),
            (None, None) => Ok(String::new()),
        }
    }

    fn docker(&self, config: &FolderConfig) -> Result<Option<v1::DockerSpec>, Failure> {
        if !self.docker && config.docker != Some(true) {
            return Ok(None);
        }
        if self.isolation == Some(v1::Isolation::Process) {
            return Err(Failure::usage(
                "Docker needs a kernel of its own, which `--isolation process` lacks",
            )
            .hint("use `--isolation vm`, or remove `--docker` and `docker = true`"));
        }
        Ok(Some(v1::DockerSpec::default()))
    }

    /// Validates the names here, because clap would repeat a value that was given by mistake.
    fn secrets(&self) -> Result<Vec<String>, Failure> {
        self.secret.iter().try_for_each(|it| towline_policy::check_secret_name(it)).map_err(
            |error| {
                Failure::usage(format!("--secret: {error}"))
                    .hint("`tow secret set NAME --host HOST` stores a value under a name")
            },
        )?;
        Ok(distinct(self.secret.iter().cloned()))
    }

    fn on_node_loss(&self, config: &FolderConfig) -> anyhow::Result<v1::OnNodeLoss> {
        match (self.on_node_loss, &config.on_node_loss) {
            (Some(what), _) => Ok(what),
            (None, Some(text)) => on_node_loss(text).map_err(|error| {
                Failure::usage(format!("`{}`: on_node_loss: {error}", crate::folder::FILE)).into()
            }),
            (None, None) => Ok(v1::OnNodeLoss::Unspecified),
        }
    }

    fn priority(&self, config: &FolderConfig) -> anyhow::Result<v1::Priority> {
        match (self.priority, &config.priority) {
            (Some(which), _) => Ok(which),
            (None, Some(text)) => priority(text).map_err(|error| {
                Failure::usage(format!("`{}`: priority: {error}", crate::folder::FILE)).into()
            }),
            (None, None) => Ok(v1::Priority::Unspecified),
        }
    }

    fn shape(&self, config: &FolderConfig) -> anyhow::Result<v1::Shape> {
        let size = |flag: Option<u64>, text: &Option<String>, key: &str| match (flag, text) {
            (Some(mib), _) => Ok(mib),
            (None, Some(text)) => parse::size_mib(text).map_err(|error| {
                Failure::usage(format!("`{}`: shape.{key}: {error}", crate::folder::FILE))
            }),
            (None, None) => Ok(0),
        };
        Ok(v1::Shape {
            cpus: self.cpus.or(config.shape.cpus).unwrap_or(0),
            memory_mib: size(self.memory, &config.shape.memory, "memory")?,
            disk_mib: size(self.disk, &config.shape.disk, "disk")?,
            processes_max: 0,
        })
    }

    fn timeout_s(&self, config: &FolderConfig) -> anyhow::Result<u64> {
        match (self.timeout, &config.timeout) {
            (Some(seconds), _) => Ok(seconds),
            (None, Some(text)) => parse::timeout_s(text).map_err(|error| {
                Failure::usage(format!("`{}`: timeout: {error}", crate::folder::FILE)).into()
            }),
            (None, None) => Ok(0),
        }
    }

    fn gpus(&self, config: &FolderConfig) -> anyhow::Result<Option<v1::GpuRequest>> {
        let request = match (&self.gpus, &config.gpus) {
            (Some(request), _) => request.clone(),
            (None, Some(text)) => gpus::parse(text).map_err(|error| {
                Failure::usage(format!("`{}`: gpus: {error}", crate::folder::FILE))
            })?,
            (None, None) => return Ok(None),
        };
        Ok(gpus::for_spec(request))
    }

    fn gpu_idle_s(&self, config: &FolderConfig) -> anyhow::Result<u64> {
        match (self.gpu_idle, &config.gpu_idle) {
            (Some(seconds), _) => Ok(seconds),
            (None, Some(text)) => parse::timeout_s(text).map_err(|error| {
                Failure::usage(format!("`{}`: gpu_idle: {error}", crate::folder::FILE)).into()
            }),
            (None, None) => Ok(0),
        }
    }

    /// Describes the first flag that an existing sandbox does not satisfy, as a phrase that follows
    /// "has": `1 GiB of memory; 2 GiB requested`.
    pub fn contradicts(&self, spec: &v1::SandboxSpec) -> Option<String> {
        let shape = spec.shape.unwrap_or_default();
        let has = crate::output::json::image(spec);
        let differs = |what: &str, wanted: String, has: String| {
            (wanted != has).then(|| format!("{what} {has}; {wanted} requested"))
        };
        let size = |what: &str, wanted: Option<u64>, has: u64| {
            let wanted = exact_size(wanted.filter(|wanted| *wanted != has)?);
            Some(format!("{} of {what}; {wanted} requested", exact_size(has)))
        };
        self.image
            .clone()
            .and_then(|wanted| differs("image", wanted, has))
            .or_else(|| {
                let wanted = self.policy.clone();
                wanted.and_then(|wanted| differs("policy", wanted, spec.policy.clone()))
            })
            .or_else(|| {
                let word = |isolation: v1::Isolation| {
                    isolation.as_str_name().trim_start_matches("ISOLATION_").to_lowercase()
                };
                let wanted = self.isolation?;
                differs("isolation", word(wanted), word(spec.isolation()))
            })
            .or_else(|| {
                let wanted = crate::output::json::on_node_loss(self.on_node_loss?);
                let has = crate::output::json::on_node_loss(spec.on_node_loss());
                differs("on-node-loss", wanted.into(), has.into())
            })
            .or_else(|| {
                let wanted = crate::output::json::priority(self.priority?);
                let has = crate::output::json::priority(spec.priority());
                differs("priority", wanted.into(), has.into())
            })
            .or_else(|| {
                let missing = self.secret.iter().find(|it| !spec.secrets.contains(it))?;
                Some(format!("no secret {missing}"))
            })
            .or_else(|| {
                let text = "a folder that is not private; `--private` requested";
                (self.private && !spec.private_folder).then(|| text.to_owned())
            })
            .or_else(|| (self.docker && spec.docker.is_none()).then(|| "no Docker".to_owned()))
            .or_else(|| differs("pool", self.pool.clone()?, spec.pool.clone()))
            .or_else(|| {
                let missing = self.node_label.iter().find(|it| !spec.node_labels.contains(it))?;
                Some(format!("no node label {missing}"))
            })
            .or_else(|| {
                let wanted = self.cpus.filter(|wanted| *wanted != shape.cpus)?;
                let unit = if shape.cpus == 1 { "CPU" } else { "CPUs" };
                Some(format!("{} {unit}; {wanted} requested", shape.cpus))
            })
            .or_else(|| size("memory", self.memory, shape.memory_mib))
            .or_else(|| size("disk", self.disk, shape.disk_mib))
            .or_else(|| {
                let wanted = gpus::format(gpus::for_spec(self.gpus.clone()?).as_ref());
                differs("gpus", wanted, gpus::format(spec.gpus.as_ref()))
            })
            .or_else(|| {
                differs("gpu-idle", human::timeout(self.gpu_idle?), human::timeout(spec.gpu_idle_s))
            })
            .or_else(|| {
                differs("timeout", human::timeout(self.timeout?), human::timeout(spec.timeout_s))
            })
    }
}

fn distinct(items: impl Iterator<Item = String>) -> Vec<String> {
    items.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Formats a size without rounding, so that different sizes never look equal.
fn exact_size(mib: u64) -> String {
    if mib.is_multiple_of(1024) { format!("{} GiB", mib / 1024) } else { format!("{mib} MiB") }
}

/// Flags that describe one command's environment.
#[derive(Debug, Clone, Default, Args)]
pub struct EnvArgs {
    /// Set an environment variable; NAME alone passes the local value
    #[arg(short, long = "env", value_name = "NAME[=VALUE]")]
    pub env: Vec<OsString>,
    /// Read environment variables from a file, one per line; quotes are part of a value
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<PathBuf>,
    /// Read environment variables from a dotenv file, with quotes, comments and `${NAME}`
    #[arg(long, value_name = "FILE")]
    pub dotenv: Vec<PathBuf>,
}

impl EnvArgs {
    /// Returns the variables. Those from files come first, so that `--env` overrides them.
    /// Prints a warning for each line of a file that is probably misread.
    pub fn collect(&self) -> anyhow::Result<Vec<Vec<u8>>> {
        let lookup = |name: &std::ffi::OsStr| std::env::var_os(name);
        let mut all = Vec::new();
        let docker = self.env_file.iter().map(|path| (path, Syntax::Docker));
        for (path, syntax) in docker.chain(self.dotenv.iter().map(|path| (path, Syntax::Dotenv))) {
            let text = small_file::read(path, ENV_FILE_MAX).map_err(|error| {
                Failure::usage(format!("could not read `{}`", path.display())).because(error)
            })?;
            let parsed = env_files::parse(&text, syntax, &lookup)
                .map_err(|error| Failure::usage(format!("`{}`: {error}", path.display())))?;
            warn(path, &parsed.warnings);
            all.extend(parsed.variables);
        }
        for text in &self.env {
            all.extend(parse::env(text, lookup).map_err(Failure::usage)?);
        }
        Ok(all)
    }
}

fn warn(path: &Path, warnings: &[env_files::AtLine]) {
    let (printer, path) = (Printer::new(Style::default()), path.display());
    for warning in warnings.iter().take(WARNINGS_MAX) {
        printer.warning(format!("`{path}`: {warning}"));
    }
    if warnings.len() > WARNINGS_MAX {
        printer.warning(format!("`{path}`: and {} more", warnings.len() - WARNINGS_MAX));
    }
}

/// Converts command arguments to their wire representation.
pub fn argv(words: Vec<OsString>) -> Vec<Vec<u8>> {
    words.into_iter().map(OsString::into_vec).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_image;

    #[test]
    fn flags_override_the_folder_and_mismatches_are_described() {
        let args =
            SpecArgs { image: Some("debian:12".into()), memory: Some(512), ..Default::default() };
        let config: FolderConfig = toml::from_str(
            "image='local'\ntimeout='2h'\nshape.cpus=3\nshape.memory='1g'\nenv.A='b'",
        )
        .unwrap();
        let spec = args.to_spec(None, &config).unwrap();
        let shape = spec.shape.unwrap();
        assert_eq!((shape.cpus, shape.memory_mib, shape.disk_mib), (3, 512, 0));
        assert_eq!(crate::output::json::image(&spec), "debian:12");
        assert_eq!((spec.env.as_slice(), spec.timeout_s), ([b"A=b".to_vec()].as_slice(), 7200));
        assert!(args.contradicts(&spec).is_none());
        let other = SpecArgs { isolation: Some(v1::Isolation::Process), ..Default::default() };
        assert_eq!(other.contradicts(&spec).unwrap(), "isolation vm; process requested");
        assert_eq!(other.to_spec(None, &config).unwrap().isolation(), v1::Isolation::Process);
        let other = SpecArgs { memory: Some(1024), ..Default::default() };
        assert_eq!(other.contradicts(&spec).unwrap(), "512 MiB of memory; 1 GiB requested");
        let other = SpecArgs { timeout: Some(0), ..Default::default() };
        assert_eq!(other.contradicts(&spec).unwrap(), "timeout 2h; never requested");
        let replaced: FolderConfig = toml::from_str("on_node_loss = 'replace'").unwrap();
        let spec = SpecArgs::default().to_spec(None, &replaced).unwrap();
        assert_eq!(spec.on_node_loss(), v1::OnNodeLoss::Replace);
        let waiting = SpecArgs { on_node_loss: Some(v1::OnNodeLoss::Wait), ..Default::default() };
        assert_eq!(waiting.contradicts(&spec).unwrap(), "on-node-loss replace; wait requested");
        let closed: FolderConfig = toml::from_str("policy = 'none'").unwrap();
        let spec = SpecArgs::default().to_spec(None, &closed).unwrap();
        assert_eq!(spec.policy, "none");
        let open = SpecArgs { policy: Some("public".into()), ..Default::default() };
        assert_eq!(open.to_spec(None, &closed).unwrap().policy, "public");
        assert_eq!(open.contradicts(&spec).unwrap(), "policy none; public requested");
        let unknown: FolderConfig = toml::from_str("policy = 'web.toml'").unwrap();
        let error = SpecArgs::default().to_spec(None, &unknown).unwrap_err().to_string();
        assert!(error.contains("`towline.toml`: policy: expected a name"), "{error}");
        let secret = SpecArgs { secret: vec!["TOKEN".into()], ..Default::default() };
        assert_eq!(secret.contradicts(&spec).unwrap(), "no secret TOKEN");
        assert_eq!(secret.contradicts(&secret.to_spec(None, &closed).unwrap()), None);
    }

    #[test]
    fn the_gpu_flag_overrides_the_folder_also_with_none() {
        let config: FolderConfig = toml::from_str("gpus = 'h100:2'\ngpu_idle = '15m'").unwrap();
        let spec = SpecArgs::default().to_spec(None, &config).unwrap();
        assert_eq!((gpus::format(spec.gpus.as_ref()), spec.gpu_idle_s), ("H100:2".into(), 900));
        let none = SpecArgs { gpus: Some(gpus::parse("0").unwrap()), ..Default::default() };
        let without = none.to_spec(None, &config).unwrap();
        assert_eq!((none.contradicts(&without), without.gpus, without.gpu_idle_s), (None, None, 0));
        assert_eq!(none.contradicts(&spec).unwrap(), "gpus H100:2; none requested");
    }

    #[test]
    fn a_local_image_inherits_the_user_but_not_the_environment() {
        let spec = SpecArgs::default().to_spec(None, &FolderConfig::default()).unwrap();
        assert_eq!(crate::output::json::image(&spec), LOCAL);
        assert_eq!(spec.user.unwrap().uid, rustix::process::getuid().as_raw());
        assert!(spec.env.iter().any(|v| v.starts_with(b"PATH=")));
        assert!(!spec.env.iter().any(|v| v.starts_with(b"CARGO_MANIFEST_DIR=")));
    }

    #[test]
    fn only_an_explicit_flag_exports_the_local_image() {
        let folders: FolderConfig = toml::from_str("image = 'local'").unwrap();
        let typed = SpecArgs { image: Some(LOCAL.into()), ..Default::default() };
        for (args, lent) in [(SpecArgs::default(), false), (typed, true)] {
            let spec = args.to_spec(None, &folders).unwrap();
            assert_eq!(local_image::is_exported(&spec), lent);
        }
    }
}
