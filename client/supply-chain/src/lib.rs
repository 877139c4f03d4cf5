//! Evaluates what nodes report about an image: its vulnerabilities and its attestations.
//!
//! The SDK fetches the reports. This crate applies [VEX statements](vex) to a [scan], writes it as
//! [SARIF](sarif), and decides whether an image is [verified](verify). It also [downloads](unpacked)
//! an image and [tests](trial) a changed one. It prints nothing.

#[doc(hidden)] // internal
pub mod bases;
#[doc(hidden)] // internal
pub mod migration;
mod purl;
pub mod sarif;
pub mod scan;
pub mod trial;
pub mod unpacked;
pub mod verify;
pub mod vex;
