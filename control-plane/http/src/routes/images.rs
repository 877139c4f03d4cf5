//! Images, and the findings of their scans.

use std::collections::HashMap;

use axum::Json;
use axum::extract::Query;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use towline_proto::v1;
use towline_sdk::views::{ImageTrustView, ImageView};
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::Routes;
use crate::auth::User;
use crate::error::Reply;
use crate::openapi as doc;
use crate::page::{ListQuery, Page};
use crate::search::{Search, contains};

pub(super) fn router() -> Routes {
    Routes::new().routes(routes!(list_images)).routes(routes!(get_findings))
}

/// An image name with the state of its scan.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ImageItem {
    #[serde(flatten)]
    image: ImageView,
    /// Null if the name has only just been created.
    trust: Option<ImageTrustView>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ImageQuery {
    /// Whether the images have overdue findings.
    overdue: Option<bool>,
}

/// Lists the image names that the caller's project can use, or all of them for an operator.
///
/// A search also covers the digest and the project, which is `shared` for a shared image.
#[utoipa::path(get, path = "/images", tag = "Images", params(ListQuery, ImageQuery),
    responses((status = 200, description = "The images.", body = doc::Images)))]
async fn list_images(
    user: User,
    Query(query): Query<ListQuery>,
    Query(filter): Query<ImageQuery>,
) -> Reply<Page<ImageItem>> {
    let search = Search::parse(query.q.as_deref())?;
    let all = user.inventory().await?.is_operator();
    let images = if all {
        user.client.admin().list_images().await?
    } else {
        user.client.list_images().await?
    };
    let scanned = user.client.list_image_trust(all, false).await?.images;
    let scanned: HashMap<_, _> = scanned.iter().map(|it| ((&it.project, &it.digest), it)).collect();

    let matching = images.iter().filter(|image| {
        let project = if image.project.is_empty() { "shared" } else { &image.project };
        search.matches(|word| contains([image.name.as_str(), project, &image.digest], word))
            && filter.overdue.is_none_or(|wanted| {
                wanted == trust_of(&scanned, image).is_some_and(|trust| trust.overdue > Some(0))
            })
    });
    let page = query.page(
        matching,
        |image| if all { format!("{},{}", image.project, image.name) } else { image.name.clone() },
        |image| ImageItem { image: image.into(), trust: trust_of(&scanned, image) },
    );
    page.map(Json)
}

/// Looks up an image among the scans, which are indexed by project and digest.
fn trust_of(
    scanned: &HashMap<(&String, &String), &v1::ImageTrust>,
    image: &v1::Image,
) -> Option<ImageTrustView> {
    scanned.get(&(&image.project, &image.digest)).map(|scan| ImageTrustView::from(*scan))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct FindingsQuery {
    /// The image's name or digest.
    name: String,
    /// The project, by default the caller's; empty for the shared images.
    project: Option<String>,
}

/// Returns an image's findings, most severe first, and the sandboxes that use it.
#[utoipa::path(get, path = "/images/findings", tag = "Images", params(FindingsQuery),
    responses((status = 200, description = "The image.", body = doc::Findings)))]
async fn get_findings(user: User, Query(query): Query<FindingsQuery>) -> Reply<ImageTrustView> {
    // Users see a shared image through their own project.
    let is_operator = user.inventory().await?.is_operator();
    let project = query.project.filter(|project| is_operator || !project.is_empty());
    let request = v1::GetImageTrustRequest { image: query.name, project, actor: None };
    let response = user.client.call(move |mut rpc| {
        let request = request.clone();
        async move { rpc.get_image_trust(request).await }
    });
    Ok(Json(ImageTrustView::from(&response.await?.image.unwrap_or_default())))
}
