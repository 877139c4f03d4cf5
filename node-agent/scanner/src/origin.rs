//! Tells how a package came into its image, so that advice can name the right way to patch it.
//!
//! The result is a guess from the package's type, paths and layers. No admission depends on it.

use serde::Deserialize;
use towline_images::Digest;
use towline_proto::v1::PackageOrigin;

/// Syft's types of the packages that a distribution's package manager installs.
const SYSTEM_TYPES: [&str; 6] = ["alpm", "apk", "deb", "linux-kernel", "portage", "rpm"];
/// The directories in which distributions and the usual runtime images keep their own packages.
const RUNTIME_DIRECTORIES: [&str; 7] = [
    "/usr/lib/",
    "/usr/share/",
    "/usr/local/lib/node_modules/npm/",
    "/usr/local/lib/node_modules/corepack/",
    "/usr/local/lib/ruby/",
    "/opt/java/",
    "/opt/yarn",
];
/// The packages that Python's images have next to the application's.
const PYTHON_TOOLS: [&str; 3] = ["pip", "setuptools", "wheel"];

/// A file that describes a package.
#[derive(Deserialize)]
pub(crate) struct Location {
    pub(crate) path: String,
    /// The diff id of the last layer that has changed the file.
    #[serde(default, rename = "layerID")]
    layer: String,
}

impl Location {
    fn is_in(&self, layers: &[Digest]) -> bool {
        self.layer.parse().is_ok_and(|layer| layers.contains(&layer))
    }
}

/// Returns a package's origin. `own_layers` were saved on top of the image's base. An image from a
/// Dockerfile has none, because nothing in it says where its base ends.
pub(crate) fn of(
    kind: &str,
    name: &str,
    locations: &[Location],
    own_layers: &[Digest],
) -> PackageOrigin {
    let is_own = !locations.is_empty() && locations.iter().all(|it| it.is_in(own_layers));

    if SYSTEM_TYPES.contains(&kind) {
        // Any installation rewrites the list of all packages, so that one file proves nothing.
        let has_own_files = is_own && locations.len() > 1;
        return if has_own_files { PackageOrigin::Installed } else { PackageOrigin::Base };
    }
    if kind == "go-module" && name == "stdlib" {
        return PackageOrigin::Compiler;
    }
    if is_own {
        return PackageOrigin::Application;
    }

    let path = locations.first().map_or("", |location| &location.path);
    let is_below_saved_layers = !own_layers.is_empty();
    let is_global = path.starts_with("/usr/local/");
    let is_part_of_runtime = kind == "binary"
        || (kind == "python" && PYTHON_TOOLS.contains(&name) && is_global)
        || RUNTIME_DIRECTORIES.iter().any(|directory| path.starts_with(directory));
    if is_part_of_runtime || (is_below_saved_layers && is_global) {
        return PackageOrigin::Base;
    }
    PackageOrigin::Application
}

#[cfg(test)]
mod tests {
    use PackageOrigin::{Application, Base, Compiler, Installed};

    use super::*;

    const STATUS: &str = "/var/lib/dpkg/status";
    const SUMS: &str = "/var/lib/dpkg/info/curl.md5sums";
    const SITE: &str = "/usr/local/lib/python3.13/site-packages/x.dist-info/METADATA";

    fn at(path: &str, layer: &[u8]) -> Location {
        Location { path: path.into(), layer: Digest::of(layer).to_string() }
    }

    #[test]
    fn without_saved_layers_the_type_and_the_path_decide() {
        for (kind, name, path, origin) in [
            ("deb", "curl", STATUS, Base),
            ("binary", "node", "/usr/local/bin/node", Base),
            ("npm", "tar", "/usr/local/lib/node_modules/npm/node_modules/tar/package.json", Base),
            ("npm", "lodash", "/usr/src/app/node_modules/lodash/package.json", Application),
            ("python", "pip", SITE, Base),
            ("python", "pip", "/app/.venv/pip.dist-info/METADATA", Application),
            ("python", "django", SITE, Application),
            ("go-module", "stdlib", "/app/server", Compiler),
            ("go-module", "example.com/module", "/usr/local/bin/server", Application),
        ] {
            assert_eq!(of(kind, name, &[at(path, b"base")], &[]), origin, "{path}");
        }
    }

    #[test]
    fn saved_layers_show_what_the_user_has_added() {
        let saved = [Digest::of(b"saved")];
        for (kind, locations, origin) in [
            ("deb", vec![at(STATUS, b"saved"), at(SUMS, b"saved")], Installed),
            ("deb", vec![at(STATUS, b"saved"), at(SUMS, b"base")], Base),
            ("apk", vec![at("/lib/apk/db/installed", b"saved")], Base),
            ("python", vec![at(SITE, b"saved")], Application),
            ("python", vec![at(SITE, b"base")], Base),
            ("npm", vec![at("/app/node_modules/x/package.json", b"base")], Application),
        ] {
            assert_eq!(of(kind, "x", &locations, &saved), origin, "{}", locations[0].path);
        }
    }
}
