//! The real PCI bus.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::Bus;
use crate::pci::{Address, Device, Host};

/// This machine's PCI bus. The journal is under `/run`, so a reboot resets both.
#[derive(Debug)]
pub(crate) struct Sysfs {
    host: Host,
    journal: PathBuf,
}

impl Sysfs {
    pub(crate) fn new(state_dir: &Path) -> Self {
        Self { host: Host::default(), journal: state_dir.join("devices.json") }
    }

    /// Returns the journal of an earlier helper.
    pub(crate) fn read_journal(&self) -> io::Result<Option<Vec<u8>>> {
        match fs::read(&self.journal) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    fn write(&self, address: &Address, file: &str, text: &str) -> io::Result<()> {
        fs::write(self.host.directory(address).join(file), format!("{text}\n"))
    }
}

impl Bus for Sysfs {
    fn device(&self, address: &Address) -> Option<Device> {
        self.host.device(address).filter(|device| self.host.responds(device))
    }

    fn endpoints(&self, group: u32) -> Vec<Device> {
        self.host.endpoints(group)
    }

    fn usage(&self, device: &Device) -> Option<String> {
        self.host.usage(device)
    }

    fn unbind(&mut self, address: &Address) -> io::Result<()> {
        self.write(address, "driver/unbind", address.as_str())
    }

    fn set_override(&mut self, address: &Address, driver: Option<&str>) -> io::Result<()> {
        self.write(address, "driver_override", driver.unwrap_or_default())
    }

    fn probe(&mut self, address: &Address) -> io::Result<()> {
        fs::write(self.host.path("sys/bus/pci/drivers_probe"), address.as_str())
    }

    fn reset(&mut self, address: &Address) -> io::Result<()> {
        self.write(address, "reset", "1")
    }

    fn write_journal(&mut self, journal: &[u8]) -> io::Result<()> {
        let new = self.journal.with_extension("new");
        fs::write(&new, journal)?;
        fs::rename(new, &self.journal)
    }

    fn completed(&mut self, step: &'static str, address: &Address) {
        tracing::info!(%address, "{step}");
        // Tests kill a process at this step.
        if cfg!(debug_assertions) && std::env::var("TOWLINE_HELPER_STOP_AT").as_deref() == Ok(step)
        {
            let _ = rustix::process::kill_process(
                rustix::process::getpid(),
                rustix::process::Signal::STOP,
            );
        }
    }
}
