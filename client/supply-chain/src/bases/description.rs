//! Reads what `packaging/base-images/install.sh` says about the system that it has installed.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;
use serde::de::IgnoredAny;
use towline_harden::harden;
use towline_proto::v1;

use crate::trial::{self, Words};

/// The settings of a recipe's images, and the content and the test of its runtime image.
#[derive(Debug)]
pub(super) struct Description {
    config: Config,
    /// The user of the runtime image.
    pub(super) user: String,
    keep: Vec<PathBuf>,
    pub(super) test: Words,
    /// The programs of the build variant that the test needs.
    pub(super) borrowed: Vec<PathBuf>,
}

/// The part of an image's `config` object that a recipe can set.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "PascalCase")]
struct Config {
    env: Vec<String>,
    entrypoint: Vec<String>,
    cmd: Vec<String>,
    exposed_ports: BTreeMap<String, IgnoredAny>,
    volumes: BTreeMap<String, IgnoredAny>,
    stop_signal: Option<String>,
}

impl Description {
    /// Parses lines of a key and a value. The error may contain text from the sandbox.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut values = BTreeMap::<_, Vec<_>>::new();
        for (key, value) in text.lines().filter_map(|line| line.split_once(' ')) {
            values.entry(key).or_default().push(value);
        }

        let config = serde_json::from_str(only_value(&values, "config")?);
        Ok(Self {
            config: config.map_err(|error| error.to_string())?,
            user: only_value(&values, "user")?.to_owned(),
            keep: paths(&values, "keep"),
            test: trial::parse(only_value(&values, "test")?)?,
            borrowed: paths(&values, "borrow"),
        })
    }

    /// Returns the settings of an image with this user. They replace those of Debian's image.
    pub(super) fn settings(&self, user: &str, message: String) -> v1::ImageSettings {
        let config = &self.config;
        v1::ImageSettings {
            cmd: Some(v1::ArgumentList { arguments: config.cmd.clone() }),
            entrypoint: Some(v1::ArgumentList { arguments: config.entrypoint.clone() }),
            env: config.env.clone(),
            workdir: Some(String::new()),
            user: Some(user.to_owned()),
            exposed_ports: config.exposed_ports.keys().cloned().collect(),
            volumes: config.volumes.keys().cloned().collect(),
            stop_signal: config.stop_signal.clone(),
            message,
            ..Default::default()
        }
    }

    /// Returns the options that harden the build variant into the runtime image.
    pub(super) fn hardening(&self) -> harden::Options {
        harden::Options {
            keep: self.keep.clone(),
            user: Some(self.user.clone()),
            ..harden::Options::default()
        }
    }
}

fn only_value<'a>(values: &BTreeMap<&str, Vec<&'a str>>, key: &str) -> Result<&'a str, String> {
    match values.get(key).map(Vec::as_slice) {
        Some([value]) => Ok(*value),
        _ => Err(format!("it must have one line `{key}`")),
    }
}

fn paths(values: &BTreeMap<&str, Vec<&str>>, key: &str) -> Vec<PathBuf> {
    values.get(key).into_iter().flatten().map(PathBuf::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"config {"Env":["A=b c"],"Cmd":["serve"],"ExposedPorts":{"80/tcp":{}}}
user 7:8
test serve --check
keep /a b
keep /c
"#;

    #[test]
    fn a_description_gives_the_settings_and_the_kept_paths() {
        let description = Description::parse(TEXT).unwrap();
        assert_eq!(description.hardening().keep, ["/a b", "/c"].map(PathBuf::from));

        let settings = description.settings(&description.user, String::new());
        assert_eq!(settings.env, ["A=b c"]);
        assert_eq!(settings.exposed_ports, ["80/tcp"]);
        assert_eq!(settings.entrypoint, Some(v1::ArgumentList::default()));
    }

    #[test]
    fn missing_repeated_and_unknown_settings_are_refused() {
        let missing = TEXT.replace("user 7:8", "");
        let repeated = format!("{TEXT}user 0:0");
        let unknown = TEXT.replace("Cmd", "Healthcheck");
        for text in [missing, repeated, unknown] {
            assert!(Description::parse(&text).is_err(), "{text}");
        }
    }
}
