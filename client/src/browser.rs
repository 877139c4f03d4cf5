//! Opens a URL in the user's browser.
//!
//! The URL may hold a secret, and every local user can read a program's arguments. The browser
//! therefore gets a private file that redirects to it.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::process::Command;
use towline_sdk::config::write_private;
use towline_sdk::env_vars;
use towline_system::Platform;

/// Time for the launcher to fail. A browser that it starts may keep it running.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The program that opens a file in the browser.
#[derive(Debug, PartialEq, Eq)]
enum Launcher {
    Program(OsString),
    /// Windows Explorer, which takes a path of Windows and exits with 1 even after a success.
    Explorer,
}

/// Returns the program in `BROWSER`, or else the desktop's.
fn launcher(platform: Platform, variable: impl Fn(&str) -> Option<OsString>) -> Option<Launcher> {
    let desktop = match platform {
        Platform::Linux
            if variable("DISPLAY").is_some() || variable("WAYLAND_DISPLAY").is_some() =>
        {
            Some(Launcher::Program("xdg-open".into()))
        }
        Platform::Linux => None,
        // In an SSH session, the browser would open on a screen that the user does not see.
        _ if variable("SSH_CONNECTION").is_some() => None,
        Platform::MacOs => Some(Launcher::Program("open".into())),
        Platform::Wsl => Some(Launcher::Explorer),
    };
    variable(env_vars::BROWSER).map(Launcher::Program).or(desktop)
}

/// Opens an HTTP or HTTPS URL.
pub(crate) async fn open(url: &str) -> anyhow::Result<()> {
    let launcher = launcher(Platform::current(), env_vars::get);
    let launcher = launcher.context("there is no browser on this machine")?;

    let path = env_vars::state_dir()?.join("redirect.html");
    write_private(&path, redirect(url)?.as_bytes())
        .with_context(|| format!("could not write `{}`", path.display()))?;

    let (program, path) = match &launcher {
        Launcher::Program(program) => (program.as_os_str(), path.into_os_string()),
        Launcher::Explorer => (OsStr::new("explorer.exe"), windows_path(&path).await?),
    };
    let mut command = Command::new(program);
    command.arg(&path).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let name = program.to_string_lossy();
    let mut child =
        command.process_group(0).spawn().with_context(|| format!("could not start `{name}`"))?;

    // A launcher that still runs after the timeout is taken to be the browser itself.
    if let Ok(status) = tokio::time::timeout(LAUNCH_TIMEOUT, child.wait()).await {
        let is_open = status?.success() || launcher == Launcher::Explorer;
        ensure!(is_open, "`{name}` could not open a browser");
    }
    Ok(())
}

/// Returns the path by which Windows reaches a file of WSL.
async fn windows_path(path: &Path) -> anyhow::Result<OsString> {
    let output = Command::new("wslpath").arg("-w").arg(path).stdin(Stdio::null()).output().await;
    let output = output.context("could not start `wslpath`")?;
    ensure!(output.status.success(), "`wslpath` could not convert `{}`", path.display());
    Ok(OsStr::from_bytes(output.stdout.trim_ascii_end()).to_owned())
}

fn redirect(url: &str) -> anyhow::Result<String> {
    let is_web = url.starts_with("http://") || url.starts_with("https://");
    ensure!(is_web, "the link is not an HTTP or HTTPS URL");
    let url = url.replace('&', "&amp;").replace('"', "&quot;");
    Ok(format!(
        "<!doctype html>\n<meta http-equiv=\"refresh\" content=\"0; url={url}\">\n\
         <title>Towline</title>\n<a href=\"{url}\">Continue to Towline</a>\n"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_platform_has_its_launcher() {
        let program = |name: &str| Some(Launcher::Program(name.into()));
        for (platform, set, expected) in [
            (Platform::Linux, "", None),
            (Platform::Linux, "DISPLAY", program("xdg-open")),
            (Platform::MacOs, "", program("open")),
            (Platform::MacOs, "SSH_CONNECTION", None),
            (Platform::MacOs, "BROWSER", program("value")),
            (Platform::Wsl, "DISPLAY", Some(Launcher::Explorer)),
        ] {
            let variable = |name: &str| (name == set).then(|| "value".into());
            assert_eq!(launcher(platform, variable), expected, "{platform:?} {set}");
        }
    }

    #[test]
    fn a_url_cannot_add_markup_or_run_a_script() {
        let page = redirect("https://a.example/\"><script>").unwrap();
        assert!(page.contains("href=\"https://a.example/&quot;><script>\""));
        assert!(redirect("javascript:alert(1)").is_err());
    }
}
