//! The names of templates. The template `web` with the tag `v1` is the image `web:v1`, and E2B's tag
//! `default` is the tag `latest`.

use towline_proto::v1;
use towline_sdk::human::excerpt;
use towline_sdk::images::ImageName;

use crate::e2b::error::{Error, Result};

const DEFAULT: &str = "default";
const LATEST: &str = "latest";
/// Maximum length of a name, and of a tag.
const LENGTH_MAX: usize = 128;
const TAGS_MAX: usize = 16;
/// Names that mean something else as an image or in a route.
const RESERVED: [&str; 4] = ["local", "sha256", "aliases", "tags"];

/// Validates a new template's `NAME[:TAG]` and further tags. Returns the name and at least one tag.
pub(super) fn parse(name: &str, mut tags: Vec<String>) -> Result<(String, Vec<String>)> {
    let (template, tag) = name.split_once(':').map_or((name, None), |(a, b)| (a, Some(b)));
    let has_capitals = template.bytes().any(|byte| byte.is_ascii_uppercase());
    if !is_word(template) || has_capitals || RESERVED.contains(&template) {
        return Err(Error::invalid(format!(
            "invalid template name `{}`: use up to {LENGTH_MAX} lower-case letters, digits, `-`, \
             `_` or `.`, and none of {}",
            excerpt(template),
            RESERVED.join(", ")
        )));
    }

    tags.extend(tag.map(str::to_owned));
    if tags.is_empty() {
        tags.push(DEFAULT.to_owned());
    }
    tags.sort_unstable();
    tags.dedup();
    check_tags(&tags)?;
    Ok((template.to_owned(), tags))
}

pub(super) fn check_tags(tags: &[String]) -> Result<()> {
    if !(1..=TAGS_MAX).contains(&tags.len()) {
        return Err(Error::invalid(format!("give 1 to {TAGS_MAX} tags")));
    }
    match tags.iter().find(|tag| !is_word(tag)) {
        None => Ok(()),
        Some(tag) => Err(Error::invalid(format!(
            "invalid tag `{}`: use up to {LENGTH_MAX} letters, digits, `-`, `_` or `.`",
            excerpt(tag)
        ))),
    }
}

fn is_word(text: &str) -> bool {
    text.len() <= LENGTH_MAX
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

pub(super) fn template_of(name: &str) -> &str {
    ImageName::new(name).repository()
}

fn image_tag(tag: &str) -> &str {
    if tag == DEFAULT { LATEST } else { tag }
}

/// Returns an image's tag as E2B spells it.
pub(super) fn tag_of(image: &v1::Image) -> &str {
    match ImageName::new(&image.name).tag() {
        LATEST => DEFAULT,
        tag => tag,
    }
}

pub(super) fn has_tag(image: &v1::Image, tag: &str) -> bool {
    ImageName::new(&image.name).tag() == image_tag(tag)
}

/// Returns the images of a template: all of them, unless `name` has a tag.
pub(super) fn matching<'a>(
    images: &'a [v1::Image],
    name: &'a str,
) -> impl Iterator<Item = &'a v1::Image> {
    let wanted = ImageName::new(name);
    let has_no_tag = wanted.repository() == name;
    images.iter().filter(move |image| {
        template_of(&image.name) == wanted.repository()
            && (has_no_tag || has_tag(image, wanted.tag()))
    })
}

/// Returns the image that a sandbox of this template gets. As in the control plane, `web` has
/// precedence over `web:latest`.
pub(super) fn find<'a>(images: &'a [v1::Image], name: &str) -> Option<&'a v1::Image> {
    let name = towline_sdk::e2b::without_default_tag(name);
    let exact = images.iter().find(|image| image.name == name || image.digest == name);
    exact.or_else(|| images.iter().find(|image| ImageName::resolves_to(name, &image.name)))
}

/// Returns the name of the image that has a template's tag.
pub(super) fn of_tag(images: &[v1::Image], template: &str, tag: &str) -> String {
    // A name without a tag would hide `latest`, so that name is replaced.
    match image_tag(tag) {
        LATEST if images.iter().any(|known| known.name == template) => template.to_owned(),
        tag => format!("{template}:{tag}"),
    }
}

pub(super) fn missing(name: &str) -> Error {
    Error::missing(format!(
        "template `{}` not found: build it, or pull or import an image with that name",
        excerpt(name)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_one_word_with_an_optional_tag() {
        let tags = |name, more: &[&str]| {
            parse(name, more.iter().map(|&tag| tag.to_owned()).collect()).ok().map(|it| it.1)
        };
        assert_eq!(tags("web", &[]).unwrap(), ["default"]);
        assert_eq!(tags("web:V1", &["V1", "stable"]).unwrap(), ["V1", "stable"]);
        for bad in ["", "Web", "a/b", "-a", "a:", "a:b:c", "a b", "local", "sha256:1", "a?b"] {
            assert_eq!(tags(bad, &[]), None, "{bad}");
        }
    }

    #[test]
    fn the_default_tag_is_latest_or_none() {
        let image = |name: &str| v1::Image { name: name.to_owned(), ..Default::default() };
        let images = ["web:latest", "web:v1", "base", "website:v1"].map(image);
        let found = |name| find(&images, name).map(|image| image.name.as_str());
        assert_eq!(found("web:default"), Some("web:latest"));
        assert_eq!(found("base:default"), Some("base"));
        assert_eq!(found("website"), None);
        let tags = |name| matching(&images, name).map(tag_of).collect::<Vec<_>>();
        assert_eq!(tags("web"), ["default", "v1"]);
        assert_eq!(tags("web:default"), ["default"]);
    }
}
