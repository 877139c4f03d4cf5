//! The paths that release 85e693a1 added to `towline_supply_chain`.

use towline_supply_chain::sarif::log as _;
use towline_supply_chain::scan::{Finding as _, Scan as _, describe_stale as _};
use towline_supply_chain::trial::commands::{Run as _, Words as _, parse as _};
use towline_supply_chain::trial::{
    Run as _, Test as _, Trial as _, Words as _, interruptible as _, parse as _,
};
use towline_supply_chain::unpacked::{
    Unpacked as _, compute as _, find as _, printable as _, show_missing as _,
};
use towline_supply_chain::verify::{Requirement as _, Unverified as _, check as _, kind as _};
use towline_supply_chain::vex::{DOCUMENT_MAX as _, Statement as _, Vex as _, VexError as _};

methods! { towline_supply_chain::scan::Scan: add_findings, count_at_least, new, open, warnings }
methods! { towline_supply_chain::trial::Test: spec }
methods! {
    towline_supply_chain::trial::Trial:
    accept, finish, needs_settings, new, nominate, test, upload
}
methods! { towline_supply_chain::unpacked::Unpacked: read }
methods! { towline_supply_chain::vex::Statement: justification, status }
methods! { towline_supply_chain::vex::Vex: add }
