//! The paths that release ff3057d6 added to `towline_proxy`.

use towline_proxy::{Fallback as _, Proxies as _, Proxy as _, ProxyError as _};

methods! { towline_proxy::Fallback: to }
methods! {
    towline_proxy::Proxies:
    for_http, for_https, from_env, https, inherit, is_exempt, is_proxy_host, variables
}
methods! { towline_proxy::Proxy: check_tunnels, host, tunnel, unauthorized, url_with_credentials }
methods! { towline_proxy::ProxyError: is_transient }
