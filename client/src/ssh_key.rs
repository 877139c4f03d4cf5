//! The host key with which `tow ssh-proxy` identifies this user's sandboxes.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use towline_sdk::config::write_private;
use towline_sdk::{env_vars, small_file};
use towline_ssh::HostKey;

use crate::error::Failure;

pub(crate) fn key_directory() -> anyhow::Result<PathBuf> {
    Ok(env_vars::config_dir()?.join("ssh"))
}

/// Returns the user's host key, which it creates on first use.
pub(crate) fn host_key() -> anyhow::Result<HostKey> {
    let path = key_directory()?.join("host_key");
    if !path.exists() {
        write(&path, &HostKey::generate().encode()?)?;
    }

    read(&path).map_err(|error| {
        let failure = Failure::new(format!("could not read `{}`", path.display()));
        failure.hint("remove it and run `tow ssh-config`").because(error).into()
    })
}

fn read(path: &Path) -> anyhow::Result<HostKey> {
    Ok(HostKey::parse(&small_file::read(path, small_file::CONFIG_MAX)?)?)
}

pub(crate) fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    write_private(path, text.as_bytes())
        .with_context(|| format!("could not write `{}`", path.display()))
}
