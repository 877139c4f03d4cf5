//! The results of builds, which are stored in the records of the project's images.
//!
//! A tag's record has the ids of the builds that gave its image. When the tag moves on, that record is
//! kept as `TEMPLATE:BUILD_ID`, so that a job which names the build continues to get it.

use http::StatusCode;
use towline_proto::storage::template_of_cached_step;
use towline_proto::v1;
use towline_sdk::images::ImageName;
use towline_sdk::{Client, human, sandboxes};

use super::names;
use crate::e2b::error::{Error, Result};

/// Number of superseded builds that a template keeps.
const SUPERSEDED_MAX: usize = 8;
/// Number of cached steps and superseded builds that a project keeps.
const SPARE_MAX: usize = 512;
/// These take at most this fraction of the project's disk quota.
const QUOTA_DIVISOR: u64 = 10;
/// Their size in a project without a disk quota.
const DEFAULT_BYTES_MAX: u64 = 100 << 30;
/// Age below which none is evicted, because a build may be about to use it.
const EVICTION_AGE_MS: u64 = 600_000;

/// Formats 16 bytes as a UUID, which the SDKs expect of a build id.
pub(super) fn uuid(id: &[u8]) -> String {
    let digits = hex::encode(id);
    let groups = [0..8, 8..12, 12..16, 16..20, 20..32];
    groups.map(|group| digits.get(group).unwrap_or_default()).join("-")
}

/// Parses a build id.
pub(super) fn parse_id(text: &str) -> Option<Vec<u8>> {
    hex::decode(text.replace('-', "")).ok().filter(|id| id.len() == 16 && uuid(id) == text)
}

/// Returns the id of an image's newest build. Without one, the start of its digest stands in.
pub(super) fn build_of(image: &v1::Image) -> String {
    let newest = image.build.as_ref().and_then(|build| build.ids.last());
    newest.map_or_else(|| id_of_digest(image), |id| uuid(id))
}

fn id_of_digest(image: &v1::Image) -> String {
    uuid(&hex::decode(image.digest.trim_start_matches("sha256:")).unwrap_or_default())
}

/// Returns whether a name only keeps a build whose tag has moved on.
pub(super) fn is_superseded(image: &v1::Image) -> bool {
    ImageName::new(&image.name).tag() == build_of(image)
}

/// Returns the image that a build of a template gave.
pub(super) fn find_build<'a>(
    images: &'a [v1::Image],
    template: &str,
    id: &str,
) -> Option<&'a v1::Image> {
    let wanted = parse_id(id)?;
    images.iter().filter(|image| names::template_of(&image.name) == template).find(|image| {
        image.build.iter().any(|build| build.ids.contains(&wanted)) || id_of_digest(image) == id
    })
}

/// Returns the image of `NAME`, `NAME:TAG` or `NAME:BUILD_ID`.
pub(super) fn find<'a>(images: &'a [v1::Image], name: &str) -> Option<&'a v1::Image> {
    let parts = ImageName::new(name);
    names::find(images, name).or_else(|| find_build(images, parts.repository(), parts.tag()))
}

/// Gives a spec a template's image, and its size unless the spec has one. Returns false if there is no
/// such template.
pub(in crate::e2b) fn select(images: &[v1::Image], name: &str, spec: &mut v1::SandboxSpec) -> bool {
    let Some(image) = find(images, name) else { return false };
    // A tag could move to another build before the sandbox is created.
    let reference = if names::find(images, name).is_some() { name } else { &image.digest };
    spec.image = sandboxes::spec(reference).image;
    let build = image.build.clone().unwrap_or_default();
    let shape = spec.shape.get_or_insert_default();
    if shape.cpus == 0 {
        shape.cpus = build.cpus;
    }
    if shape.memory_mib == 0 {
        shape.memory_mib = build.memory_mib;
    }
    true
}

/// Points tags of a template at an image, and keeps the builds that they had.
pub(super) async fn put(
    client: &Client,
    template: &str,
    tags: &[String],
    image: &v1::Image,
) -> Result<()> {
    let images = client.list_images().await?;
    for tag in tags {
        let name = names::of_tag(&images, template, tag);
        let earlier = images.iter().find(|known| known.name == name && known.build.is_some());
        if let Some(earlier) = earlier.filter(|earlier| !is_same_result(earlier, image)) {
            supersede(client, template, earlier).await?;
        }

        let named = client.put_image(v1::Image { name, ..image.clone() }).await?;
        if image.build.is_some() && named.build.is_none() {
            let message = "the control plane is too old to keep a template's size and build id: ask an \
                           operator to finish its upgrade";
            return Err(Error::new(StatusCode::CONFLICT, message));
        }
    }
    Ok(())
}

fn is_same_result(first: &v1::Image, second: &v1::Image) -> bool {
    first.digest == second.digest && build_size(first) == build_size(second)
}

