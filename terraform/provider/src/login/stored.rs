//! The files of a login, and the list of the resources that are managed with it.
//!
//! Terraform does not tell a provider whether `destroy` covers everything. The list does: it has a
//! file for each resource that any configuration on this machine has used the identity for.

use std::path::{Path, PathBuf};
use std::{fs, io};

use sha2::{Digest as _, Sha256};
use towline_rpc::identity::hex;
use towline_sdk::{Client, config};

use crate::protocol::msgpack::decode_json;
use crate::value::Value;

/// The file with the cluster and the user. A login has it if it has listed all of its resources.
const IDENTITY_FILE: &str = "identity";

/// A login that the provider has made with a token.
pub(crate) struct Login {
    dir: PathBuf,
    identity: String,
    /// Whether the token is the operator secret, with which the provider can log in again.
    pub(crate) is_repeatable: bool,
}

impl Login {
    pub(super) fn new(dir: &Path, client: &Client, is_repeatable: bool) -> Self {
        let identity = format!("{}\n{}", client.session().context().cluster_id, client.user());
        Self { dir: dir.to_owned(), identity, is_repeatable }
    }

    pub(super) fn begin_list(&self) -> io::Result<()> {
        config::write_private(&self.dir.join(IDENTITY_FILE), self.identity.as_bytes())
    }

    /// Returns false for the login of a release that kept no list, and after a failed write.
    pub(crate) fn has_complete_list(&self) -> bool {
        self.dir.join(IDENTITY_FILE).exists()
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    fn list(&self) -> PathBuf {
        self.dir.with_file_name(format!("{}.resources", file_name(&[&self.identity])))
    }

    /// Returns the path of a resource's file in the list.
    fn entry_path(&self, kind: &str, state: &Value) -> PathBuf {
        self.list().join(file_name(&[kind, state.text("id")]))
    }

    /// Records that a resource's state has changed from `before` to `after`. Either may be null.
    pub(crate) fn track(&self, kind: &str, before: &Value, after: &Value) {
        if after.is_null() {
            let _ = fs::remove_file(self.entry_path(kind, before));
            return;
        }
        let path = self.entry_path(kind, after);
        if path.exists() {
            return;
        }

        let [id, name, project] = ["id", "name", "project"]
            .map(|key| if after.has(key) { Some(after.text(key)) } else { None });
        let entry = serde_json::json!({ "type": kind, "id": id, "name": name, "project": project });
        let written = config::ensure_private_dir(&self.list())
            .and_then(|()| fs::write(path, entry.to_string()));
        // The list now lacks a resource, so it must no longer count as complete.
        if written.is_err() {
            let _ = fs::remove_file(self.dir.join(IDENTITY_FILE));
        }
    }

    /// Iterates over the listed resources. Each has `type`, and the attributes that identify it.
    pub(crate) fn resources(&self) -> impl Iterator<Item = Value> {
        let entries = fs::read_dir(self.list()).into_iter().flatten().flatten();
        entries.filter_map(|entry| decode_json(&fs::read(entry.path()).ok()?).ok())
    }

    /// Deletes the key and the list. For a removed user, it also deletes the keys that were stored
    /// for other endpoints or tokens.
    pub(crate) async fn delete(&self, is_user_removed: bool) -> io::Result<()> {
        let _lock = super::lock(&self.dir).await?;
        fs::remove_dir_all(&self.dir)?;
        let _ = fs::remove_dir_all(self.list());
        if !is_user_removed {
            return Ok(());
        }

        let Some(root) = self.dir.parent() else { return Ok(()) };
        for other in fs::read_dir(root)?.flatten().map(|entry| entry.path()) {
            if fs::read_to_string(other.join(IDENTITY_FILE)).is_ok_and(|text| text == self.identity)
            {
                fs::remove_dir_all(other)?;
            }
        }
        Ok(())
    }
}

/// Returns a file name that is unique to `parts`, and does not reveal them.
pub(super) fn file_name(parts: &[&str]) -> String {
    hex(&Sha256::digest(parts.join("\n"))[..16])
}
