//! The decisions on an agent's requests for sandboxes and image names. Sans-IO.

use std::collections::BTreeSet;

use towline_proto::v1::{self, image_ref::Source};
use towline_sdk::human;
use towline_sdk::images::ImageName;

use super::error::{Error, within};
use super::tools::Create;

/// The start of the name of each image that an agent saves. No registry has this name, so a saved
/// image never takes the place of one that a person pulls later.
const SAVED_PREFIX: &str = "mcp.internal/";
const SAVED_MAX: usize = 32;
/// Maximum length of the name of a saved image, and of its tag.
const IMAGE_WORD_MAX: usize = 64;
/// The limits on a shape that the person left open. The project's quota still applies.
const CPUS_MAX: u64 = 1024;
const MEMORY_MIB_MAX: u64 = 1 << 24;

/// The rights that a person gives an agent.
#[derive(Debug, Clone)]
pub struct Rights {
    /// The spec of a new sandbox. The agent may choose its name and image, leave out its folder, and
    /// lower its CPUs and memory.
    pub spec: v1::SandboxSpec,
    /// The variables of a sandbox with an image that the agent chose.
    pub variables: Vec<Vec<u8>>,
    /// The reason why `spec` has no folder.
    pub no_folder: String,
    /// Maximum number of sandboxes that the agent has at once, not counting the given ones.
    pub sandboxes_max: usize,
    /// Whether the agent may name an image that has to be pulled. A pull uses the person's registry
    /// logins, and no policy applies to it.
    pub may_pull: bool,
    /// Whether the agent's sandboxes outlive the server.
    pub keep: bool,
}

impl Rights {
    /// Returns the spec for a request. `images` are those that the cluster has.
    pub(super) fn spec_for(
        &self,
        request: Create,
        images: &[v1::Image],
    ) -> Result<v1::SandboxSpec, Error> {
        let mut spec = self.spec.clone();
        spec.name = request.name.unwrap_or_default();
        match request.folder {
            Some(true) if spec.folder.is_none() => {
                return Err(Error::NoFolder(self.no_folder.clone()));
            }
            Some(false) => {
                spec.folder = None;
                spec.private_folder = false;
            }
            _ => {}
        }

        let default = towline_sdk::views::image_name(&self.spec);
        if let Some(image) = request.image.filter(|image| *image != default) {
            if image == "local" {
                return Err(Error::LocalImage);
            }
            if !self.may_pull
                && !images.iter().any(|known| has_name(known, &image) || known.digest == image)
            {
                return Err(Error::UnknownImage(human::excerpt(&image)));
            }
            spec.image = Some(v1::ImageRef { source: Some(Source::Oci(image)) });
            spec.user = None;
            spec.env.clone_from(&self.variables);
        }

        // The agent may lower a size that the person has set, but not raise it.
        let shape = spec.shape.get_or_insert_default();
        if let Some(cpus) = request.cpus {
            let max = if shape.cpus == 0 { CPUS_MAX } else { shape.cpus.into() };
            within("cpus", cpus.into(), max)?;
            shape.cpus = cpus;
        }
        if let Some(mib) = request.memory_mib {
            let max = if shape.memory_mib == 0 { MEMORY_MIB_MAX } else { shape.memory_mib };
            shape.memory_mib = within("memory_mib", mib, max)?;
        }
        Ok(spec)
    }
}

fn has_name(image: &v1::Image, name: &str) -> bool {
    ImageName::resolves_to(name, &image.name)
}

/// Returns whether a name or a tag has only lower-case letters and digits, with single separators.
fn is_word(word: &str) -> bool {
    word.len() <= IMAGE_WORD_MAX
        && word.split(['-', '_', '.']).all(|part| {
            !part.is_empty()
                && part.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
        })
}

/// Returns the full name under which an agent may save an image. `saved` are its earlier names.
pub(super) fn image_name(
    wanted: &str,
    images: &[v1::Image],
    saved: &BTreeSet<String>,
) -> Result<String, Error> {
    let short = wanted.strip_prefix(SAVED_PREFIX).unwrap_or(wanted);
    let short = ImageName::new(short);
    if !is_word(short.repository()) || !is_word(short.tag()) {
        return Err(Error::Invalid("`name` is NAME or NAME:TAG in lower case, such as web-deps:2"));
    }

    let full = format!("{SAVED_PREFIX}{short}");
    if saved.contains(&full) {
        Ok(full)
    } else if images.iter().any(|image| ImageName::new(&image.name) == ImageName::new(&full)) {
        Err(Error::ImageExists(full))
    } else if saved.len() >= SAVED_MAX {
        Err(Error::TooManyImages(SAVED_MAX))
    } else {
        Ok(full)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn images(names: &[&str]) -> Vec<v1::Image> {
        names.iter().map(|&name| v1::Image { name: name.into(), ..Default::default() }).collect()
    }

    fn rights() -> Rights {
        let spec = v1::SandboxSpec {
            policy: "dev".into(),
            shape: Some(v1::Shape { cpus: 2, ..Default::default() }),
            ..towline_sdk::sandboxes::spec("base:1")
        };
        let (variables, no_folder) = Default::default();
        Rights { spec, variables, no_folder, sandboxes_max: 1, may_pull: false, keep: false }
    }

    fn decide(rights: &Rights, request: serde_json::Value) -> Result<v1::SandboxSpec, Error> {
        rights.spec_for(serde_json::from_value(request).unwrap(), &images(&["web:latest"]))
    }

    #[test]
    fn a_request_can_only_narrow_the_spec() {
        let spec =
            decide(&rights(), json!({"image": "web", "cpus": 1, "memory_mib": 512})).unwrap();
        assert_eq!((spec.policy.as_str(), spec.shape.unwrap().cpus), ("dev", 1));
        assert!(matches!(decide(&rights(), json!({"cpus": 3})), Err(Error::OutOfRange { .. })));
        assert!(matches!(decide(&rights(), json!({"folder": true})), Err(Error::NoFolder(_))));
        assert!(serde_json::from_value::<Create>(json!({"policy": "public"})).is_err());
    }

    #[test]
    fn only_a_person_allows_a_pull_or_the_local_image() {
        let pulling = Rights { may_pull: true, ..rights() };
        let other = json!({"image": "other:1"});
        assert!(decide(&rights(), json!({"image": "base:1"})).is_ok());
        assert!(matches!(decide(&rights(), other.clone()), Err(Error::UnknownImage(_))));
        assert!(decide(&pulling, other).is_ok());
        assert!(matches!(decide(&pulling, json!({"image": "local"})), Err(Error::LocalImage)));
    }

    #[test]
    fn a_saved_image_replaces_only_the_agents_own() {
        let known = images(&["debian:12", "mcp.internal/theirs", "mcp.internal/mine:1"]);
        let name = |wanted| image_name(wanted, &known, &["mcp.internal/mine:1".to_owned()].into());
        assert_eq!(name("debian:12").unwrap(), "mcp.internal/debian:12");
        assert_eq!(name("mine:1").unwrap(), "mcp.internal/mine:1");
        assert!(matches!(name("theirs:latest"), Err(Error::ImageExists(_))));
        for invalid in ["", "../debian", "registry.example/web", "web:", "a:b:c"] {
            assert!(matches!(name(invalid), Err(Error::Invalid(_))), "{invalid}");
        }
    }
}
