//! Projects and their users. A project owns names and quotas.

use std::collections::BTreeMap;

use towline_proto::v1::ProjectRecord;

/// The project of users who were not assigned to another.
pub const DEFAULT_PROJECT: &str = "default";

/// Projects by name, and the project of each enrolled user.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Projects {
    pub(crate) by_name: BTreeMap<String, ProjectRecord>,
    pub(crate) users: BTreeMap<String, String>,
}

impl Projects {
    /// Returns a user's project.
    pub fn of_user(&self, user: &str) -> &str {
        self.users.get(user).map_or(DEFAULT_PROJECT, String::as_str)
    }

    /// Returns whether a user of this name has enrolled.
    pub(super) fn knows(&self, user: &str) -> bool {
        self.users.contains_key(user)
    }

    pub(super) fn ensure(&mut self, name: &str, now_ms: u64) {
        self.by_name.entry(name.to_owned()).or_insert_with(|| ProjectRecord {
            name: name.to_owned(),
            created_ms: now_ms,
            quota: None,
        });
    }

    pub(super) fn admit(&mut self, user: &str, project: &str) {
        self.users.insert(user.to_owned(), project.to_owned());
    }
}
