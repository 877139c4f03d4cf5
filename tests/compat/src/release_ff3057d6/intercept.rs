//! The paths that release ff3057d6 added to `towline_intercept`.

use towline_intercept::{
    Authority as _, AuthorityError as _, Denial as _, DialError as _, Event as _, Hooks as _,
    MAX_HEAD as _, MAX_OPENING as _, MAX_STREAMS as _, Opening as _, Prefixed as _,
    RequestLine as _, Roots as _, Secret as _, Secrets as _, ServeError as _, Target as _,
    Transport as _, classify as _, refuse as _, serve as _,
};

methods! { towline_intercept::Authority: certificate, create, guest_trust, load, save }
methods! { towline_intercept::Roots: system }
methods! { towline_intercept::Secrets: mentioned_in, new }
