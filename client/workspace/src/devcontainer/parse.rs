//! Interprets a devcontainer.json. Pure. Errors name keys, and never repeat values.

use std::collections::BTreeMap;
use std::path::Path;

use jsonc_parser::ParseOptions;
use serde_json::{Map, Value};

use super::lifecycle::{Commands, STAGES, Settings};
use super::variables::{BadValue, Variables};
use super::{Devcontainer, Image, Requirements};
use crate::recipe::Recipe;

/// Maximum number of ports, and of parallel commands.
const ITEMS_MAX: usize = 64;

/// The reason why a file cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum Invalid {
    #[error("{}", towline_sdk::human::excerpt(&.0.to_string()))]
    Syntax(jsonc_parser::errors::ParseError),
    #[error("expected a JSON object")]
    NotAnObject,
    #[error("{0}: expected {1}")]
    Type(String, &'static str),
    #[error("{0}: {1}")]
    Value(String, BadValue),
    #[error("it needs `image` or `build.dockerfile`")]
    NoImage,
    #[error(
        "dockerComposeFile is not supported; `tow run --docker -- docker compose up` runs a Compose project"
    )]
    Compose,
}

/// An object whose keys are removed as they are read, so that the unsupported ones remain.
struct Table<'a> {
    /// The path of the object, with a final dot.
    prefix: &'static str,
    keys: Map<String, Value>,
    variables: &'a mut Variables,
    unsupported: &'a mut Vec<String>,
}

impl Table<'_> {
    /// Reads a key with its variables replaced. `convert` returns `None` for anything but `expected`.
    fn take<T>(
        &mut self,
        key: &str,
        expected: &'static str,
        convert: impl FnOnce(Value) -> Option<T>,
    ) -> Result<Option<T>, Invalid> {
        let Some(mut value) = self.keys.remove(key).filter(|value| !value.is_null()) else {
            return Ok(None);
        };
        let key = format!("{}{key}", self.prefix);
        self.variables.apply(&mut value).map_err(|error| Invalid::Value(key.clone(), error))?;
        convert(value).map(Some).ok_or(Invalid::Type(key, expected))
    }

    fn string(&mut self, key: &str) -> Result<Option<String>, Invalid> {
        Ok(self.take(key, "a string", string)?.filter(|text| !text.is_empty()))
    }

    fn env(&mut self, key: &str) -> Result<BTreeMap<String, String>, Invalid> {
        Ok(self.take(key, "an object of variable names and strings", env)?.unwrap_or_default())
    }

    /// Reads the object at `prefix`, which is empty if it is missing.
    fn nested<T>(
        &mut self,
        prefix: &'static str,
        read: impl FnOnce(&mut Table<'_>) -> Result<T, Invalid>,
    ) -> Result<T, Invalid> {
        let key = prefix.trim_end_matches('.');
        let keys = match self.keys.remove(key) {
            Some(Value::Object(keys)) => keys,
            None | Some(Value::Null) => Map::new(),
            Some(_) => return Err(Invalid::Type(key.into(), "an object")),
        };
        let mut table =
            Table { prefix, keys, variables: self.variables, unsupported: self.unsupported };
        let value = read(&mut table)?;
        table.finish();
        Ok(value)
    }

    fn finish(self) {
        self.unsupported.extend(self.keys.keys().map(|key| format!("{}{key}", self.prefix)));
    }
}

