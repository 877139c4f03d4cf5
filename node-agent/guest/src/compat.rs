//! Released names of items that have since been renamed.

use std::io;

use towline_proto::v1::GuestEvent;

use crate::exec::ExecTable;
use crate::vsock::Vsock;

pub(crate) mod boot_names {
    pub use crate::boot::prepare_shared_kernel as prepare_own_part;
}

impl ExecTable {
    #[doc(hidden)]
    pub fn give_back(&self, event: GuestEvent) {
        self.requeue_event(event);
    }
}

impl Vsock {
    #[doc(hidden)]
    pub fn is_there() -> io::Result<bool> {
        Self::is_present()
    }
}
