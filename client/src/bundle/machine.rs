//! Collects versions, configuration and logs from this machine.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, ensure};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use serde_json::json;
use tokio::io::AsyncReadExt as _;
use towline_daemon::client::DaemonClient;
use towline_daemon::runtime_dir::RuntimeDir;
use towline_sdk::config::{self, EMBEDDED};

use super::{Content, Part, Redactor, settings};
use crate::embedded::Layout;

/// The servers. Each has the file `NAME.toml`, and the program and systemd unit `towline-NAME`.
const SERVERS: [&str; 3] = ["control-plane", "node-agent", "node-helper"];
/// Maximum size of a log, or of a program's output.
const LOG_BYTES_MAX: u64 = 1 << 20;

/// Returns whether a file exists, or may exist in a folder that this user cannot read.
fn may_exist(path: &Path) -> bool {
    path.try_exists().unwrap_or(true)
}

fn server_config(config_dir: &Path, server: &str) -> PathBuf {
    config_dir.join(format!("{server}.toml"))
}

/// Returns the admin socket of this machine's member, if it has one.
pub(crate) fn admin_socket(config_dir: &Path) -> Option<PathBuf> {
    let config = settings::read(&server_config(config_dir, "control-plane")).ok()?;
    Some(Path::new(config["data_dir"].as_str()?).join("admin.sock"))
}

/// Reads the configuration and the log files. The redactor learns the secrets that they lead to.
pub(crate) fn read_files(config_dir: &Path, redactor: &mut Redactor) -> Vec<Part> {
    let environment = settings::environment(std::env::vars_os(), redactor);
    let mut parts = vec![
        Part::new("client/version.json", Ok(version())),
        Part::new("client/environment.json", Ok(Content::Object(environment))),
    ];

    // List every place where a configuration or a log may be. Most machines have only some of them.
    let mut configs = SERVERS
        .map(|server| (format!("server/{server}"), server_config(config_dir, server)))
        .to_vec();
    configs.extend(config::path().map(|path| ("client/config".to_owned(), path)));
    let mut logs = Vec::new();
    logs.extend(RuntimeDir::discover().map(|folder| ("daemon/daemon".to_owned(), folder.log())));
    match Layout::new() {
        Ok(layout) => {
            configs.extend([
                ("embedded/control-plane".to_owned(), layout.member_config()),
                ("embedded/node-agent".to_owned(), layout.node_config()),
                ("embedded/user-settings".to_owned(), layout.user_node_config()),
            ]);
            for name in ["supervisor", "control-plane", "node-agent"] {
                logs.push((format!("embedded/{name}"), layout.log(name)));
                logs.push((
                    format!("embedded/{name}.old"),
                    layout.log(name).with_extension("log.old"),
                ));
            }
        }
        Err(error) => parts.push(Part::new("embedded", Err(error))),
    }

    for (name, path) in configs.iter().filter(|(_, path)| may_exist(path)) {
        let config = settings::read(path).map(|config| settings::filter("", config, redactor));
        parts.push(Part::new(format!("{name}.json"), config.map(Content::Object)));
    }
    for (name, path) in logs.iter().filter(|(_, path)| may_exist(path)) {
        let log = tail(path).with_context(|| format!("could not read `{}`", path.display()));
        parts.push(Part::new(format!("{name}.log"), log));
    }
    parts
}

/// Asks the daemon, `tow doctor`, the servers' programs and the journal, all at once.
pub(crate) async fn ask_programs(config_dir: &Path) -> Vec<Part> {
    let doctor = async { text_of(std::env::current_exe()?, &["doctor", "--no-microvm"]).await };
    let mut parts = vec![
        Part::collect("client/doctor.txt", doctor).boxed_local(),
        Part::collect("daemon/status.json", daemon_status()).boxed_local(),
    ];

    for server in SERVERS.iter().filter(|server| may_exist(&server_config(config_dir, server))) {
        let unit = format!("towline-{server}");
        let program = Layout::binary(&unit).unwrap_or_else(|_| PathBuf::from(&unit));
        let version = text_of(program, &["--version"]);
        parts.push(Part::collect(format!("server/{server}.version"), version).boxed_local());
        parts.push(Part::collect(format!("server/{server}.log"), journal(unit)).boxed_local());
    }
    join_all(parts).await
}

fn version() -> Content {
    let system = rustix::system::uname();
    Content::Object(json!({
        "tow": env!("CARGO_PKG_VERSION"),
        "system": std::env::consts::OS,
        "kernel": system.release().to_string_lossy(),
        "architecture": std::env::consts::ARCH,
    }))
}

async fn daemon_status() -> anyhow::Result<Content> {
    let status = DaemonClient::new(RuntimeDir::discover()?, EMBEDDED)?.status().await?;
    Ok(Content::Object(match status {
        Some(status) => json!({
            "running": true,
            "version": status.version,
            "pid": status.pid,
            "links": status.links,
            "streams": status.streams,
            "ports": status.ports,
        }),
        None => json!({ "running": false }),
    }))
}

/// Returns the last whole lines of a file. A line that the limit cuts is dropped, because the redactor
/// would not recognise the remainder of a secret in it.
fn tail(path: &Path) -> anyhow::Result<Content> {
    let metadata = path.metadata()?;
    ensure!(metadata.is_file(), "it is not a regular file");

    let mut file = File::open(path)?;
    let truncated = file.seek(SeekFrom::Start(metadata.len().saturating_sub(LOG_BYTES_MAX)))? > 0;
    let mut bytes = Vec::new();
    file.take(LOG_BYTES_MAX).read_to_end(&mut bytes)?;

    let text =
        String::from_utf8_lossy(&bytes).split_inclusive('\n').skip(truncated.into()).collect();
    Ok(Content::Text { text, truncated })
}

async fn journal(unit: String) -> anyhow::Result<Content> {
    // The newest entries come first, so that the limit drops the oldest.
    let arguments = ["--unit", &unit, "--reverse", "--output=short-iso", "--quiet", "--no-pager"];
    let (output, truncated) = output_of("journalctl".as_ref(), &arguments).await?;
    ensure!(!output.is_empty(), "the journal has no entries of `{unit}` that this user may read");

    let lines: Vec<&str> = output.split_inclusive('\n').collect();
    // Restore the chronological order of the entries. An entry's continuation lines are indented.
    let entries = lines.chunk_by(|_, next| next.starts_with(' '));
    Ok(Content::Text { text: entries.rev().flatten().copied().collect(), truncated })
}

async fn text_of(program: PathBuf, arguments: &[&str]) -> anyhow::Result<Content> {
    let (text, truncated) = output_of(program.as_ref(), arguments).await?;
    ensure!(!text.is_empty(), "`{} {}` printed nothing", program.display(), arguments.join(" "));
    Ok(Content::Text { text, truncated })
}

/// Returns the first whole lines of a program's output, and whether it had more.
async fn output_of(program: &OsStr, arguments: &[&str]) -> anyhow::Result<(String, bool)> {
    let mut child = tokio::process::Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("could not run `{}`", program.display()))?;

    let mut output = child.stdout.take().context("the program has no output")?.take(LOG_BYTES_MAX);
    let mut bytes = Vec::new();
    output.read_to_end(&mut bytes).await?;
    bytes.truncate(bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1));
    Ok((String::from_utf8_lossy(&bytes).into_owned(), output.limit() == 0))
}
