//! Images with their attestations, findings and deadlines, as one caller sees them.

use std::collections::BTreeMap;

use towline_proto::v1::{self, image_ref::Source};

use crate::caller::{Caller, Role};
use crate::control_plane::ControlPlane;
use crate::refusal::Refusal;
use crate::state::State;
use crate::state::catalog::images::SHARED;
use crate::state::catalog::supply_chain::usage::Uses;
use crate::state::catalog::supply_chain::views::{Clocks, view};

/// Maximum number of images per page.
const PAGE_MAX: usize = 200;
/// Maximum number of overdue findings of an image in a list.
const LISTED_FINDINGS_MAX: usize = 10;
/// Maximum number of names, and of sandboxes, in an image's view.
const USES_MAX: usize = 100;

/// Adds the names of an image, and its running sandboxes as far as the caller may know of them.
fn add_uses(
    state: &State,
    image: &mut v1::ImageTrust,
    uses: &Uses<'_>,
    caller: &Caller,
    own: &str,
) {
    let is_operator = caller.role == Role::Operator;
    image.names.extend(uses.names.iter().take(USES_MAX).map(|name| (*name).to_owned()));
    for sandbox in uses.running(state).filter(|it| is_operator || it.project == own) {
        image.running += 1;
        if (is_operator || sandbox.owner == caller.name) && image.sandboxes.len() < USES_MAX {
            image.sandboxes.push(v1::ImageUse {
                sandbox_id: sandbox.id.clone(),
                name: sandbox.spec.as_ref().map(|spec| spec.name.clone()).unwrap_or_default(),
                project: sandbox.project.clone(),
                owner: sandbox.owner.clone(),
            });
        }
    }
}

impl ControlPlane {
    pub(super) fn image_trust(
        &self,
        caller: &Caller,
        get: &v1::GetImageTrustRequest,
    ) -> Result<v1::GetImageTrustResponse, Refusal> {
        let state = &self.state;
        let now_ms = self.time_ms();
        let (caller, project) = match &get.actor {
            Some(actor) if caller.role == Role::Node => self.acting(actor)?,
            _ => (caller.clone(), self.chosen_project(caller, get.project.as_deref())?),
        };

        let reference = v1::ImageRef { source: Some(Source::Oci(get.image.clone())) };
        let resolved = state.images.resolve(project, Some(&reference));
        let digest = resolved.as_ref().unwrap_or(&get.image).clone();

        // A node needs no uses, and counting them takes a pass over the image's sandboxes.
        let usage = match caller.role {
            Role::Node => BTreeMap::new(),
            _ => state.image_usage(Some(&digest)),
        };
        let of_project = usage.iter().filter(|((it, _), _)| [project, SHARED].contains(it));
        let uses: Vec<_> = of_project.map(|(_, uses)| uses).collect();

        // An image without a name can be asked for by its digest. A user's project must have uploaded it
        // or run it.
        if let Err(unnamed) = resolved {
            let is_known = caller.role != Role::User
                || state.images.check_named_or_uploaded(project, &digest).is_ok()
                || uses.iter().flat_map(|uses| uses.running(state)).any(|it| it.project == project);
            if !is_known || super::check_digest(&digest).is_err() {
                return Err(unnamed);
            }
        }

        let mut image = view(state, (project, &digest), Clocks::new(state).of(project), now_ms);
        for uses in uses {
            add_uses(state, &mut image, uses, &caller, project);
        }

        let mut keys: Vec<_> = self.public_keys(project).collect();
        if project != SHARED {
            keys.extend(self.public_keys(SHARED));
        }
        let database = state.supply_chain.database.clone();
        Ok(v1::GetImageTrustResponse { image: Some(image), keys, database, now_ms })
    }

    pub(super) fn list_image_trust(
        &self,
        caller: &Caller,
        list: &v1::ListImageTrustRequest,
    ) -> Result<v1::ListImageTrustResponse, Refusal> {
        let state = &self.state;
        let now_ms = self.time_ms();
        let own = state.selected_project(caller, &list.project)?;
        let database = state.supply_chain.database.clone();
        let mut response = v1::ListImageTrustResponse { database, now_ms, ..Default::default() };

        // A page token is `project/digest`, and a digest has no `/`.
        let first = list.page.rsplit_once('/').unwrap_or_default();
        let mut clocks = Clocks::new(state);
        for ((project, digest), uses) in state.image_usage(None) {
            let is_visible = list.all_projects || project == own || project == SHARED;
            if !is_visible || (project, digest) < first {
                continue;
            }
            if response.images.len() == PAGE_MAX {
                response.next_page = format!("{project}/{digest}");
                break;
            }

            let clock = clocks.of(if list.all_projects { project } else { own });
            let mut image = view(state, (project, digest), clock, now_ms);
            add_uses(state, &mut image, &uses, caller, own);
            if let Some(scan) = &mut image.scan {
                scan.findings.retain(|finding| finding.overdue);
                scan.findings.truncate(LISTED_FINDINGS_MAX);
            }

            let is_used = project != SHARED || !image.names.is_empty() || image.running > 0;
            if is_used && (image.overdue > 0 || !list.overdue_only) {
                response.images.push(image);
            }
        }
        Ok(response)
    }

    pub(super) fn database_status(&self, caller: &Caller) -> v1::ScanDatabaseStatus {
        let database = self.state.supply_chain.database.clone();
        let now_ms = self.time_ms();
        let own = self.state.projects.of_user(&caller.name);
        let mut clocks = Clocks::new(&self.state);
        let clock = clocks.of(if caller.role == Role::Node { SHARED } else { own });
        let stale = database.as_ref().is_some_and(|it| clock.is_stale(it.built_ms, now_ms));
        let refresh = if caller.role == Role::Node {
            None
        } else {
            self.state.database_refresh_status(now_ms)
        };
        v1::ScanDatabaseStatus { database, stale, now_ms, refresh }
    }
}
