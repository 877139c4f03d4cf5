//! The list of templates.

use std::collections::BTreeMap;

use axum::response::Response;
use serde::Deserialize;
use serde_json::{Value, json};
use towline_proto::storage::template_of_cached_step;
use towline_proto::v1;

use super::{names, records};
use crate::e2b::error::Result;
use crate::e2b::request::{Caller, Query};
use crate::e2b::{list as pages, view};
use crate::ingress::IngressConfig;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct ListQuery {
    limit: Option<usize>,
    next_token: Option<String>,
}

/// Lists a page of the project's templates, by name.
pub(super) async fn list(caller: Caller, Query(query): Query<ListQuery>) -> Result<Response> {
    let size = pages::page_size(query.limit)?;
    let last = query.next_token.map(hex::decode).transpose().map_err(|_| pages::invalid_token())?;

    let images = caller.client().list_images().await?;
    let mut templates: BTreeMap<&str, Vec<&v1::Image>> = BTreeMap::new();
    for image in images.iter().filter(|image| template_of_cached_step(&image.name).is_none()) {
        templates.entry(names::template_of(&image.name)).or_default().push(image);
    }
    templates.retain(|name, _| last.as_deref().is_none_or(|last| name.as_bytes() > last));

    let config = &caller.ingress.config;
    let items = templates
        .iter()
        .filter_map(|(name, images)| Some((hex::encode(name), describe(name, images, config)?)));
    Ok(pages::respond(items, size))
}

/// Returns E2B's `Template`, with the size of the newest build. 0 stands for the cluster's default.
fn describe(name: &str, images: &[&v1::Image], config: &IngressConfig) -> Option<Value> {
    let newest =
        images.iter().max_by_key(|image| (!records::is_superseded(image), image.created_ms))?;
    let created_ms = images.iter().map(|image| image.created_ms).min()?;
    let build = newest.build.clone().unwrap_or_default();
    let mut builds: Vec<_> = images.iter().map(|image| records::build_of(image)).collect();
    builds.sort_unstable();
    builds.dedup();
    Some(json!({
        "templateID": name, "names": [name], "aliases": [name], "public": newest.project.is_empty(),
        "buildID": records::build_of(newest), "buildStatus": "ready", "buildCount": builds.len(),
        "cpuCount": if build.cpus == 0 { config.cpus.unwrap_or_default() } else { build.cpus },
        "memoryMB": if build.memory_mib == 0 { config.memory_mib.unwrap_or_default() } else { build.memory_mib },
        "diskSizeMB": config.disk_mib.unwrap_or_default(), "envdVersion": view::ENVD_VERSION,
        "createdAt": view::time(created_ms), "updatedAt": view::time(newest.created_ms),
        "createdBy": null, "lastSpawnedAt": null, "spawnCount": newest.sandboxes,
    }))
}
