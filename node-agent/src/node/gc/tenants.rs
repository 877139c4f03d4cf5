//! Deletes what the node has cached for users and projects that no longer exist.
//!
//! `<data_dir>/tenants.v1` has the list for which that was last done. A node that was away compares the
//! current list with it, and so also notices a name that was removed and given out again.

use std::collections::BTreeMap;
use std::{fs, io};

use prost::Message as _;
use towline_images::Digest;
use towline_proto::v1::{Tenant, Tenants};

use super::kinds::{KINDS, Owner};
use crate::sandbox::executor::EffectExecutor;
use crate::store;

const FILE: &str = "tenants.v1";

/// The differences between two lists.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Removals<'a> {
    /// The ids of the projects that exist, and are not the successor of one in the earlier list.
    kept_projects: BTreeMap<&'a str, u64>,
    projects: Vec<&'a str>,
    users: Vec<&'a str>,
}

impl<'a> Removals<'a> {
    fn between(earlier: &'a Tenants, current: &'a Tenants) -> Self {
        let earlier_projects = by_name(&earlier.projects);
        let mut kept_projects = by_name(&current.projects);
        kept_projects
            .retain(|name, id| earlier_projects.get(name).is_none_or(|earlier| earlier == id));
        let projects =
            earlier_projects.into_keys().filter(|name| !kept_projects.contains_key(name));
        let projects = projects.collect();

        let earlier_removals = by_name(&earlier.removed_users);
        let mut removals = by_name(&current.removed_users);
        removals.retain(|name, revision| earlier_removals.get(name) != Some(revision));

        Self { kept_projects, projects, users: removals.into_keys().collect() }
    }

    fn is_empty(&self) -> bool {
        self.projects.is_empty() && self.users.is_empty()
    }
}

fn by_name(tenants: &[Tenant]) -> BTreeMap<&str, u64> {
    tenants.iter().map(|tenant| (tenant.name.as_str(), tenant.id)).collect()
}

/// Deletes the caches of those who were removed, if there are any such. Returns the images that
/// only the removed projects had created. Blocks.
pub(super) fn purge(
    executor: &EffectExecutor,
    current: &Tenants,
) -> io::Result<Option<Vec<Digest>>> {
    let data_dir = executor.store.root();
    let stored = fs::read(data_dir.join(FILE)).unwrap_or_default();
    let earlier = Tenants::decode(stored.as_slice()).unwrap_or_default();
    if earlier == *current {
        return Ok(None);
    }

    let removals = Removals::between(&earlier, current);
    for kind in KINDS {
        if let Owner::Tenant(delete) = kind.owner {
            delete(executor, &removals)?;
        }
    }
    let orphans = executor.images.store().remove_origins(&removals.projects)?;

    // The list is stored last, so that a purge that failed or was interrupted is repeated.
    store::write(data_dir, FILE, &current.encode_to_vec()).map_err(io::Error::other)?;
    Ok(if removals.is_empty() { None } else { Some(orphans) })
}

#[expect(clippy::unnecessary_wraps, reason = "the signature of `Owner::Tenant`")]
pub(super) fn delete_hot_layers(
    executor: &EffectExecutor,
    removals: &Removals<'_>,
) -> io::Result<()> {
    if let Some(hot) = &executor.images.hot {
        hot.retain(|(project, user)| {
            removals.kept_projects.contains_key(project.as_str())
                && !removals.users.contains(&user.as_str())
        });
    }
    Ok(())
}

pub(super) fn delete_local_images(
    executor: &EffectExecutor,
    removals: &Removals<'_>,
) -> io::Result<()> {
    executor.images.remote_cache().retain(removals.kept_projects.keys().copied(), &removals.users)
}

#[expect(clippy::unnecessary_wraps, reason = "the signature of `Owner::Tenant`")]
pub(super) fn delete_chunks(executor: &EffectExecutor, removals: &Removals<'_>) -> io::Result<()> {
    // The segments of an earlier release have no owner. They stay until somebody is removed.
    if let Some(chunks) = &executor.chunks
        && !removals.is_empty()
    {
        chunks.retain(removals.kept_projects.keys().copied(), &removals.users);
    }
    Ok(())
}

#[expect(clippy::unnecessary_wraps, reason = "the signature of `Owner::Tenant`")]
pub(super) fn delete_start_snapshots(
    executor: &EffectExecutor,
    removals: &Removals<'_>,
) -> io::Result<()> {
    executor.start_snapshots.retain(|source| {
        removals.kept_projects.get(source.project.as_str()) == Some(&source.project_id)
    });
    Ok(())
}

/// Deletes the start snapshots whose image has been deleted. Blocks.
pub(super) fn drop_snapshots_without_image(executor: &EffectExecutor) {
    let store = executor.images.store();
    executor
        .start_snapshots
        .retain(|source| source.image.parse().is_ok_and(|digest| store.has_manifest(&digest)));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tenants(projects: &[(&str, u64)], removed_users: &[(&str, u64)]) -> Tenants {
        let list = |all: &[(&str, u64)]| {
            all.iter().map(|(name, id)| Tenant { name: (*name).to_owned(), id: *id }).collect()
        };
        Tenants { projects: list(projects), removed_users: list(removed_users) }
    }

    #[test]
    fn a_name_that_was_given_out_again_counts_as_removed() {
        let earlier = tenants(&[("kept", 1), ("reused", 2)], &[("ada", 5), ("bob", 6)]);
        let current = tenants(&[("kept", 1), ("new", 9), ("reused", 8)], &[("ada", 5), ("bob", 7)]);

        let kept_projects = BTreeMap::from([("kept", 1), ("new", 9)]);
        let expected = Removals { kept_projects, projects: vec!["reused"], users: vec!["bob"] };
        assert_eq!(Removals::between(&earlier, &current), expected);

        let unchanged = Removals::between(&current, &current);
        assert!(unchanged.projects.is_empty() && unchanged.users.is_empty());
    }
}
