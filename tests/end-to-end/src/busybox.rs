//! A minimal image with a shell, and process sandboxes of it that start quickly.

use std::collections::BTreeMap;
use std::process::Command;

use serde_json::json;

use crate::Cluster;
use crate::cluster::{BOOT, SHORT};
use crate::oci::{File, layer, layout};

/// The path of the binary in Debian's `busybox-static` package.
const PATH: &str = "/bin/busybox";
/// The paths at which the image has a copy of the binary.
const PROGRAMS: [&str; 5] = ["bin/busybox", "bin/sh", "bin/cat", "bin/nc", "bin/sleep"];

/// The contents of the busybox binary.
#[derive(Debug)]
pub struct Busybox(Vec<u8>);

impl Busybox {
    /// Reads the host's busybox. The error names the missing file.
    pub fn find() -> Result<Self, String> {
        read(PATH).map(Self)
    }

    /// Imports the image into a cluster as `base:1`.
    #[track_caller]
    pub fn import(&self, laptop: &Cluster) {
        self.import_with(laptop, "base:1", &[]).expect("no extra files are read");
    }

    /// Imports an image that also has the host files in `more` and their shared libraries. The
    /// error names a missing file.
    #[track_caller]
    pub fn import_with(&self, laptop: &Cluster, name: &str, more: &[&str]) -> Result<(), String> {
        let mut own = BTreeMap::new();
        for path in more {
            own.insert((*path).to_owned(), read(path)?);
            for library in libraries(path) {
                own.insert(library.clone(), read(&library)?);
            }
        }
        let programs = PROGRAMS.iter().map(|path| File { path, mode: 0o755, content: &self.0 });
        let users = File { path: "etc/passwd", mode: 0o644, content: b"root:x:0:0::/:/bin/sh\n" };
        let own = own.iter().map(|(path, content)| File {
            path: path.trim_start_matches('/'),
            mode: 0o755,
            content,
        });
        let files: Vec<File<'_>> = programs.chain([users]).chain(own).collect();
        let folder = laptop.root().join(format!("layout-{}", name.replace(':', "-")));
        layout(&folder, &[layer(&files)], &json!({ "Env": ["PATH=/bin:/usr/bin"] }));
        let folder = folder.display().to_string();
        laptop.tow(["image", "import", &folder, name]).finish(SHORT).ok();
        Ok(())
    }
}

fn read(path: &str) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|_| format!("{path} is missing: make test installs it"))
}

/// Returns a program's shared libraries, or nothing for any other file.
fn libraries(path: &str) -> Vec<String> {
    let output = Command::new("ldd").arg(path).output().map(|output| output.stdout);
    let output = String::from_utf8_lossy(&output.unwrap_or_default()).into_owned();
    output.split_whitespace().filter(|word| word.starts_with('/')).map(str::to_owned).collect()
}

/// Flags of `tow create` and `tow run` for a small process sandbox of `base:1`.
pub const SMALL: [&str; 12] = [
    "--quiet",
    "--no-sync",
    "--isolation",
    "process",
    "--image",
    "base:1",
    "--cpus",
    "1",
    "--memory",
    "128m",
    "--disk",
    "256m",
];

/// Creates a sandbox with the [`SMALL`] flags. The error is the stderr of `tow`.
pub fn create(laptop: &Cluster, name: &str, more: &[&str]) -> Result<(), String> {
    let named = ["create", "--name", name];
    let done = laptop.tow(named.iter().chain(&SMALL).chain(more)).finish(BOOT);
    if done.code == 0 { Ok(()) } else { Err(done.err()) }
}
