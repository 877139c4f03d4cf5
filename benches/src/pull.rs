//! A pull from a registry and the image's first run, compared with `skopeo copy` and `mksquashfs`
//! of the same layers.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::json;
use towline_end_to_end::Cluster;
use towline_end_to_end::cluster::BOOT;
use towline_end_to_end::oci::{File, layer, layout};
use towline_end_to_end::registry::Registry;

use crate::stats::{median, ms, ratio};
use crate::{Row, cold, warm};

const NAME: &str = "large";
const GOAL: f64 = 1.0;
/// Number of layers, and the uncompressed size of each.
const LAYERS: usize = 5;
const LAYER_BYTES: usize = 192 << 20;
const FILE_BYTES: usize = 64 << 10;

/// Measures both alternately. Each run has its own cluster, so that nothing is cached.
pub(crate) fn measure(bin_dir: &Path, runs: usize) -> anyhow::Result<Vec<Row>> {
    let scratch = tempfile::tempdir()?;
    let registry = Registry::start(&scratch.path().join("registry"), false);
    let registry = registry.map_err(anyhow::Error::msg)?;
    let folder = scratch.path().join(NAME);
    make(&folder)?;
    registry.push(&folder, NAME);
    let reference = format!("{}/{NAME}", registry.address());
    let bytes: u64 = registry.layers(NAME).iter().map(|digest| size(&registry.blob(digest))).sum();

    let [mut ours, mut pulls, mut baselines] = [const { Vec::new() }; 3];
    for _ in 0..runs {
        let cluster = Cluster::prepare_in(bin_dir).map_err(anyhow::Error::msg)?.with_own_images();
        cluster.tow(["up", "--detach"]).finish(BOOT).ok();
        cold::import(&cluster)?;
        warm::wait_for_template(&cluster, "bench:1", &[])?;

        rustix::fs::sync();
        baselines.push(peer(cluster.root(), &reference)?);

        let start = Instant::now();
        cluster.tow(["image", "pull", &reference]).finish(BOOT).ok();
        pulls.push(start.elapsed());
        let first = ["run", "--rm", "--no-sync", "--image", &reference, "--", "true"];
        cluster.tow(first).finish(BOOT).ok();
        ours.push(start.elapsed());
    }

    let ours = median(&ours);
    let pull = median(&pulls);
    let peer = median(&baselines);
    let share = ratio(ours, peer);
    Ok(vec![Row {
        label: "pull of a 1 GB image from a registry on loopback, and its first run",
        goal: "≤ 1.0 × `skopeo copy` and mksquashfs (lz4) of the same layers",
        measured: format!(
            "{share:.2} × ({} against {}, {runs} runs; {} MB compressed; the pull alone {})",
            ms(ours),
            ms(peer),
            bytes / 1_000_000,
            ms(pull)
        ),
        met: share <= GOAL,
    }])
}

fn size(path: &Path) -> u64 {
    path.metadata().map_or(0, |meta| meta.len())
}

/// Writes an image with files that compress to about half.
fn make(folder: &Path) -> anyhow::Result<()> {
    let busybox = std::fs::read("/bin/busybox").context("busybox-static is required")?;
    let mut noise = Noise::new(0);
    let mut layers = vec![layer(&[
        File { path: "bin/true", mode: 0o755, content: &busybox },
        File { path: "bin/sh", mode: 0o755, content: &busybox },
    ])];

    for number in 0..LAYERS {
        let content = noise.bytes(LAYER_BYTES);
        // With equal sizes, mksquashfs would spend its time on the search for duplicates.
        let mut rest = &content[..];
        let sizes = (1..).map(|file| file * 7919 % (2 * FILE_BYTES));
        let contents: Vec<_> = sizes.map_while(|size| rest.split_off(..size)).collect();
        let paths: Vec<_> =
            (0..contents.len()).map(|file| format!("data/{number}/{file}")).collect();
        let files: Vec<_> = paths
            .iter()
            .zip(contents)
            .map(|(path, content)| File { path, mode: 0o644, content })
            .collect();
        layers.push(layer(&files));
    }

    layout(folder, &layers, &json!({"Env": ["PATH=/bin"]}));
    Ok(())
}

/// Xorshift generator of data that compresses to about half.
pub(crate) struct Noise(u64);

impl Noise {
    pub(crate) fn new(seed: usize) -> Self {
        Self(0x9e37_79b9_7f4a_7c15_u64 ^ ((seed as u64) << 32))
    }

    pub(crate) fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut content = Vec::with_capacity(len);
        while content.len() < len {
            self.0 ^= self.0 << 13;
            self.0 ^= self.0 >> 7;
            self.0 ^= self.0 << 17;
            content.extend_from_slice(&self.0.to_le_bytes());
            content.extend_from_slice(b"the same");
        }
        content
    }
}

/// Times `skopeo copy` to a directory, then `mksquashfs` of each layer with Towline's options.
fn peer(root: &Path, reference: &str) -> anyhow::Result<Duration> {
    let folder = tempfile::tempdir_in(root)?;
    let copied = folder.path().join("image");

    let start = Instant::now();
    let mut skopeo = Command::new("skopeo");
    skopeo.args(["copy", "--quiet", "--insecure-policy", "--src-tls-verify=false"]);
    skopeo.arg(format!("docker://{reference}")).arg(format!("dir:{}", copied.display()));
    run(&mut skopeo)?;

    let manifest: serde_json::Value =
        serde_json::from_slice(&std::fs::read(copied.join("manifest.json"))?)?;
    for (number, layer) in manifest["layers"].as_array().context("layers")?.iter().enumerate() {
        let digest = layer["digest"].as_str().context("a layer has no digest")?;
        let file = std::fs::File::open(copied.join(digest.trim_start_matches("sha256:")))?;
        let mut unpack = Command::new("gzip");
        unpack.arg("-dc").stdin(file).stdout(Stdio::piped());
        let mut unpack = unpack.spawn().context("gzip")?;
        let tar = unpack.stdout.take().context("missing pipe")?;
        let mut imager = Command::new("mksquashfs");
        imager.arg("-").arg(folder.path().join(format!("{number}.squashfs")));
        imager.args(["-tar", "-quiet", "-no-progress", "-comp", "lz4", "-b", "131072"]);
        run(imager.stdin(tar))?;
        anyhow::ensure!(unpack.wait()?.success(), "gzip failed");
    }
    Ok(start.elapsed())
}

pub(crate) fn run(command: &mut Command) -> anyhow::Result<()> {
    let status = command.stdout(Stdio::null()).status();
    let status = status.with_context(|| format!("{command:?}"))?;
    anyhow::ensure!(status.success(), "{command:?}: {status}");
    Ok(())
}
