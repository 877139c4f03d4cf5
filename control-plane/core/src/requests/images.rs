//! Image requests: name ownership and visibility.
//!
//! Shared names use commands that every member supports. Project names need newer commands, so
//! until every member is upgraded, operators write shared names and users cannot write any.

use towline_proto::limits::BUILD_IDS_MAX;
use towline_proto::storage::template_of_cached_step;
use towline_proto::v1::{self, command::What};

use crate::caller::{Caller, Role, idempotency_for};
use crate::control_plane::ControlPlane;
use crate::formats::command::{FLEET, internal};
use crate::input::{Answer, RequestId};
use crate::proposals::Waiter;
use crate::refusal::Refusal;
use crate::requests::writes::check_name;
use crate::scheduler::image_placement::Holders;
use crate::state::catalog::images::{OPERATOR_PREFIX, SHARED, operators_only};
use crate::state::fleet::pools::to_u32;
use crate::versions::Feature;

/// Whose images a listing has.
#[derive(Clone, Copy)]
pub(crate) enum ImageScope {
    /// Those that the caller's project can use, including shared ones.
    OwnProject,
    AllProjects,
}

/// Returns an image name without its tag.
fn repository(name: &str) -> &str {
    name.rsplit_once(':').map_or(name, |(repository, _)| repository)
}

/// Returns the command with which the leader itself deletes a project's name.
pub(super) fn deletion_of(image: &v1::Image) -> (Waiter, v1::Command) {
    let delete =
        v1::DeleteProjectImageCommand { project: image.project.clone(), name: image.name.clone() };
    (Waiter::Internal, internal(What::DeleteProjectImage(delete)))
}

impl ControlPlane {
    pub(super) fn put_image(
        &mut self,
        id: RequestId,
        caller: &Caller,
        put: &v1::PutImageRequest,
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &put.idempotency_key, put)?;
        let v1::Image { name, digest, bytes, build, source, .. } =
            put.image.clone().unwrap_or_default();
        check_digest(&digest)?;
        check_name("an image", &name)?;

        let project = self.owner_of(caller, &name, if put.shared { Some(SHARED) } else { None })?;
        build.iter().try_for_each(check_build)?;
        let build = if project == SHARED { None } else { build };

