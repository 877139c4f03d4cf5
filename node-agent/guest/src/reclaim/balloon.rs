//! Free page reporting: the balloon's driver tells the VMM which pages are free, and the VMM unmaps them.
//!
//! The driver is loaded only when a guest has run for a while, so a start does not wait for it. A clone
//! never uses it, because a VMM cannot discard memory that it maps from a fork's snapshot.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use parking_lot::Mutex;

use crate::containers;
use crate::disks::{self, DEVICES};

const MODULE: &str = "virtio_balloon";
const DRIVER: &str = "/sys/bus/virtio/drivers/virtio_balloon";
/// The virtio device id of a balloon.
const BALLOON: &str = "0x0005";

static IS_SUSPENDED: AtomicBool = AtomicBool::new(false);
static IS_CLONE: AtomicBool = AtomicBool::new(false);
/// Locked while the driver is bound or unbound.
static BINDING: Mutex<()> = Mutex::new(());

/// Binds the driver if that is allowed, and returns whether free pages are reported. Blocks.
pub(super) fn attach() -> io::Result<bool> {
    let _binding = BINDING.lock();
    if IS_SUSPENDED.load(SeqCst) || IS_CLONE.load(SeqCst) {
        return Ok(false);
    }

    let Some(device) = device()? else { return Ok(false) };
    if !Path::new(DRIVER).exists() {
        containers::load_module(MODULE, c"")?;
    }
    if !link(&device).exists() {
        fs::write(Path::new(DRIVER).join("bind"), &device)?;
    }
    Ok(true)
}

/// Unbinds the driver until [`resume`], so that a snapshot has no report in progress. Blocks.
pub(crate) fn suspend() -> io::Result<()> {
    let _binding = BINDING.lock();
    IS_SUSPENDED.store(true, SeqCst);
    match device()?.filter(|device| link(device).exists()) {
        Some(device) => fs::write(Path::new(DRIVER).join("unbind"), device),
        None => Ok(()),
    }
}

/// Lets the next check bind the driver again.
pub(crate) fn resume() {
    IS_SUSPENDED.store(false, SeqCst);
}

/// Keeps the driver unbound for the rest of this boot.
pub(crate) fn become_clone() {
    IS_CLONE.store(true, SeqCst);
}

fn device() -> io::Result<Option<String>> {
    Ok(disks::devices(Path::new(DEVICES), BALLOON)?.pop())
}

/// Returns the link that exists while the driver is bound to the device.
fn link(device: &str) -> PathBuf {
    Path::new(DRIVER).join(device)
}
