//! Integration tests of the image store and the registry client. One binary, because each link costs seconds.

mod collect;
mod export;
mod fake_registry;
mod import;
mod kernel_mount;
mod local;
mod push;
mod real_registry;
mod registry;
mod related_files;
mod save;
mod tenants;
