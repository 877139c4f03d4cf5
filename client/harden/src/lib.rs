//! Checks, hardens and rebases images.
