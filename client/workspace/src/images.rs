//! Operations on images: their names in the control plane, and transfers from and to nodes.

pub mod archive;
pub mod attest;
pub mod default;
pub mod export;
pub mod names;
pub mod nodes;
pub mod pull;
pub mod push;
pub mod second_copy;

use oci_spec::distribution::Reference;
use towline_proto::v1;
use towline_sdk::human;

use crate::error::{Failure, Result};

/// Formats the progress of a transfer.
pub fn describe(doing: &str, name: &str, step: &v1::ImageImportProgress) -> String {
    let name = human::printable(name);
    let stage = human::printable(&step.stage);
    match (step.done, step.total) {
        (0, 0) => format!("{doing} {name}: {stage}"),
        (done, 0) => format!("{doing} {name}: {stage} {}", human::bytes(done)),
        (done, total) => {
            format!("{doing} {name}: {stage} {} of {}", human::bytes(done), human::bytes(total))
        }
    }
}

/// The limit of a tag. That of a repository is higher, so a whole name of this length fits both.
const PLAIN_NAME_BYTES_MAX: usize = 128;

/// Fails unless `name` is a valid image reference that is not reserved.
pub fn check_name(name: &str) -> Result<()> {
    let is_taken = name == crate::spec::LOCAL || name.starts_with("sha256:");
    let is_valid = is_plain_name(name) || name.parse::<Reference>().is_ok();
    if is_taken || !is_valid {
        let text = format!("invalid image name `{name}`");
        return Err(Failure::usage(text).hint("use a name such as debian:12 or team/web:2"));
    }
    Ok(())
}

/// Returns whether a name has the usual form, such as `team/web-app:1.2`, which is always valid. The
/// parser of all other forms is slow to compile its pattern.
fn is_plain_name(name: &str) -> bool {
    let (repository, tag) = name.split_once(':').unwrap_or((name, "latest"));
    let mut words = repository.split(['/', '-']).chain(tag.split(['.', '-']));
    name.len() <= PLAIN_NAME_BYTES_MAX && words.all(is_plain_word)
}

fn is_plain_word(word: &str) -> bool {
    !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
}

/// Shortens a digest for display.
pub fn short(digest: &str) -> String {
    digest.chars().take("sha256:".len() + 12).collect()
}

/// Fails if a sandbox has the local image, which has no layers that a saved image could extend.
pub fn check_savable(sandbox: &v1::Sandbox) -> Result<()> {
    let image = sandbox.spec.as_ref().and_then(|spec| spec.image.as_ref()?.source.as_ref());
    if !matches!(image, Some(v1::image_ref::Source::Local(_))) {
        return Ok(());
    }
    let name = towline_sdk::sandboxes::name(sandbox);
    let text =
        format!("sandbox {name} uses this machine's own system, which cannot be saved as an image");
    Err(Failure::new(text)
        .hint("`tow run --new --image debian:12 -- CMD` creates a sandbox that can be saved"))
}

#[cfg(test)]
mod tests {
    use super::{Reference, check_name, is_plain_name};

    #[test]
    fn every_plain_name_is_a_valid_reference() {
        let mut names = vec![String::new()];
        let mut plain_count = 0;
        for _ in 0..6 {
            names = names
                .iter()
                .flat_map(|name| "a1/-.:_".chars().map(move |next| format!("{name}{next}")))
                .collect();
            for name in names.iter().filter(|name| is_plain_name(name)) {
                assert!(name.parse::<Reference>().is_ok(), "{name}");
                plain_count += 1;
            }
        }
        assert!(plain_count > 100);
        assert!(
            is_plain_name("team/web-app:1.2") && !is_plain_name(&format!("a:{}", "b".repeat(129)))
        );
    }

    #[test]
    fn image_names_must_be_valid_references() {
        for good in ["debian:12", "debian", "team/web:2", "127.0.0.1:5000/a/b:C_1", "ghcr.io/a/b"] {
            check_name(good).unwrap();
        }
        for bad in ["", "local", "sha256:1", "Bad Ref", "Debian:12", "a:b:c", "a//b", "a:", "-a"] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
    }
}
