//! The node agent's configuration: one TOML file, fully validated at start-up.
//!
//! An unknown key is an error that suggests the nearest known key, so a typo never silently selects
//! a default.

mod checkpoints;
mod gc;
mod relay;
mod spot;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use towline_link::relay::RELAYS_MAX;
use towline_node_helper::cgroups::Parent;
use towline_proto::labels;
use towline_rpc::config_file::{self, CONFIG_BYTES_MAX, shorten};
use towline_rpc::identity::check_name;
use towline_settings::UnknownKey;
use towline_settings::environment::Overrides;

use crate::directories::{DirectoryFile, Offers};
use crate::egress::advice::SettingsFile;
use crate::egress::proxy::{ProxyMode, ProxyRules};
use crate::egress::rules::{OperatorRules, RuleText};
use crate::gpu::config::{GpuConfig, GpusFile};
use crate::vm::cloud_hypervisor;
use crate::vm::qemu::AccelChoice;
use crate::vm::{DiskLimits, Nesting};

pub use relay::RelayChoice;
pub use spot::{Cloud, SpotNotice};
pub use towline_scanner::Settings as ScannerSettings;

/// Environment variable with the path of the static guest agent, if the file sets none.
pub const GUEST_AGENT_VARIABLE: &str = "TOWLINE_GUEST_AGENT";
/// Environment variable with the path of the helper's socket, if the file sets none.
pub const HELPER_VARIABLE: &str = "TOWLINE_HELPER";
/// Prefix of the environment variables that override keys.
pub(crate) const OVERRIDE_PREFIX: &str = "TOWLINE_NODE_AGENT";
/// Allowed lease durations. A restart of the node agent must fit within one.
const LEASE_S: std::ops::RangeInclusive<u64> = 10..=3600;
/// Allowed intervals between health checks of a guest.
const GUEST_PING_S: std::ops::RangeInclusive<u64> = 1..=3600;
/// Allowed time limits for one run of Syft or Grype.
const SCAN_TIMEOUT_S: std::ops::RangeInclusive<u64> = 1..=3600;
/// Maximum number of ready guests per image and shape.
const READY_GUESTS_MAX: usize = 64;
/// Default size of the chunk store.
const CHUNK_STORE_MIB: u64 = 2048;
/// Lowest allowed rate limits for a VM's disks.
const DISK_MIB_S_MIN: u32 = 4;
const DISK_IOPS_MIN: u32 = 100;
/// File name of the static guest agent, next to this executable.
const GUEST_AGENT_FILE: &str = "towline-guest-agent-static";

/// An error in loading the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("could not read `{path}`")]
    Read {
        /// The configuration file.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
    /// The file is not TOML, a value has the wrong type, or a key is like none of its table.
    #[error("`{path}` cannot be used: {reason}")]
    Parse {
        /// The configuration file.
        path: PathBuf,
        /// The parser's message.
        reason: String,
    },
    /// The file has a misspelt key.
    #[error("`{path}` has the unknown key `{key}`; did you mean `{nearest}`?")]
    UnknownKey {
        /// The configuration file.
        path: PathBuf,
        /// The unknown key.
        key: String,
        /// The most similar known key.
        nearest: &'static str,
    },
    /// A value is missing or invalid.
    #[error("`{path}`: {reason}")]
    Value {
        /// The configuration file.
        path: PathBuf,
        /// The key and its problem.
        reason: String,
    },
}

/// A value that is out of range or conflicts with another setting.
#[derive(Debug, thiserror::Error)]
enum ValueError {
    #[error("`{key}` is {given}; with less than {min} a guest may not boot in time")]
    DiskLimitTooLow { key: &'static str, given: u32, min: u32 },
    #[error("`{key}` is {given}; expected {} to {}", range.start(), range.end())]
    OutOfRange { key: &'static str, given: u64, range: std::ops::RangeInclusive<u64> },
    #[error("`ready_guests` is {0}; expected at most {READY_GUESTS_MAX}")]
    TooManyReadyGuests(usize),
    #[error("`ready_guests` needs templates; remove `warm = false`")]
    ReadyGuestsWithoutTemplates,
    #[error("a ready guest has no console; remove `ready_guests` or `guest_console`")]
    ReadyGuestsWithConsole,
    #[error("`lease_s` needs a `helper`, which enforces the lease while the node agent is down")]
    LeaseWithoutHelper,
    #[error(
        "`relay` must be `true`, the \"host:port\" of a relay, or a list of up to {RELAYS_MAX} relays"
    )]
    InvalidRelay,
    #[error("remove `link_advertise`: clients reach this node through `relay`")]
    RelayWithAdvertise,
    #[error("`spot_notice` must be \"aws\" or \"google\"")]
    InvalidSpotNotice,
    #[error("`spot_notice_url` must be \"http://host\" or \"http://host:port\", without a path")]
    InvalidSpotUrl,
}

