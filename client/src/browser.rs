//! Opens a URL in the user's browser.
//!
//! The URL may hold a secret, and every local user can read a program's arguments. The browser
//! therefore gets a private file that redirects to it.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::process::Command;
use towline_sdk::config::write_private;
use towline_sdk::env_vars;

/// Time for the launcher to fail. A browser that it starts may keep it running.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Opens an HTTP or HTTPS URL with the program in `BROWSER`, or else with `xdg-open`.
pub(crate) async fn open(url: &str) -> anyhow::Result<()> {
    let has_desktop =
        ["DISPLAY", "WAYLAND_DISPLAY"].into_iter().any(|it| env_vars::get(it).is_some());
    let program =
        env_vars::get(env_vars::BROWSER).or_else(|| has_desktop.then(|| "xdg-open".into()));
    let program = program.context("there is no browser on this machine")?;
    let path = env_vars::state_dir()?.join("redirect.html");
    write_private(&path, redirect(url)?.as_bytes())
        .with_context(|| format!("could not write `{}`", path.display()))?;
    let mut command = Command::new(&program);
    command.arg(&path).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let name = program.to_string_lossy();
    let mut child =
        command.process_group(0).spawn().with_context(|| format!("could not start `{name}`"))?;
    if let Ok(status) = tokio::time::timeout(LAUNCH_TIMEOUT, child.wait()).await {
        ensure!(status?.success(), "`{name}` could not open a browser");
    }
    Ok(())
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
    fn a_url_cannot_add_markup_or_run_a_script() {
        let page = redirect("https://a.example/\"><script>").unwrap();
        assert!(page.contains("href=\"https://a.example/&quot;><script>\""));
        assert!(redirect("javascript:alert(1)").is_err());
    }
}
