//! The operations on sandboxes that need the program around this crate: its daemon, its registry
//! logins and its embedded cluster.

use towline_proto::v1;
use towline_sdk::transport::Transport;
use towline_sdk::{BoxError, Client};

/// A failure of the host. Its message includes the causes and the next step.
pub type HostError = BoxError;

/// Creates, starts and reaches sandboxes.
pub trait Host {
    /// A connection to one sandbox.
    type Transport: Transport;

    /// Returns a client of the cluster, which is started on first use if it is the embedded one.
    fn client(&self) -> impl Future<Output = Result<Client, HostError>>;

    /// Returns a connection to a sandbox.
    fn connect(
        &self,
        sandbox: &v1::Sandbox,
    ) -> impl Future<Output = Result<Self::Transport, HostError>>;

    /// Pulls the image if it is missing and creates a sandbox. Does not wait until it runs.
    fn create(&self, spec: v1::SandboxSpec)
    -> impl Future<Output = Result<v1::Sandbox, HostError>>;

    /// Starts or resumes a sandbox if necessary, and waits until it runs.
    fn start(&self, sandbox: v1::Sandbox) -> impl Future<Output = Result<v1::Sandbox, HostError>>;
}
