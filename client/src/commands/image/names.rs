//! Image names in the control plane: those of the caller's project, and the shared ones.
//!
//! Only operators change shared names. The owner of an embedded cluster is enrolled as a user and is its
//! operator over the admin socket, so these calls use that socket there.

use tonic::{Response, Status};
use towline_proto::v1;
use towline_rpc::status::RpcError;
use towline_sdk::config::EMBEDDED;
use towline_sdk::human;
use towline_sdk::session::{RpcClient, new_key};

use crate::cluster::Cluster;
use crate::env::Env;
use crate::error::Failure;
use crate::operator::{Operator, OperatorArgs};

/// The images that the caller's project can use, or every image.
pub(in crate::commands) async fn list(
    cluster: &Cluster,
    all_projects: bool,
    env: &Env,
) -> anyhow::Result<Vec<v1::Image>> {
    let request = v1::ListImagesRequest { all_projects };
    let list = |mut client: RpcClient| async move { client.list_images(request).await };
    Ok(call(cluster, all_projects, env, list).await?.images)
}

/// Points a name at an image: in the caller's project, or for all projects if `shared`.
pub(in crate::commands) async fn put(
    cluster: &Cluster,
    (name, shared): (&str, bool),
    imported: &v1::ImageImported,
    env: &Env,
) -> anyhow::Result<v1::Image> {
    let visible = list(cluster, false, env).await?.into_iter().find(|image| image.name == name);
    // The owner of an embedded cluster updates a shared name in place, as every operator does.
    let embedded = cluster.context() == EMBEDDED;
    let updates_shared = embedded && visible.as_ref().is_some_and(is_shared);
    let (digest, bytes) = (imported.digest.clone(), imported.bytes);
    let request = v1::PutImageRequest {
        idempotency_key: new_key(),
        image: Some(v1::Image { name: name.to_owned(), digest, bytes, ..Default::default() }),
        shared: shared || updates_shared,
    };
    let put = |mut client: RpcClient| {
        let request = request.clone();
        async move { client.put_image(request).await }
    };
    let image = call(cluster, request.shared, env, put).await?;
    if is_shared(&image) && !shared && !embedded {
        env.printer.warning(format!("{name} is a shared name: every project can use this image"));
    }
    if shared && visible.is_some_and(|own| !is_shared(&own)) {
        env.printer.warning(format!(
            "your project's own {name} shadows the shared one: `tow image rm {name}` removes it"
        ));
    }
    Ok(image)
}

/// Removes exactly this name, and never one that it shadows. `any_project`: it may be another project's.
pub(in crate::commands) async fn delete(
    cluster: &Cluster,
    image: &v1::Image,
    any_project: bool,
    env: &Env,
) -> anyhow::Result<()> {
    let request = v1::DeleteImageRequest {
        idempotency_key: new_key(),
        name: image.name.clone(),
        project: Some(image.project.clone()),
    };
    let delete = |mut client: RpcClient| {
        let request = request.clone();
        async move { client.delete_image(request).await }
    };
    call(cluster, any_project || is_shared(image), env, delete).await.map(drop)
}

/// The names that `tow prune` considers. Shared ones are included only for an operator with `all_projects`, or in an
/// embedded cluster with a single project, where they are the owner's.
pub(in crate::commands) async fn prunable(
    cluster: &Cluster,
    all_projects: bool,
    env: &Env,
) -> anyhow::Result<Vec<v1::Image>> {
    let projects = |mut client: RpcClient| async move {
        client.list_projects(v1::ListProjectsRequest {}).await
    };
    let all = if cluster.context() == EMBEDDED {
        all_projects || call(cluster, true, env, projects).await?.projects.len() == 1
    } else {
        all_projects && cluster.is_operator()
    };
    let mut images = list(cluster, all, env).await?;
    images.retain(|image| all || !is_shared(image));
    Ok(images)
}

pub(super) fn is_shared(image: &v1::Image) -> bool {
    image.project.is_empty()
}

/// The owner of a name, for tables and previews.
pub(in crate::commands) fn owner(image: &v1::Image) -> String {
    if is_shared(image) { "(shared)".to_owned() } else { human::printable(&image.project) }
}

async fn call<T, F, Fut>(
    cluster: &Cluster,
    needs_operator: bool,
    env: &Env,
    call: F,
) -> anyhow::Result<T>
where
    F: FnMut(RpcClient) -> Fut,
    Fut: Future<Output = Result<Response<T>, Status>>,
{
    if needs_operator && cluster.context() == EMBEDDED {
        return Operator::open(env, &OperatorArgs { admin_socket: None }).await?.call(call).await;
    }
    cluster.try_call(call).await.map_err(|error| match error {
        RpcError::Unauthenticated(reason) if needs_operator => Failure::new(reason).into(),
        error => cluster.explain(error),
    })
}
