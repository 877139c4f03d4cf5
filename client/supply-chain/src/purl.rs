//! Matches package URLs, as VEX statements give them, with packages and images.

use packageurl::PackageUrl;
use towline_proto::v1;
use towline_sdk::images::ImageName;

/// Returns whether `package` has the name of `pattern`, and any version and qualifiers that it has.
pub(crate) fn names_package(pattern: &PackageUrl<'_>, package: &PackageUrl<'_>) -> bool {
    pattern.ty() == package.ty()
        && pattern.namespace().map(str::to_lowercase) == package.namespace().map(str::to_lowercase)
        && pattern.name().eq_ignore_ascii_case(package.name())
        && pattern.version().is_none_or(|version| Some(version) == package.version())
        && pattern
            .qualifiers()
            .iter()
            .all(|(key, value)| package.qualifiers().get(key) == Some(value))
}

/// Returns whether a URL names an image. A digest does so wherever the image is stored.
pub(crate) fn names_image(pattern: &PackageUrl<'_>, image: &v1::Image) -> bool {
    if pattern.ty() != "oci" {
        return false;
    }
    if let Some(digest) = pattern.version() {
        return digest == image.digest;
    }

    let name = ImageName::new(&image.name);
    let repository = familiar(name.repository());
    let last_part = repository.rsplit('/').next().unwrap_or_default();
    let qualifiers = pattern.qualifiers();
    pattern.name().eq_ignore_ascii_case(last_part)
        && qualifiers.get("tag").is_none_or(|tag| tag == name.tag())
        && qualifiers
            .get("repository_url")
            .is_none_or(|url| names_repository(url, repository, last_part))
}

/// Returns whether a `repository_url` names a repository. Some tools leave the last part of the
/// repository's name out of the URL.
fn names_repository(url: &str, repository: &str, last_part: &str) -> bool {
    let url = url.trim_start_matches("https://").trim_end_matches('/').to_lowercase();
    familiar(&url) == repository || familiar(&format!("{url}/{last_part}")) == repository
}

/// Returns a repository's name without the prefixes that Docker implies.
fn familiar(repository: &str) -> &str {
    let on_hub =
        ["docker.io/", "index.docker.io/"].iter().find_map(|hub| repository.strip_prefix(hub));
    let name = on_hub.unwrap_or(repository);
    name.strip_prefix("library/").unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_url_limits_a_statement_to_that_repository() {
        for (url, name, expected) in [
            ("a.example/web", "a.example/web:2", true),
            ("a.example%3A5000%2Fteam%2Fweb", "a.example:5000/team/web", true),
            ("https://a.example/team/", "a.example/team/web:2", true),
            ("index.docker.io/library/web", "web:2", true),
            ("a.example/web", "b.example/team/web:2", false),
            ("a.example/web", "a.example/team/web:2", false),
            ("a.example", "a.example/team/web:2", false),
            ("a.example/web", "web:2", false),
        ] {
            let pattern = format!("pkg:oci/web?repository_url={url}").parse().unwrap();
            let image = v1::Image { name: name.into(), ..Default::default() };
            assert_eq!(names_image(&pattern, &image), expected, "{url} and {name}");
        }
    }
}
