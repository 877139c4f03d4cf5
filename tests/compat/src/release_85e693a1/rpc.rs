//! The paths that release 85e693a1 added to `towline_rpc`.

use towline_rpc::enroll::{enroll_at_leader_via as _, renew_expired_via as _};
use towline_rpc::grpc::{connect_lazy_via as _, connect_via as _};
use towline_rpc::identity::validity as _;
use towline_rpc::route::{Router as _, SshDestination as _, SshRoute as _};
