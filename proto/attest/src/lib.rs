//! In-toto statements, DSSE bundles, signing keys and the patch clock.
