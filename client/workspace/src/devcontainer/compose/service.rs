//! Interprets one service of the merged Compose files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value};
use towline_sdk::human;

use super::super::layer::{self, Layer};
use super::super::mounts::Mount;
use super::super::table::{self, ITEMS_MAX, Invalid, Table};
use super::document::Reader;
use crate::error::{Failure, Result};
use crate::recipe::{Image, Recipe};

/// Keys that describe a container engine, or that lift a restriction which a microVM does not have.
const HARMLESS: &[&str] = &[
    "cap_add",
    "cap_drop",
    "cpus",
    "init",
    "ipc",
    "labels",
    "logging",
    "platform",
    "profiles",
    "pull_policy",
    "restart",
    "security_opt",
    "shm_size",
    "stdin_open",
    "stop_grace_period",
    "stop_signal",
    "tty",
    "ulimits",
    "userns_mode",
];

/// A service. Its values may be secrets.
pub(crate) struct Service {
    pub(crate) name: String,
    pub(crate) image: Image,
    /// Its user, variables, mounts and published ports.
    pub(crate) layer: Layer,
    pub(crate) entrypoint: Option<Vec<String>>,
    pub(crate) command: Option<Vec<String>>,
    pub(crate) working_dir: Option<String>,
    pub(crate) memory_mib: Option<u64>,
    /// The ports that it names without publishing them.
    pub(crate) exposed: Vec<u16>,
    /// Its further host names.
    pub(crate) aliases: Vec<String>,
    /// The service whose network it shares. Services on the host's network share one too.
    pub(crate) network_of: Option<String>,
    pub(crate) is_on_host_network: bool,
    /// The command of its health check.
    pub(crate) check: Vec<String>,
    pub(crate) depends_on: Vec<String>,
    /// The services that must have exited before it starts.
    pub(crate) awaited: Vec<String>,
}

impl Service {
    pub(super) fn read(
        name: &str,
        mut keys: Map<String, Value>,
        reader: &mut Reader<'_>,
    ) -> Result<Self> {
        keys.retain(|key, value| !key.starts_with("x-") && !value.is_null());
        let mut table = Table::new(format!("services.{name}."), keys);

        // `environment` comes last, so it overrides the env files.
        let mut env = BTreeMap::new();
        for file in table.list("env_file", "at most 64 paths", Some).map_err(invalid)? {
            let path = Path::new(file["path"].as_str().unwrap_or_default());
            if file["required"] != false || path.exists() {
                env.extend(reader.env_file(path)?);
            }
        }
        env.extend(variables(&mut table, "environment", reader).map_err(invalid)?);

        let image = image(&mut table, reader).map_err(invalid)?.ok_or_else(|| {
            let name = human::excerpt(name);
            Failure::usage(format!("the Compose service `{name}` needs `image` or `build`"))
        })?;
        let mut service = Self::read_rest(name, image, &mut table).map_err(invalid)?;
        service.layer.container_env = env;

        reader.lost.append(&mut service.layer.lost);
        reader.lost.extend(table.unread(HARMLESS));
        Ok(service)
    }

    fn read_rest(name: &str, image: Image, table: &mut Table) -> Result<Self, Invalid> {
        let layer = Layer {
            container_user: layer::user(table, "user")?,
            privileged: table.boolean("privileged")?.unwrap_or(false),
            mounts: table
                .object("volumes")?
                .into_iter()
                .map(|(target, source)| Mount {
                    source: source.as_str().map(PathBuf::from),
                    target: target.into(),
                })
                .collect(),
            ..Layer::default()
        };

        let mut resources = table.table("deploy")?.table("resources")?;
        let size = "a size such as 2g";
        let memory_mib = resources.table("limits")?.take("memory", size, layer::size_mib)?;
        let mode = table.string("network_mode")?.unwrap_or_default();
        let depends_on = table.object("depends_on")?;
        let awaited = depends_on
            .keys()
            .filter(|name| depends_on[*name]["condition"] == "service_completed_successfully");
        let mut service = Self {
            name: name.to_owned(),
            image,
            layer,
            entrypoint: table.take("entrypoint", "a command", words)?,
            command: table.take("command", "a command", words)?,
            working_dir: table.string("working_dir")?,
            memory_mib: table.take("mem_limit", size, layer::size_mib)?.or(memory_mib),
            exposed: Vec::new(),
            aliases: table
                .string("container_name")?
                .into_iter()
                .chain(table.string("hostname")?)
                .collect(),
            network_of: mode.strip_prefix("service:").map(str::to_owned),
            is_on_host_network: mode == "host",
            check: health_check(&mut table.table("healthcheck")?)?,
            awaited: awaited.cloned().collect(),
            depends_on: depends_on.keys().cloned().collect(),
        };

        for network in table.object("networks")?.values() {
            let aliases = network["aliases"].as_array().into_iter().flatten();
            service.aliases.extend(aliases.filter_map(Value::as_str).map(str::to_owned));
        }

        // A link is `SERVICE[:ALIAS]`. It implies a dependency, but its alias is not supported.
        for link in table.strings("links")? {
            let (linked, alias) = link.split_once(':').unwrap_or((&link, &link));
            service.depends_on.push(linked.to_owned());
            if alias != linked {
                let key = table.path("links");
                service.layer.lost.push(format!("{key}: only `{linked}` resolves, not `{alias}`"));
            }
        }

        service.layer.lost.extend(resources.table("reservations")?.unread(&["cpus", "memory"]));
        service.read_ports(table)?;
        Ok(service)
    }

