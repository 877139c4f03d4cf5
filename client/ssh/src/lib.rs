//! An SSH server that runs on the client and serves one sandbox.