impl From<ValueError> for String {
    fn from(error: ValueError) -> Self {
        error.to_string()
    }
}

/// The validated configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// The node's name, as in its certificate.
    pub name: String,
    /// Directory for sandboxes, the node's identity and the lock.
    pub data_dir: PathBuf,
    /// Directory for kernels, initramfs images, layers and disk templates. All of it can be
    /// rebuilt.
    pub cache_dir: PathBuf,
    /// The control plane's members, as `host:port`.
    pub control_plane: Vec<String>,
    /// File with the join token or node secret, used when the node has no valid certificate.
    pub token_file: Option<PathBuf>,
    /// The address on which the node accepts QUIC links from clients.
    pub link_listen: SocketAddr,
    /// The address advertised to clients instead: `host:port`, or `host` to keep the listening
    /// port.
    pub link_advertise: Option<String>,
    /// Whether clients reach this node through a relay, or this node is a relay.
    pub relay: RelayChoice,
    /// The address for `/metrics` and `/healthz`, served over plain HTTP without authentication.
    /// Off by default.
    pub metrics_listen: Option<SocketAddr>,
    /// The source of spot notices, on which the node drains. Off by default.
    pub spot_notice: Option<SpotNotice>,
    /// Whether the node runs on the client's own machine.
    pub embedded: bool,
    /// The node's pool, or empty for none. A node in a pool runs only sandboxes that request that
    /// pool.
    pub pool: String,
    /// Labels that sandboxes can select the node by, each as `key=value`.
    pub labels: Vec<String>,
    /// The static guest agent.
    pub guest_agent: PathBuf,
    /// The guest kernel: an archive, a Debian package, a kernel image or a root directory.
    pub kernel: Option<PathBuf>,
    /// Memory to offer. Overrides the default share of the host's memory.
    pub memory_mib: Option<u64>,
    /// CPUs to offer. Overrides the host's count times the oversubscription factor.
    pub cpus: Option<u32>,
    /// Disk space to offer. Overrides the measured free space.
    pub disk_mib: Option<u64>,
    /// The cgroup below which sandboxes run, and whose limits bound the capacity.
    pub cgroup_parent: Option<Parent>,
    /// Size of the chunk store; 0 disables it.
    pub chunk_store_mib: u64,
    /// The limits on the events of removed sandboxes.
    pub events_retention: crate::feed::Retention,
    /// KVM or emulation.
    pub accel: AccelChoice,
    /// Whether guests get nested virtualisation.
    pub nesting: Nesting,
    /// The VMM that runs VMs.
    pub vmm: VmmChoice,
    /// Path of the Cloud Hypervisor executable.
    pub cloud_hypervisor: Option<PathBuf>,
    /// The paths of Syft and Grype, and their time limit.
    pub scanner: ScannerSettings,
    /// Whether to refuse to run VMs unless landlock can fully confine the VMM (ABI 3).
    pub landlock_required: bool,
    /// Socket of the helper, which starts VMMs. Without a helper they run as this user.
    pub helper: Option<PathBuf>,
    /// Whether the helper starts VMMs, and not only `process` sandboxes.
    pub helper_starts_vmms: bool,
    /// Time without a node agent after which the helper kills all VMs. Off by default.
    pub lease: Option<Duration>,
    /// Interval between health checks of each guest; `None` selects the default.
    pub guest_ping: Option<Duration>,
    /// Rate limits for each VM's disks.
    pub disk_limits: DiskLimits,
    /// Whether to write each guest's console to a file, for debugging.
    pub guest_console: bool,
    /// Whether to save booted guests as templates and start from them. On by default.
    pub warm: bool,
    /// Number of ready guests to hold for each recently used image and shape.
    pub ready_guests: usize,
    /// Whether the node keeps the small pool of an embedded node that does not set `ready_guests`.
    #[doc(hidden)] // internal
    pub keeps_default_pool: bool,
    /// Registries on private addresses that images may be pulled from, as `host` or `host:port`.
    /// An embedded node pulls from any.
    pub private_registries: Vec<String>,
    /// Destinations that sandboxes may reach in addition to their policy.
    pub egress: OperatorRules,
    /// How sandboxes' connections use the proxy in `HTTPS_PROXY`.
    pub egress_proxy: ProxyRules,
    /// Whether to allow `--isolation process`: sandboxes that share the host's kernel.
    pub isolation_process: bool,
    /// The GPUs to offer.
    pub gpus: GpuConfig,
    /// The bucket for copies of checkpoints. Without one, other nodes keep them.
    pub checkpoint_bucket: Option<towline_checkpoints::BucketConfig>,
    /// The levels of available space for garbage collection and disk pressure.
    pub gc: towline_node_core::space::Marks,
    /// The directories of this machine that sandboxes may mount.
    pub directories: Offers,
}

