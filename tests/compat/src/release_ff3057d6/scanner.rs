//! The paths that release ff3057d6 added to `towline_scanner`.

use towline_scanner::{
    DEFAULT_TIMEOUT as _, Installed as _, OnStage as _, Program as _, Report as _, Sbom as _,
    ScanError as _, Scanner as _, Settings as _,
};

methods! { towline_scanner::Program: advice, name, version }
methods! { towline_scanner::ScanError: is_unavailable }
methods! { towline_scanner::Scanner: find, new, sbom, scan }
