//! Named disks.

use axum::Json;
use axum::extract::{Path, Query};
use http::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use towline_proto::ids::DiskId;
use towline_proto::v1;
use towline_sdk::views::DiskView;
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::Routes;
use crate::auth::User;
use crate::error::{ApiError, Reply};
use crate::openapi as doc;
use crate::page::{ListQuery, Page};
use crate::search::{Search, contains};

pub(super) fn router() -> Routes {
    Routes::new().routes(routes!(list_disks, create_disk)).routes(routes!(get_disk, delete_disk))
}

/// Lists the disks of the caller's project, or all of them for an operator.
#[utoipa::path(get, path = "/disks", tag = "Disks", params(ListQuery),
    responses((status = 200, description = "The disks.", body = doc::Disks)))]
async fn list_disks(user: User, Query(query): Query<ListQuery>) -> Reply<Page<DiskView>> {
    let search = Search::parse(query.q.as_deref())?;
    let disks = user.client.list_disks().await?;
    let matching =
        disks.iter().filter(|disk| search.matches(|word| contains([disk.name.as_str()], word)));
    query.page(matching, |disk| format!("{},{}", disk.project, disk.name), DiskView::from).map(Json)
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct DiskRequest {
    name: String,
    size_mib: u64,
    /// The project, by default the caller's. Only an operator can name another.
    project: Option<String>,
}

/// Creates an empty disk.
#[utoipa::path(post, path = "/disks", tag = "Disks", request_body = doc::DiskRequest,
    responses((status = 201, description = "The disk.", body = doc::Disk)))]
async fn create_disk(
    user: User,
    Json(DiskRequest { name, size_mib, project }): Json<DiskRequest>,
) -> Result<(StatusCode, Json<DiskView>), ApiError> {
    let disk = user.client.create_disk(&name, size_mib, project.as_deref()).await?;
    Ok((StatusCode::CREATED, Json(DiskView::from(&disk))))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct DiskPath {
    /// The id, the name in the caller's project, or `PROJECT/NAME`.
    disk: String,
}

async fn find(user: &User, name: &str) -> Result<v1::Disk, ApiError> {
    // An operator's bare name must not match the disk of another project.
    let key = if name.contains('/') || name.parse::<DiskId>().is_ok() {
        name.to_owned()
    } else {
        format!("{}/{name}", user.inventory().await?.project)
    };
    user.client.find_disk(&key).await?.ok_or_else(|| ApiError::missing("disk", name))
}

/// Returns a disk.
#[utoipa::path(get, path = "/disks/{disk}", tag = "Disks", params(DiskPath),
    responses((status = 200, description = "The disk.", body = doc::Disk)))]
async fn get_disk(user: User, Path(path): Path<DiskPath>) -> Reply<DiskView> {
    Ok(Json(DiskView::from(&find(&user, &path.disk).await?)))
}

/// Deletes a disk with its content. Fails while a sandbox has the disk or a clone of it.
#[utoipa::path(delete, path = "/disks/{disk}", tag = "Disks", params(DiskPath),
    responses((status = 204, description = "It is deleted.")))]
async fn delete_disk(user: User, Path(path): Path<DiskPath>) -> Result<StatusCode, ApiError> {
    user.client.delete_disk(&find(&user, &path.disk).await?).await?;
    Ok(StatusCode::NO_CONTENT)
}