/// The value of `vmm`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum VmmChoice {
    /// Cloud Hypervisor if it is installed and boots a test guest, otherwise QEMU.
    #[default]
    Auto,
    /// QEMU.
    Qemu,
    /// Cloud Hypervisor, without fallback.
    CloudHypervisor,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct EgressFile {
    #[serde(default)]
    allow: Vec<RuleText>,
    #[serde(default)]
    proxy: ProxyMode,
    #[serde(default)]
    proxy_names: Vec<String>,
    #[serde(default)]
    private: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    name: Option<String>,
    data_dir: Option<PathBuf>,
    cache_dir: Option<PathBuf>,
    #[serde(default)]
    control_plane: Vec<String>,
    token_file: Option<PathBuf>,
    link_listen: Option<String>,
    link_advertise: Option<String>,
    relay: Option<toml::Value>,
    metrics_listen: Option<String>,
    spot_notice: Option<String>,
    spot_notice_url: Option<String>,
    #[serde(default)]
    embedded: bool,
    #[serde(default)]
    pool: String,
    #[serde(default)]
    labels: Vec<String>,
    guest_agent: Option<PathBuf>,
    kernel: Option<PathBuf>,
    #[serde(default, deserialize_with = "towline_settings::field::mebibytes")]
    memory_mib: Option<u64>,
    cpus: Option<u32>,
    #[serde(default, deserialize_with = "towline_settings::field::mebibytes")]
    disk_mib: Option<u64>,
    #[serde(default, deserialize_with = "towline_settings::field::mebibytes")]
    chunk_store_mib: Option<u64>,
    #[serde(default, deserialize_with = "towline_settings::field::seconds")]
    events_retention_s: Option<u64>,
    #[serde(default, deserialize_with = "towline_settings::field::mebibytes")]
    events_retention_mib: Option<u64>,
    cgroup_parent: Option<Parent>,
    accel: Option<String>,
    vmm: Option<String>,
    cloud_hypervisor: Option<PathBuf>,
    syft: Option<PathBuf>,
    grype: Option<PathBuf>,
    #[serde(default, deserialize_with = "towline_settings::field::seconds")]
    scan_timeout_s: Option<u64>,
    landlock: Option<String>,
    helper: Option<PathBuf>,
    helper_starts_vmms: Option<bool>,
    #[serde(default, deserialize_with = "towline_settings::field::seconds")]
    lease_s: Option<u64>,
    #[serde(default, deserialize_with = "towline_settings::field::seconds")]
    guest_ping_s: Option<u64>,
    disk_mib_s: Option<u32>,
    disk_iops: Option<u32>,
    #[serde(default)]
    nested_virtualization: bool,
    #[serde(default)]
    guest_console: bool,
    warm: Option<bool>,
    ready_guests: Option<usize>,
    #[serde(default)]
    private_registries: Vec<String>,
    #[serde(default)]
    egress: EgressFile,
    #[serde(default)]
    isolation_process: bool,
    gpus: Option<GpusFile>,
    #[serde(default)]
    checkpoints: checkpoints::CheckpointsFile,
    #[serde(default)]
    gc: gc::GcFile,
    #[serde(default)]
    directories: BTreeMap<String, DirectoryFile>,
}

