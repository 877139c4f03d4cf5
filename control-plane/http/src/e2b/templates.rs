//! Templates: the routes of builds, uploads and tags. A template is a project's image.

mod builder;
mod builds;
mod cache;
mod listing;
mod log;
mod names;
mod plan;
mod records;
mod stages;
mod uploads;
mod variables;

use std::sync::Arc;

use axum::extract::Path;
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use http::{HeaderMap, StatusCode, header};
use serde::Deserialize;
use serde_json::{Value, json};
use towline_proto::storage::template_of_cached_step;
use towline_proto::v1::{self, Verb};

use self::builds::{BuildTarget, Builds};
use self::plan::{Plan, PlanRequest};
pub(super) use self::records::select;
use super::error::{Error, Result};
use super::request::{Body, Caller, Others, Query, scope_of};
use super::view;
use crate::ingress::Ingress;

/// The verbs that a build uses.
const VERBS: [Verb; 5] = [Verb::Create, Verb::Exec, Verb::Stop, Verb::Remove, Verb::Images];

type Table = Extension<Arc<Builds>>;
type Reply = Result<(StatusCode, Json<Value>)>;

pub(super) fn router() -> Router<Arc<Ingress>> {
    Router::new()
        .route("/templates", get(listing::list))
        .route("/v2/templates", get(listing::list))
        .route("/v3/templates", post(request_build))
        .route("/templates/{id}/files/{hash}", get(upload_link).put(upload))
        .route("/v2/templates/{id}/builds/{build}", post(start_build))
        .route("/templates/{id}/builds/{build}/status", get(build_status))
        .route("/templates/aliases/{name}", get(alias))
        .route("/templates/tags", post(assign_tags).delete(remove_tags))
        .route("/templates/{id}/tags", get(list_tags))
        .layer(Extension(Arc::new(Builds::default())))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BuildRequest {
    #[serde(alias = "alias")]
    name: String,
    tags: Option<Vec<String>>,
    cpu_count: Option<u32>,
    #[serde(rename = "memoryMB")]
    memory_mb: Option<u64>,
    #[serde(flatten)]
    others: Others,
}

async fn request_build(
    caller: Caller,
    Extension(builds): Table,
    Body(request): Body<BuildRequest>,
) -> Reply {
    request.others.refuse()?;
    let (template, tags) = names::parse(&request.name, request.tags.unwrap_or_default())?;

    let scope = caller.scope().await?;
    if !VERBS.iter().all(|&verb| scope.verbs.contains(&verb.into())) {
        let message = "a build needs a token with the verbs create, exec, stop, remove and images: \
                       get one with `tow e2b env --verbs create,exec,stop,remove,images`";
        return Err(Error::new(StatusCode::FORBIDDEN, message));
    }

    // The build's sandboxes get the allowances and secrets of the caller's token.
    let shape = v1::Shape {
        cpus: request.cpu_count.unwrap_or_default(),
        memory_mib: request.memory_mb.unwrap_or_default(),
        ..Default::default()
    };
    let v1::TokenScope { allow, secrets, .. } = scope;
    let spec =
        Box::new(v1::SandboxSpec { shape: Some(shape), allow, secrets, ..Default::default() });

    let user = caller.user.inventory().await?.user.name;
    let holder = Some(caller.client().clone());
    let build =
        builds.add(caller.client().user(), user, BuildTarget { template, tags, spec, holder })?;

    let BuildTarget { template, tags, .. } = &build.target;
    let body = json!({
        "templateID": template, "buildID": build.id, "public": false,
        "names": [template], "aliases": [template], "tags": tags,
    });
    Ok((StatusCode::ACCEPTED, Json(body)))
}

async fn upload_link(
    caller: Caller,
    Extension(builds): Table,
    Path((template, hash)): Path<(String, String)>,
) -> Reply {
    uploads::check_hash(&hash)?;
    let uploads = builds.uploads_of(&caller.client().user(), &template)?;
    let api = &caller.ingress.address.api_url;
    let url = format!("{api}/templates/{template}/files/{hash}?secret={}", uploads.secret);
    Ok((StatusCode::CREATED, Json(json!({"present": uploads.get(&hash).is_some(), "url": url}))))
}

#[derive(Deserialize)]
struct UploadQuery {
    #[serde(default)]
    secret: String,
}

/// Stores an archive. The SDKs send no API key here, so the URL has a secret.
async fn upload(
    Extension(builds): Table,
    Path((template, hash)): Path<(String, String)>,
    Query(query): Query<UploadQuery>,
    headers: HeaderMap,
    body: axum::body::Body,
) -> Result<StatusCode> {
    uploads::check_hash(&hash)?;
    let (uploads, holder) = builds.uploads_with(&template, &query.secret)?;
    if let Some(holder) = holder {
        scope_of(&holder).await?;
    }

    let length = headers.get(header::CONTENT_LENGTH);
    let Some(length) = length.and_then(|value| value.to_str().ok()?.parse().ok()) else {
        let message = "an upload needs the header Content-Length";
        return Err(Error::new(StatusCode::LENGTH_REQUIRED, message));
    };
    uploads.receive(hash, length, body).await?;
    Ok(StatusCode::OK)
}

async fn start_build(
    caller: Caller,
    Extension(builds): Table,
    Path((template, id)): Path<(String, String)>,
    Body(request): Body<PlanRequest>,
) -> Result<StatusCode> {
    let build = builds.find(&caller.client().user(), &template, &id)?;
    let slot = caller.user.take_slot().await.map_err(|error| match error.status() {
        StatusCode::TOO_MANY_REQUESTS => Error::at_capacity("template builds", error),
        _ => error.into(),
    })?;

    let uploads = build.start()?;
    let plan = Plan::new(request, &uploads);
    let plan = plan.inspect_err(|error| builds.finish(&build, Some(error)))?;

    tokio::spawn(async move {
        // The future of a whole build is too large for the stack.
        let built = Box::pin(stages::run(&caller, &build, &plan)).await;
        drop(slot);
        builds.finish(&build, built.as_ref().err());
    });
    Ok(StatusCode::ACCEPTED)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StatusQuery {
    #[serde(default)]
    logs_offset: usize,
    limit: Option<usize>,
}

async fn build_status(
    caller: Caller,
    Extension(builds): Table,
    Path((template, id)): Path<(String, String)>,
    Query(query): Query<StatusQuery>,
) -> Result<Json<Value>> {
    let unknown = match builds.find(&caller.client().user(), &template, &id) {
        Ok(build) => return Ok(Json(build.status(query.logs_offset, query.limit))),
        Err(unknown) => unknown,
    };
    // Every member knows a build that has succeeded.
    let images = caller.client().list_images().await?;
    records::find_build(&images, &template, &id).ok_or(unknown)?;
    Ok(Json(json!({
        "templateID": template, "buildID": id, "status": "ready", "logs": [], "logEntries": [],
    })))
}

async fn alias(caller: Caller, Path(name): Path<String>) -> Result<Json<Value>> {
    let images = caller.client().list_images().await?;
    let mut tagged = names::matching(&images, &name);
    let image = tagged.next().ok_or_else(|| names::missing(&name))?;
    let template = names::template_of(&image.name);
    Ok(Json(json!({"templateID": template, "public": image.project.is_empty()})))
}

#[derive(Deserialize)]
struct TagsRequest {
    #[serde(alias = "target")]
    name: String,
    tags: Vec<String>,
    #[serde(flatten)]
    others: Others,
}

impl TagsRequest {
    fn check(&self) -> Result<()> {
        self.others.refuse()?;
        names::check_tags(&self.tags)
    }
}

async fn assign_tags(caller: Caller, Body(request): Body<TagsRequest>) -> Reply {
    request.check()?;
    let images = caller.client().list_images().await?;
    let image =
        records::find(&images, &request.name).ok_or_else(|| names::missing(&request.name))?;
    let template = names::template_of(&image.name);
    records::put(caller.client(), template, &request.tags, image).await?;
    Ok((
        StatusCode::CREATED,
        Json(json!({"tags": request.tags, "buildID": records::build_of(image)})),
    ))
}

async fn remove_tags(caller: Caller, Body(request): Body<TagsRequest>) -> Result<StatusCode> {
    request.check()?;
    let images = caller.client().list_images().await?;
    let tagged: Vec<_> = names::matching(&images, &request.name).collect();
    if tagged.is_empty() {
        return Err(names::missing(&request.name));
    }

    let removed = tagged
        .into_iter()
        .filter(|image| request.tags.iter().any(|tag| names::has_tag(image, tag)));
    remove(&caller, removed.collect()).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn list_tags(caller: Caller, Path(template): Path<String>) -> Result<Json<Vec<Value>>> {
    let images = caller.client().list_images().await?;
    let tagged = names::matching(&images, &template).filter(|image| !records::is_superseded(image));
    let tags = tagged.map(|image| {
        json!({
            "tag": names::tag_of(image),
            "buildID": records::build_of(image),
            "createdAt": view::time(image.created_ms),
        })
    });
    let tags: Vec<Value> = tags.collect();
    if tags.is_empty() { Err(names::missing(&template)) } else { Ok(Json(tags)) }
}

/// Deletes all tags of a template, or the one that `name` has. Returns whether there was any.
pub(super) async fn delete(caller: &Caller, name: &str) -> Result<bool> {
    let images = caller.client().list_images().await?;
    let tagged: Vec<_> = names::matching(&images, name).collect();
    let exists = !tagged.is_empty();
    remove(caller, tagged).await?;

    // The cluster deletes the cached steps with the last tag. A build that failed has left no tag.
    if !exists {
        let steps =
            images.iter().filter(|image| template_of_cached_step(&image.name) == Some(name));
        remove(caller, steps.collect()).await?;
    }
    Ok(exists)
}

/// Deletes those names that belong to the caller's project.
async fn remove(caller: &Caller, images: Vec<&v1::Image>) -> Result<()> {
    if !images.is_empty() && images.iter().all(|image| image.project.is_empty()) {
        let message = "this template is a shared image: ask an operator to remove it";
        return Err(Error::new(StatusCode::FORBIDDEN, message));
    }
    for image in images {
        if !image.project.is_empty() {
            caller.client().delete_image(image).await?;
        }
    }
    Ok(())
}
