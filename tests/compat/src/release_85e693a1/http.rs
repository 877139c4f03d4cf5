//! The paths that release 85e693a1 added to `towline_http`.

use towline_http::{
    IngressConfig as _, IngressConfigError as _, IngressError as _, IngressServer as _,
};

methods! { towline_http::IngressConfig: check }
methods! { towline_http::IngressServer: DESCRIPTORS_WANTED, address, bind, serve }
