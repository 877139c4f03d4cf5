//! Writes the configuration files of the two servers. The port is chosen once and reused, so that
//! certificates, contexts and nodes stay valid across restarts.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use towline_sdk::config::write_private;
use towline_sdk::env_vars;

use super::helper;
use super::layout::Layout;
use crate::error::Failure;

/// Name of the only member.
const MEMBER: &str = "embedded";
/// Name of the only node.
pub(super) const NODE: &str = "embedded";
/// The ingress's domain. Browsers resolve every name under `localhost` themselves.
const DOMAIN: &str = "tow.localhost";

#[derive(Debug, Serialize, Deserialize)]
struct MemberConfig {
    data_dir: PathBuf,
    listen: SocketAddr,
    member_name: String,
    #[serde(skip_deserializing)]
    http: Option<HttpConfig>,
    #[serde(skip_deserializing)]
    ingress: toml::Table,
}

#[derive(Debug, Serialize)]
struct HttpConfig {
    listen: SocketAddr,
}

#[derive(Debug, Serialize)]
struct NodeConfig {
    name: String,
    data_dir: PathBuf,
    cache_dir: PathBuf,
    control_plane: Vec<SocketAddr>,
    token_file: PathBuf,
    link_listen: SocketAddr,
    embedded: bool,
    accel: String,
    warm: bool,
    isolation_process: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    helper: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    helper_starts_vmms: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    nested_virtualization: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    guest_ping_s: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    guest_agent: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kernel: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    syft: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    grype: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    scan_timeout_s: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    events_retention_s: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    events_retention_mib: Option<u64>,
    #[serde(flatten)]
    resources: Resources,
    // TOML tables must follow all plain values.
    #[serde(skip_serializing_if = "toml::Table::is_empty")]
    egress: toml::Table,
    #[serde(skip_serializing_if = "Option::is_none")]
    gpus: Option<toml::Table>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gc: Option<toml::Table>,
}

/// The node's total capacity, per-sandbox disk limits and number of ready guests. Unset fields use
/// the node agent's defaults.
#[derive(Debug, Default, Clone, Copy, Serialize)]
struct Resources {
    #[serde(skip_serializing_if = "Option::is_none")]
    cpus: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    memory_mib: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    disk_mib: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    disk_mib_s: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    disk_iops: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ready_guests: Option<u32>,
}

/// The part of the node's configuration that the user can set.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct UserNodeConfig {
    cpus: Option<u32>,
    #[serde(default, deserialize_with = "towline_settings::field::mebibytes")]
    memory_mib: Option<u64>,
    #[serde(default, deserialize_with = "towline_settings::field::mebibytes")]
    disk_mib: Option<u64>,
    disk_mib_s: Option<u32>,
    disk_iops: Option<u32>,
    ready_guests: Option<u32>,
    #[serde(default, deserialize_with = "towline_settings::field::seconds")]
    guest_ping_s: Option<u64>,
    nested_virtualization: Option<bool>,
    kernel: Option<PathBuf>,
    syft: Option<PathBuf>,
    grype: Option<PathBuf>,
    #[serde(default, deserialize_with = "towline_settings::field::seconds")]
    scan_timeout_s: Option<u64>,
    #[serde(default, deserialize_with = "towline_settings::field::seconds")]
    events_retention_s: Option<u64>,
    #[serde(default, deserialize_with = "towline_settings::field::mebibytes")]
    events_retention_mib: Option<u64>,
    /// Passed through unchanged; the node agent validates it.
    #[serde(default)]
    egress: toml::Table,
    /// Passed through like `egress`.
    gpus: Option<toml::Table>,
    /// Passed through like `egress`.
    gc: Option<toml::Table>,
    /// Passed through to the member.
    #[serde(default)]
    ingress: toml::Table,
}

