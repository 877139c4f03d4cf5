//! Short and long forms of tests. `make test` runs the short ones; `make soak` sets `TOWLINE_LONG=1`.
//!
//! A cache holds four VM templates, and any other shape boots cold and evicts one. Short forms
//! therefore use three shapes only: the default, 1 GiB with the default CPUs, and 256 MiB with one CPU.

/// Returns whether tests run in their long form.
pub fn is_long() -> bool {
    std::env::var_os("TOWLINE_LONG").is_some_and(|value| value == "1")
}

/// Returns the value for the current form.
pub fn short_or_long<T>(short: T, long: T) -> T {
    if is_long() { long } else { short }
}
