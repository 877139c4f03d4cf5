//! Looks into an image's archive or layout before it is uploaded.

use std::collections::HashMap;
use std::fs::File;
use std::io::{Read, Seek as _, SeekFrom};
use std::path::{Component, Path, PathBuf};

use towline_images::limits::{BLOBS_MAX, DOCUMENT_MAX};

use crate::error::{Failure, Result};

/// Fails if a layout or an uncompressed archive has only images that no node can run. A node checks
/// the other sources, once it has received them.
pub fn check_platform(path: &Path) -> Result<()> {
    let checked = if path.is_dir() {
        towline_images::check_platform(&mut |name| document(open(&path.join(plain(name)?))?))
    } else {
        let Some(mut file) = open(path) else { return Ok(()) };
        let Some(entries) = entries(&file) else { return Ok(()) };
        towline_images::check_platform(&mut |name| {
            let (position, size) = *entries.get(&plain(name)?)?;
            file.seek(SeekFrom::Start(position)).ok()?;
            document((&file).take(size))
        })
    };
    checked.map_err(Failure::other)
}

/// Opens a regular file. Reading a pipe would take data from the upload.
fn open(path: &Path) -> Option<File> {
    if path.is_file() { File::open(path).ok() } else { None }
}

fn document(content: impl Read) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    content.take(DOCUMENT_MAX).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

/// Returns a relative path without `.`, or `None` for one that could leave its directory.
fn plain(path: impl AsRef<Path>) -> Option<PathBuf> {
    let parts = path.as_ref().components().filter(|part| *part != Component::CurDir);
    parts.map(|part| matches!(part, Component::Normal(_)).then_some(part)).collect()
}

/// Returns the position and size of each file in a tar archive, without reading their content.
fn entries(file: &File) -> Option<HashMap<PathBuf, (u64, u64)>> {
    let mut archive = tar::Archive::new(file);
    let all = archive.entries_with_seek().ok()?.take(BLOBS_MAX);
    all.map(|entry| {
        let entry = entry.ok()?;
        Some((plain(entry.path().ok()?)?, (entry.raw_file_position(), entry.size())))
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use towline_images::Digest;
    use towline_images::fixture::{Layer, Layout};

    use super::*;

    type Files = Vec<(String, Vec<u8>)>;

    fn layout(platform: &str) -> (Files, Digest) {
        let mut layout = Layout::new(vec![Layer::new().file("a", 0o644, b"a").finish()]);
        layout.platform = platform.into();
        layout.files()
    }

    /// Returns what Docker saves without containerd's store: the platform is only in the config.
    fn legacy(architecture: &str) -> Files {
        let rootfs = json!({"type": "layers", "diff_ids": []});
        let config = json!({"os": "linux", "architecture": architecture, "rootfs": rootfs});
        let manifest = json!([{"Config": "c.json", "Layers": []}]);
        [("c.json", config), ("manifest.json", manifest)]
            .map(|(name, content)| (name.into(), content.to_string().into()))
            .into()
    }

    /// Returns a layout that lists amd64 and arm64, and has the blobs of those in `pulled`.
    fn listing_both(pulled: &[&str]) -> Files {
        let mut files = Files::new();
        let mut listed = Vec::new();
        for architecture in ["amd64", "arm64"] {
            let (own, digest) = layout(&format!("linux/{architecture}"));
            listed.push(json!({
                "mediaType": "application/vnd.oci.image.manifest.v1+json",
                "digest": digest.to_string(),
                "size": 1,
                "platform": {"os": "linux", "architecture": architecture},
            }));
            let blobs = own.into_iter().filter(|(name, _)| name.starts_with("blobs/"));
            files.extend(blobs.filter(|_| pulled.contains(&architecture)));
        }
        let index = json!({"schemaVersion": 2, "manifests": listed});
        files.push(("index.json".into(), index.to_string().into()));
        files
    }

    /// Checks the files as a directory and as an archive, and returns the refusal of both.
    fn refusal(files: &Files) -> Option<String> {
        let scratch = tempfile::tempdir().unwrap();
        let directory = scratch.path().join("layout");
        for (name, content) in files {
            let path = directory.join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        let archive = scratch.path().join("image.tar");
        let mut builder = tar::Builder::new(File::create(&archive).unwrap());
        builder.append_dir_all(".", &directory).unwrap();
        builder.finish().unwrap();
        let [first, second] = [directory, archive]
            .map(|path| check_platform(&path).err().map(|error| error.to_string()));
        assert_eq!(first, second);
        first
    }

    #[test]
    fn only_an_archive_without_an_image_for_nodes_is_refused() {
        for files in [layout("linux/arm64").0, legacy("arm64"), listing_both(&["arm64"])] {
            let refusal = refusal(&files).unwrap();
            assert!(refusal.starts_with("the image is for linux/arm64,"), "{refusal}");
            assert!(refusal.contains("`--platform linux/amd64`"), "{refusal}");
        }
        let both = listing_both(&["amd64", "arm64"]);
        for files in [layout("linux/amd64").0, legacy("amd64"), listing_both(&["amd64"]), both] {
            assert_eq!(refusal(&files), None);
        }
    }

    #[test]
    fn other_flaws_are_left_to_the_node() {
        let outside = br#"[{"Config": "../layout/c.json"}]"#.to_vec();
        let escaping = [legacy("arm64"), vec![("manifest.json".into(), outside)]].concat();
        for files in [listing_both(&[]), vec![("index.json".into(), b"{".to_vec())], escaping] {
            assert_eq!(refusal(&files), None);
        }
    }
}
