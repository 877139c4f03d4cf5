//! Lists an image's packages with Syft: as an SBOM, and as the catalogue that Grype reads.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::Value;
use towline_images::{Digest, Store, link_layout};

use crate::cache::Claim;
use crate::error::excerpt;
use crate::job::{CHECK_INTERVAL, Job, Run, parse};
use crate::{Installed, Program, ScanError};

/// Maximum size of an SBOM in one format. It must fit in an attestation.
const SBOM_MAX: u64 = 15 << 20;
const CATALOG: &str = "catalog.json";
const CYCLONEDX: &str = "cyclonedx.json";
const SPDX: &str = "spdx.json";
/// The types of packages whose advisories depend on the distribution.
const DISTRIBUTION_TYPES: [&str; 2] = ["deb", "rpm"];

/// An image's software bill of materials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sbom {
    /// The document in CycloneDX 1.6.
    pub cyclonedx: Value,
    /// The document in SPDX 2.3.
    pub spdx: Value,
}

/// The parts of a catalogue that show how much of an image a scan covers.
#[derive(Debug, Deserialize)]
pub(crate) struct Catalog {
    artifacts: Vec<Artifact>,
    #[serde(default)]
    distro: Distro,
}

#[derive(Debug, Deserialize)]
struct Artifact {
    #[serde(rename = "type")]
    kind: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Distro {
    id: String,
    #[serde(rename = "versionID")]
    version: String,
}

impl Catalog {
    pub(crate) fn packages(&self) -> usize {
        self.artifacts.len()
    }

    pub(crate) fn distribution(&self) -> String {
        excerpt(&format!("{} {}", self.distro.id, self.distro.version), 100)
    }

    /// Counts the packages that Grype skips because the distribution is unknown.
    pub(crate) fn unmatched(&self) -> usize {
        // Without os-release, Syft names the distribution after /bin/busybox.
        let is_unknown = matches!(self.distro.id.as_str(), "" | "busybox");
        if !is_unknown {
            return 0;
        }
        self.artifacts.iter().filter(|it| DISTRIBUTION_TYPES.contains(&&*it.kind)).count()
    }
}

/// Creates an image's SBOM, and caches its catalogue.
pub(crate) fn sbom(
    job: &Job<'_>,
    store: &Store,
    image: &Digest,
    name: &str,
) -> Result<Sbom, ScanError> {
    let syft = job.find(Program::Syft)?;
    job.cache().sweep_catalogs(store);
    let _claim = claim(job, image)?;

    let name = format!("--source-name={name}");
    let version = format!("--source-version={image}");
    let cyclonedx = format!("--output=cyclonedx-json@1.6={CYCLONEDX}");
    let spdx = format!("--output=spdx-json@2.3={SPDX}");
    run(job, &syft, (store, image), &[&name, &version, &cyclonedx, &spdx])?;

    Ok(Sbom {
        cyclonedx: document(&job.work().join(CYCLONEDX), ("specVersion", "1.6"))?,
        spdx: document(&job.work().join(SPDX), ("spdxVersion", "SPDX-2.3"))?,
    })
}

/// Returns an image's catalogue, from the cache if possible, and adds its file to the job's inputs.
pub(crate) fn cached(
    job: &Job<'_>,
    syft: &Installed,
    store: &Store,
    image: &Digest,
) -> Result<(Catalog, PathBuf), ScanError> {
    let _claim = claim(job, image)?;
    let path = job.cache().catalog(image, syft);
    let input = job.inputs().join(CATALOG);
    let catalog = parse(Program::Syft, &path).or_else(|_| run(job, syft, (store, image), &[]))?;
    // Another job may replace or remove the cache's entry while Grype runs.
    fs::hard_link(&path, &input).map_err(ScanError::io("read the list of packages"))?;
    Ok((catalog, input))
}

/// Waits until no other job lists the image's packages, so that its result can be reused.
fn claim<'a>(job: &'a Job<'_>, image: &Digest) -> Result<Claim<'a>, ScanError> {
    job.stage("listing packages");
    loop {
        if let Some(claim) = job.cache().try_claim(*image) {
            return Ok(claim);
        }
        job.check()?;
        std::thread::sleep(CHECK_INTERVAL);
    }
}

/// Runs Syft with further arguments, and caches the catalogue.
fn run(
    job: &Job<'_>,
    syft: &Installed,
    (store, image): (&Store, &Digest),
    more: &[&str],
) -> Result<Catalog, ScanError> {
    link_layout(store, image, &job.inputs().join("image"))?;
    let output = format!("--output=syft-json={CATALOG}");
    let mut args = vec!["scan", "oci-dir:../inputs/image", &output];
    args.extend(more);
    job.run(syft, &Run { args: &args, results: &[CATALOG, CYCLONEDX, SPDX], ..Run::default() })?;

    let written = job.work().join(CATALOG);
    let catalog = parse(Program::Syft, &written)?;
    File::open(&written)
        .and_then(|file| file.sync_all())
        .and_then(|()| fs::rename(&written, job.cache().catalog(image, syft)))
        .map_err(ScanError::io("store the list of packages"))?;
    Ok(catalog)
}

/// Reads an SBOM and checks the field with its format's version.
fn document(path: &Path, (field, version): (&str, &str)) -> Result<Value, ScanError> {
    if fs::metadata(path).is_ok_and(|meta| meta.len() > SBOM_MAX) {
        return Err(ScanError::too_large("the SBOM", SBOM_MAX));
    }
    let document: Value = parse(Program::Syft, path)?;
    if document[field] != version {
        let reason = format!("`{field}` is not {version}");
        return Err(ScanError::BadOutput { program: Program::Syft, reason });
    }
    Ok(document)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn packages_of_an_unknown_distribution_are_counted() {
        let unmatched = |distro: Value| {
            let catalog =
                json!({"artifacts": [{"type": "deb"}, {"type": "npm"}], "distro": distro});
            serde_json::from_value::<Catalog>(catalog).unwrap().unmatched()
        };
        assert_eq!(unmatched(json!({})), 1);
        assert_eq!(unmatched(json!({"id": "busybox"})), 1);
        assert_eq!(unmatched(json!({"id": "debian", "versionID": "12"})), 0);
    }
}
