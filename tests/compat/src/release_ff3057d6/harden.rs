//! The paths that release ff3057d6 added to `towline_harden`.

use towline_harden::check::{Finding as _, IDS as _, check as _, is_package_manager as _};
use towline_harden::documents::{
    Base as _, base_layers as _, write_hardened as _, write_rebased as _,
};
use towline_harden::harden::{Hardened as _, Options as _, harden as _};
use towline_harden::needs::{Kind as _, Missing as _, MissingSet as _, Need as _, System as _};
use towline_harden::rebase::{Decision as _, PackageChange as _, Rebased as _, Trees as _};
use towline_harden::{Error as _, Result as _};

methods! { towline_harden::harden::Options: check }
methods! { towline_harden::needs::Kind: noun }
methods! { towline_harden::needs::MissingSet: add, into_list }
methods! { towline_harden::rebase::Rebased: missing }
methods! { towline_harden::rebase::Trees: rebase }
