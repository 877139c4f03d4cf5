//! `cargo build` of regex-syntax in a `process` sandbox of the local image, against the same build
//! without Towline. Both use this machine's toolchain.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;

use super::rounds::{Rounds, Sample};
use super::site::{self, PROCESS, Site};
use crate::folders;

const NAME: &str = "cargo";
const CRATE: &str = "regex-syntax";
const BUILD: [&str; 3] = ["cargo", "build", "--offline"];
/// The time in which a node packs the files that its first sandbox has read into a hot layer.
const HOT_LAYER_TIME: Duration = Duration::from_secs(40);

/// The crate is a dependency outside the workspace. Cargo would otherwise look for its optional
/// dependencies in a registry.
const MANIFEST: &str = r#"
[package]
name = "app"
version = "1.0.0"
edition = "2021"
[lib]
path = "lib.rs"
[dependencies]
regex-syntax.path = "regex-syntax"
[workspace]
exclude = ["regex-syntax"]
"#;

struct Cargo {
    site: Site,
    sources: PathBuf,
}

pub(super) fn prepare(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    let mut cluster = Site::prepare(bin_dir)?;
    for variable in ["HOME", "PATH", "CARGO_HOME", "RUSTUP_HOME"] {
        if let Ok(value) = std::env::var(variable) {
            cluster.set(variable, &value);
        }
    }
    let bench = Cargo { site: Site::start(cluster)?, sources: find_sources()? };

    // The first build of each side is not counted. One fills the page cache, and the other shows the
    // node which files belong into the hot layer.
    bench.build_locally("first-local")?;
    bench.build_in_sandbox("first")?;
    std::thread::sleep(HOT_LAYER_TIME);
    Ok(Box::new(bench))
}

/// Returns the folder in which cargo has unpacked the crate, which Towline itself depends on.
fn find_sources() -> anyhow::Result<PathBuf> {
    let mut versions = Vec::new();
    for registry in fs::read_dir(folders::unpacked_crates()?)? {
        for entry in fs::read_dir(registry?.path())? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(&format!("{CRATE}-0.8.")) {
                versions.push(entry.path());
            }
        }
    }
    versions.into_iter().max().with_context(|| format!("cargo has not unpacked {CRATE} 0.8"))
}

impl Rounds for Cargo {
    fn play(&mut self, round: usize) -> anyhow::Result<Vec<Sample>> {
        let ours = self.build_in_sandbox(&format!("ours-{round}"))?;
        let local = self.build_locally(&format!("local-{round}"))?;
        Ok(vec![
            Sample::times("cargo/new", ours[0], local[0]),
            Sample::times("cargo/edit", ours[1], local[1]),
        ])
    }
}

impl Cargo {
    fn build_locally(&self, name: &str) -> anyhow::Result<[Duration; 2]> {
        let folder = self.create_project(name)?;
        let mut build = self.site.client().command(BUILD[0], &folder);
        time_builds(build.args(&BUILD[1..]), &folder)
    }

    fn build_in_sandbox(&self, name: &str) -> anyhow::Result<[Duration; 2]> {
        let folder = self.create_project(name)?;
        let cpus = format!("--cpus={}", std::thread::available_parallelism()?);
        let run = ["run", "--name", NAME, "--image=local", PROCESS, &cpus, "--memory=4g", "--"];

        let mut build = self.site.client().tow_command(&folder, run);
        let times = time_builds(build.args(BUILD), &folder)?;
        self.site.discard(NAME)?;
        Ok(times)
    }

    fn create_project(&self, name: &str) -> anyhow::Result<PathBuf> {
        let folder = self.site.folder(name)?;
        site::timed(Command::new("cp").arg("-a").arg(&self.sources).arg(folder.join(CRATE)))?;
        fs::write(folder.join("Cargo.toml"), MANIFEST)?;
        fs::write(folder.join("lib.rs"), "")?;
        fs::write(folder.join(".towignore"), "target\n")?;
        Ok(folder)
    }
}

/// Times a whole build, and one after an edit.
fn time_builds(build: &mut Command, folder: &Path) -> anyhow::Result<[Duration; 2]> {
    site::settle();
    let whole = site::timed(build)?;

    site::settle();
    let mut source =
        fs::File::options().append(true).open(folder.join(CRATE).join("src/lib.rs"))?;
    source.write_all(b"/// A new item.\npub const EDIT: u8 = 0;\n")?;
    drop(source);
    Ok([whole, site::timed(build)?])
}
