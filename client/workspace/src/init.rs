//! Proposes a `towline.toml` for a folder, from the files at its top.
//!
//! Apart from `idle`, a setting is active only where the default would fail. The others are shown as
//! comments.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use crate::devcontainer;
use crate::error::{Context as _, Failure, Result};
use crate::folder::FILE;
use crate::frontend::Frontend;
use crate::images::default;

/// A kind of project.
#[derive(Debug)]
struct Language {
    name: &'static str,
    /// The files of which one marks such a project.
    markers: &'static [&'static str],
    /// The program that the local image must have.
    program: &'static str,
    image: &'static str,
    command: &'static str,
    /// The memory that its builds need, if that is more than the default.
    memory: Option<&'static str>,
}

/// If a folder has several, the first decides. A `package.json` often only builds another project's assets.
const LANGUAGES: &[Language] = &[
    Language {
        name: "Cargo",
        markers: &["Cargo.toml"],
        program: "cargo",
        image: "rust:1",
        command: "cargo test",
        memory: Some("4g"),
    },
    Language {
        name: "Go",
        markers: &["go.mod", "go.work"],
        program: "go",
        image: "golang:1",
        command: "go test ./...",
        memory: None,
    },
    Language {
        name: "Python",
        markers: &["pyproject.toml", "requirements.txt", "setup.py"],
        program: "python3",
        image: "python:3",
        command: "python3 -m pytest",
        memory: None,
    },
    Language {
        name: "npm",
        markers: &["package.json"],
        program: "npm",
        image: "node:lts",
        command: "npm test",
        memory: None,
    },
];

/// A `towline.toml` that has not been written yet.
#[derive(Debug)]
#[non_exhaustive]
pub struct Proposal {
    /// The content of the file.
    pub text: String,
    /// The kinds of project that the folder has, such as `Cargo` and `Dockerfile`.
    pub detected: Vec<&'static str>,
    /// A first command to try.
    pub command: String,
}

impl Proposal {
    /// Looks at a folder, the selected cluster, and the programs on this process's `PATH`.
    pub fn for_folder(folder: &Path, frontend: &dyn Frontend) -> Self {
        let path = std::env::var_os("PATH").unwrap_or_default();
        Self::new(folder, default::is_surely_local(frontend), |program| {
            std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
        })
    }

    fn new(folder: &Path, is_local: bool, is_installed: impl Fn(&str) -> bool) -> Self {
        let has = |name: &&str| folder.join(name).is_file();
        let languages: Vec<_> =
            LANGUAGES.iter().filter(|language| language.markers.iter().any(has)).collect();
        let language = languages.first();
        let dockerfile = ["Dockerfile", "Containerfile"].into_iter().find(has);
        let has_devcontainer = !devcontainer::candidates(folder).is_empty();

        let mut text = String::from(
            "# Settings of this folder's sandboxes. A flag of `tow run` overrides each of them.\n",
        );
        let mut section = |comment: &str, is_active: bool, lines: &str| {
            text.push('\n');
            comment.lines().for_each(|line| text.push_str(&format!("# {line}\n")));
            let prefix = if is_active { "" } else { "# " };
            lines.lines().for_each(|line| text.push_str(&format!("{prefix}{line}\n")));
        };
        if has_devcontainer {
            section(
                "`tow run --devcontainer` takes the image and the setup from devcontainer.json.",
                false,
                "",
            );
        }
        let image =
            format!("image = \"{}\"", language.map_or("debian:12", |language| language.image));
        match language.filter(|language| !is_installed(language.program)) {
            _ if !is_local => {
                section(
                    "Without an image, a sandbox uses the cluster's default, which may lack your tools.",
                    language.is_some(),
                    &image,
                );
            }
            Some(Language { program, .. }) => {
                section(
                    &format!(
                        "`{program}` is not installed on this machine, so sandboxes use an image that has it."
                    ),
                    true,
                    &image,
                );
            }
            None => {
                section(
                    "Without an image, a sandbox uses this machine's own tools.",
                    false,
                    &image,
                );
            }
        }
        section(
            "The default policy allows the public internet. `dev` allows only package registries and git\nhosts, and `none` allows nothing.",
            false,
            "policy = \"dev\"",
        );
        section(
            "An unused sandbox falls asleep and frees its memory. A command or a connection wakes it.",
            true,
            "idle = \"10m\"",
        );
        let memory = language.and_then(|language| language.memory);
        let shape = format!("shape.memory = \"{}\"", memory.unwrap_or("4g"));
        section("The default size is 4 CPUs and 2 GiB of memory.", memory.is_some(), &shape);
        if let Some(dockerfile) = dockerfile {
            // Beside a known language, it usually describes the deployment and lacks the tools.
            let is_active = language.is_none() && !has_devcontainer;
            section(
                &format!("Build the image from the {dockerfile}. This excludes `image`."),
                is_active,
                &format!("build.dockerfile = \"{dockerfile}\""),
            );
        }

        let mut detected: Vec<_> = languages.iter().map(|language| language.name).collect();
        detected.extend(dockerfile);
        detected.extend(has_devcontainer.then_some("dev container"));
        let flag = if has_devcontainer { " --devcontainer" } else { "" };
        let command = match language {
            Some(language) => format!("tow run{flag} -- {}", language.command),
            None => format!("tow shell{flag}"),
        };
        Self { text, detected, command }
    }

