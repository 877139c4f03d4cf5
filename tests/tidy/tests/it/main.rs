//! Integration tests of the repository layout. One binary, because each link costs seconds.

mod api;
mod dependencies;
mod docs;
mod generated;
mod imports;
mod signals;
mod space;
mod style;
mod suites;
