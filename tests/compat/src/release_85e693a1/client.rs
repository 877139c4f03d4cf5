//! The paths that release 85e693a1 added to `towline_client`.

use towline_client::commands::access::AccessTransferArgs as _;
use towline_client::commands::checkpoint::CheckpointArgs as _;
use towline_client::commands::df::DfArgs as _;
use towline_client::commands::disk::DiskArgs as _;
use towline_client::commands::e2b::{E2bEnvArgs as _, E2bVerb as _};
use towline_client::commands::init::InitArgs as _;
use towline_client::commands::move_sandbox::MoveArgs as _;
use towline_client::commands::project::ProjectSetArgs as _;
use towline_client::commands::restart::RestartArgs as _;
use towline_client::commands::restore::RestoreArgs as _;
use towline_client::commands::share::ShareArgs as _;
use towline_client::commands::sleep::SleepArgs as _;
use towline_client::commands::support_bundle::SupportBundleArgs as _;
use towline_client::output::json::{port as _, protocol as _};
use towline_client::{parse as _, registry_login as _};

methods! {
    towline_client::tunnel::guest::Guest:
    changed_reason, daemon, image_store, image_store_of, name, named, of, open, open_images, opener,
    record
}
