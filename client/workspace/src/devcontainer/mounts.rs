//! Finds the equivalent of a container's mounts. Pure.
//!
//! A sandbox has the workspace folder at its local path. A bind mount of that folder, or of a part
//! of it, becomes a symbolic link, and a volume becomes a directory on the sandbox's disk.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::table;

/// A mount of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Mount {
    /// The local path of a bind mount. A volume and a tmpfs have none.
    pub(super) source: Option<PathBuf>,
    pub(super) target: PathBuf,
}

/// The keys `workspaceFolder` and `workspaceMount`.
#[derive(Debug, Default)]
pub(super) struct Workspace {
    pub(super) folder: Option<PathBuf>,
    pub(super) mount: Option<Mount>,
}

/// The changes to a sandbox's file system that stand for its mounts.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MountPlan {
    /// Symbolic links, each with the path in the workspace folder that it points to.
    pub(super) links: BTreeMap<PathBuf, PathBuf>,
    /// Directories, each with the directory of the image that it starts as, if a link displaces that.
    pub(super) directories: BTreeMap<PathBuf, Option<PathBuf>>,
    /// The working directory of commands, unless that is the workspace folder.
    pub(super) workdir: Option<PathBuf>,
}

/// Removes the `.` and `..` components of a path, as Docker does, without following links.
pub(super) fn clean(path: &Path) -> PathBuf {
    let mut cleaned = PathBuf::new();
    for component in path.components() {
        match component {
            Component::ParentDir => drop(cleaned.pop()),
            Component::CurDir => {}
            other => cleaned.push(other),
        }
    }
    cleaned
}

impl Mount {
    pub(super) const EXPECTED: &str = "at most 64 mounts, each with a `target`";

    /// Reads an object, or the text of `docker run --mount`.
    pub(super) fn of_value(value: Value) -> Option<Self> {
        let fields: BTreeMap<String, String> = match value {
            Value::String(text) => {
                let pairs = text.split(',').filter_map(|field| field.split_once('='));
                pairs.map(|(key, value)| (key.trim().to_owned(), value.to_owned())).collect()
            }
            other => {
                let pairs = table::map(other)?.into_iter();
                pairs.filter_map(|(key, value)| Some((key, table::string(value)?))).collect()
            }
        };

        let is_bind = fields.get("type").is_some_and(|kind| kind == "bind");
        let source = fields.get("source").or(fields.get("src"));
        let source = if is_bind { source.map(PathBuf::from) } else { None };
        let target = ["target", "destination", "dst"].iter().find_map(|key| fields.get(*key))?;
        Some(Self { source, target: target.into() })
    }

    /// Reads `[SOURCE:]TARGET[:OPTIONS]`, where a source that is no path names a volume.
    pub(super) fn of_short_form(text: &str) -> Option<Self> {
        // A variable that was left in the source, such as `${localEnv:HOME}`, has a colon too.
        let (source, rest) =
            text.split_once(":/").unwrap_or(("", text.strip_prefix('/').unwrap_or("")));
        let target = format!("/{}", rest.split(':').next().filter(|path| !path.is_empty())?);
        let is_path = source.starts_with(['/', '.', '~', '$']);
        Some(Self { source: is_path.then(|| source.into()), target: target.into() })
    }
}

impl Workspace {
    pub(super) fn path(value: Value) -> Option<PathBuf> {
        Some(clean(Path::new(value.as_str()?))).filter(|path| path.is_absolute())
    }

    /// Reads `workspaceMount`, which may be empty.
    pub(super) fn mount(value: Value) -> Option<Option<Mount>> {
        if value == "" { Some(None) } else { Mount::of_value(value).map(Some) }
    }

    /// Plans `mounts` for the project `folder`. Of those with the same target, the last one counts.
    pub(super) fn plan<'a>(
        &self,
        folder: &Path,
        mounts: impl Iterator<Item = &'a Mount>,
        lost: &mut Vec<String>,
    ) -> MountPlan {
        // Scripts expect the folder at `/workspaces/NAME`, where a dev container has it by default.
        let usual = Path::new("/workspaces").join(folder.file_name().unwrap_or_default());
        let mut all = BTreeMap::from([(usual, Some(folder.to_owned()))]);
        if let Some(Mount { source, target }) = &self.mount {
            all.insert(clean(target), Some(source.as_deref().map_or_else(|| folder.into(), clean)));
        }
        all.extend(mounts.map(|mount| (clean(&mount.target), mount.source.as_deref().map(clean))));

        let mut plan = MountPlan::default();
        // A parent comes before the paths below it.
        for (target, source) in all {
            if let Err(problem) = plan.add(folder, &target, source.as_deref()) {
                lost.push(format!("nothing is mounted at `{}`: {problem}", target.display()));
            }
        }
        plan.workdir = self.folder.clone().filter(|path| path != folder);
        plan
    }
}