/// Writes both files and returns the control plane's listen address.
pub(super) fn write(layout: &Layout) -> anyhow::Result<SocketAddr> {
    let listen =
        previous_address(layout).filter(|address| is_free(*address)).map_or_else(free_port, Ok)?;
    let console = reusable_address(layout, "http-url", &[listen]);

    let mut ingress = user_node_config(layout)?.ingress;
    let address = reusable_address(layout, "ingress-url", &[listen, console]);
    ingress.entry("listen").or_insert(address.to_string().into());
    ingress.entry("domain").or_insert(DOMAIN.into());

    let member = MemberConfig {
        data_dir: layout.member(),
        listen,
        member_name: MEMBER.to_owned(),
        http: Some(HttpConfig { listen: console }),
        ingress,
    };
    let node = node_config(layout, listen)?;

    store(layout.member_config(), &member)?;
    store(layout.node_config(), &node)?;
    Ok(listen)
}

/// Writes the node's configuration to another file, for checks that need no cluster.
pub(crate) fn write_node_config(layout: &Layout, path: PathBuf) -> anyhow::Result<()> {
    store(path, &node_config(layout, (Ipv4Addr::LOCALHOST, 1).into())?)
}

fn node_config(layout: &Layout, listen: SocketAddr) -> anyhow::Result<NodeConfig> {
    let user = user_node_config(layout)?;
    let accel = env_vars::get(env_vars::TOWLINE_ACCEL);
    let isolation_process = match env_vars::get(env_vars::TOWLINE_ISOLATION_PROCESS) {
        Some(value) if value == "1" => true,
        None => false,
        Some(value) => anyhow::bail!(
            "TOWLINE_ISOLATION_PROCESS is `{}`: set it to 1 to allow `--isolation process` on this \
             machine, or unset it",
            value.to_string_lossy()
        ),
    };
    let [syft, grype] = configured_scanners(layout)?;
    let warm = env_vars::get(env_vars::TOWLINE_WARM).is_none_or(|value| value != "off");

    // A user starts the helper in order to use the machine's GPUs.
    let helper = helper::find();
    let gpus =
        if helper.is_some() && user.gpus.is_none() { Some(helper::all_gpus()) } else { user.gpus };

    Ok(NodeConfig {
        name: NODE.to_owned(),
        data_dir: layout.node(),
        cache_dir: layout.cache.clone(),
        control_plane: vec![listen],
        token_file: layout.node_token(),
        link_listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
        embedded: true,
        accel: accel.map_or_else(|| "auto".into(), |accel| accel.to_string_lossy().into_owned()),
        warm,
        isolation_process: isolation_process || helper.is_some(),
        // The user's own helper only starts `process` sandboxes.
        helper_starts_vmms: helper.is_some().then_some(false),
        helper,
        nested_virtualization: user.nested_virtualization,
        guest_ping_s: user.guest_ping_s,
        guest_agent: env_vars::get(env_vars::TOWLINE_GUEST_AGENT).map(PathBuf::from),
        kernel: configured_kernel(layout)?,
        syft,
        grype,
        scan_timeout_s: user.scan_timeout_s,
        events_retention_s: user.events_retention_s,
        events_retention_mib: user.events_retention_mib,
        resources: Resources {
            cpus: user.cpus,
            memory_mib: user.memory_mib,
            disk_mib: user.disk_mib,
            disk_mib_s: user.disk_mib_s,
            disk_iops: user.disk_iops,
            ready_guests: user.ready_guests,
        },
        egress: user.egress,
        gpus,
        gc: user.gc,
    })
}

/// Returns the guest kernel that the user's node settings name, relative to their directory.
pub(crate) fn configured_kernel(layout: &Layout) -> anyhow::Result<Option<PathBuf>> {
    let dir = layout.user_node_config().with_file_name("");
    Ok(user_node_config(layout)?.kernel.map(|kernel| dir.join(kernel)))
}

/// Like [`configured_kernel`], for Syft and Grype.
pub(crate) fn configured_scanners(layout: &Layout) -> anyhow::Result<[Option<PathBuf>; 2]> {
    let dir = layout.user_node_config().with_file_name("");
    let user = user_node_config(layout)?;
    Ok([user.syft, user.grype].map(|path| path.map(|path| dir.join(path))))
}