    fn read_ports(&mut self, table: &mut Table) -> Result<(), Invalid> {
        let expected = "at most 64 ports from 1 to 65535";
        for key in ["ports", "expose"] {
            for text in table.list(key, expected, short_port_form)? {
                let (ports, protocol) = text.split_once('/').unwrap_or((&text, "tcp"));
                if protocol != "tcp" {
                    let key = table.path(key);
                    self.layer
                        .lost
                        .push(format!("{key}: `{text}` is ignored, because it is not TCP"));
                    continue;
                }

                // The form is `[[ADDRESS:]LOCAL:]INSIDE`, so it is read from the right.
                let mut parts = ports.rsplit(':').map(range);
                let inside = parts.next().flatten();
                let inside = inside.ok_or_else(|| Invalid::Type(table.path(key), expected))?;
                let local = parts.next().flatten().unwrap_or_default();
                self.layer.settings.ports.extend(local.into_iter().zip(inside.clone()));
                self.exposed.extend(inside);
            }
        }
        Ok(())
    }
}

fn invalid(error: Invalid) -> Failure {
    Failure::usage(format!("the Compose files: {error}"))
}

/// Returns a port as `PUBLISHED:TARGET/PROTOCOL` if it is an object, and else as it is written.
fn short_port_form(value: Value) -> Option<String> {
    match &value["target"] {
        Value::Null => table::scalar(value),
        target => {
            let published = table::scalar(value["published"].clone()).unwrap_or_default();
            let protocol = value["protocol"].as_str().unwrap_or("tcp");
            Some(format!("{published}:{}/{protocol}", table::scalar(target.clone())?))
        }
    }
}

/// Reads variables, of which those without a value take the project's.
fn variables(
    table: &mut Table,
    key: &str,
    reader: &mut Reader<'_>,
) -> Result<BTreeMap<String, String>, Invalid> {
    let mut variables = BTreeMap::new();
    for (name, value) in table.nullable_env(key)? {
        if let Some(value) = value.or_else(|| reader.variable(&name, false)) {
            variables.insert(name, value);
        }
    }
    Ok(variables)
}

fn image(table: &mut Table, reader: &mut Reader<'_>) -> Result<Option<Image>, Invalid> {
    let name = table.string("image")?;
    let mut build = table.table("build")?;
    let default_context = build.string("default_context")?;
    let Some(context) = build.string("context")?.or(default_context) else {
        return Ok(name.map(Image::Named));
    };
    let dockerfile = build.string("dockerfile")?.unwrap_or_else(|| "Dockerfile".into());
    let recipe = Recipe {
        dockerfile: Path::new(&context).join(dockerfile),
        context: context.into(),
        target: build.string("target")?,
        args: variables(&mut build, "args", reader)?,
        ..Recipe::default()
    };
    reader.lost.extend(build.unread(&["cache_from", "cache_to", "labels", "network", "tags"]));
    Ok(Some(Image::Built(recipe)))
}

/// Reads a list of arguments, or splits a line as a shell would.
fn words(value: Value) -> Option<Vec<String>> {
    match value {
        Value::Array(all) => all.into_iter().map(table::scalar).collect(),
        line => shlex::split(line.as_str()?),
    }
}

fn health_check(table: &mut Table) -> Result<Vec<String>, Invalid> {
    let test = table.take("test", "a command after CMD or CMD-SHELL", check_command)?;
    let is_disabled = table.boolean("disable")?.unwrap_or(false);
    Ok(if is_disabled { Vec::new() } else { test.unwrap_or_default() })
}

/// Reads the `test` of a health check. `NONE` gives an empty command.
fn check_command(value: Value) -> Option<Vec<String>> {
    let line = match value {
        Value::String(line) => line,
        list => match words(list)?.split_first()? {
            (kind, rest) if kind == "CMD" => return Some(rest.to_vec()),
            (kind, rest) if kind == "CMD-SHELL" => rest.join(" "),
            (kind, _) if kind == "NONE" => return Some(Vec::new()),
            _ => return None,
        },
    };
    Some(vec!["/bin/sh".into(), "-c".into(), line])
}

/// Reads `PORT` or `FIRST-LAST`, of which the first 64 ports count.
fn range(text: &str) -> Option<Vec<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some((table::port(first)?..=table::port(last)?).take(ITEMS_MAX).collect())
}