/// Parses a file whose relative paths start at `directory`.
pub(super) fn parse(
    text: &str,
    directory: &Path,
    mut variables: Variables,
) -> Result<Devcontainer, Invalid> {
    let options = ParseOptions {
        allow_missing_commas: false,
        allow_loose_object_property_names: false,
        ..ParseOptions::default()
    };
    let Value::Object(mut keys) =
        jsonc_parser::parse_to_serde_value(text, &options).map_err(Invalid::Syntax)?
    else {
        return Err(Invalid::NotAnObject);
    };
    if keys.contains_key("dockerComposeFile") {
        return Err(Invalid::Compose);
    }
    keys.retain(|key, _| key != "name" && key != "$schema");
    let mut unsupported = Vec::new();
    let mut table =
        Table { prefix: "", keys, variables: &mut variables, unsupported: &mut unsupported };
    let image = image(&mut table, directory)?;
    let mut user = None;
    for key in ["containerUser", "remoteUser"] {
        user = table
            .take(key, "a user's name or number", |value| string(value)?.parse().ok())?
            .or(user);
    }
    let container_env = table.env("containerEnv")?;
    let requirements = table.nested("hostRequirements.", requirements)?;
    let mut settings = Settings {
        digest: blake3::hash(text.as_bytes()).to_hex().to_string(),
        remote_env: table.env("remoteEnv")?,
        ports: ports(&mut table)?,
        commands: BTreeMap::new(),
    };
    for stage in STAGES {
        let expected = "a string, a list of strings, or an object of at most 64 of those";
        settings.commands.extend(
            table.take(stage, expected, commands)?.map(|commands| (stage.to_owned(), commands)),
        );
    }
    table.nested("features.", |_| Ok(()))?;
    table.finish();
    let withheld = variables.withheld;
    let has_local_env = !variables.local.is_empty();
    Ok(Devcontainer {
        image,
        user,
        container_env,
        requirements,
        settings,
        unsupported,
        withheld,
        has_local_env,
    })
}

fn image(table: &mut Table<'_>, directory: &Path) -> Result<Image, Invalid> {
    // Earlier versions of the specification had these two keys at the top level.
    let dockerfile = table.string("dockerFile")?;
    let context = table.string("context")?;
    let recipe = table.nested("build.", |build| {
        let Some(dockerfile) = build.string("dockerfile")?.or(dockerfile) else { return Ok(None) };
        Ok(Some(Recipe {
            context: directory.join(build.string("context")?.or(context).unwrap_or_default()),
            dockerfile: directory.join(dockerfile),
            target: build.string("target")?,
            args: build.env("args")?,
            ..Recipe::default()
        }))
    })?;
    match recipe {
        Some(recipe) => Ok(Image::Built(recipe)),
        None => table.string("image")?.map(Image::Named).ok_or(Invalid::NoImage),
    }
}

fn requirements(table: &mut Table<'_>) -> Result<Requirements, Invalid> {
    let size = |value: Value| crate::parse::size_mib(value.as_str()?).ok();
    let count = |value: Value| u32::try_from(value.as_u64()?).ok();
    let gpu = |value: Value| match value {
        Value::Bool(is_required) => Some(is_required),
        Value::Object(_) => Some(true),
        other => (other == "optional").then_some(false),
    };
    if let Some(Value::Object(details)) = table.keys.get("gpu") {
        table.unsupported.extend(details.keys().map(|key| format!("hostRequirements.gpu.{key}")));
    }
    Ok(Requirements {
        cpus: table.take("cpus", "a whole number", count)?.unwrap_or(0),
        memory_mib: table.take("memory", "a size such as \"8gb\"", size)?.unwrap_or(0),
        disk_mib: table.take("storage", "a size such as \"32gb\"", size)?.unwrap_or(0),
        gpu: table.take("gpu", "true, false, \"optional\" or an object", gpu)?.unwrap_or(false),
    })
}

/// Returns pairs of a local port and a sandbox port. The file cannot choose a local address.
fn ports(table: &mut Table<'_>) -> Result<Vec<(u16, u16)>, Invalid> {
    let list = |value: Value| {
        let all = if let Value::Array(all) = value { all } else { vec![value] };
        all.into_iter().map(scalar).collect::<Option<Vec<_>>>().filter(|all| all.len() <= ITEMS_MAX)
    };
    let number = |text: &str| text.parse::<u16>().ok().filter(|port| *port > 0);
    let mut all = Vec::new();
    for key in ["forwardPorts", "appPort"] {
        let expected = "at most 64 ports from 1 to 65535";
        for (index, text) in table.take(key, expected, list)?.into_iter().flatten().enumerate() {
            let text = ["localhost:", "127.0.0.1:"]
                .iter()
                .find_map(|prefix| text.strip_prefix(prefix))
                .unwrap_or(&text);
            let text = text.strip_suffix("/tcp").unwrap_or(text);
            let (local, inside) = text.split_once(':').unwrap_or((text, text));
            match number(local).zip(number(inside)) {
                Some(pair) if all.contains(&pair) => {}
                Some(pair) => all.push(pair),
                None if text.contains([':', '/']) => {
                    table.unsupported.push(format!("{key}[{index}]"));
                }
                None => return Err(Invalid::Type(key.into(), expected)),
            }
        }
    }
    Ok(all)
}

