//! Downloads one fixed build of Debian's cloud kernel from a mirror, for hosts without Debian's apt.
//! Its digest is part of this program, so neither the mirror nor a proxy has to be trusted.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use towline_images::registry::download_pinned;

use super::KernelError;
use super::error::failed;

/// Environment variable with the URL of a Debian mirror, which replaces the default ones.
const MIRROR_VARIABLE: &str = "TOWLINE_DEBIAN_MIRROR";
/// A release moves from the first to the second when its support ends.
const MIRRORS: [&str; 2] = ["https://deb.debian.org/debian", "https://archive.debian.org/debian"];

/// A package in Debian's archive.
#[derive(Debug, Clone)]
pub(super) struct PinnedPackage {
    /// The base URLs to try, in order.
    pub(super) mirrors: Vec<String>,
    pub(super) path: String,
    pub(super) size: u64,
    pub(super) digest: String,
}

impl PinnedPackage {
    /// Returns the kernel of Debian 12 with which this release was tested.
    pub(super) fn cloud_kernel() -> Self {
        let configured = std::env::var(MIRROR_VARIABLE).ok().filter(|url| !url.is_empty());
        Self {
            mirrors: configured.map_or_else(|| MIRRORS.map(String::from).into(), |url| vec![url]),
            path: "pool/main/l/linux-signed-amd64/linux-image-6.1.0-50-cloud-amd64_6.1.176-1_amd64.deb"
                .to_owned(),
            size: 26_484_304,
            digest: "sha256:efe19f605b6f54a8352e68d85a629abb2d30b72a085faef603a9152590baa791"
                .to_owned(),
        }
    }

    fn file_name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }

    /// Returns the package's name, without its version.
    pub(super) fn name(&self) -> &str {
        self.file_name().split('_').next().unwrap_or_default()
    }

    /// Downloads the package into `work` from the first mirror that has it, and returns its path.
    pub(super) fn download(
        &self,
        work: &Path,
        progress: &dyn Fn(&str),
    ) -> Result<PathBuf, KernelError> {
        let mut problems = Vec::new();
        for mirror in &self.mirrors {
            let url = format!("{}/{}", mirror.trim_end_matches('/'), self.path);
            match self.fetch(&url, progress) {
                Ok(bytes) => {
                    let path = work.join(self.file_name());
                    fs::write(&path, bytes).map_err(failed("write", &path))?;
                    return Ok(path);
                }
                Err(error) => problems.push(format!("{error:#}")),
            }
        }

        let problem = format!(
            "it could not be downloaded ({}); set HTTPS_PROXY, or name a Debian mirror in \
             {MIRROR_VARIABLE}",
            problems.join("; ")
        );
        Err(KernelError::Package { package: self.name().to_owned(), problem })
    }

    /// Downloads on another thread, because this one may belong to a runtime.
    fn fetch(&self, url: &str, progress: &dyn Fn(&str)) -> anyhow::Result<Vec<u8>> {
        let (report, reports) = mpsc::channel();
        std::thread::scope(|scope| {
            let downloading = scope.spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                let on_progress = move |bytes: u64| {
                    let _ = report.send(bytes >> 20);
                };
                let download = download_pinned(url, self.size, self.digest.parse()?, on_progress);
                anyhow::Ok(runtime.block_on(download)?)
            });

            let mut last_mib = None;
            for mib in reports {
                if last_mib.replace(mib) != Some(mib) {
                    let total = self.size >> 20;
                    progress(&format!("downloading the guest kernel: {mib} of {total} MiB"));
                }
            }

            downloading.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }
}
