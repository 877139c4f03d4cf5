//! In-toto statements, DSSE bundles and signing keys.
//!
//! A [`Statement`] says something about an image. A [`SigningKey`] signs it, a [`Bundle`] holds it
//! with its signature in the format that cosign reads, and [`check`] verifies a bundle. Nothing here
//! does IO.

mod bundle;
mod key;
pub mod predicate;
mod statement;
mod verify;

pub use bundle::{BUNDLE_MAX, Bundle, BundleError};
pub use key::{KeyError, PublicKey, SigningKey};
pub use statement::{STATEMENT_MAX, Statement};
pub use verify::{TrustedKey, Verdict, check};
