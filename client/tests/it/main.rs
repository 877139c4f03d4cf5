//! Integration tests of the `tow` binary and its daemon. One binary, because each link costs seconds.

mod cli;
mod daemon;
mod daemon_fakes;
mod forward;