impl Config {
    /// Reads and validates the file, with the overrides of the environment.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = config_file::read(path, CONFIG_BYTES_MAX)
            .map_err(|source| ConfigError::Read { path: path.into(), source })?;
        let overrides = Overrides::from_env(OVERRIDE_PREFIX);
        let text = overrides.apply(&text).map_err(|error| ConfigError::Parse {
            path: path.into(),
            reason: shorten(&error.to_string()),
        })?;

        // If the environment has overridden keys, the mistake may be there and not in the file.
        let remark = overrides.remark();
        Self::parse(path, &text).map_err(|error| match error {
            _ if remark.is_empty() => error,
            ConfigError::Read { .. } => error,
            ConfigError::Parse { reason, .. } | ConfigError::Value { reason, .. } => {
                ConfigError::Parse { path: path.into(), reason: reason + &remark }
            }
            ConfigError::UnknownKey { key, nearest, .. } => {
                let reason = format!("unknown key `{key}`{remark}; did you mean `{nearest}`?");
                ConfigError::Parse { path: path.into(), reason }
            }
        })
    }

    fn parse(path: &Path, text: &str) -> Result<Self, ConfigError> {
        let file: File = toml::from_str(text).map_err(|error| unreadable(path, text, error))?;
        let edited = SettingsFile::of(path, file.embedded);

        // The configuration of an embedded node is generated from the user's file.
        let source = match &edited {
            SettingsFile::Embedded(users) => users.clone(),
            SettingsFile::Operator(_) => path.to_owned(),
        };
        Self::validate(file, path, edited)
            .map_err(|reason| ConfigError::Value { path: source, reason: shorten(&reason) })
    }

    /// Converts the file at `path`. Hints tell the user to change `edited`.
    fn validate(file: File, path: &Path, edited: SettingsFile) -> Result<Self, String> {
        let ready_guests = ready_guests(&file)?;
        let keeps_default_pool = keeps_default_pool(&file);
        let relay = RelayChoice::read(file.relay.as_ref(), file.link_advertise.as_deref());

        let name = file.name.ok_or("`name` is missing")?;
        check_name(&name).map_err(|error| error.to_string())?;
        if !file.pool.is_empty() {
            check_name(&file.pool).map_err(|error| format!("`pool`: {error}"))?;
        }
        labels::check_all(&file.labels).map_err(|error| format!("`labels`: {error}"))?;
        if file.control_plane.is_empty() {
            return Err("`control_plane` must name at least one member as host:port".into());
        }

        let listen = file.link_listen.as_deref().unwrap_or("127.0.0.1:0");
        let metrics = file.metrics_listen.as_deref().map(|text| address("metrics_listen", text));
        // An embedded node has no network link on which to save bandwidth.
        let chunk_store_mib = if file.embedded { 0 } else { CHUNK_STORE_MIB };
        let helper = file.helper.or_else(helper_of_environment);
        let helper_starts_vmms = helper.is_some() && file.helper_starts_vmms != Some(false);
        let dir = path.with_file_name("");
        let gpus = file.gpus.map(|gpus| gpus.read(&dir, helper.is_some(), file.isolation_process));

        let data_dir = file.data_dir.ok_or("`data_dir` is missing")?;
        let cache_dir = file.cache_dir.or_else(default_cache).ok_or("`cache_dir` is missing")?;
        let mut own_paths = vec![data_dir.as_path(), &cache_dir, path];
        own_paths.extend(file.token_file.as_deref());
        let directories = Offers::read(file.directories, &own_paths)?;

        Ok(Self {
            name,
            gpus: gpus.transpose().map_err(|error| error.to_string())?.unwrap_or_default(),
            directories,
            data_dir,
            cache_dir,
            control_plane: file.control_plane,
            token_file: file.token_file,
            link_listen: address("link_listen", listen)?,
            link_advertise: file.link_advertise,
            relay: relay?,
            metrics_listen: metrics.transpose()?,
            spot_notice: SpotNotice::read(
                file.spot_notice.as_deref(),
                file.spot_notice_url.as_deref(),
            )?,
            embedded: file.embedded,
            pool: file.pool,
            labels: file.labels,
            guest_agent: file.guest_agent.unwrap_or_else(default_guest_agent),
            kernel: file.kernel.map(|kernel| path.with_file_name("").join(kernel)),
            memory_mib: file.memory_mib,
            cpus: file.cpus,
            disk_mib: file.disk_mib,
            cgroup_parent: file.cgroup_parent,
            chunk_store_mib: file.chunk_store_mib.unwrap_or(chunk_store_mib),
            events_retention: crate::feed::Retention::new(
                file.events_retention_s,
                file.events_retention_mib,
            ),
            accel: match file.accel.as_deref() {
                None | Some("auto") => AccelChoice::Auto,
                Some("kvm") => AccelChoice::Kvm,
                Some("tcg") => AccelChoice::Tcg,
                Some(other) => {
                    return Err(format!("`accel` is `{other}`; expected auto, kvm or tcg"));
                }
            },
            nesting: if file.nested_virtualization { Nesting::Allowed } else { Nesting::Denied },
            vmm: match file.vmm.as_deref() {
                None | Some("auto") => VmmChoice::Auto,
                Some("qemu") => VmmChoice::Qemu,
                Some("cloud-hypervisor") => VmmChoice::CloudHypervisor,
                Some(other) => {
                    return Err(format!(
                        "`vmm` is `{other}`; expected auto, qemu or cloud-hypervisor"
                    ));
                }
            },
            cloud_hypervisor: file.cloud_hypervisor.or_else(cloud_hypervisor::find_program),
            scanner: ScannerSettings {
                syft: file.syft.map(|syft| dir.join(syft)),
                grype: file.grype.map(|grype| dir.join(grype)),
                timeout: scan_timeout(file.scan_timeout_s)?,
            },
            landlock_required: match file.landlock.as_deref() {
                None | Some("auto") => false,
                Some("required") => true,
                Some(other) => {
                    return Err(format!("`landlock` is `{other}`; expected auto or required"));
                }
            },
            lease: lease(file.lease_s, helper.as_deref())?,
            guest_ping: guest_ping(file.guest_ping_s)?,
            helper,
            helper_starts_vmms,
            disk_limits: DiskLimits {
                mib_s: at_least("disk_mib_s", file.disk_mib_s, DISK_MIB_S_MIN)?,
                iops: at_least("disk_iops", file.disk_iops, DISK_IOPS_MIN)?,
            },
            guest_console: file.guest_console,
            warm: file.warm.unwrap_or(true),
            ready_guests,
            keeps_default_pool,
            private_registries: file.private_registries,
            egress_proxy: ProxyRules::parse(file.egress.proxy, &file.egress.proxy_names)
                .map_err(|error| error.to_string())?
                .written_in(edited.clone()),
            egress: OperatorRules::parse(file.egress.allow)
                .and_then(|rules| rules.with_private(&file.egress.private))?
                .written_in(edited),
            isolation_process: file.isolation_process,
            gc: file.gc.read()?,
            checkpoint_bucket: file
                .checkpoints
                .read(&dir)
                .map_err(|error| format!("`checkpoints.bucket`: {error}"))?,
        })
    }
}

