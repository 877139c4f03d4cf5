//! The paths that release ff3057d6 added to `towline_console`.

use towline_console::{BUNDLE_VARIABLE as _, CONTENT_SECURITY_POLICY as _, File as _, file as _};

methods! { towline_console::File: decompress, etag }
