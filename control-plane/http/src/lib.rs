//! The HTTP/JSON API and single sign-on.
