//! Describes the build that installs features into an image.

use std::fs;

use serde_json::Value;

use super::super::files::Files;
use super::super::hooks::quote;
use super::{Feature, Location};
use crate::error::Result;
use crate::recipe::generated::{Generated, literal};

/// The directory in which features find themselves during their installation. It is not in `/tmp`,
/// which a build would create with the wrong mode if the image lacks it.
const DIRECTORY: &str = "/dev-container-features";
const SCRIPT: &str = include_str!("install.sh");

/// The users that a feature is told about, and the one that the image keeps.
pub(crate) struct Users<'a> {
    pub(crate) image: &'a str,
    pub(crate) container: &'a str,
    pub(crate) remote: &'a str,
}

/// Returns the build of `base` with `features`. `label` is the image's new metadata. Blocks.
pub(crate) fn describe_build(
    base: &str,
    features: &[Feature],
    users: &Users<'_>,
    label: &Value,
    files: &Files,
) -> Result<Generated> {
    let mut build = Generated::new(base)?;
    build.add("USER root");

    for (number, feature) in features.iter().enumerate() {
        for (name, value) in &feature.env {
            // The value may refer to earlier variables, as in `/opt/bin:${PATH}`.
            build.add(&format!("ENV {}={}", literal(name), literal(value).replace("\\$", "$")));
        }

        // A local feature is copied as a directory. An archive is left to `ADD`, so that only the
        // builder unpacks it.
        let name = format!("feature-{number}");
        if let Location::Folder(path) = &feature.request.location {
            files.copy(path, &build.path(&name))?;
            build.add(&format!("COPY {name} {DIRECTORY}/{name}/"));
        } else if let Some(archive) = &feature.archive {
            fs::copy(archive, build.path(&format!("{name}.tar")))?;
            build.add(&format!("ADD {name}.tar {DIRECTORY}/{name}/"));
        }

        fs::write(build.path(&format!("{name}.sh")), script(feature, users))?;
        build.add(&format!("COPY {name}.sh {DIRECTORY}/"));
        build.add(&format!(r#"RUN ["/bin/sh", "{DIRECTORY}/{name}.sh"]"#));
    }

    build.add(&format!("USER {}", literal(users.image)));
    build.add(&format!("LABEL devcontainer.metadata={}", literal(&label.to_string())));
    Ok(build)
}

/// Returns the script that runs a feature's `install.sh` with its options.
fn script(feature: &Feature, users: &Users<'_>) -> String {
    let options = feature.defaults.iter().chain(&feature.request.options);
    let options = options.map(|(name, value)| quote(&format!("{}={value}", variable_name(name))));
    let words = [&*feature.request.id, users.container, users.remote].map(quote);
    format!("set -- {}\n{SCRIPT}", words.into_iter().chain(options).collect::<Vec<_>>().join(" "))
}

/// Returns the name of an option's variable, by the rule of the specification.
fn variable_name(option: &str) -> String {
    let name = option.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_").to_uppercase();
    let rest = name.trim_start_matches(|letter: char| !letter.is_ascii_alphabetic());
    if rest.len() < name.len() || name.is_empty() { format!("_{rest}") } else { name }
}
