//! `tow ssh-config`: makes OpenSSH reach sandboxes as `NAME.tow`.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use towline_sdk::config::write_private;
use towline_sdk::{env_vars, small_file};
use towline_ssh::config::{self, FILE_NAME};

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::ssh_key::{host_key, key_directory, write};

/// Maximum size of the user's SSH configuration.
const CONFIG_MAX: u64 = 16 << 20;

/// Arguments of `tow ssh-config`.
#[derive(Debug, Args)]
pub struct SshConfigArgs {
    /// Print the configuration, and leave ~/.ssh unchanged
    #[arg(long, conflicts_with = "remove")]
    pub print: bool,
    /// Remove the configuration from ~/.ssh
    #[arg(long)]
    pub remove: bool,
}

pub(super) fn run(args: &SshConfigArgs, env: &Env) -> Outcome {
    if args.print {
        env.printer.answer(host_block(env)?.trim_end())?;
        return Ok(Exit::OK);
    }

    let home = env_vars::get(env_vars::HOME).map(PathBuf::from).filter(|home| home.is_absolute());
    let ssh = home.ok_or_else(|| Failure::new("HOME is not an absolute path"))?.join(".ssh");
    let user_config = ssh.join("config");
    let our_config = ssh.join(FILE_NAME);

    if args.remove {
        edit(&user_config, |text| Ok(config::without_include(text)))
            .map_err(|error| not_updated(&user_config, error))?;
        match fs::remove_file(&our_config) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => {
                result.with_context(|| format!("could not remove `{}`", our_config.display()))?;
            }
        }
        env.printer.hint("removed the configuration for NAME.tow");
        return Ok(Exit::OK);
    }

    let text =
        format!("# Written by `tow ssh-config`, which replaces edits.\n{}", host_block(env)?);
    write(&our_config, &text)?;
    edit(&user_config, config::with_include).map_err(|error| not_updated(&user_config, error))?;
    env.printer.hint("`ssh NAME.tow` now reaches the sandbox NAME, as do scp, sftp and editors");
    Ok(Exit::OK)
}

fn not_updated(path: &Path, error: anyhow::Error) -> Failure {
    Failure::new(format!("could not update `{}`", path.display()))
        .hint("`tow ssh-config --print` shows the lines to add or remove by hand")
        .because(error)
}

fn host_block(env: &Env) -> anyhow::Result<String> {
    let known_hosts = key_directory()?.join("known_hosts");
    write(&known_hosts, &host_key()?.known_hosts()?)?;
    let program = crate::own_path::lasting().context("could not locate tow")?;

    let mut proxy = vec![text(&program)?, "ssh-proxy"];
    if let Some(context) = &env.context {
        towline_sdk::config::Config::load()?.selected(Some(context))?;
        proxy.extend(["--context", context]);
    }
    proxy.push("--");

    config::host_block(&proxy, text(&known_hosts)?).map_err(|error| {
        let failure = Failure::new("a path cannot be written in an SSH configuration");
        failure.hint("move tow, or set XDG_CONFIG_HOME").because(error).into()
    })
}

fn text(path: &Path) -> anyhow::Result<&str> {
    path.to_str().with_context(|| format!("`{}` is not UTF-8", path.display()))
}

/// Replaces a file atomically if `change` alters it. Keeps its mode and owner, and a symbolic link
/// to it.
fn edit(
    path: &Path,
    change: impl FnOnce(&[u8]) -> Result<Vec<u8>, config::ConfigError>,
) -> anyhow::Result<()> {
    if !path.is_symlink() && !path.exists() {
        let new = change(b"")?;
        return if new.is_empty() { Ok(()) } else { Ok(write_private(path, &new)?) };
    }

    let path = fs::canonicalize(path)?;
    let metadata = fs::metadata(&path)?;
    anyhow::ensure!(metadata.is_file(), "it is not a regular file");
    let old = small_file::read(&path, CONFIG_MAX)?;
    let new = change(&old)?;
    if new == old {
        return Ok(());
    }

    // A rename would replace even a read-only file, so check the mode first.
    anyhow::ensure!(!metadata.permissions().readonly(), "it is read-only");
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(&path))?;
    file.write_all(&new)?;
    std::os::unix::fs::fchown(file.as_file(), Some(metadata.uid()), None)?;
    file.as_file().set_permissions(metadata.permissions())?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    Ok(())
}
