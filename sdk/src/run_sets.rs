//! Run sets: commands that the control plane runs to completion, each in its own copy of a sandbox.

use towline_proto::ids::RunSetId;
use towline_proto::reason::Reason;
use towline_proto::v1;

use crate::rpc::call;
use crate::session::new_key;
use crate::{Admin, Client, ErrorKind, Progress, Result, human, ids};

/// Returns the run set's printable name.
pub fn name(set: &v1::RunSet) -> String {
    human::printable(set.spec.as_ref().map_or("", |spec| &spec.name))
}

/// Returns whether a record is that of an ordinary run set, and not of a [job](crate::jobs) or a waiting
/// creation.
pub fn is_ordinary(set: &v1::RunSet) -> bool {
    kind(set) == v1::RunSetKind::Unspecified
}

pub(crate) fn kind(set: &v1::RunSet) -> v1::RunSetKind {
    set.spec.as_ref().map(v1::RunSetSpec::kind).unwrap_or_default()
}

impl Client {
    /// Creates a run set. Its attempts run whether or not this client stays connected.
    pub async fn create_run_set(&self, spec: v1::RunSetSpec) -> Result<v1::RunSet> {
        let request = v1::CreateRunSetRequest { idempotency_key: new_key(), spec: Some(spec) };
        call!(self.control_plane(), create_run_set, request).await
    }

    /// Returns the run set with this id or name, if it exists. Only this call returns its commands.
    pub async fn find_run_set(&self, id_or_name: &str) -> Result<Option<v1::RunSet>> {
        let name = if ids::is_shortened(id_or_name, RunSetId::PREFIX) {
            let all = self.list_run_sets().await?;
            let all_ids = all.iter().map(|set| ids::id_text::<RunSetId>(&set.id));
            let Some(id) = ids::complete(id_or_name, all_ids, String::clone)? else {
                return Ok(None);
            };
            id
        } else {
            self.selection.qualify::<RunSetId>(id_or_name)
        };

        let request = v1::GetRunSetRequest { name };
        match call!(self.control_plane(), get_run_set, request).await {
            Err(error) if error.kind() == ErrorKind::Refused(Reason::NotFound) => Ok(None),
            answer => Ok(Some(answer?).filter(|set| self.selection.includes(&set.project))),
        }
    }

    /// Lists the run sets of every kind that the caller may see, oldest first.
    pub async fn list_run_sets(&self) -> Result<Vec<v1::RunSet>> {
        self.admin().list_run_sets().await
    }

    /// Requests that the unfinished attempts be cancelled and their sandboxes removed.
    pub async fn cancel_run_set(&self, set: &v1::RunSet) -> Result<v1::RunSet> {
        let request = v1::CancelRunSetRequest { idempotency_key: new_key(), id: set.id.clone() };
        call!(self.control_plane(), cancel_run_set, request).await
    }

    /// Deletes a run set, and waits until its sandboxes are gone.
    pub async fn delete_run_set(&self, set: &v1::RunSet, progress: &impl Progress) -> Result<()> {
        let request = v1::DeleteRunSetRequest { idempotency_key: new_key(), id: set.id.clone() };
        let last = call!(self.control_plane(), delete_run_set, request).await?;

        // The listing includes the sandboxes of earlier tries, which the set no longer names.
        let mut sandboxes = self.list_sandboxes(last.folder.clone()).await?;
        sandboxes.retain(|sandbox| {
            sandbox.is_deleted()
                && sandbox.project == last.project
                && last.spec.as_ref().is_some_and(|spec| spec.name == sandbox.run_set)
        });
        for sandbox in &sandboxes {
            self.wait_removed(sandbox, progress).await?;
        }
        Ok(())
    }
}

impl Admin {
    /// Lists the run sets of all projects, oldest first.
    pub async fn list_run_sets(&self) -> Result<Vec<v1::RunSet>> {
        let mut sets = Vec::new();
        let mut page = Vec::new();
        loop {
            let request = v1::ListRunSetsRequest { page };
            let response = call!(self.control_plane(), list_run_sets, request).await?;
            sets.extend(response.run_sets);
            if response.next_page.is_empty() {
                return Ok(self.selection.filter(sets, |set| &set.project));
            }
            page = response.next_page;
        }
    }
}