fn string(value: Value) -> Option<String> {
    if let Value::String(text) = value { Some(text) } else { None }
}

fn scalar(value: Value) -> Option<String> {
    if value.is_number() || value.is_boolean() { Some(value.to_string()) } else { string(value) }
}

fn env(value: Value) -> Option<BTreeMap<String, String>> {
    let Value::Object(all) = value else { return None };
    let is_name = |name: &str| !name.is_empty() && !name.contains(['=', '\0']);
    let set = all.into_iter().filter(|(_, value)| !value.is_null());
    set.map(|(name, value)| is_name(&name).then_some((name, scalar(value)?))).collect()
}

fn commands(value: Value) -> Option<Commands> {
    let argv = |value: Value| match value {
        Value::String(script) => Some(vec!["/bin/sh".into(), "-c".into(), script]),
        Value::Array(words) => words.into_iter().map(string).collect::<Option<Vec<String>>>(),
        _ => None,
    };
    match value {
        Value::Object(all) if all.len() <= ITEMS_MAX => {
            all.into_iter().map(|(name, command)| Some((name, argv(command)?))).collect()
        }
        one => Some([(String::new(), argv(one)?)].into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Devcontainer, Invalid> {
        parse(text, Path::new("/app/.devcontainer"), Variables::new(Path::new("/app"), [].into()))
    }

    #[test]
    fn supported_keys_are_read_and_the_others_named() {
        let found = read(
            r#"{ // A comment.
                "name": "x", "containerUser": "root", "remoteUser": "dev",
                "build": {"dockerfile": "Dockerfile", "context": "..", "args": {"V": 3}, "options": []},
                "forwardPorts": [80, "localhost:81", "db:5432"], "appPort": ["0.0.0.0:1:2", "3:4"],
                "hostRequirements": {"cpus": 8, "memory": "16gb", "gpu": "optional"},
                "postCreateCommand": {"a": "make", "b": ["ls", "${localWorkspaceFolder}"]},
                "initializeCommand": "echo ${localEnv:X}", "features": {"node": {}}, /* more */
            }"#,
        )
        .unwrap();
        let Image::Built(recipe) = &found.image else { panic!("no build") };
        assert_eq!(
            (recipe.context.to_str().unwrap(), &*recipe.args["V"]),
            ("/app/.devcontainer/..", "3")
        );
        assert_eq!(found.user, Some("dev".parse().unwrap()));
        assert_eq!(found.settings.ports, [(80, 80), (81, 81), (3, 4)]);
        assert_eq!(
            found.requirements,
            Requirements { cpus: 8, memory_mib: 16384, disk_mib: 0, gpu: false }
        );
        assert_eq!(found.settings.commands["postCreateCommand"]["b"], ["ls", "/app"]);
        assert_eq!(
            found.unsupported,
            [
                "build.options",
                "forwardPorts[2]",
                "appPort[0]",
                "features.node",
                "initializeCommand"
            ]
        );
        assert!(found.withheld.is_empty());
    }

    #[test]
    fn malformed_files_are_refused() {
        assert!(matches!(read("{\"image\": \"a\" \"b\": 1}"), Err(Invalid::Syntax(_))));
        assert!(matches!(read(""), Err(Invalid::NotAnObject)));
        assert!(matches!(read("{}"), Err(Invalid::NoImage)));
        assert!(matches!(read(r#"{"dockerComposeFile": "a"}"#), Err(Invalid::Compose)));
        assert!(matches!(read(r#"{"image": "a\u0000"}"#), Err(Invalid::Value(..))));
        for key in [
            r#""forwardPorts": [70000]"#,
            r#""containerEnv": {"A=B": ""}"#,
            r#""onCreateCommand": 1"#,
        ] {
            assert!(matches!(read(&format!(r#"{{"image": "a", {key}}}"#)), Err(Invalid::Type(..))));
        }
    }
}