fn user_node_config(layout: &Layout) -> anyhow::Result<UserNodeConfig> {
    let path = layout.user_node_config();
    let text = match towline_sdk::small_file::read_config(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Default::default()),
        Err(error) => {
            let text = format!("could not read `{}`", path.display());
            return Err(Failure::new(text).because(error).into());
        }
    };
    towline_settings::from_toml(&text).map_err(|error| {
        let reason = towline_sdk::suggest::explain_toml(&error);
        Failure::usage(format!("`{}`: {reason}", path.display())).into()
    })
}

fn store(path: PathBuf, config: &impl Serialize) -> anyhow::Result<()> {
    let text = toml::to_string_pretty(config).context("serializing a server's configuration")?;
    let text = format!("# Written by `tow up`; changes are overwritten.\n{text}");
    write_private(&path, text.as_bytes())
        .with_context(|| format!("could not write `{}`", path.display()))
}

fn previous_address(layout: &Layout) -> Option<SocketAddr> {
    let text = fs::read_to_string(layout.member_config()).ok()?;
    Some(toml::from_str::<MemberConfig>(&text).ok()?.listen)
}

/// Returns the address of the URL that the member last wrote to `file`, so that open pages and links
/// keep working. If its port is in use or `reserved`, the member picks another.
fn reusable_address(layout: &Layout, file: &str, reserved: &[SocketAddr]) -> SocketAddr {
    let url = fs::read_to_string(layout.member().join(file)).unwrap_or_default();
    let previous = url.trim().strip_prefix("http://").and_then(|address| address.parse().ok());
    let usable = previous.filter(|address| !reserved.contains(address) && is_free(*address));
    usable.unwrap_or((Ipv4Addr::LOCALHOST, 0).into())
}

fn is_free(address: SocketAddr) -> bool {
    TcpListener::bind(address).is_ok()
}

fn free_port() -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("choosing a port")?;
    listener.local_addr().context("choosing a port")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_settings_are_passed_on_and_unknown_keys_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout {
            data: dir.path().join("data"),
            keys: dir.path().join("config/embedded"),
            cache: dir.path().join("cache"),
        };
        fs::create_dir(dir.path().join("config")).unwrap();
        let file = layout.user_node_config();
        let allow =
            "cpus = 3\ndisk_iops = 900\n[[egress.allow]]\nname = 'mirror.example'\nports = [443]\n";
        fs::write(
            &file,
            format!("{allow}[gc]\npressure_below = '1%'\n[gpus]\ndevices = ['0000:01:00.0']"),
        )
        .unwrap();
        write(&layout).unwrap();
        let written: toml::Table =
            fs::read_to_string(layout.node_config()).unwrap().parse().unwrap();
        assert_eq!(written["egress"]["allow"][0]["name"].as_str(), Some("mirror.example"));
        assert_eq!(written["gpus"]["devices"][0].as_str(), Some("0000:01:00.0"));
        assert_eq!(written["gc"]["pressure_below"].as_str(), Some("1%"));
        assert_eq!(written["cpus"].as_integer(), Some(3));
        assert_eq!(written["disk_iops"].as_integer(), Some(900));
        assert!(!written.contains_key("memory_mib"), "{written}");
        assert_eq!(written["name"].as_str(), Some(NODE));
        fs::write(&file, "data_dir = '/elsewhere'").unwrap();
        let error = write(&layout).unwrap_err().to_string();
        assert!(error.contains("unknown key `data_dir`"), "{error}");
    }

    #[test]
    fn the_port_is_reused_unless_it_is_taken() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout {
            data: dir.path().join("data"),
            keys: dir.path().join("keys"),
            cache: dir.path().join("cache"),
        };
        let first = write(&layout).unwrap();
        assert_eq!(write(&layout).unwrap(), first);
        let _taken = TcpListener::bind(first).unwrap();
        assert_ne!(write(&layout).unwrap(), first);
    }
}