impl MountPlan {
    fn add(&mut self, folder: &Path, target: &Path, source: Option<&Path>) -> Result<(), String> {
        if !target.is_absolute() {
            return Err("the path is not absolute".into());
        }

        // A target below an earlier link really lies where that link leads. The image's own directory
        // at the link has been moved aside to `LINK.image`.
        let through_link = self.links.iter().find_map(|(link, to)| {
            let rest = target.strip_prefix(link).ok()?;
            let mut displaced = link.clone().into_os_string();
            displaced.push(".image");
            Some((to.join(rest), Path::new(&displaced).join(rest)))
        });
        let (real, displaced) = through_link.unzip();
        let real = real.unwrap_or_else(|| target.to_owned());

        let Some(source) = source else {
            self.directories.insert(real, displaced);
            return Ok(());
        };

        // Of a directory around the workspace folder, the sandbox has only that folder.
        let (link, source) = match folder.strip_prefix(source) {
            Ok(rest) if source.is_absolute() => (real.join(rest).components().collect(), folder),
            _ => (real, source),
        };
        if link == source {
            return Ok(());
        }

        // The mount becomes a link, which works only from outside the workspace folder to a place
        // inside it.
        if source.ends_with("docker.sock") {
            return Err("a sandbox cannot reach this machine's Docker; the feature \
                        `docker-in-docker` gives it a daemon of its own"
                .into());
        }
        if !source.starts_with(folder) {
            return Err(format!(
                "`{}` is outside the workspace folder; `--volume HOST:{}` shares a folder",
                source.display(),
                target.display()
            ));
        }
        if link.starts_with(folder) || folder.starts_with(&link) {
            return Err("the path overlaps the workspace folder".into());
        }

        self.links.insert(link, source.to_owned());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(mounts: &[&str]) -> (MountPlan, Vec<String>) {
        let mounts: Vec<_> =
            mounts.iter().map(|text| Mount::of_short_form(text).unwrap()).collect();
        let mut lost = Vec::new();
        let plan = Workspace::default().plan(Path::new("/home/me/app"), mounts.iter(), &mut lost);
        (plan, lost)
    }

    #[test]
    fn mounts_of_the_folder_become_links_and_volumes_directories() {
        let (found, lost) = plan(&[
            "/home/me/app/.devcontainer/../..:/code:cached",
            "/home/me:/workspaces",
            "/home/me/app/etc/a.conf:/etc/a.conf:ro",
            "/home/me/app:/home/me/app",
            "cache:/cache",
            "/code/app/node_modules",
        ]);
        assert_eq!(lost, [""; 0]);
        let links = [
            ("/code/app", "/home/me/app"),
            ("/etc/a.conf", "/home/me/app/etc/a.conf"),
            ("/workspaces/app", "/home/me/app"),
        ];
        assert_eq!(found.links, links.map(|(link, to)| (link.into(), to.into())).into());
        let modules = Some("/code/app.image/node_modules".into());
        let directories = [("/cache".into(), None), ("/home/me/app/node_modules".into(), modules)];
        assert_eq!(found.directories, directories.into());
    }

    #[test]
    fn no_link_leaves_the_folder_or_lands_in_it() {
        for mount in [
            "/home/me/.ssh:/root/.ssh",
            "${localEnv:HOME}/.ssh:/root/.ssh",
            "/home/me/app/../other:/other",
            "/var/run/docker.sock:/var/run/docker-host.sock",
            "/home/me/app/a:/workspaces/app/b",
            "/home/me/app/a:/home",
        ] {
            let (found, lost) = plan(&[mount]);
            assert_eq!((found, lost.len()), (plan(&[]).0, 1), "{mount}");
        }
    }
}
