//! Admission: before each start of a sandbox, checks its image against the `[images]` sections of
//! its policy and ceilings.
//!
//! The control plane supplies the keys, the findings and the time. The node verifies the signatures
//! itself. If a fact cannot be established, the sandbox does not start.
//!
//! The image of a job is judged by its base. The folder in it is the user's, as a synced one would be.

mod check;

use std::sync::Arc;

use towline_filesync::submitted;
use towline_images::{Digest, derived};
use towline_node_core::{Assignment, Failure};
use towline_policy::{ImageRules, Requirement};
use towline_proto::v1::{self, image_ref::Source};

use crate::crashes;
use crate::error::{chain, permanent, transient};
use crate::image::peers::Peers;
use crate::image::{Images, attestations, scans};
use check::Facts;

/// Period after a failed scan in which admission does not repeat it.
const RESCAN_INTERVAL_MS: u64 = 60_000;

/// The admission of one sandbox.
pub(crate) struct Admission<'a> {
    pub(crate) images: &'a Arc<Images>,
    pub(crate) peers: &'a Peers,
    pub(crate) assignment: &'a Assignment,
    /// The rules of each document that has requirements, with the document's name.
    pub(crate) documents: Vec<(String, ImageRules)>,
    pub(crate) on_progress: &'a (dyn Fn(&str) + Sync),
}

impl Admission<'_> {
    /// Fails unless the image meets every requirement.
    pub(crate) async fn check(self) -> Result<(), Failure> {
        let spec = &self.assignment.spec;
        let mut facts = Facts { user: spec.user.as_ref().map(check::user_of), ..Facts::default() };
        if let Some(Source::Oci(name)) = spec.image.as_ref().and_then(|it| it.source.as_ref()) {
            (self.on_progress)("checking the image against its policy");
            let digest = self.assignment.image_digest.parse::<Digest>();
            let mut digest = digest.map_err(|error| permanent(chain(&error)))?;
            facts.name = Some(name.clone());
            if spec.submitted_folder {
                digest = self.base_of_job(digest).await?;
                facts.name = Some(digest.to_string());
            }
            self.gather(digest, &mut facts).await?;
        }

        let documents = self.documents;
        let decision = crashes::spawn_blocking(move || check::refusal(&documents, &facts));
        let refusal = decision.await.map_err(|error| transient(&error))?;
        refusal.map_or(Ok(()), |reason| Err(permanent(reason)))
    }

    /// Returns the image to which a job's image adds nothing but its folder.
    async fn base_of_job(&self, image: Digest) -> Result<Digest, Failure> {
        let refusal = || permanent("the job's image has more than its base and its folder".into());
        let store = self.images.store.leased();
        let on_progress = |text: String| (self.on_progress)(&text);

        self.peers.fetch(&store, image, on_progress).await?;
        let reading = crashes::spawn_blocking({
            let store = store.clone();
            move || derived::claimed_base(&store, &image)
        });
        let base = reading.await.map_err(|error| transient(&error))?;
        let base = base.map_err(|error| transient(&error))?.ok_or_else(refusal)?;

        self.peers.fetch(&store, base, on_progress).await?;
        let checking = crashes::spawn_blocking(move || {
            derived::adds_only(&store, &image, &base, submitted::DIRECTORY)
        });
        let is_derived = checking.await.map_err(|error| transient(&error))?;
        if is_derived.map_err(|error| transient(&error))? { Ok(base) } else { Err(refusal()) }
    }

    fn requires(&self, requirement: Requirement) -> bool {
        self.documents.iter().any(|(_, rules)| rules.require.contains(&requirement))
    }

    /// Establishes the facts that the requirements need.
    async fn gather(&self, digest: Digest, facts: &mut Facts) -> Result<(), Failure> {
        if self.requires(Requirement::NonRoot) && facts.user.is_none() {
            facts.user = Some(self.image_user(digest).await?);
        }
        let needs_bundles =
            self.requires(Requirement::Signature) || self.requires(Requirement::Sbom);
        if !needs_bundles && !self.requires(Requirement::NoOverdue) {
            return Ok(());
        }

        facts.trust = self.trust(digest).await?;
        if self.needs_scan(&facts.trust) {
            facts.scan_error = self.scan(digest).await?;
            facts.trust = self.trust(digest).await?;
        }

        let index = facts.trust.image.as_ref().and_then(|it| it.attestations.parse().ok());
        if needs_bundles && let Some(index) = index {
            let loaded = attestations::load(self.peers, &self.images.store, digest, index).await;
            facts.bundles = loaded.map_err(|it| Failure { reason: it.message, transient: true })?;
        }
        Ok(())
    }

    async fn image_user(&self, digest: Digest) -> Result<String, Failure> {
        self.peers.fetch(&self.images.store, digest, |text| (self.on_progress)(&text)).await?;
        let images = Arc::clone(self.images);
        let read = crashes::spawn_blocking(move || {
            images.prepare_oci("", &digest.to_string(), 0, &mut |_| {})
        });
        let image = read.await.map_err(|error| transient(&error))??;
        Ok(image.config.user)
    }

    async fn trust(&self, digest: Digest) -> Result<v1::GetImageTrustResponse, Failure> {
        let project = &self.assignment.project;
        let request = v1::GetImageTrustRequest {
            image: digest.to_string(),
            actor: None,
            project: Some(project.clone()),
        };
        self.peers.image_trust(request).await.map_err(|error| Failure {
            reason: format!("the image could not be checked against its policy: {error}"),
            transient: error.may_retry(),
        })
    }

    /// Returns whether a requirement lacks a scan that the current database would provide.
    fn needs_scan(&self, trust: &v1::GetImageTrustResponse) -> bool {
        let (Some(database), Some(image)) = (&trust.database, &trust.image) else { return false };
        let has_just_failed = image.failure.as_ref().is_some_and(|failure| {
            failure.database == database.digest
                && trust.now_ms < failure.failed_ms.saturating_add(RESCAN_INTERVAL_MS)
        });
        if has_just_failed {
            return false;
        }

        // A new scan helps only if the database is fresh, and the image's last scan is stale or lacks
        // something that the clock needs.
        self.documents.iter().any(|(_, rules)| {
            rules.require.contains(&Requirement::NoOverdue)
                && !rules.clock.is_stale(database.built_ms, trust.now_ms)
                && image
                    .scan
                    .as_ref()
                    .is_none_or(|scan| !check::is_conclusive(&rules.clock, scan, trust.now_ms))
        })
    }

    /// Scans the image, unless another sandbox's admission has done so meanwhile. Returns the reason
    /// for a failed scan.
    async fn scan(&self, digest: Digest) -> Result<Option<String>, Failure> {
        (self.on_progress)("scanning the image for vulnerabilities");
        let _turn = self.images.admission_scans.lock().await;

        let trust = self.trust(digest).await?;
        let Some(database) = &trust.database else { return Ok(None) };
        if !self.needs_scan(&trust) {
            return Ok(None);
        }

        let scan =
            scans::scan_and_report(self.images, self.peers, digest, database, self.on_progress);
        Ok(scan.await.err().map(|refused| refused.message))
    }
}
