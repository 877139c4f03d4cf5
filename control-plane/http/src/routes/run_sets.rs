//! Run sets.

use axum::Json;
use axum::extract::{Path, Query};
use serde::Deserialize;
use towline_proto::ids::RunSetId;
use towline_proto::v1;
use towline_sdk::ids::id_text;
use towline_sdk::views::RunSetView;
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::Routes;
use crate::auth::User;
use crate::error::{ApiError, Reply};
use crate::openapi as doc;
use crate::page::{self, Page};
use crate::search::{Search, contains};

pub(super) fn router() -> Routes {
    Routes::new()
        .routes(routes!(list_run_sets))
        .routes(routes!(get_run_set))
        .routes(routes!(cancel_run_set))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct RunSetQuery {
    /// Words that must all be part of the name, project or owner.
    q: Option<String>,
    /// The size of the page: 50 by default, at most 500.
    limit: Option<usize>,
    /// The `next` of the previous page.
    after: Option<String>,
}

/// Lists the caller's run sets, or all of them for an operator, newest first.
#[utoipa::path(get, path = "/run-sets", tag = "Run sets", params(RunSetQuery),
    responses((status = 200, description = "The matching run sets.", body = doc::RunSets)))]
async fn list_run_sets(user: User, Query(query): Query<RunSetQuery>) -> Reply<Page<RunSetView>> {
    let search = Search::parse(query.q.as_deref())?;
    let limit = page::limit(query.limit)?;
    let after = page::cursor::<RunSetId>(query.after.as_deref())?.map(|id| id.to_vec());
    let mut sets = user.client.list_run_sets().await?;
    sets.retain(|set| {
        let name = set.spec.as_ref().map_or("", |spec| spec.name.as_str());
        search.matches(|word| contains([name, set.project.as_str(), set.owner.as_str()], word))
    });
    sets.reverse();
    Ok(Json(Page::of(
        &sets,
        limit,
        |set| after.as_ref().is_some_and(|after| set.id >= *after),
        |set| id_text::<RunSetId>(&set.id),
        |set: &v1::RunSet| set.into(),
    )))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct RunSetPath {
    /// The id, the name in the caller's project, or `PROJECT/NAME`.
    name: String,
}

async fn find(user: &User, name: &str) -> Result<v1::RunSet, ApiError> {
    user.client.find_run_set(name).await?.ok_or_else(|| ApiError::missing("run set", name))
}

/// Returns a run set.
#[utoipa::path(get, path = "/run-sets/{name}", tag = "Run sets", params(RunSetPath),
    responses((status = 200, description = "The run set.", body = doc::RunSet)))]
async fn get_run_set(user: User, Path(path): Path<RunSetPath>) -> Reply<RunSetView> {
    Ok(Json(RunSetView::from(&find(&user, &path.name).await?)))
}

/// Cancels the unfinished attempts, and removes their sandboxes.
#[utoipa::path(post, path = "/run-sets/{name}/cancel", tag = "Run sets", params(RunSetPath),
    responses((status = 200, description = "The run set.", body = doc::RunSet)))]
async fn cancel_run_set(user: User, Path(path): Path<RunSetPath>) -> Reply<RunSetView> {
    let set = find(&user, &path.name).await?;
    Ok(Json(RunSetView::from(&user.client.cancel_run_set(&set).await?)))
}
