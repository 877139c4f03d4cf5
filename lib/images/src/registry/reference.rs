//! Image references in Docker's grammar: `debian:12` means `docker.io/library/debian:12`.
//!
//! `oci-spec` parses the grammar. This module limits the length and extracts the parts that a
//! request needs.

use std::fmt;

use oci_spec::distribution::Reference as Parsed;

use super::error::PullError;
use crate::Digest;

/// Maximum length of a reference. Allows for a 255-byte name, a 128-byte tag, a digest and a host.
const TEXT_MAX: usize = 1024;
/// Docker Hub's name in references. Its registry has a different host name.
const HUB: &str = "docker.io";
const HUB_REGISTRY: &str = "registry-1.docker.io";

/// An image in a registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Reference {
    /// `host[:port]` as it appears in the reference.
    pub(crate) registry: String,
    /// The host to connect to.
    pub(crate) host: String,
    /// The port, if the reference has one.
    pub(crate) port: Option<u16>,
    /// The repository path.
    pub(crate) repository: String,
    /// The tag or digest.
    pub(crate) version: Version,
}

/// Selects an image in a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Version {
    /// The image that currently has this tag.
    Tag(String),
    /// The manifest or index with this digest. A tag given with it is ignored.
    Digest(Digest),
}

impl Reference {
    pub(crate) fn parse(text: &str) -> Result<Reference, PullError> {
        if text.len() > TEXT_MAX {
            return Err(PullError::bad_reference(text, format!("longer than {TEXT_MAX} bytes")));
        }
        let parsed: Parsed = text.parse().map_err(|e| PullError::bad_reference(text, e))?;

        let version = match (parsed.digest(), parsed.tag()) {
            (Some(digest), _) => Version::Digest(digest.parse().map_err(|_| {
                PullError::bad_reference(text, "only SHA-256 digests in lower case are supported")
            })?),
            (None, Some(tag)) => Version::Tag(tag.to_owned()),
            (None, None) => return Err(PullError::bad_reference(text, "missing tag or digest")),
        };

        let registry = parsed.registry().to_owned();
        let authority = if registry == HUB { HUB_REGISTRY } else { &registry };
        let (host, port) = match authority.split_once(':') {
            Some((host, port)) => {
                let port = port.parse().map_err(|_| {
                    PullError::bad_reference(text, format!("`{port}` is not a port"))
                })?;
                (host, Some(port))
            }
            None => (authority, None),
        };

        let host = host.to_ascii_lowercase();
        let repository = parsed.repository().to_owned();
        Ok(Reference { registry, host, port, repository, version })
    }
}

/// Returns the short form of a name, as Docker displays it, and the fully qualified form. Returns
/// `None` for a digest or an invalid reference.
pub(crate) fn names(text: &str) -> Option<(String, String)> {
    if text.starts_with("sha256:") {
        return None;
    }
    let reference = Reference::parse(text).ok()?;
    let Version::Tag(_) = reference.version else { return None };

    let whole = reference.to_string();
    let short = whole.strip_prefix("docker.io/").map(|s| s.strip_prefix("library/").unwrap_or(s));
    Some((short.unwrap_or(&whole).to_owned(), whole))
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.registry, self.repository)?;
        match &self.version {
            Version::Tag(tag) => write!(f, ":{tag}"),
            Version::Digest(digest) => write!(f, "@{digest}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_expand_as_in_docker() {
        let digest = format!("sha256:{}", "a".repeat(64));
        for (text, whole, host, port) in [
            ("debian", "docker.io/library/debian:latest", HUB_REGISTRY, None),
            ("debian:12", "docker.io/library/debian:12", HUB_REGISTRY, None),
            ("a/b", "docker.io/a/b:latest", HUB_REGISTRY, None),
            ("ghcr.io/a/b/c:1.2", "ghcr.io/a/b/c:1.2", "ghcr.io", None),
            ("127.0.0.1:5000/x", "127.0.0.1:5000/x:latest", "127.0.0.1", Some(5000)),
            ("localhost/x", "localhost/x:latest", "localhost", None),
            ("reg:5000/x:y", "reg:5000/x:y", "reg", Some(5000)),
        ] {
            let reference = Reference::parse(text).unwrap();
            assert_eq!(reference.to_string(), whole);
            assert_eq!((&reference.host[..], reference.port), (host, port), "{text}");
        }
        let reference = Reference::parse(&format!("reg:5000/x:tag@{digest}")).unwrap();
        assert_eq!(reference.to_string(), format!("reg:5000/x@{digest}"));
    }

    #[test]
    fn short_and_full_names_match_docker() {
        for (text, short, whole) in [
            ("debian", "debian:latest", "docker.io/library/debian:latest"),
            ("docker.io/a/b:1", "a/b:1", "docker.io/a/b:1"),
            ("127.0.0.1:5000/x", "127.0.0.1:5000/x:latest", "127.0.0.1:5000/x:latest"),
        ] {
            assert_eq!(names(text), Some((short.into(), whole.into())), "{text}");
        }
        let digest = format!("sha256:{}", "a".repeat(64));
        for text in ["", "A B", &digest, &format!("x@{digest}")] {
            assert_eq!(names(text), None, "{text}");
        }
    }

    #[test]
    fn invalid_references_are_rejected() {
        let long = "a".repeat(2000);
        for text in ["", "UPPER", "a:b:c", "reg:99999/x", "x@sha256:12", "../x", "a b", "-", &long]
        {
            let error = Reference::parse(text).unwrap_err();
            assert!(matches!(error, PullError::BadReference { .. }), "{text}: {error}");
        }
        let sha512 = format!("x@sha512:{}", "a".repeat(128));
        assert!(Reference::parse(&sha512).unwrap_err().to_string().contains("SHA-256"));
    }
}
