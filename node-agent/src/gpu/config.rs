//! The `[gpus]` table of the node agent's configuration. Without it, a node offers no GPUs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use towline_node_helper::pci::{Address, InvalidAddress};
use towline_proto::v1::Isolation;

/// Maximum length of a device's name or model.
pub(super) const TEXT_MAX: usize = 64;
/// The value of `driver` with which images bring their own.
const NO_DRIVER: &str = "none";

/// An invalid `[gpus]` table.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GpuConfigError {
    #[error(
        "`gpus.devices` must be \"auto\" or a list of up to 64 devices, each a string or \
         {{ address = \"…\", model = \"…\", memory_mib = N }}"
    )]
    Devices,
    #[error("`gpus.devices`: {0}")]
    Address(#[from] InvalidAddress),
    #[error("`gpus.devices` lists `{0}` twice")]
    Repeated(String),
    #[error("`gpus.devices`: a model has 1 to {TEXT_MAX} letters, digits, `-`, `_` or `.`")]
    Model,
    #[error("`gpus.isolation` must be \"vm\" or \"process\"")]
    Isolation,
    #[error("passing GPUs to VMs needs the node helper; set `helper` to its socket")]
    NoHelper,
    #[error("`gpus.isolation` is \"process\", which needs `isolation_process = true`")]
    NoProcessIsolation,
    #[error("`gpus.{0}` does not apply to this `gpus.isolation`; remove it")]
    Inapplicable(&'static str),
}

/// The validated table.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct GpuConfig {
    pub(crate) devices: Selection,
    pub(crate) isolation: Isolation,
    pub(crate) driver: Option<PathBuf>,
    pub(crate) cdi: Option<PathBuf>,
    /// Whether the GPUs of one VM may use NVLink among themselves.
    pub(crate) nvlink: bool,
}

/// The devices to offer.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) enum Selection {
    #[default]
    None,
    /// The GPUs among the helper's devices, or all those of the CDI spec.
    Auto,
    Listed(Vec<Listed>),
}

/// A device, and the facts that override the discovered ones.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Listed {
    /// A PCI address or the name of a CDI device.
    #[serde(rename = "address", alias = "name")]
    pub(crate) id: String,
    pub(crate) model: Option<String>,
    pub(crate) memory_mib: Option<u64>,
}

/// The table as it is written.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct GpusFile {
    devices: Option<toml::Value>,
    isolation: Option<String>,
    driver: Option<PathBuf>,
    cdi: Option<PathBuf>,
    nvlink: Option<bool>,
}

impl GpusFile {
    /// Validates the table. Its paths are relative to `dir`.
    pub(crate) fn read(
        self,
        dir: &Path,
        has_helper: bool,
        allows_process: bool,
    ) -> Result<GpuConfig, GpuConfigError> {
        let isolation = match self.isolation.as_deref() {
            None | Some("vm") if !has_helper => return Err(GpuConfigError::NoHelper),
            None | Some("vm") if self.cdi.is_some() => Err(GpuConfigError::Inapplicable("cdi"))?,
            None | Some("vm") => Isolation::Vm,
            Some("process") if !allows_process => return Err(GpuConfigError::NoProcessIsolation),
            Some("process") if self.driver.is_some() => {
                Err(GpuConfigError::Inapplicable("driver"))?
            }
            Some("process") if self.nvlink.is_some() => {
                Err(GpuConfigError::Inapplicable("nvlink"))?
            }
            Some("process") => Isolation::Process,
            Some(_) => return Err(GpuConfigError::Isolation),
        };

        let devices = match self.devices {
            Some(toml::Value::String(word)) if word == "auto" => Selection::Auto,
            Some(toml::Value::Array(all)) if all.len() <= super::GPUS_MAX => {
                let all = all.into_iter().map(|device| listed(device, isolation));
                let all: Vec<Listed> = all.collect::<Result<_, _>>()?;
                let mut ids = BTreeSet::new();
                if let Some(again) = all.iter().find(|device| !ids.insert(&device.id)) {
                    return Err(GpuConfigError::Repeated(again.id.clone()));
                }
                Selection::Listed(all)
            }
            _ => return Err(GpuConfigError::Devices),
        };

        let driver =
            self.driver.map(|it| if it == Path::new(NO_DRIVER) { it } else { dir.join(it) });
        let cdi = self.cdi.map(|path| dir.join(path));
        Ok(GpuConfig { devices, isolation, driver, cdi, nvlink: self.nvlink.unwrap_or(false) })
    }
}

fn listed(value: toml::Value, isolation: Isolation) -> Result<Listed, GpuConfigError> {
    let mut device = match value {
        toml::Value::String(id) => Listed { id, ..Listed::default() },
        toml::Value::Integer(index) => Listed { id: index.to_string(), ..Listed::default() },
        table => table.try_into().map_err(|_| GpuConfigError::Devices)?,
    };
    if isolation == Isolation::Vm {
        device.id = Address::try_from(device.id)?.into();
    } else if device.id.len() > TEXT_MAX {
        return Err(GpuConfigError::Devices);
    }

    if let Some(model) = &mut device.model {
        let is_plain = model.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
        if !is_plain || !(1..=TEXT_MAX).contains(&model.len()) {
            return Err(GpuConfigError::Model);
        }
        model.make_ascii_uppercase();
    }
    Ok(device)
}

impl GpuConfig {
    /// Returns the path of the driver disk.
    pub fn driver_path(&self, data_dir: &Path) -> PathBuf {
        match &self.driver {
            Some(path) if self.uses_driver_disk() => path.clone(),
            _ => data_dir.join("gpu-driver.img"),
        }
    }

    pub(crate) fn uses_driver_disk(&self) -> bool {
        self.driver.as_deref() != Some(Path::new(NO_DRIVER))
    }
}
