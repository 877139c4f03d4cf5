//! The paths that release ff3057d6 added to `towline_http`.

use towline_http::{
    Backend as _, Config as _, ConfigError as _, Credential as _, OidcConfig as _,
    OidcConfigError as _, OidcGroup as _, OidcProvider as _, OidcRole as _, Server as _,
    ServerError as _,
};

methods! { towline_http::Config: check }
methods! { towline_http::OidcConfig: check }
methods! { towline_http::OidcProvider: open }
methods! { towline_http::Server: bind, serve, url, with_oidc }
