//! Tests of the proxy between a client and a server, over streams in memory.
#![allow(clippy::unwrap_used)]

mod certificates;
mod masking;
mod opening;
mod requests;
mod secrets;
mod support;
mod transparency;
mod websockets;
