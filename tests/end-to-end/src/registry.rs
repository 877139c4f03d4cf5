//! A real registry on loopback (Debian's docker-registry), accessed with skopeo.

use std::fs::OpenOptions;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::cluster::in_path;
use crate::oci;
use crate::run::{Running, wait_for};

/// Name and password of the only user of a registry with authentication.
pub const USER: (&str, &str) = ("alice", "s3cret");
/// The user's htpasswd entry. docker-registry supports only bcrypt.
const HTPASSWD: &str = "alice:$2b$04$iLT2zAvq2PBJxKNKdlCs8eQPTzryHAu6p3YHozNBSqsFLjCjH8v3O\n";
/// Timeout for the registry to start, or for skopeo to copy a small image.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A registry process that is killed on drop. Its data stays in its directory.
#[derive(Debug)]
pub struct Registry {
    child: Option<Child>,
    folder: PathBuf,
    port: u16,
    login: bool,
}

impl Registry {
    /// Starts a registry with its files under `folder`. The error names a missing prerequisite.
    pub fn start(folder: &Path, login: bool) -> Result<Self, String> {
        for tool in ["docker-registry", "skopeo"] {
            if !in_path(tool) {
                return Err(format!("`{tool}` is not installed: make test installs it"));
            }
        }
        std::fs::create_dir_all(folder).map_err(|e| e.to_string())?;
        let listener = TcpListener::bind("127.0.0.1:0").map_err(|e| e.to_string())?;
        let port = listener.local_addr().map_err(|e| e.to_string())?.port();
        drop(listener);
        let mut registry = Self { child: None, folder: folder.to_owned(), port, login };
        registry.restart();
        Ok(registry)
    }

    /// Restarts the registry on the same port after [`Self::stop`].
    pub fn restart(&mut self) {
        let at = self.folder.display();
        let auth = if self.login {
            format!("auth:\n  htpasswd:\n    realm: test\n    path: {at}/htpasswd\n")
        } else {
            String::new()
        };
        let config = format!(
            "version: 0.1\nlog:\n  level: error\nstorage:\n  filesystem:\n    rootdirectory: \
             {at}/store\nhttp:\n  addr: {}\n{auth}",
            self.address()
        );
        std::fs::write(self.folder.join("config.yml"), config).expect("write the configuration");
        std::fs::write(self.folder.join("htpasswd"), HTPASSWD).expect("write htpasswd");
        let log = OpenOptions::new().create(true).append(true).open(self.access_log());
        let child = Command::new("docker-registry")
            .arg("serve")
            .arg(self.folder.join("config.yml"))
            .stdin(Stdio::null())
            .stdout(log.expect("open the access log"))
            .stderr(Stdio::null())
            .spawn()
            .expect("docker-registry starts");
        self.child = Some(child);
        let address = self.address();
        wait_for("docker-registry to listen", TIMEOUT, || TcpStream::connect(&address).ok());
    }

    /// Kills the registry.
    pub fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            drop(child.kill());
            drop(child.wait());
        }
    }

    /// Returns `127.0.0.1:PORT`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Returns the writes in the access log: each upload started, blob mounted, and blob or
    /// manifest stored.
    pub fn writes(&self) -> Vec<String> {
        let log = std::fs::read_to_string(self.access_log()).expect("open the access log");
        log.lines().filter_map(parse_write).collect()
    }

    fn access_log(&self) -> PathBuf {
        self.folder.join("access.log")
    }

    /// Pushes an OCI layout as `NAME:latest`.
    #[track_caller]
    pub fn push(&self, layout: &Path, name: &str) {
        let mut command = Command::new("skopeo");
        command.args(["copy", "--quiet", "--insecure-policy", "--dest-tls-verify=false"]);
        if self.login {
            command.arg("--dest-creds").arg(format!("{}:{}", USER.0, USER.1));
        }
        command.arg(format!("oci:{}", layout.display()));
        command.arg(format!("docker://{}/{name}:latest", self.address()));
        Running::start(&mut command, None).finish(TIMEOUT).ok();
    }

    /// Returns the file that stores a blob.
    pub fn blob(&self, digest: &str) -> PathBuf {
        let hex = digest.strip_prefix("sha256:").expect("a digest");
        let blobs = self.folder.join("store/docker/registry/v2/blobs/sha256");
        blobs.join(&hex[..2]).join(hex).join("data")
    }

    /// Returns the layer digests of `NAME:latest`.
    #[track_caller]
    pub fn layers(&self, name: &str) -> Vec<String> {
        self.layers_of(name, "latest")
    }

    /// Returns the layer digests of `NAME:TAG`.
    #[track_caller]
    pub fn layers_of(&self, name: &str, tag: &str) -> Vec<String> {
        let manifest = self.manifest(name, tag);
        let layers = manifest["layers"].as_array().expect("the manifest lists layers");
        layers.iter().map(|layer| layer["digest"].as_str().expect("a digest").to_owned()).collect()
    }

    /// Returns an image's manifest, fetched with skopeo.
    #[track_caller]
    pub fn manifest(&self, name: &str, tag: &str) -> serde_json::Value {
        let mut command = Command::new("skopeo");
        command.args(["inspect", "--raw", "--tls-verify=false"]);
        if self.login {
            command.arg("--creds").arg(format!("{}:{}", USER.0, USER.1));
        }
        command.arg(format!("docker://{}/{name}:{tag}", self.address()));
        let raw = Running::start(&mut command, None).finish(TIMEOUT).ok();
        serde_json::from_slice(&raw.stdout).expect("a manifest")
    }

    /// Pulls an image into `folder` with skopeo, which verifies all of it. Returns the manifest
    /// digest.
    #[track_caller]
    pub fn pull(&self, name: &str, tag: &str, folder: &Path) -> String {
        let mut command = Command::new("skopeo");
        command.args(["copy", "--quiet", "--insecure-policy", "--src-tls-verify=false"]);
        command.arg("--preserve-digests");
        if self.login {
            command.arg("--src-creds").arg(format!("{}:{}", USER.0, USER.1));
        }
        command.arg(format!("docker://{}/{name}:{tag}", self.address()));
        command.arg(format!("dir:{}", folder.display()));
        Running::start(&mut command, None).finish(TIMEOUT).ok();
        oci::digest(&std::fs::read(folder.join("manifest.json")).expect("a manifest"))
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Describes the write that a line of the access log records, if it records one.
fn parse_write(line: &str) -> Option<String> {
    // ADDRESS - - [TIME] "METHOD PATH VERSION" STATUS …
    let mut parts = line.split('"').skip(1);
    let request = parts.next()?;
    let status = parts.next()?.split_whitespace().next()?;
    let [method, path, _] = request.split(' ').collect::<Vec<_>>().try_into().ok()?;

    let digest = path.split_once("digest=").map(|(_, digest)| digest.replace("%3A", ":"));
    match (method, status) {
        ("POST", "202") => Some("begun".to_owned()),
        ("POST", "201") => Some("mounted".to_owned()),
        ("PUT", "201") if path.contains("/blobs/uploads/") => digest,
        ("PUT", "201") => Some(path.to_owned()),
        _ => None,
    }
}
