//! The recipes in `packaging/base-images`, as part of the program.

/// The name of a file and its text.
pub(super) type File = (&'static str, &'static str);

/// Embeds the file with this name from a directory of `packaging/base-images`.
macro_rules! embed {
    ($directory:literal, $name:literal) => {
        ($name, include_str!(concat!("../../../../packaging/base-images/", $directory, "/", $name)))
    };
}

/// The script that carries out a recipe.
pub(super) const INSTALL: File = embed!(".", "install.sh");

/// The instructions for a hardened base and its build variant.
#[derive(Debug)]
pub struct Recipe {
    /// The name, such as `python`.
    pub name: &'static str,
    /// The files that the installation reads.
    pub(super) files: &'static [File],
    /// The test of the runtime image.
    pub(super) test: File,
}

/// All recipes.
pub static RECIPES: [Recipe; 6] = [
    Recipe {
        name: "static",
        files: &[embed!("static", "recipe.sh")],
        test: embed!("static/test", "test.sh"),
    },
    Recipe {
        name: "glibc",
        files: &[embed!("glibc", "recipe.sh")],
        test: embed!("glibc/test", "test.sh"),
    },
    Recipe {
        name: "python",
        files: &[embed!("python", "recipe.sh"), embed!("python", "sitecustomize.py")],
        test: embed!("python/test", "test.py"),
    },
    Recipe {
        name: "node",
        files: &[embed!("node", "recipe.sh")],
        test: embed!("node/test", "test.js"),
    },
    Recipe {
        name: "java",
        files: &[embed!("java", "recipe.sh")],
        test: embed!("java/test", "Test.java"),
    },
    Recipe {
        name: "postgres",
        files: &[embed!("postgres", "recipe.sh"), embed!("postgres", "docker-entrypoint.sh")],
        test: embed!("postgres/test", "test.sh"),
    },
];

impl Recipe {
    /// Returns the name of the runtime image.
    pub fn runtime_name(&self) -> String {
        format!("hardened-{}", self.name)
    }

    /// Returns the name of the build variant.
    pub fn dev_name(&self) -> String {
        format!("hardened-{}:dev", self.name)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::{Path, PathBuf};

    use super::*;

    fn entries(directory: &Path) -> BTreeSet<PathBuf> {
        std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect()
    }

    #[test]
    fn every_file_of_every_recipe_is_embedded() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging/base-images");
        let mut directories = entries(&root);
        directories.retain(|path| path.is_dir());
        assert_eq!(directories, RECIPES.iter().map(|recipe| root.join(recipe.name)).collect());

        for recipe in &RECIPES {
            let directory = root.join(recipe.name);
            let names = recipe.files.iter().map(|(name, _)| *name).chain(["test"]);
            assert_eq!(entries(&directory), names.map(|name| directory.join(name)).collect());

            let test = directory.join("test");
            assert_eq!(entries(&test), [test.join(recipe.test.0)].into());
        }
    }
}
