//! Released names of items that have since been renamed.

use crate::cgroups::Tree;

#[doc(hidden)]
pub mod decide {
    pub use crate::policy::*;
}

pub(crate) mod confine_names {
    pub use crate::confine::kill_with_parent as end_with_starter;
}

pub(crate) mod protocol_names {
    pub use crate::protocol::Mount as Given;
}

impl Tree {
    #[doc(hidden)]
    pub fn limits_within(&self) -> bool {
        self.can_limit_commands()
    }
}
