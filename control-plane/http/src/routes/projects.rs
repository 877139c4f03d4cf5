//! Projects with their quotas, users, policies and the names of their secrets.

use axum::Json;
use axum::extract::{Path, Query};
use serde::Deserialize;
use towline_proto::v1;
use towline_sdk::Admin;
use towline_sdk::admin::{CLUSTER_CEILING, CeilingSpec};
use towline_sdk::views::{AccessView, CeilingView, PolicyView, ProjectView, SecretView};
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::Routes;
use crate::auth::User;
use crate::error::{ApiError, Reply};
use crate::openapi as doc;
use crate::page::{List, ListQuery, Page};
use crate::search::{Search, contains};

pub(super) fn router() -> Routes {
    Routes::new()
        .routes(routes!(list_projects))
        .routes(routes!(list_users))
        .routes(routes!(list_policies))
        .routes(routes!(list_ceilings))
        .routes(routes!(list_secrets))
}

/// Lists the caller's project with its quota, or all projects for an operator.
#[utoipa::path(get, path = "/projects", tag = "Cluster", params(ListQuery),
    responses((status = 200, description = "The matching projects.", body = doc::Projects)))]
async fn list_projects(user: User, Query(query): Query<ListQuery>) -> Reply<Page<ProjectView>> {
    let projects = user.client.list_projects().await?;
    by_name(&query, &projects, |project| &project.name)
}

/// Lists users and operators, including revoked ones. It is for operators.
#[utoipa::path(get, path = "/users", tag = "Cluster", params(ListQuery),
    responses((status = 200, description = "The matching users.", body = doc::Users)))]
async fn list_users(user: User, Query(query): Query<ListQuery>) -> Reply<Page<AccessView>> {
    let mut people = user.client.admin().list_access().await?;
    people.retain(|access| !matches!(access.role(), v1::TokenRole::Node | v1::TokenRole::Member));
    people.sort_by(|one, other| one.name.cmp(&other.name));
    by_name(&query, &people, |person| &person.name)
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct ProjectPath {
    /// The project's name. Only an operator can name another project than their own.
    project: String,
}

impl ProjectPath {
    /// Returns a client that acts in the project, if the caller may.
    async fn admin(&self, user: &User) -> Result<Admin, ApiError> {
        // The caller's own project needs no selection, which older members would refuse.
        if user.inventory().await?.project == self.project {
            return Ok(user.client.admin());
        }
        Ok(user.client.admin().in_project(&self.project).await?)
    }
}

/// Lists a project's policies, including the built-in ones.
#[utoipa::path(get, path = "/projects/{project}/policies", tag = "Policies",
    params(ProjectPath, ListQuery),
    responses((status = 200, description = "The matching policies.", body = doc::Policies)))]
async fn list_policies(
    user: User,
    Path(path): Path<ProjectPath>,
    Query(query): Query<ListQuery>,
) -> Reply<Page<PolicyView>> {
    let policies = path.admin(&user).await?.list::<v1::PolicySpec>().await?;
    by_name(&query, &policies, |policy| &policy.name)
}

/// Lists the ceilings that apply to a project: the cluster's, and then its own.
#[utoipa::path(get, path = "/projects/{project}/ceilings", tag = "Policies", params(ProjectPath),
    responses((status = 200, description = "The ceilings.", body = doc::Ceilings)))]
async fn list_ceilings(user: User, Path(path): Path<ProjectPath>) -> Reply<List<CeilingView>> {
    let admin = path.admin(&user).await?;
    let cluster = admin.get::<CeilingSpec>(CLUSTER_CEILING).await?;
    let project = admin.get::<CeilingSpec>(&path.project).await?;
    Ok(Json(cluster.iter().chain(&project).map(CeilingView::from).collect()))
}

/// Lists a project's secrets, without their values.
#[utoipa::path(get, path = "/projects/{project}/secrets", tag = "Policies",
    params(ProjectPath, ListQuery),
    responses((status = 200, description = "The matching secrets.", body = doc::Secrets)))]
async fn list_secrets(
    user: User,
    Path(path): Path<ProjectPath>,
    Query(query): Query<ListQuery>,
) -> Reply<Page<SecretView>> {
    let secrets = path.admin(&user).await?.list::<v1::SecretSpec>().await?;
    by_name(&query, &secrets, |secret| &secret.name)
}

/// Searches and pages records by their names.
fn by_name<'a, R, V: From<&'a R>>(
    query: &ListQuery,
    records: &'a [R],
    name: fn(&R) -> &str,
) -> Reply<Page<V>> {
    let search = Search::parse(query.q.as_deref())?;
    let matching =
        records.iter().filter(|record| search.matches(|word| contains([name(record)], word)));
    query.page(matching, |record| name(record).to_owned(), V::from).map(Json)
}
