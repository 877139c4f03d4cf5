//! Imports every Rust path that release 476c286 exported. The test is that this crate compiles.
//!
//! Do not edit these lists to fix a build. Add the old path to the owning crate's `compat` module.
#![cfg(test)]
#![allow(unused_imports)]

/// Refers to each of a type's inherent methods.
macro_rules! methods {
    ($owner:ty: $($method:ident),+) => {
        const _: () = { $(let _ = <$owner>::$method;)+ };
    };
}

mod client;
mod control_core;
mod control_plane;
mod filesync;
mod guest_agent;
mod images;
mod link;
mod node_agent;
mod node_core;
mod node_helper;
mod proto;
mod streams;
