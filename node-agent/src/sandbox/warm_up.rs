//! Gives a guest work to do before its sandbox's disk is ready (decision 0018).

use std::time::Duration;

use towline_proto::v1::{GuestConfigure, WarmUp};

use super::guest_config::{ENTROPY, random, unix_ns};
use crate::vm::guest_link::{GuestLink, GuestLinkError};
use crate::vm::{Accel, Hypervisor, Vm};

const WARM_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether a driver's guests gain from a warm-up. An emulator translates code when it first runs,
/// which is most of a start.
pub(super) fn pays(driver: &dyn Hypervisor) -> bool {
    driver.capabilities().accel == Accel::Tcg
}

/// Waits until an unconfigured guest with this number of layers has done the work.
pub(super) async fn run(
    link: &mut GuestLink,
    vm: &Vm,
    work: WarmUp,
    layers: usize,
) -> Result<(), GuestLinkError> {
    let request = GuestConfigure {
        warm_up: work.into(),
        entropy: random::<ENTROPY>()?.to_vec(),
        unix_ns: unix_ns(),
        layers: u32::try_from(layers).unwrap_or(u32::MAX),
        ..GuestConfigure::default()
    };
    link.warm_up(vm, &request, WARM_UP_TIMEOUT).await
}
