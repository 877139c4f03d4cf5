//! The paths that release 85e693a1 added to `towline_policy`.

use towline_policy::{HOST_LISTS as _, HostList as _, UnknownList as _, includes_lists as _};

methods! { towline_policy::Document: expand }
methods! { towline_policy::HostList: document, named }