fn address(key: &str, text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| format!("`{key}` is `{text}`; expected an IP address and port"))
}

fn at_least(key: &'static str, given: Option<u32>, min: u32) -> Result<Option<u32>, ValueError> {
    match given {
        Some(given) if given < min => Err(ValueError::DiskLimitTooLow { key, given, min }),
        given => Ok(given),
    }
}

fn keeps_default_pool(file: &File) -> bool {
    file.embedded && file.ready_guests.is_none() && file.warm != Some(false) && !file.guest_console
}

fn ready_guests(file: &File) -> Result<usize, ValueError> {
    match file.ready_guests.unwrap_or(0) {
        0 => Ok(0),
        _ if file.warm == Some(false) => Err(ValueError::ReadyGuestsWithoutTemplates),
        _ if file.guest_console => Err(ValueError::ReadyGuestsWithConsole),
        given @ 1..=READY_GUESTS_MAX => Ok(given),
        given => Err(ValueError::TooManyReadyGuests(given)),
    }
}

/// Returns the helper socket from the environment, for clusters that `tow up` configures.
fn helper_of_environment() -> Option<PathBuf> {
    Some(std::env::var_os(HELPER_VARIABLE).filter(|path| !path.is_empty())?.into())
}

fn scan_timeout(seconds: Option<u64>) -> Result<Duration, ValueError> {
    match seconds {
        Some(given) if !SCAN_TIMEOUT_S.contains(&given) => {
            Err(ValueError::OutOfRange { key: "scan_timeout_s", given, range: SCAN_TIMEOUT_S })
        }
        _ => Ok(seconds.map_or(towline_scanner::DEFAULT_TIMEOUT, Duration::from_secs)),
    }
}

