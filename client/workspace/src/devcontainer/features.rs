//! Features: scripts that add tools to an image.
//!
//! `fetch` gets them, `order` sorts them, and `install` describes the build that runs them. They run
//! only in the builder.

mod fetch;
mod install;
mod order;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value};
use towline_sdk::human;

use super::mounts::clean;
use super::table::{self, Invalid, Table};

pub(super) use fetch::fetch_all;
pub(super) use install::{Users, describe_build};

/// Maximum number of features, with those that they depend on.
const FEATURES_MAX: usize = 64;

/// The features that older files name without a registry.
const SHORT_NAMES: &str = "aws-cli azure-cli common-utils desktop-lite docker-from-docker \
    docker-in-docker dotnet git git-lfs github-cli go java kubectl-helm-minikube node powershell \
    python ruby rust sshd terraform";

/// The place that a feature comes from.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Location {
    Folder(PathBuf),
    Url(String),
    /// A repository, and its tag or digest with the separator.
    Registry(String, String),
}

/// A feature as a file or another feature asks for it.
#[derive(Debug, Clone)]
struct Request {
    /// The identifier as it was written.
    id: String,
    location: Location,
    options: BTreeMap<String, String>,
}

/// The keys `features` and `overrideFeatureInstallOrder`.
#[derive(Debug, Default)]
pub(super) struct Selection {
    requests: Vec<Request>,
    first: Vec<Location>,
}

/// A feature with its description.
#[derive(Debug)]
pub(super) struct Feature {
    request: Request,
    /// Its archive, unless it is a local folder.
    archive: Option<PathBuf>,
    defaults: BTreeMap<String, String>,
    env: BTreeMap<String, String>,
    depends_on: Vec<Request>,
    installs_after: Vec<Location>,
    /// Its location under each name that it has had.
    names: Vec<Location>,
    /// Its entry in the label of the image.
    pub(super) metadata: Map<String, Value>,
}

impl Location {
    /// Parses an identifier. A local one starts at `directory`.
    fn parse(id: &str, directory: &Path) -> Option<Self> {
        if id.starts_with("./") || id.starts_with("../") {
            return Some(Self::Folder(clean(&directory.join(id))));
        }
        if id.starts_with("https://") || id.starts_with("http://") {
            return Some(Self::Url(id.to_owned()));
        }

        let Some((registry, path)) = id.split_once('/') else {
            let name = match id {
                "golang" => "go",
                "common" => "common-utils",
                _ => SHORT_NAMES.split(' ').find(|name| *name == id)?,
            };
            return Some(Self::Registry(
                format!("ghcr.io/devcontainers/features/{name}"),
                ":1".into(),
            ));
        };

        // The rest is `REGISTRY/PATH` with an optional tag or digest. As in Docker, a registry is
        // recognised by a dot, a port or the name `localhost`.
        let (path, version) = path.split_at(path.find([':', '@']).unwrap_or(path.len()));
        let version = if version.is_empty() { ":latest" } else { version };
        let repository = format!("{registry}/{path}").to_lowercase();
        let is_host = registry.contains(['.', ':']) || registry == "localhost";
        is_host.then(|| Self::Registry(repository, version.to_owned()))
    }

    /// Returns whether both are the same feature, in any version.
    fn is_like(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Registry(ours, _), Self::Registry(theirs, _)) => ours == theirs,
            _ => self == other,
        }
    }
}

impl Request {
    fn is_same(&self, other: &Self) -> bool {
        self.location == other.location && self.options == other.options
    }

    /// Reads an object of features and their options.
    fn read_all(
        table: &mut Table,
        key: &str,
        directory: &Path,
        lost: &mut Vec<String>,
    ) -> Result<Vec<Self>, Invalid> {
        let mut all = Vec::new();
        for (id, value) in table.object(key)? {
            let options = match value {
                Value::Bool(false) => continue,
                Value::Bool(true) => Some(BTreeMap::new()),
                Value::String(version) => Some([("version".to_owned(), version)].into()),
                other => table::map(other).and_then(|options| {
                    let set = options.into_iter().filter(|(_, value)| !value.is_null());
                    set.map(|(name, value)| Some((name, table::scalar(value)?))).collect()
                }),
            };
            let expected = "an object of options, each a string or a boolean";
            let options = options.ok_or_else(|| Invalid::Type(format!("{key}.{id}"), expected))?;

            match Location::parse(&id, directory) {
                Some(location) => all.push(Self { id, location, options }),
                None => lost.push(format!(
                    "the feature `{}` is not installed: name it with its registry, URL or folder",
                    human::excerpt(&id)
                )),
            }
        }
        Ok(all)
    }
}

impl Selection {
    pub(super) fn read(
        table: &mut Table,
        directory: &Path,
        lost: &mut Vec<String>,
    ) -> Result<Self, Invalid> {
        Ok(Self {
            requests: Request::read_all(table, "features", directory, lost)?,
            first: locations(table, "overrideFeatureInstallOrder", directory)?,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn has_local(&self) -> bool {
        self.requests.iter().any(|request| matches!(request.location, Location::Folder(_)))
    }
}

impl Feature {
    /// The keys of a description that apply to the container.
    const METADATA: [&str; 8] = [
        "onCreateCommand",
        "updateContentCommand",
        "postCreateCommand",
        "postStartCommand",
        "postAttachCommand",
        "entrypoint",
        "mounts",
        "privileged",
    ];

    /// Parses a `devcontainer-feature.json`.
    fn parse(
        request: Request,
        archive: Option<PathBuf>,
        text: &str,
        directory: &Path,
        lost: &mut Vec<String>,
    ) -> Result<Self, Invalid> {
        let keys = table::object(text)?;
        let mut metadata = keys.clone();
        metadata.retain(|key, _| Self::METADATA.contains(&key.as_str()));
        metadata.insert("id".into(), request.id.clone().into());

        let mut table = Table::new("", keys);

        // A feature that was renamed is still known to others by its former ids, in the same
        // namespace.
        let mut names = vec![request.location.clone()];
        if let Location::Registry(repository, _) = &request.location {
            let (namespace, _) = repository.rsplit_once('/').unwrap_or_default();
            let ids = [table.strings("legacyIds")?, table.strings("currentId")?].concat();
            for id in ids {
                names.push(Location::Registry(format!("{namespace}/{id}"), String::new()));
            }
        }

        let mut defaults = BTreeMap::new();
        for (name, option) in table.object("options")? {
            if let Some(default) = option.get("default").cloned().and_then(table::scalar) {
                defaults.insert(name, default);
            }
        }

        Ok(Self {
            request,
            archive,
            defaults,
            env: table.env("containerEnv")?,
            depends_on: Request::read_all(&mut table, "dependsOn", directory, lost)?,
            installs_after: locations(&mut table, "installsAfter", directory)?,
            names,
            metadata,
        })
    }

    /// Returns whether `location` names this feature, in any version.
    fn is_at(&self, location: &Location) -> bool {
        self.names.iter().any(|name| name.is_like(location))
    }
}

fn locations(table: &mut Table, key: &str, directory: &Path) -> Result<Vec<Location>, Invalid> {
    Ok(table.strings(key)?.iter().filter_map(|id| Location::parse(id, directory)).collect())
}
