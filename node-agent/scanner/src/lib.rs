//! Runs Syft and Grype, confined and without a network.
//!
//! Syft lists an image's packages, and Grype matches that catalogue against a database. Both parse
//! hostile input, so each run sees only its own files, cannot open a socket, and has limits on time,
//! memory and output. Catalogues and unpacked databases are cached, so a rescan runs only Grype.

mod cache;
mod catalog;
mod confine;
mod database;
mod error;
mod job;
#[doc(hidden)] // internal
pub mod listing;
mod matches;
mod origin;
mod programs;
mod trial;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, mpsc};
use towline_images::{Digest, Store};
use towline_proto::v1;

use cache::Cache;
pub use catalog::Sbom;
pub use error::ScanError;
use job::Job;
use programs::Programs;
pub use programs::{Installed, Program};

/// Default time limit for one run of a program.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of concurrent jobs.
const JOBS_MAX: usize = 2;

/// The settings of a scanner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The path of Syft, in any version. `None`: search for the pinned version.
    pub syft: Option<PathBuf>,
    /// The path of Grype, likewise.
    pub grype: Option<PathBuf>,
    /// The time limit for one run of a program.
    pub timeout: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self { syft: None, grype: None, timeout: DEFAULT_TIMEOUT }
    }
}

/// The result of a scan.
#[derive(Debug, Clone, PartialEq)]
pub struct Report {
    /// The matches, most severe first.
    pub matches: Vec<v1::ScanMatch>,
    /// The description of the scan.
    pub scanned: v1::Scanned,
}

/// A receiver of the stages of a job.
pub type OnStage<'a> = &'a (dyn Fn(&str) + Sync);

/// Creates SBOMs and scans images. Dropping a method's future kills its program.
#[derive(Debug)]
pub struct Scanner {
    shared: Arc<Shared>,
    jobs: Arc<Semaphore>,
}

#[derive(Debug)]
struct Shared {
    programs: Programs,
    cache: Cache,
    timeout: Duration,
}

/// Cancels a job when it is dropped.
struct CancelGuard(Arc<AtomicBool>);

impl Drop for CancelGuard {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Scanner {
    /// Creates a scanner that is the only user of the directory `state`, and removes the temporary
    /// files of its predecessor. It searches for programs in the node's `cache_dir` and on the `PATH`.
    pub fn new(settings: &Settings, state: PathBuf, cache_dir: &Path) -> Self {
        let shared = Shared {
            programs: Programs::new(settings, cache_dir),
            cache: Cache::new(state),
            timeout: settings.timeout,
        };
        Self { shared: Arc::new(shared), jobs: Arc::new(Semaphore::new(JOBS_MAX)) }
    }

    /// Finds a program and checks its version.
    pub async fn find(&self, program: Program) -> Result<Installed, ScanError> {
        self.spawn(&|_| {}, move |job| job.find(program)).await
    }

    /// Returns the SBOM of a stored image, in which the image is called `name`.
    pub async fn sbom(
        &self,
        store: &Store,
        image: Digest,
        name: &str,
        on_stage: OnStage<'_>,
    ) -> Result<Sbom, ScanError> {
        let store = store.clone();
        let name = name.to_owned();
        self.run(on_stage, move |job| catalog::sbom(job, &store, &image, &name)).await
    }

    /// Stores a Grype database as an artifact, if Grype accepts it. The input is an archive or a
    /// `vulnerability.db`.
    pub async fn import_database(
        &self,
        store: &Store,
        input: impl std::io::Read + Send + 'static,
        on_stage: OnStage<'_>,
    ) -> Result<v1::ScanDatabase, ScanError> {
        let store = store.clone();
        self.run(on_stage, move |job| database::import(job, &store, input)).await
    }

    /// Fails unless a stored database has advisories, and Grype can read a sample of them.
    #[doc(hidden)] // internal
    pub async fn try_database(
        &self,
        store: &Store,
        database: &v1::ScanDatabase,
    ) -> Result<(), ScanError> {
        let store = store.clone();
        let database = database.clone();
        self.run(&|_| {}, move |job| trial::run(job, &store, &database)).await
    }

    /// Matches the packages of an image against a database. Both must be in the store.
    pub async fn scan(
        &self,
        store: &Store,
        image: Digest,
        database: &v1::ScanDatabase,
        on_stage: OnStage<'_>,
    ) -> Result<Report, ScanError> {
        let store = store.clone();
        let database = database.clone();
        self.run(on_stage, move |job| {
            job.cache().sweep_catalogs(&store);
            matches::scan(job, &store, &image, database)
        })
        .await
    }

    /// Runs `work` once fewer than [`JOBS_MAX`] jobs are running.
    async fn run<T: Send + 'static>(
        &self,
        on_stage: OnStage<'_>,
        work: impl FnOnce(&Job<'_>) -> Result<T, ScanError> + Send + 'static,
    ) -> Result<T, ScanError> {
        if self.jobs.available_permits() == 0 {
            on_stage("waiting for other scans");
        }
        let permit = Arc::clone(&self.jobs).acquire_owned().await;
        let permit = permit.map_err(|_| ScanError::Cancelled)?;

        // The job owns the permit, so that it counts until it has ended, even if its caller leaves.
        self.spawn(on_stage, move |job| {
            let _permit = permit;
            work(job)
        })
        .await
    }

    /// Runs `work` on a blocking thread, which outlives every program that it starts.
    async fn spawn<T: Send + 'static>(
        &self,
        on_stage: OnStage<'_>,
        work: impl FnOnce(&Job<'_>) -> Result<T, ScanError> + Send + 'static,
    ) -> Result<T, ScanError> {
        let guard = CancelGuard(Arc::default());
        let shared = Arc::clone(&self.shared);
        let cancelled = Arc::clone(&guard.0);

        // A job has only a few stages.
        let (stages, mut reported) = mpsc::unbounded_channel();
        let working = tokio::task::spawn_blocking(move || {
            let job = Job::new(&shared, &cancelled, stages)?;
            work(&job)
        });

        while let Some(stage) = reported.recv().await {
            on_stage(stage);
        }
        working.await.map_err(|error| ScanError::io("finish the scan")(error.into()))?
    }
}
