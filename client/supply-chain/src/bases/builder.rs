//! Runs the steps of a recipe in the sandbox that becomes its images.

use std::os::unix::ffi::OsStrExt as _;

use tokio::io::sink;
use towline_proto::v1;
use towline_sdk::images::{self, SaveOutcome};
use towline_sdk::user::UserSpec;
use towline_sdk::{exec, human};
use towline_workspace::build::log::Log;
use towline_workspace::error::{Context as _, Failure, Result};
use towline_workspace::frontend::Reporter;
use towline_workspace::guest::Guest;
use towline_workspace::images::describe;

use super::description::Description;
use super::recipes::{INSTALL, Recipe};
use super::reduction::Reduction;

/// The directory with the recipe's files in the sandbox.
const FOLDER: &str = "/tmp/towline-base";
/// Writes standard input to a file.
const WRITE: &str = r#"mkdir -p "${1%/*}" && cat >"$1""#;
/// Deletes the trees that standard input names. One process does it all, because the shell and the
/// other programs are among them.
const DELETE: &str = "exec find -files0-from - -xdev -delete";
/// Maximum length of a mirror's URL.
const URL_MAX: usize = 2048;

/// The sources of packages. Without one, the recipe uses the image's or the public one.
#[derive(Debug, Clone, Default)]
pub struct Mirrors {
    /// A mirror of Debian's archive.
    pub debian: Option<String>,
    /// A mirror of Debian's security updates.
    pub debian_security: Option<String>,
    /// A mirror of the releases of Node.js.
    pub node: Option<String>,
    /// An npm registry, from which Yarn comes.
    pub npm: Option<String>,
}

impl Mirrors {
    /// Returns the variables that `install.sh` reads. Unlike arguments, they stay out of the
    /// provenance, so a URL may have a password.
    fn variables(&self) -> impl Iterator<Item = Vec<u8>> {
        let urls = [
            ("DEBIAN_MIRROR", &self.debian),
            ("DEBIAN_SECURITY_MIRROR", &self.debian_security),
            ("NODE_MIRROR", &self.node),
            ("NPM_REGISTRY", &self.npm),
        ];
        urls.into_iter().filter_map(|(name, url)| Some(format!("{name}={}", url.as_ref()?).into()))
    }
}

/// Parses the URL of a mirror, which must be one word in apt's list of sources.
pub fn parse_mirror(text: &str) -> Result<String, String> {
    let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    let is_one_word = text.chars().all(|c| c.is_ascii_graphic() && !matches!(c, '"' | '#'));
    if rest.is_none_or(str::is_empty) || !is_one_word || text.len() > URL_MAX {
        return Err(format!(
            "expected an http or https URL of at most {URL_MAX} characters, without spaces, \
             quotes or `#`"
        ));
    }
    Ok(text.to_owned())
}

/// A running sandbox of Debian.
pub(super) struct Builder<'a> {
    pub(super) guest: &'a Guest<'a>,
    pub(super) reporter: &'a dyn Reporter,
    pub(super) recipe: &'a Recipe,
}

