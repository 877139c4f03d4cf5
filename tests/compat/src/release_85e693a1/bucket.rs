//! The paths that release 85e693a1 added to `towline_bucket`.

use towline_bucket::{
    BucketConfig as _, Client as _, Connector as _, Error as _, Folder as _, Listed as _,
};

methods! { towline_bucket::BucketConfig: resolve_paths, validate }
methods! { towline_bucket::Client: delete, get, put }
methods! { towline_bucket::Connector: client, new, timeout }
