//! Evaluates what nodes report about an image: its vulnerabilities and its attestations.
//!
//! The SDK fetches the reports. This crate applies [VEX statements](vex) to a [scan], writes it as
//! [SARIF](sarif), and decides whether an image is [verified](verify). It prints nothing.

mod purl;
pub mod sarif;
pub mod scan;
pub mod verify;
pub mod vex;