impl Builder<'_> {
    /// Makes the sandbox the build variant.
    pub(super) async fn install(&self, mirrors: &Mirrors) -> Result<Description> {
        let name = self.recipe.name;
        self.write(format!("{FOLDER}/{}", INSTALL.0).as_bytes(), INSTALL.1.as_bytes()).await?;
        for (file, text) in self.recipe.files {
            self.write(format!("{FOLDER}/{name}/{file}").as_bytes(), text.as_bytes()).await?;
        }

        let mut install = script(&format!("sh {FOLDER}/install.sh {name} >{FOLDER}/description"))?;
        install.env.extend(mirrors.variables());
        if !self.run(install, b"").await? {
            let text = format!("could not install the packages of the recipe {name}");
            return Err(Failure::new(text).hint(
                "correct the error above, and check that the policy allows the sources; \
                 `--debian-mirror`, `--node-mirror` and `--npm-registry` choose others",
            ));
        }

        let read = script(&format!("cat {FOLDER}/description && rm -r {FOLDER}"))?;
        let output = exec::output(self.guest, read).await?;
        Description::parse(&String::from_utf8_lossy(&output.stdout)).map_err(|why| {
            let why = human::excerpt(&why);
            Failure::new(format!("the recipe {name} has described its result wrongly: {why}"))
        })
    }

    /// Makes the sandbox the runtime image. It can run no further step.
    pub(super) async fn reduce(&self, reduction: &Reduction) -> Result<()> {
        let _progress = self.reporter.progress("removing the build's tools");
        for (path, content) in &reduction.rewritten {
            self.write(path.as_os_str().as_bytes(), content).await?;
        }

        let mut list = Vec::new();
        for path in &reduction.removed {
            list.extend(path.as_os_str().as_bytes());
            list.push(0);
        }
        if !self.run(script(DELETE)?, &list).await? {
            return Err(Failure::new("could not remove the build's tools from the sandbox"));
        }
        Ok(())
    }

    /// Saves a layer on top of Debian's, which all build variants then share.
    pub(super) async fn save_dev(&self, description: &Description) -> Result<v1::ImageImported> {
        let name = self.recipe.dev_name();
        let settings = Some(description.settings("", name.clone()));
        self.save(&name, v1::SaveOpen { settings, ..Default::default() }).await
    }

    /// Saves one layer with the whole file system, so that the deleted files are really gone.
    pub(super) async fn save_runtime(
        &self,
        description: &Description,
    ) -> Result<v1::ImageImported> {
        let name = self.recipe.runtime_name();
        let settings = Some(description.settings(&description.user, name.clone()));
        self.save(&name, v1::SaveOpen { settings, squash: true, ..Default::default() }).await
    }

    async fn save(&self, name: &str, mut open: v1::SaveOpen) -> Result<v1::ImageImported> {
        // The sandbox has only public packages, some with example keys. PostgreSQL needs a directory
        // in /run.
        open.accept_findings = true;
        open.with_temporary = true;

        let progress = self.reporter.progress(format!("saving {name}"));
        let show = |step: &v1::ImageImportProgress| progress.set(describe("saving", name, step));
        let SaveOutcome::Saved(saved) = images::save(self.guest, open, &show).await? else {
            return Err(Failure::new(format!("{name} would expose secrets"))
                .hint("start from an unchanged image of Debian 13, on an up-to-date node"));
        };

        let v1::Saved { digest, bytes, layers, .. } = saved;
        let source = v1::ImageSource::Saved.into();
        Ok(v1::ImageImported { digest, bytes, layers, source, ..Default::default() })
    }

    async fn write(&self, path: &[u8], content: &[u8]) -> Result<()> {
        let mut command = script(WRITE)?;
        command.argv.extend([b"sh".to_vec(), path.to_vec()]);
        let is_written = self.run(command, content).await;
        if !is_written.context("could not run `/bin/sh`: the recipes need an image of Debian 13")? {
            return Err(Failure::new("could not write a file in the build's sandbox"));
        }
        Ok(())
    }

    /// Runs a command, shows its standard error, and returns whether it has succeeded.
    async fn run(&self, command: v1::ExecStart, input: &[u8]) -> Result<bool> {
        let mut log = Log::new(self.reporter);
        let status = exec::run(self.guest, command, input, sink(), &mut log).await?;
        if !status.success() {
            log.fail();
        }
        Ok(status.success())
    }
}

/// Returns the command that runs a shell script as root.
fn script(text: &str) -> Result<v1::ExecStart> {
    let mut command = exec::command(["/bin/sh", "-c", text]);
    command.cwd = "/".into();
    "0:0".parse::<UserSpec>().map_err(Failure::other)?.apply(&mut command);
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_is_one_http_url() {
        assert!(parse_mirror("https://user:word@mirror.example:8443/debian/").is_ok());
        for text in ["mirror.example", "file:///srv", "http://", "http://a b", "http://a\ndeb b"] {
            assert!(parse_mirror(text).is_err(), "{text}");
        }
    }
}