        let creator = caller.name.clone();
        let image = v1::Image {
            name,
            digest,
            bytes,
            project,
            build,
            source,
            creator,
            ..Default::default()
        };
        let what = match image.project.as_str() {
            SHARED => What::PutImage(image),
            _ => What::PutProjectImage(v1::PutProjectImageCommand {
                image: Some(image),
                by_operator: caller.role == Role::Operator,
            }),
        };
        self.queue_proposal(id, Some(key), what);
        Ok(())
    }

    pub(super) fn delete_image(
        &mut self,
        id: RequestId,
        caller: &Caller,
        delete: v1::DeleteImageRequest,
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &delete.idempotency_key, &delete)?;
        let name = delete.name;
        check_name("an image", &name)?;
        let project = self.owner_of(caller, &name, delete.project.as_deref())?;
        self.delete_cached_steps(&project, &name);

        let what = match project.as_str() {
            SHARED => What::DeleteImage(name),
            _ => What::DeleteProjectImage(v1::DeleteProjectImageCommand { project, name }),
        };
        self.queue_proposal(id, Some(key), what);
        Ok(())
    }

    /// Queues the deletion of a template's cached steps, if `name` is the last name of that template.
    /// The steps must go with it, because they can contain files that a later step has removed.
    pub(super) fn delete_cached_steps(&mut self, project: &str, name: &str) {
        let images = &self.state.images;
        let template = repository(name);
        let is_template = images.get(project, name).is_some_and(|image| image.build.is_some());
        let has_other_name = images
            .owned_by(project)
            .any(|image| image.name != name && repository(&image.name) == template);
        if !is_template || has_other_name {
            return;
        }

        // A step that does not name its template may be of this one, and no build uses it any more.
        let steps = images.owned_by(project).filter(|image| {
            template_of_cached_step(&image.name).is_some_and(|of| of == template || of.is_empty())
        });
        let deletions: Vec<_> = steps.map(deletion_of).collect();
        self.pending.extend(deletions);
    }

    /// Returns the project that owns the name a request changes, or [`SHARED`]. `requested` is the
    /// project that the request specifies.
    fn owner_of(
        &self,
        caller: &Caller,
        name: &str,
        requested: Option<&str>,
    ) -> Result<String, Refusal> {
        let own = self.state.projects.of_user(&caller.name);
        let images = &self.state.images;
        let is_mixed = self.cluster_version() < Feature::ProjectImages.versions().command;
        let owner = match (caller.role == Role::Operator, requested) {
            (false, Some(requested)) if requested != own => return Err(operators_only()),
            (true, Some(requested)) => requested,
            // An operator's unqualified name means the shared image, if only that one exists.
            (true, None)
                if is_mixed
                    || (images.get(SHARED, name).is_some() && images.get(own, name).is_none()) =>
            {
                SHARED
            }
            (true, None) | (false, _) => own,
        };
        Ok(owner.to_owned())
    }

    pub(super) fn record_image_upload(
        &mut self,
        id: RequestId,
        caller: &Caller,
        upload: v1::RecordImageUploadRequest,
    ) -> Result<(), Refusal> {
        let v1::RecordImageUploadRequest { user, digest, bytes, operator, .. } = upload;
        check_digest(&digest)?;
        if let Some(node) = self.state.nodes.id_of(&caller.name) {
            self.sightings.note(&digest, node);
            self.scheduling.image_placement.note_upload(&digest, node, self.now.mono_ms);
        }

        let mut upload = v1::ImageUpload { digest, bytes, ..Default::default() };
        if operator {
            // Nodes report these uploads on their own, so the record must not be the first thing that
            // rules out a downgrade to the first release. It is stored only if the audit log or a
            // project's image has already done that. After a refusal, the node protects the image
            // itself.
            if !self.auditor.is_enabled(&self.state)
                && self.state.images.iter().all(|image| image.project == SHARED)
            {
                return Err(Refusal::precondition("this cluster records no uploads of operators"));
            }
            upload.digest.insert_str(0, OPERATOR_PREFIX);
        } else {
            self.state.project_of(&user).clone_into(&mut upload.project);
            // A charge rules out a downgrade, so there is none without a quota.
            let project = self.state.projects.by_name.get(&upload.project);
            let quota = project.and_then(|project| project.quota?.disk_mib);
            upload.charged = quota.is_some() && self.cluster_version() >= FLEET;
        }
        self.queue_proposal(id, None, What::RecordImageUpload(upload));
        Ok(())
    }

    pub(super) fn authorize_image_read(
        &self,
        read: &v1::AuthorizeImageReadRequest,
    ) -> Result<Answer, Refusal> {
        let project = self.state.project_of(&read.user);

        // A client looks for the second copy of a job's image, which has no name, by reading it. The
        // project could name its own upload and read it then, so this grants nothing new.
        self.state.images.check_named_or_uploaded(project, &read.digest).map(|()| Answer::Done)
    }

    /// Lists images with their sandbox counts and holders.
    pub(super) fn list_images(&self, caller: &Caller, scope: ImageScope) -> Answer {
        let state = &self.state;
        let own = state.projects.of_user(&caller.name);
        let images = match scope {
            ImageScope::AllProjects => state.images.iter().collect(),
            ImageScope::OwnProject => state.images.visible_to(own),
        };

        let holders = Holders::new(state);
        let views = images.into_iter().map(|image: &v1::Image| {
            // Users count their own project's sandboxes. An operator counts those of the image's
            // project, or all of them for a shared image.
            let counted = if caller.role == Role::Operator { image.project.as_str() } else { own };
            let projects = state.sandboxes.by_image.of(&image.digest);
            let projects = projects.filter(|(project, _)| counted == SHARED || *project == counted);
            let sandboxes = to_u32(projects.map(|(_, ids)| ids.len()).sum());
            let holders = holders.of(&image.digest).iter().map(|node| node.to_vec()).collect();
            let lost = self.queries().is_image_lost(&image.digest);
            v1::Image { sandboxes, holders, lost, ..image.clone() }
        });
        Answer::Images(views.collect())
    }
}

fn check_build(build: &v1::TemplateBuild) -> Result<(), Refusal> {
    let has_valid_ids =
        build.ids.len() <= BUILD_IDS_MAX && build.ids.iter().all(|id| id.len() == 16);
    if !has_valid_ids || build.key.len() > 32 {
        return Err(Refusal::invalid(format!(
            "a build has at most {BUILD_IDS_MAX} ids of 16 bytes, and a key of at most 32 bytes"
        )));
    }
    Ok(())
}

pub(super) fn check_digest(digest: &str) -> Result<(), Refusal> {
    let hex = digest.strip_prefix("sha256:").unwrap_or("");
    if hex.len() != 64 || !hex.bytes().all(|b| b.is_ascii_hexdigit()) {
        return Err(Refusal::invalid(
            "invalid manifest digest: expected `sha256:` and 64 hex digits",
        ));
    }
    Ok(())
}