/// Returns the CPUs and the memory of the build that gave an image.
fn build_size(image: &v1::Image) -> Option<(u32, u64)> {
    image.build.as_ref().map(|build| (build.cpus, build.memory_mib))
}

async fn supersede(client: &Client, template: &str, earlier: &v1::Image) -> Result<()> {
    let images = client.list_images().await?;
    let mut superseded: Vec<_> =
        names::matching(&images, template).filter(|image| is_superseded(image)).collect();
    superseded.sort_by_key(|image| image.created_ms);
    for image in superseded.into_iter().rev().skip(SUPERSEDED_MAX - 1) {
        // Another build may have removed it.
        let _ = client.delete_image(image).await;
    }

    if make_room(client, earlier.bytes).await? {
        let name = format!("{template}:{}", build_of(earlier));
        client.put_image(v1::Image { name, ..earlier.clone() }).await?;
    }
    Ok(())
}

/// Evicts cached steps and superseded builds for another of this size. Returns whether it has room.
pub(super) async fn make_room(client: &Client, bytes: u64) -> Result<bool> {
    let (images, project) = tokio::try_join!(client.list_images(), client.current_project())?;
    let quota_mib = project.quota.and_then(|quota| quota.disk_mib);
    let bytes_max =
        quota_mib.map_or(DEFAULT_BYTES_MAX, |mib| mib.saturating_mul(1 << 20) / QUOTA_DIVISOR);
    let Some(victims) = victims(&images, bytes, bytes_max, human::now_ms()) else {
        return Ok(false);
    };
    for image in victims {
        let _ = client.delete_image(image).await;
    }
    Ok(true)
}

/// Returns whether an image is a project's cached step or superseded build, which may be evicted.
fn is_spare(image: &v1::Image) -> bool {
    !image.project.is_empty()
        && (template_of_cached_step(&image.name).is_some() || is_superseded(image))
}

/// Returns the images to evict: steps before builds, and the oldest first.
fn victims(
    images: &[v1::Image],
    bytes: u64,
    bytes_max: u64,
    now_ms: u64,
) -> Option<Vec<&v1::Image>> {
    let mut spare: Vec<_> = images.iter().filter(|image| is_spare(image)).collect();
    spare.sort_by_key(|image| (is_superseded(image), image.created_ms));

    let mut count = spare.len() + 1;
    let mut total = spare.iter().map(|image| image.bytes).fold(bytes, u64::saturating_add);
    let mut evictable =
        spare.into_iter().filter(|image| image.created_ms + EVICTION_AGE_MS <= now_ms);
    let mut victims = Vec::new();
    while count > SPARE_MAX || total > bytes_max {
        let victim = evictable.next()?;
        count -= 1;
        total -= victim.bytes;
        victims.push(victim);
    }
    Some(victims)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(name: &str, ids: &[u8], created_ms: u64) -> v1::Image {
        let ids = ids.iter().map(|&id| vec![id; 16]).collect();
        v1::Image {
            name: name.to_owned(),
            digest: format!("sha256:{created_ms:064x}"),
            project: "default".to_owned(),
            bytes: 10,
            created_ms,
            build: Some(v1::TemplateBuild { ids, cpus: 2, memory_mib: 640, key: Vec::new() }),
            ..Default::default()
        }
    }

    #[test]
    fn each_build_selects_its_image_and_size_within_its_template() {
        let of_build = |name: &str, id: u8| format!("{name}:{}", uuid(&[id; 16]));
        let images = [image(&of_build("web", 1), &[1], 1), image("web:latest", &[2, 3], 2)];
        let found = |name: &str| find(&images, name).map(|image| image.created_ms);
        assert_eq!(
            [1, 2, 3, 4].map(|id| found(&of_build("web", id))),
            [Some(1), Some(2), Some(2), None]
        );
        assert_eq!(found(&of_build("other", 2)), None);
        let shape = Some(v1::Shape { cpus: 1, ..Default::default() });
        let mut spec = v1::SandboxSpec { shape, ..Default::default() };
        assert!(select(&images, &of_build("web", 2), &mut spec));
        assert_eq!(spec.image, sandboxes::spec(&images[1].digest).image);
        assert_eq!(spec.shape.map(|shape| (shape.cpus, shape.memory_mib)), Some((1, 640)));
    }

    #[test]
    fn eviction_takes_old_steps_first_and_never_a_tag() {
        let images = [
            image("web:latest", &[1], 0),
            image(&format!("web:{}", uuid(&[2; 16])), &[2], 1),
            image("towline/build-cache:old", &[], 2),
            image("towline/build-cache/web:new", &[], EVICTION_AGE_MS),
        ];
        let evicted = |bytes| {
            let victims = victims(&images, bytes, 40, EVICTION_AGE_MS + 2)?;
            Some(victims.iter().map(|image| image.created_ms).collect::<Vec<_>>())
        };
        assert_eq!(
            [10, 20, 30, 40].map(evicted),
            [Some(vec![]), Some(vec![2]), Some(vec![2, 1]), None]
        );
    }
}
