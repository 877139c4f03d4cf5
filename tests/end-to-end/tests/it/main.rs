//! End-to-end tests of the real binaries, with real sandboxes. One binary, because each link costs seconds.

mod diff;
mod drain;
mod file_sync;
mod fleet;
mod folder_safety;
mod images;
mod isolation;
mod kills;
mod link;
mod local_image;
mod lost_node;
mod nemesis;
mod network;
mod ports;
mod ready;
mod recovery;
mod registries;
mod released;
mod run;
mod save;
mod save_debian;
mod sessions;
mod shares;
mod soak;
mod upgrade;
mod warm;
