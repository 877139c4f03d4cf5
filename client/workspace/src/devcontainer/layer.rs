//! One layer of settings: the keys that the file, a feature and an image's label have in common. Pure.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use towline_proto::{limits, v1};
use towline_sdk::user::UserSpec;

use super::mounts::Mount;
use super::table::{self, ITEMS_MAX, Invalid, Table};
use crate::spec::SpecOptions;
use crate::spec::edits::DISK_DEFAULT_MIB;

/// The stages of the lifecycle, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Stage {
    /// It never runs, but `waitFor` can name it.
    #[serde(rename = "initializeCommand")]
    Initialize,
    #[serde(rename = "onCreateCommand")]
    OnCreate,
    #[serde(rename = "updateContentCommand")]
    UpdateContent,
    #[serde(rename = "postCreateCommand")]
    PostCreate,
    #[serde(rename = "postStartCommand")]
    PostStart,
    #[serde(rename = "postAttachCommand")]
    PostAttach,
}

impl Stage {
    pub(super) const ALL: [Self; 5] =
        [Self::OnCreate, Self::UpdateContent, Self::PostCreate, Self::PostStart, Self::PostAttach];

    pub(super) fn key(self) -> &'static str {
        match self {
            Self::Initialize => "initializeCommand",
            Self::OnCreate => "onCreateCommand",
            Self::UpdateContent => "updateContentCommand",
            Self::PostCreate => "postCreateCommand",
            Self::PostStart => "postStartCommand",
            Self::PostAttach => "postAttachCommand",
        }
    }

    /// Returns whether the stage runs once in a sandbox's life.
    pub(super) fn runs_once(self) -> bool {
        self < Self::PostStart
    }
}

/// The kind of shell whose variables commands get.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Probe {
    None,
    LoginShell,
    InteractiveShell,
    LoginInteractiveShell,
}

/// The commands of one stage by name, which run in parallel.
pub(super) type Commands = BTreeMap<String, Vec<String>>;

/// The settings that an existing sandbox can follow.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Settings {
    /// The hash of the file.
    pub(super) digest: String,
    /// A variable without a value cancels that of an earlier layer.
    pub(super) remote_env: BTreeMap<String, Option<String>>,
    /// Pairs of a local port and a sandbox port.
    pub(super) ports: Vec<(u16, u16)>,
    /// The same for UDP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) udp_ports: Vec<(u16, u16)>,
    pub(super) commands: BTreeMap<Stage, Commands>,
    /// The feature or image that the layer belongs to. Empty for the file.
    #[serde(default)]
    pub(super) origin: String,
    pub(super) wait_for: Option<Stage>,
    pub(super) probe: Option<Probe>,
}

/// The minimums of `hostRequirements`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Requirements {
    pub(super) cpus: u32,
    pub(super) memory_mib: u64,
    pub(super) disk_mib: u64,
    pub(super) gpu: bool,
}

/// A layer. A later one takes precedence, except that lists add up.
#[derive(Clone, Default)]
pub(super) struct Layer {
    pub(super) container_user: Option<UserSpec>,
    pub(super) remote_user: Option<UserSpec>,
    pub(super) container_env: BTreeMap<String, String>,
    pub(super) requirements: Requirements,
    pub(super) privileged: bool,
    /// A shell command that runs at each start.
    pub(super) entrypoint: Option<String>,
    pub(super) override_command: Option<bool>,
    pub(super) mounts: Vec<Mount>,
    /// The forwarded ports of other Compose services.
    pub(super) service_ports: Vec<(String, u16)>,
    pub(super) settings: Settings,
    /// Warnings about settings that have no effect.
    pub(super) lost: Vec<String>,
}

impl Layer {
    pub(super) fn read(table: &mut Table, origin: &str) -> Result<Self, Invalid> {
        let mut layer = Self {
            container_user: user(table, "containerUser")?,
            remote_user: user(table, "remoteUser")?,
            container_env: table.env("containerEnv")?,
            requirements: Requirements::read(&mut table.table("hostRequirements")?)?,
            privileged: table.boolean("privileged")?.unwrap_or(false),
            entrypoint: table.string("entrypoint")?,
            override_command: table.boolean("overrideCommand")?,
            mounts: table.list("mounts", Mount::EXPECTED, Mount::of_value)?,
            settings: Settings::read(table, origin)?,
            ..Self::default()
        };
        layer.read_ports(table)?;
        Ok(layer)
    }