    /// Writes the file into `folder` and returns its path. Never replaces a file.
    pub fn write(&self, folder: &Path) -> Result<PathBuf> {
        let path = folder.join(FILE);
        match File::create_new(&path).and_then(|mut file| file.write_all(self.text.as_bytes())) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                let failure = Failure::new(format!("`{}` already exists", path.display()));
                Err(failure.hint("`tow init --print` shows what it would write"))
            }
            written => {
                written.with_context(|| format!("could not write `{}`", path.display()))?;
                Ok(path)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::environment::Environment;
    use crate::folder::{FolderConfig, ProjectFolder};
    use crate::spec::SpecOptions;

    const MARKERS: [&str; 6] = [
        "Cargo.toml",
        "go.mod",
        "requirements.txt",
        "package.json",
        "Dockerfile",
        ".devcontainer.json",
    ];

    fn folder_with<'a>(files: impl IntoIterator<Item = &'a str>) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        files.into_iter().for_each(|name| std::fs::write(folder.path().join(name), "").unwrap());
        folder
    }

    #[test]
    fn every_combination_of_projects_gets_a_valid_file() {
        for bits in 0..1_u32 << (MARKERS.len() + 1) {
            let chosen = (0..MARKERS.len()).filter(|index| bits & 2 << index != 0);
            let directory = folder_with(chosen.map(|index| MARKERS[index]));
            let proposal = Proposal::new(directory.path(), true, |_| bits & 1 == 0);
            assert_eq!(proposal.detected.len(), (bits >> 1).count_ones() as usize);
            proposal.write(directory.path()).unwrap();
            let folder = ProjectFolder::find(directory.path(), None).unwrap();
            let config = folder.config().unwrap();
            let environment =
                Environment::new(None, &SpecOptions::default(), Some(&folder), &config);
            assert_eq!(environment.unwrap().to_spec(Some(&folder)).unwrap().idle_s(), 600);
            // Each setting that is a comment is valid too.
            let lines = proposal.text.lines().map(|line| line.trim_start_matches("# "));
            let settings: Vec<_> = lines.filter(|line| line.contains(" = ")).collect();
            toml::from_str::<FolderConfig>(&settings.join("\n")).unwrap();
        }
    }

    #[test]
    fn an_image_is_chosen_only_where_the_local_one_would_fail() {
        let config = |files: &[&str], is_installed: bool| {
            let proposal =
                Proposal::new(folder_with(files.iter().copied()).path(), true, |_| is_installed);
            let config: FolderConfig = toml::from_str(&proposal.text).unwrap();
            (config.image, config.build.is_some())
        };
        assert_eq!(config(&["go.mod", "Dockerfile"], true), (None, false));
        assert_eq!(config(&["go.mod", "package.json"], false), (Some("golang:1".into()), false));
        assert_eq!(config(&["Dockerfile"], true), (None, true));
        let remote = Proposal::new(folder_with(["go.mod"]).path(), false, |_| true);
        assert!(remote.text.contains("\nimage = \"golang:1\""), "{}", remote.text);
    }

    #[test]
    fn an_existing_file_is_kept() {
        let folder = folder_with([FILE]);
        assert!(Proposal::new(folder.path(), true, |_| true).write(folder.path()).is_err());
        assert_eq!(std::fs::read(folder.path().join(FILE)).unwrap(), b"");
    }
}
