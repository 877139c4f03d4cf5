//! The engines' configuration files.

use std::fs;
use std::io;

use serde_json::{Map, Value, json};

use super::runtime::WRAPPERS;
use super::{FOLDER, SOCKET, in_folder, make_folder};
use crate::credentials::RootFiles;
use crate::root;

/// The image's configuration of dockerd.
const DAEMON_JSON: &str = "/etc/docker/daemon.json";
/// Settings that describe the machine for which the image's file was written.
const DROPPED: [&str; 8] = [
    "cgroup-parent",
    "containerd",
    "dns",
    "exec-opts",
    "graph",
    "log-driver",
    "log-opts",
    "storage-opts",
];
/// A drop-in applies under `sudo` too, unlike a variable, and keeps the image's other settings.
const PODMAN_DROP_IN: &str = "/etc/containers/containers.conf.d/towline.conf";

/// Writes dockerd's configuration and returns its path in the sandbox. If the image's file is
/// malformed, returns that, so that dockerd explains the mistake. Blocks.
pub(super) fn write_for_dockerd(files: &RootFiles) -> io::Result<String> {
    let Some(merged) = for_dockerd(&files.read(DAEMON_JSON)?) else {
        return Ok(DAEMON_JSON.into());
    };
    let root = files.root().ok_or(io::ErrorKind::NotFound)?;
    root::replace_file(root, FOLDER.as_bytes(), "daemon.json", merged.to_string().as_bytes())?;
    Ok(format!("{FOLDER}/daemon.json"))
}

/// Merges the sandbox's settings over the image's. They cannot be flags, because dockerd refuses a
/// flag that its file also sets.
fn for_dockerd(image: &[u8]) -> Option<Value> {
    let image = image.strip_prefix("\u{feff}".as_bytes()).unwrap_or(image).trim_ascii();
    let mut settings: Map<String, Value> =
        if image.is_empty() { Map::new() } else { serde_json::from_slice(image).ok()? };
    settings.retain(|key, _| !DROPPED.contains(&key.as_str()));

    let features = settings.entry("features").or_insert_with(|| json!({})).as_object_mut()?;
    features.entry("cdi").or_insert(true.into());
    if features.get("containerd-snapshotter") == Some(&Value::Bool(true)) {
        settings.remove("storage-driver");
    } else {
        settings.insert("storage-driver".into(), "overlay2".into());
    }

    for (key, value) in [
        ("data-root", json!("/var/lib/docker")),
        ("exec-root", json!("/run/docker")),
        ("group", json!("0")),
        ("hosts", json!([format!("unix://{SOCKET}")])),
        ("pidfile", json!("/run/docker/docker.pid")),
    ] {
        settings.insert(key.into(), value);
    }
    Some(settings.into())
}

/// Mounts a drop-in for Podman and Buildah, and returns its path. `wrapped` are the OCI runtimes
/// that have a wrapper.
pub(super) fn install_for_podman(wrapped: &[&str]) -> io::Result<&'static str> {
    let (folder, name) = PODMAN_DROP_IN.rsplit_once('/').unwrap_or_default();
    let target = root::target_file(&make_folder(folder)?, name)?;
    in_folder(FOLDER, |own| {
        fs::write(own.join(name), for_podman(wrapped))?;
        root::bind(&own.join(name), &target)
    })?;
    Ok(PODMAN_DROP_IN)
}

/// Returns the settings for a machine without systemd.
fn for_podman(wrapped: &[&str]) -> String {
    let runtimes = wrapped.iter().map(|name| format!("{name} = [\"{WRAPPERS}/{name}\"]\n"));
    format!(
        "[containers]\nlog_driver = \"k8s-file\"\n\
         [engine]\ncgroup_manager = \"cgroupfs\"\nevents_logger = \"file\"\n\
         [engine.runtimes]\n{}",
        runtimes.collect::<String>()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_images_settings_stay_unless_they_describe_its_machine() {
        let image = r#"{"registry-mirrors": ["https://mirror.example"], "data-root": "/big",
            "exec-opts": ["native.cgroupdriver=systemd"], "storage-driver": "zfs",
            "features": {"buildkit": true}}"#;
        let merged = for_dockerd(format!("\u{feff}{image}\r\n").as_bytes()).unwrap();
        assert_eq!(merged["registry-mirrors"], json!(["https://mirror.example"]));
        assert_eq!(merged["features"], json!({"buildkit": true, "cdi": true}));
        assert_eq!(merged["data-root"], "/var/lib/docker");
        assert_eq!(merged["storage-driver"], "overlay2");
        assert_eq!(merged.get("exec-opts"), None);
    }

    #[test]
    fn the_containerd_image_store_gets_no_storage_driver() {
        let merged = for_dockerd(br#"{"features": {"containerd-snapshotter": true}}"#).unwrap();
        assert_eq!(merged.get("storage-driver"), None);
    }

    #[test]
    fn an_empty_file_is_valid_and_a_malformed_one_is_left_to_dockerd() {
        assert_eq!(for_dockerd(b" \n"), for_dockerd(b"{}"));
        for malformed in ["{", "[]", r#"{"features": 1}"#] {
            assert_eq!(for_dockerd(malformed.as_bytes()), None);
        }
    }
}
