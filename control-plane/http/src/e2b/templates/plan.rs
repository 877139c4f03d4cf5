//! The validated description of a build.

use std::sync::Arc;

use serde::Deserialize;
use serde_json::{Value, json};
use towline_proto::v1;
use towline_sdk::human::excerpt;

use super::uploads::{Archive, Uploads};
use super::variables::TEXT_MAX;
use crate::e2b::error::{Error, Result};
use crate::e2b::request::Others;

const STEPS_MAX: usize = 256;
/// Maximum number of arguments of a step.
const ARGUMENTS_MAX: usize = 512;
/// The image that the SDKs send if a template names none.
const DEFAULT_IMAGE: &str = "e2bdev/base";
const DEFAULT_TEMPLATE: &str = "base";

/// E2B's `TemplateBuildStartV2`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PlanRequest {
    from_image: Option<String>,
    from_template: Option<String>,
    from_image_registry: Option<Registry>,
    #[serde(default)]
    steps: Vec<StepRequest>,
    start_cmd: Option<String>,
    ready_cmd: Option<String>,
    /// Bypasses the cache.
    force: Option<bool>,
    #[serde(flatten)]
    others: Others,
}

#[derive(Deserialize)]
struct Registry {
    r#type: String,
    #[serde(default)]
    username: String,
    #[serde(default)]
    password: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StepRequest {
    r#type: String,
    #[serde(default)]
    args: Vec<String>,
    files_hash: Option<String>,
    /// Bypasses the cache from this step on.
    force: Option<bool>,
    // The SDK has acted on these three when it made the archive.
    #[serde(rename = "forceUpload")]
    _force_upload: Option<bool>,
    #[serde(rename = "resolveSymlinks")]
    _resolve_symlinks: Option<bool>,
    #[serde(rename = "gzip")]
    _gzip: Option<bool>,
    #[serde(flatten)]
    others: Others,
}

/// The base of a build.
pub(super) enum Base {
    /// An image of the project, with its user and working directory.
    Template(String),
    /// An image that may have to be pulled, and gets E2B's default user.
    Image(String, Option<v1::RegistryCredentials>),
}

pub(super) enum Step {
    /// `source` is a path in the archive. An empty `owner` or `mode` means the default.
    Copy {
        archive: Arc<Archive>,
        source: String,
        target: String,
        owner: String,
        mode: String,
    },
    Env(Vec<(String, String)>),
    Run {
        command: String,
        user: Option<String>,
    },
    Workdir(String),
    User(String),
}

pub(super) struct Planned {
    pub(super) step: Step,
    /// Its line for the log.
    pub(super) line: String,
    /// Everything that determines its effect.
    pub(super) identity: Value,
}

pub(super) struct Plan {
    pub(super) base: Base,
    pub(super) steps: Vec<Planned>,
    /// The index of the first step that must run even if it is cached.
    pub(super) forced: Option<usize>,
    pub(super) start: Option<String>,
    pub(super) ready: Option<String>,
}

impl Plan {
    pub(super) fn new(request: PlanRequest, uploads: &Uploads) -> Result<Self> {
        request.others.refuse()?;
        if request.steps.len() > STEPS_MAX {
            return Err(Error::invalid(format!("a build has at most {STEPS_MAX} steps")));
        }
        check_texts(request.start_cmd.iter().chain(&request.ready_cmd))?;

        let credentials = request.from_image_registry.map(credentials).transpose()?;
        let base = match (request.from_image, request.from_template) {
            (Some(image), None) if image == DEFAULT_IMAGE => {
                Base::Template(DEFAULT_TEMPLATE.to_owned())
            }
            (Some(image), None) => Base::Image(image, credentials),
            (None, Some(template)) => Base::Template(template),
            _ => return Err(Error::invalid("give either `fromImage` or `fromTemplate`")),
        };

        let mut steps = Vec::new();
        for step in &request.steps {
            let identity = json!([step.r#type.to_ascii_uppercase(), step.args, step.files_hash]);
            steps.push(Planned { step: step.parse(uploads)?, line: step.describe(), identity });
        }

        let forced = match request.force {
            Some(true) => Some(0),
            _ => request.steps.iter().position(|step| step.force == Some(true)),
        };
        Ok(Self { base, steps, forced, start: request.start_cmd, ready: request.ready_cmd })
    }
}

fn credentials(registry: Registry) -> Result<v1::RegistryCredentials> {
    let Registry { r#type, username, password } = registry;
    if r#type != "registry" {
        return Err(Error::unsupported(format!(
            "credentials of the type `{}` are not supported: give a user name and a password",
            excerpt(&r#type)
        )));
    }
    Ok(v1::RegistryCredentials { username, password, ..Default::default() })
}

fn check_texts<'a>(mut texts: impl Iterator<Item = &'a String>) -> Result<()> {
    if texts.any(|text| text.len() > TEXT_MAX || text.contains('\0')) {
        let limit = TEXT_MAX >> 10;
        return Err(Error::invalid(format!("a step's text has at most {limit} KiB, and no NUL")));
    }
    Ok(())
}

impl StepRequest {
    /// Returns the line for the log, which has no values of variables.
    fn describe(&self) -> String {
        let is_env = self.r#type.eq_ignore_ascii_case("ENV");
        let shown = self.args.iter().step_by(if is_env { 2 } else { 1 });
        let words: Vec<&str> = shown.map(String::as_str).collect();
        excerpt(format!("{} {}", self.r#type, words.join(" ")).trim_end())
    }

    fn invalid(&self, why: &str) -> Error {
        Error::invalid(format!("step `{}`: {why}", self.describe()))
    }

    /// Returns an optional argument, which is empty if it is missing.
    fn optional(&self, index: usize) -> String {
        self.args.get(index).cloned().unwrap_or_default()
    }

    fn parse(&self, uploads: &Uploads) -> Result<Step> {
        self.others.refuse()?;
        check_texts(self.args.iter())?;

        match (self.r#type.to_ascii_uppercase().as_str(), &self.args[..]) {
            ("RUN", [command, user @ ..]) if user.len() <= 1 => {
                let user = Some(self.optional(1)).filter(|user| !user.is_empty());
                Ok(Step::Run { command: command.clone(), user })
            }
            ("WORKDIR", [path]) => Ok(Step::Workdir(path.clone())),
            ("USER", [user]) if !user.is_empty() => Ok(Step::User(user.clone())),
            ("ENV", texts) if texts.len() % 2 == 0 && texts.len() <= ARGUMENTS_MAX => {
                let pairs = texts.chunks(2).map(|pair| (pair[0].clone(), pair[1].clone()));
                let pairs: Vec<_> = pairs.collect();
                if pairs.iter().any(|(name, _)| name.is_empty() || name.contains('=')) {
                    return Err(self.invalid("a variable needs a name without `=`"));
                }
                Ok(Step::Env(pairs))
            }
            ("COPY", [pattern, target, options @ ..]) if options.len() <= 2 => {
                let archive = uploads.get(self.files_hash.as_deref().unwrap_or_default());
                let archive = archive.ok_or_else(|| self.invalid("its files were not uploaded"))?;
                let source = source_of(pattern);
                let source =
                    source.ok_or_else(|| self.invalid("its source is outside the context"))?;
                let mode = self.optional(3);
                if mode.len() > 5 || !mode.chars().all(|digit| digit.is_digit(8)) {
                    return Err(self.invalid("its mode must be an octal number"));
                }
                Ok(Step::Copy {
                    archive,
                    source,
                    target: target.clone(),
                    owner: self.optional(2),
                    mode,
                })
            }
            ("RUN" | "WORKDIR" | "USER" | "ENV" | "COPY", _) => {
                Err(self.invalid("it has the wrong number of arguments"))
            }
            _ => Err(Error::unsupported(format!(
                "the step `{}` is not supported: use COPY, ENV, RUN, WORKDIR or USER",
                excerpt(&self.r#type)
            ))),
        }
    }
}

/// Returns the part of a pattern before its first wildcard, unless it leaves the context. The SDK has
/// put only the matching files into the archive.
fn source_of(pattern: &str) -> Option<String> {
    if pattern.starts_with('/') {
        return None;
    }

    let mut parts = vec!["."];
    for part in pattern.split('/').take_while(|part| !part.contains(['*', '?', '[', '{'])) {
        match part {
            "" | "." => {}
            ".." if parts.len() == 1 => return None,
            ".." => parts.truncate(parts.len() - 1),
            _ => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

#[cfg(test)]
mod tests {
    use super::source_of;

    #[test]
    fn a_source_ends_before_its_wildcard_and_stays_in_the_context() {
        for (pattern, source) in [
            ("app.py", Some("./app.py")),
            ("./src/", Some("./src")),
            ("src/**/*.py", Some("./src")),
            ("package*.json", Some(".")),
            ("a/../b", Some("./b")),
            ("a/../../b", None),
            ("/etc", None),
        ] {
            assert_eq!(source_of(pattern).as_deref(), source, "{pattern}");
        }
    }
}
