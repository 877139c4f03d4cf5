//! Named disks, which belong to a project and outlive its sandboxes.

use towline_proto::ids::DiskId;
use towline_proto::v1;

use crate::rpc::call_storage;
use crate::session::new_key;
use crate::{Admin, Client, Error, ErrorKind, Result, human, ids};

/// Parses `NAME:PATH`, `NAME:PATH:ro` or `NAME:PATH:clone`. A name that starts with `@` is that of a
/// node directory. The control plane checks the name and the path.
pub fn parse_mount(text: &str) -> Result<v1::DiskMount, String> {
    let (name, path, access) = match text.split(':').collect::<Vec<_>>()[..] {
        [name, path] if !name.is_empty() => (name, path, ""),
        [name, path, access @ ("ro" | "clone")] if !name.is_empty() => (name, path, access),
        _ => {
            return Err("expected `NAME:PATH`, `NAME:PATH:ro` or `NAME:PATH:clone`, such as \
                        `data:/data`"
                .into());
        }
    };
    if !path.starts_with('/') {
        return Err(format!("the path `{}` is not absolute", human::excerpt(path)));
    }
    let path = if path == "/" { path } else { path.strip_suffix('/').unwrap_or(path) };
    Ok(v1::DiskMount {
        name: name.into(),
        path: path.into(),
        clone: access == "clone",
        read_only: access == "ro",
        ..Default::default()
    })
}

/// Formats a mount as [`parse_mount`] reads it.
pub fn format_mount(mount: &v1::DiskMount) -> String {
    let suffix = match mount {
        v1::DiskMount { read_only: true, .. } => ":ro",
        v1::DiskMount { clone: true, .. } => ":clone",
        _ => "",
    };
    human::printable(&format!("{}:{}{suffix}", mount.name, mount.path))
}

/// Returns the names of the disks of which a sandbox is the writer.
pub fn written_by(sandbox: &v1::Sandbox) -> Vec<&str> {
    let mounts = sandbox.spec.iter().flat_map(v1::SandboxSpec::disk_mounts);
    mounts.filter(|mount| !mount.clone).map(|mount| mount.name.as_str()).collect()
}

/// Returns whether a checkpoint has this very mount. A restore leaves a disk alone that was mounted
/// after its checkpoint.
#[doc(hidden)] // internal
pub fn has_mount(checkpoint: &v1::Checkpoint, mount: &v1::DiskMount) -> bool {
    let mut earlier = checkpoint.spec.iter().flat_map(v1::SandboxSpec::disk_mounts);
    earlier.any(|it| it.disk_id == mount.disk_id && it.mounted_revision == mount.mounted_revision)
}

impl Client {
    /// Creates an empty disk in the caller's project. An operator may name another one.
    pub async fn create_disk(
        &self,
        name: &str,
        size_mib: u64,
        project: Option<&str>,
    ) -> Result<v1::Disk> {
        let request = v1::CreateDiskRequest {
            idempotency_key: new_key(),
            name: name.to_owned(),
            size_mib,
            project: project.or(self.project()).unwrap_or_default().to_owned(),
            grows: false,
        };
        call_storage!(self.control_plane(), create_disk, request).await
    }

    /// Creates an empty disk that grows with the directory from which it is filled.
    #[doc(hidden)] // internal
    pub async fn create_growing_disk(&self, name: &str, size_mib: u64) -> Result<v1::Disk> {
        let request = v1::CreateDiskRequest {
            idempotency_key: new_key(),
            name: name.to_owned(),
            size_mib,
            project: self.project().unwrap_or_default().to_owned(),
            grows: true,
        };
        call_storage!(self.control_plane(), create_disk, request).await
    }

    /// Lists the disks of the caller's project. Operators get those of all projects.
    pub async fn list_disks(&self) -> Result<Vec<v1::Disk>> {
        self.admin().list_disks().await
    }

    /// Returns the disk with this id, name or `PROJECT/NAME`, if it exists. Fails if an operator
    /// gives a name that several projects have.
    pub async fn find_disk(&self, id_or_name: &str) -> Result<Option<v1::Disk>> {
        if ids::is_shortened(id_or_name, DiskId::PREFIX) {
            let all = self.list_disks().await?;
            return ids::complete(id_or_name, all, |disk| ids::id_text::<DiskId>(&disk.id));
        }

        let id = id_or_name.parse::<DiskId>().map(DiskId::to_vec);
        let mut matching = self.list_disks().await?.into_iter().filter(|disk| {
            match (&id, id_or_name.split_once('/')) {
                (Ok(id), _) => disk.id == *id,
                (_, Some((project, name))) => disk.project == project && disk.name == name,
                (_, None) => disk.name == id_or_name,
            }
        });

        match (matching.next(), matching.next()) {
            (Some(first), Some(_)) => {
                let v1::Disk { project, name, .. } = first;
                let message = format!(
                    "several projects have a disk `{name}`: add the project, as in `{project}/{name}`"
                );
                Err(Error::new(ErrorKind::InvalidInput, human::printable(&message)))
            }
            (only, _) => Ok(only),
        }
    }

    /// Deletes a disk with its content. Fails while a sandbox mounts it in any way.
    pub async fn delete_disk(&self, disk: &v1::Disk) -> Result<()> {
        let request = v1::DeleteDiskRequest { idempotency_key: new_key(), id: disk.id.clone() };
        call_storage!(self.control_plane(), delete_disk, request).await.map(drop)
    }
}

impl Admin {
    /// Lists the disks of all projects.
    pub async fn list_disks(&self) -> Result<Vec<v1::Disk>> {
        let response =
            call_storage!(self.control_plane(), list_disks, v1::ListDisksRequest {}).await?;
        Ok(self.selection.filter(response.disks, |disk| &disk.project))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_round_trips_and_anything_else_is_refused() {
        for text in ["data:/data", "data:/a:ro", "cache:/var/my cache:clone"] {
            assert_eq!(format_mount(&parse_mount(text).unwrap()), text);
        }
        assert_eq!(parse_mount("data:/data/").unwrap().path, "/data");
        for text in ["", "data", ":/data", "data:", "data:data", "data:/a:rw", "a:/b:clone:ro"] {
            assert!(parse_mount(text).is_err(), "{text}");
        }
    }
}