fn guest_ping(seconds: Option<u64>) -> Result<Option<Duration>, ValueError> {
    match seconds {
        Some(seconds) if !GUEST_PING_S.contains(&seconds) => {
            Err(ValueError::OutOfRange { key: "guest_ping_s", given: seconds, range: GUEST_PING_S })
        }
        _ => Ok(seconds.map(Duration::from_secs)),
    }
}

fn lease(seconds: Option<u64>, helper: Option<&Path>) -> Result<Option<Duration>, ValueError> {
    match (seconds, helper) {
        (None, _) => Ok(None),
        (Some(_), None) => Err(ValueError::LeaseWithoutHelper),
        (Some(seconds), Some(_)) if LEASE_S.contains(&seconds) => {
            Ok(Some(Duration::from_secs(seconds)))
        }
        (Some(seconds), Some(_)) => {
            Err(ValueError::OutOfRange { key: "lease_s", given: seconds, range: LEASE_S })
        }
    }
}

/// Returns the user's cache of kernels and layers: `$XDG_CACHE_HOME/towline`, or
/// `~/.cache/towline`.
pub fn default_cache() -> Option<PathBuf> {
    let cache = match std::env::var_os("XDG_CACHE_HOME").filter(|dir| !dir.is_empty()) {
        Some(dir) => PathBuf::from(dir),
        None => PathBuf::from(std::env::var_os("HOME")?).join(".cache"),
    };
    Some(cache.join("towline"))
}

/// Returns the cache of a command that has no configuration: `TOWLINE_CACHE`, or the user's.
pub fn cache_of_environment() -> Option<PathBuf> {
    let named = std::env::var_os("TOWLINE_CACHE").filter(|dir| !dir.is_empty());
    named.map(PathBuf::from).or_else(default_cache)
}

fn default_guest_agent() -> PathBuf {
    if let Some(path) = std::env::var_os(GUEST_AGENT_VARIABLE).filter(|path| !path.is_empty()) {
        return path.into();
    }
    let program = std::env::current_exe().unwrap_or_default();
    program.with_file_name(GUEST_AGENT_FILE)
}

