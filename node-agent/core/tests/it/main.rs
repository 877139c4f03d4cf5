//! Integration tests of the sans-IO node agent. One binary, because each link costs seconds.

mod changes;
mod common;
mod duties;
mod jobs;
mod large_shapes;
mod lifecycle;
mod preparing;
mod properties;
mod restores;
mod sleep;
mod space;
mod suspension;
