//! Runs Syft and Grype, confined and without a network.
