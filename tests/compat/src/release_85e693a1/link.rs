//! The paths that release 85e693a1 added to `towline_link`.

methods! { towline_link::endpoint::LinkClient: connect_via }