    /// Reads the ports. The file cannot choose a local address.
    fn read_ports(&mut self, table: &mut Table) -> Result<(), Invalid> {
        let expected = "at most 64 ports from 1 to 65535";
        for key in ["forwardPorts", "appPort"] {
            for text in table.list(key, expected, table::scalar)? {
                // Reduce the text to `PORT`, `LOCAL:PORT` or `SERVICE:PORT`.
                let text = ["localhost:", "127.0.0.1:"]
                    .iter()
                    .find_map(|prefix| text.strip_prefix(prefix))
                    .unwrap_or(&text);
                let text = text.strip_suffix("/tcp").unwrap_or(text);
                let udp = text.strip_suffix("/udp");
                let pair = udp.unwrap_or(text);
                let (first, inside) = pair.split_once(':').unwrap_or((pair, pair));

                match (table::port(first), table::port(inside)) {
                    (Some(local), Some(inside)) if udp.is_some() => {
                        self.settings.udp_ports.push((local, inside));
                    }
                    (Some(local), Some(inside)) => self.settings.ports.push((local, inside)),
                    (None, Some(port)) if key == "forwardPorts" && udp.is_none() => {
                        self.service_ports.push((first.to_owned(), port));
                    }
                    _ if text.contains([':', '/']) => {
                        self.lost.push(format!("{key}: `{text}` is not published; use `-p`"));
                    }
                    _ => return Err(Invalid::Type(key.into(), expected)),
                }
            }
        }
        Ok(())
    }
}

impl Settings {
    fn read(table: &mut Table, origin: &str) -> Result<Self, Invalid> {
        let probes = "`none`, `loginShell`, `interactiveShell` or `loginInteractiveShell`";
        let mut settings = Self {
            origin: origin.to_owned(),
            remote_env: table.nullable_env("remoteEnv")?,
            wait_for: table.take("waitFor", "the key of a lifecycle command", |value| {
                serde_json::from_value(value).ok()
            })?,
            probe: table
                .take("userEnvProbe", probes, |value| serde_json::from_value(value).ok())?,
            ..Self::default()
        };

        for stage in Stage::ALL {
            let expected = "a string, a list of strings, or an object of at most 64 of those";
            if let Some(commands) = table.take(stage.key(), expected, commands)?
                && !commands.is_empty()
            {
                settings.commands.insert(stage, commands);
            }
        }
        Ok(settings)
    }
}

impl Requirements {
    fn read(table: &mut Table) -> Result<Self, Invalid> {
        Ok(Self {
            cpus: table
                .take("cpus", "a whole number", |value| u32::try_from(value.as_u64()?).ok())?
                .unwrap_or(0),
            memory_mib: table.take("memory", "a size such as \"8gb\"", size_mib)?.unwrap_or(0),
            disk_mib: table.take("storage", "a size such as \"32gb\"", size_mib)?.unwrap_or(0),
            gpu: table
                .take("gpu", "true, false, \"optional\" or an object", requires_gpu)?
                .unwrap_or(false),
        })
    }

    /// Raises the sizes that no flag has set to these minimums.
    pub(super) fn apply(&self, spec: &mut v1::SandboxSpec, flags: &SpecOptions) {
        fn raise<T: Ord + Copy + Default>(value: &mut T, flag: Option<T>, default: T, minimum: T) {
            let effective = if *value == T::default() { default } else { *value };
            if flag.is_none() && effective < minimum {
                *value = minimum;
            }
        }
        let shape = spec.shape.get_or_insert_default();
        raise(&mut shape.cpus, flags.cpus, limits::CPUS_DEFAULT, self.cpus);
        raise(&mut shape.memory_mib, flags.memory, limits::MEMORY_DEFAULT_MIB, self.memory_mib);
        raise(&mut shape.disk_mib, flags.disk, DISK_DEFAULT_MIB, self.disk_mib);
    }
}

fn requires_gpu(value: Value) -> Option<bool> {
    match value {
        Value::Bool(is_required) => Some(is_required),
        Value::Object(_) => Some(true),
        other if other == "optional" => Some(false),
        _ => None,
    }
}

pub(super) fn user(table: &mut Table, key: &str) -> Result<Option<UserSpec>, Invalid> {
    let user = table.take(key, "a user's name or number", |value| {
        match table::scalar(value)?.as_str() {
            "" => Some(None),
            text => text.parse().ok().map(Some),
        }
    })?;
    Ok(user.flatten())
}

/// Reads a size. As in Docker, a plain number counts bytes.
pub(super) fn size_mib(value: Value) -> Option<u64> {
    let text = table::scalar(value)?;
    let bytes = text.parse::<u64>().ok();
    bytes.map(|bytes| bytes.div_ceil(1 << 20)).or_else(|| crate::parse::size_mib(&text).ok())
}

/// Reads one command: a script for the shell, or a list of arguments.
fn argv(value: Value) -> Option<Vec<String>> {
    match value {
        Value::String(script) if script.trim().is_empty() => Some(Vec::new()),
        Value::String(script) => Some(vec!["/bin/sh".into(), "-c".into(), script]),
        Value::Array(words) => words.into_iter().map(table::string).collect(),
        _ => None,
    }
}

fn commands(value: Value) -> Option<Commands> {
    let mut all: Commands = match value {
        Value::Object(all) if all.len() <= ITEMS_MAX => {
            all.into_iter().map(|(name, one)| Some((name, argv(one)?))).collect::<Option<_>>()?
        }
        one => [(String::new(), argv(one)?)].into(),
    };
    all.retain(|_, argv| !argv.is_empty());
    Some(all)
}
