//! Short and long forms of tests. `make test` runs the short ones; `make soak` sets `TOWLINE_LONG=1`.

/// Returns whether tests run in their long form.
pub(crate) fn is_long() -> bool {
    std::env::var_os("TOWLINE_LONG").is_some_and(|value| value == "1")
}

/// Returns the value for the current form.
pub(crate) fn short_or_long<T>(short: T, long: T) -> T {
    if is_long() { long } else { short }
}