/// Explains why a text is not a configuration file.
fn unreadable(path: &Path, text: &str, error: toml::de::Error) -> ConfigError {
    let path = path.to_owned();
    if let Some(unknown) = UnknownKey::of::<File>(text, &error)
        && let Some(nearest) = unknown.misspells()
    {
        return ConfigError::UnknownKey { path, key: unknown.key().to_owned(), nearest };
    }
    let reason = shorten(&towline_settings::explain::<File>(text, error).to_string());
    ConfigError::Parse { path, reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
        name = "embedded"
        data_dir = "/d"
        cache_dir = "/c"
        control_plane = ["127.0.0.1:1"]
    "#;

    fn error(more: &str) -> String {
        Config::parse(Path::new("f"), &format!("{GOOD}{more}")).unwrap_err().to_string()
    }

    #[test]
    fn omitted_keys_have_defaults() {
        let config = Config::parse(Path::new("f"), GOOD).unwrap();
        assert_eq!(config.link_listen.to_string(), "127.0.0.1:0");
        assert_eq!(config.accel, AccelChoice::Auto);
        assert!(!config.embedded && !config.landlock_required);
        assert!(!config.isolation_process, "process isolation is opt-in");
    }

    #[test]
    fn only_an_embedded_node_without_the_setting_keeps_the_default_pool() {
        let keeps = |more: &str| {
            Config::parse(Path::new("f"), &format!("{GOOD}{more}")).unwrap().keeps_default_pool
        };
        assert!(keeps("embedded = true"));
        assert!(!keeps(""));
        for key in ["ready_guests = 0", "ready_guests = 1", "warm = false", "guest_console = true"]
        {
            assert!(!keeps(&format!("embedded = true\n{key}")), "{key}");
        }
    }

    #[test]
    fn a_helper_starts_vmms_unless_that_is_turned_off() {
        let starts = |keys: &str| {
            let text = format!("{GOOD}helper = '/helper.sock'\n{keys}");
            Config::parse(Path::new("f"), &text).unwrap().helper_starts_vmms
        };

        assert!(starts(""));
        assert!(starts("embedded = true\nisolation_process = true"));
        assert!(!starts("helper_starts_vmms = false"));
    }

    #[test]
    fn a_key_with_a_unit_takes_a_size_or_a_duration() {
        let text = format!("{GOOD}memory_mib = '1.5g'\ndisk_mib = 4096\nguest_ping_s = '2m'");
        let config = Config::parse(Path::new("f"), &text).unwrap();
        assert_eq!((config.memory_mib, config.disk_mib), (Some(1536), Some(4096)));
        assert_eq!(config.guest_ping, Some(Duration::from_secs(120)));
    }

    #[test]
    fn a_bucket_is_checked_and_its_files_are_relative_to_the_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let keys = dir.path().join("keys.toml");
        std::fs::write(&keys, "access_key_id = 'a'\nsecret_access_key = 'b'").unwrap();
        let bucket =
            "[checkpoints.bucket]\nurl = 'http://127.0.0.1:1/b'\ncredentials_file = 'keys.toml'\n";
        let config = Config::parse(&dir.path().join("f"), &format!("{GOOD}{bucket}")).unwrap();
        assert_eq!(config.checkpoint_bucket.unwrap().credentials_file, keys);
        assert!(error(bucket).contains("`checkpoints.bucket`: "), "the file is missing");
        assert!(error(&format!("{bucket}regoin = 'x'")).contains("did you mean `region`?"));
        assert!(error("checkpoints.buckets = 1").contains("did you mean `bucket`?"));
    }

    #[test]
    fn errors_name_the_invalid_key() {
        assert!(error("memry_mib = 1").contains("did you mean `memory_mib`?"));
        assert!(error("memory = '4g'").contains("did you mean `memory_mib`?"));
        assert!(error("collect_below = '9%'").contains("it belongs under `[gc]`"));
        assert!(error("[gc]\ncpus = 1").contains("it belongs at the top of the file"));
        assert!(error("[gpus]\ncolour = 1").contains("(known: devices, "));
        assert!(error("accel = \"xen\"").contains("auto, kvm or tcg"));
        assert!(error("landlock = \"yes\"").contains("auto or required"));
        assert!(error("vmm = \"xen\"").contains("auto, qemu or cloud-hypervisor"));
        assert!(error("lease_s = 20").contains("needs a `helper`"));
        assert!(error("helper = '/h'\nlease_s = 1").contains("10 to 3600"));
        assert!(error("disk_mib_s = 1").contains("with less than 4 a guest"));
        assert!(error("disk_iops = 0").contains("with less than 100 a guest"));
        assert!(error("link_listen = \"here\"").contains("`link_listen` is `here`"));
        assert!(error("metrics_listen = \"9100\"").contains("`metrics_listen` is `9100`"));
        assert!(error("cpus = \"two\"").contains("cpus"));
        assert!(error("labels = ['fast']").contains("`labels`: "));
        assert!(error("egress.alow = []").contains("did you mean `allow`?"));
        let rule = "[[egress.allow]]\nrange = '10.0.0.0/8'\n";
        assert!(error(&format!("{rule}port = [1]")).contains("did you mean `ports`?"));
        assert!(error(&format!("{rule}name = 'a'")).contains("either a `name` or a `range`"));
        assert!(error(&format!("{rule}ports = ['a']")).contains("ports"));
        assert!(error("embedded = true\ndisk_iops = 0").contains("towline/node-agent.toml"));
        assert!(error("ready_guests = 65").contains("at most 64"));
        assert!(error("ready_guests = 1\nwarm = false").contains("remove `warm = false`"));
        assert!(error("ready_guests = 1\nguest_console = true").contains("has no console"));
        let error = Config::parse(Path::new("f"), "data_dir = \"/d\"").unwrap_err();
        assert!(error.to_string().contains("`name` is missing"));
    }

    #[test]
    fn an_oversized_file_or_line_gets_a_short_error() {
        let endless = crate::error::chain(&Config::load(Path::new("/dev/zero")).unwrap_err());
        assert!(endless.contains("limit of 1024 KiB"), "{endless}");
        let junk = "x".repeat(100_000);
        for line in [junk.clone(), format!("{junk} = 1"), format!("accel = '{junk}'")] {
            assert!(error(&line).len() < 2000);
        }
    }
}
