//! Names that release 476c286 exported from this crate.

use crate::durable::Durable;
pub use crate::limits::{
    LEAF_RENEWAL_GRACE as LEAF_RETURN_MAX, TCP_LOW_MEMORY_WINDOW as TCP_PRESSED_WINDOW,
};
use crate::mux::terms::Terms;

#[doc(hidden)]
impl Durable {
    pub fn set_pressed(&mut self, pressed: bool) {
        self.set_low_memory(pressed);
    }
}

#[doc(hidden)]
impl Terms {
    pub fn is_ours(&self) -> bool {
        self.is_supported()
    }
}
