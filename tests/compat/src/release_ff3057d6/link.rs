//! The paths that release ff3057d6 added to `towline_link`.

use towline_link::congestion::{Algorithm as _, CONGESTION_VARIABLE as _, UnknownAlgorithm as _};
use towline_link::endpoint::{ClientOptions as _, ServerOptions as _};
use towline_link::{
    authority as _, config_file as _, details as _, identity as _, members as _, peer as _,
    status as _, telemetry as _, ticket as _,
};

methods! { towline_link::congestion::Algorithm: from_env }
methods! {
    towline_link::congestion::Congestion:
    on_ack, on_ecn, on_end_acks, on_loss, on_persistent_congestion, on_sent
}
methods! { towline_link::endpoint::LinkClient: with_idle_timeout, with_options }
methods! { towline_link::endpoint::LinkServer: bind_with }
methods! { towline_link::stream::Priority: on_guest_link }
