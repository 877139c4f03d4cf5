//! Gets features from registries, URLs and the workspace folder.
//!
//! An archive is cached on this machine, and only the builder unpacks it.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use flate2::read::GzDecoder;
use serde_json::Value;
use towline_images::Digest;
use towline_images::registry::{Credentials, download_artifact, download_url};
use towline_proto::v1;
use towline_sdk::{config, env_vars, human};

use super::super::files::Files;
use super::super::mounts;
use super::super::table::{self, FILE_MAX};
use super::{FEATURES_MAX, Feature, Location, Request, Selection, order};
use crate::error::{Context as _, Failure, Result};
use crate::frontend::Frontend;
use crate::images::pull;
use crate::input;

/// Maximum size of a feature's archive, both compressed and not.
const ARCHIVE_MAX: u64 = 256 << 20;
/// The age at which a cached archive is fetched again, unless a digest identifies it.
const REFRESH_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
const DESCRIPTION: &str = "devcontainer-feature.json";

/// Returns the selected features and those that they depend on, in the order of their installation.
pub(crate) async fn fetch_all(
    selection: &Selection,
    directory: &Path,
    files: &Files,
    lost: &mut Vec<String>,
    frontend: &dyn Frontend,
) -> Result<Vec<Feature>> {
    let locked = read_lock_file(directory, files)?;

    // Dependencies join the list as they are discovered. A feature is fetched once for each set of
    // options.
    let mut wanted = selection.requests.clone();
    let mut all: Vec<Feature> = Vec::new();
    while let Some(request) = wanted.pop() {
        if all.iter().any(|known| known.request.is_same(&request)) {
            continue;
        }
        if all.len() == FEATURES_MAX {
            return Err(Failure::usage(format!("there are more than {FEATURES_MAX} features")));
        }

        let context = format!("the feature `{}`", human::excerpt(&request.id));
        let digest = locked[&request.id]["integrity"].as_str();
        let fetched = fetch(&request, digest, files, frontend).await;
        let (archive, text) = fetched.with_context(|| format!("could not get {context}"))?;
        let feature = Feature::parse(request, archive, &text, directory, lost)
            .map_err(|error| Failure::usage(format!("{context}: {DESCRIPTION}: {error}")))?;
        wanted.extend(feature.depends_on.iter().cloned());
        all.push(feature);
    }
    order::sort(all, &selection.first)
}

/// Returns the entries of the lock file beside the devcontainer.json, if there is one.
fn read_lock_file(directory: &Path, files: &Files) -> Result<Value> {
    let paths =
        ["devcontainer-lock.json", ".devcontainer-lock.json"].map(|name| directory.join(name));
    let Some(path) = paths.iter().find(|path| path.exists()) else { return Ok(Value::Null) };
    let text = files.settings(path, "the lock file")?;
    if text.trim().is_empty() {
        return Ok(Value::Null);
    }
    let mut keys = table::object(&text).map_err(|error| error.in_file(path))?;
    Ok(keys.remove("features").unwrap_or_default())
}

/// Returns a feature's archive, if it has one, and its description.
async fn fetch(
    request: &Request,
    digest: Option<&str>,
    files: &Files,
    frontend: &dyn Frontend,
) -> Result<(Option<PathBuf>, String)> {
    let source = match (&request.location, digest) {
        (Location::Folder(path), _) => {
            return Ok((None, files.settings(&path.join(DESCRIPTION), "its description")?));
        }
        (Location::Url(url), _) => url.clone(),
        (Location::Registry(repository, _), Some(digest)) => format!("{repository}@{digest}"),
        (Location::Registry(repository, version), None) => format!("{repository}{version}"),
    };

    // A pinned archive is cached for good, and any other for a day. If a refresh fails, the cached
    // one is better than none.
    let key = blake3::hash(format!("{source} {}", digest.unwrap_or_default()).as_bytes());
    let path = env_vars::cache_dir()?.join("features").join(format!("{}.tar", key.to_hex()));
    let modified = path.metadata().and_then(|file| file.modified()).ok();
    let is_pinned = digest.is_some() || source.contains("@sha256:");
    let is_cached = modified
        .is_some_and(|time| is_pinned || time.elapsed().is_ok_and(|age| age < REFRESH_INTERVAL));
    if !is_cached {
        let name = human::excerpt(&request.id);
        let _progress = frontend.reporter().progress(format!("fetching {name}"));
        match download(request, &source, digest, frontend).await {
            Ok(archive) => config::write_private(&path, &archive)?,
            Err(error) if modified.is_some() => {
                frontend
                    .reporter()
                    .warning(format!("using the cached feature `{name}`: {error:#}"));
            }
            Err(error) => return Err(error),
        }
    }

    let text = description(std::fs::File::open(&path)?)?;
    Ok((Some(path), text))
}

/// Downloads an archive, and returns it without compression.
async fn download(
    request: &Request,
    source: &str,
    digest: Option<&str>,
    frontend: &dyn Frontend,
) -> Result<Vec<u8>> {
    let mut bytes = if let Location::Url(_) = request.location {
        let bytes = download_url(source, ARCHIVE_MAX).await.map_err(Failure::other)?;
        if digest.is_some_and(|digest| digest != Digest::of(&bytes).to_string()) {
            return Err(Failure::new("its content differs from that in the lock file"));
        }
        bytes
    } else {
        let credentials = pull::login(&pull::reference(source)?, frontend).await.map(credentials);
        download_artifact(source, credentials, ARCHIVE_MAX).await.map_err(Failure::other)?
    };

    // These two bytes start a gzip stream. Reading one byte past the limit reveals an excess.
    if bytes.starts_with(&[0x1f, 0x8b]) {
        let compressed = std::mem::take(&mut bytes);
        GzDecoder::new(&compressed[..]).take(ARCHIVE_MAX + 1).read_to_end(&mut bytes)?;
    }
    if bytes.len() as u64 > ARCHIVE_MAX {
        return Err(Failure::new(format!("it is larger than {}", human::bytes(ARCHIVE_MAX))));
    }

    // Check the archive now, so that a broken one is never cached.
    description(&bytes[..])?;
    Ok(bytes)
}

fn credentials(login: v1::RegistryCredentials) -> Credentials {
    if login.identity_token.is_empty() {
        Credentials::Basic { username: login.username, password: login.password }
    } else {
        Credentials::Identity(login.identity_token)
    }
}

fn description(archive: impl Read) -> Result<String> {
    read_description(archive)
        .with_context(|| format!("expected a tar archive with a {DESCRIPTION}"))
}

fn read_description(archive: impl Read) -> io::Result<String> {
    for entry in tar::Archive::new(archive).entries()? {
        let entry = entry?;
        if mounts::clean(&entry.path()?) == Path::new(DESCRIPTION) {
            return input::read_from(entry, FILE_MAX);
        }
    }
    Err(io::ErrorKind::NotFound.into())
}
