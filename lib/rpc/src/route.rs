//! The choice of the servers that are dialled through SSH.

use std::fmt;
use std::sync::Arc;

pub use towline_proxy::{SshDestination, SshRoute};

type Lookup = dyn Fn(&str) -> Option<SshRoute> + Send + Sync;

/// A function from a server's `host:port` to its SSH route, which is called for each connection. The
/// default has no routes.
#[derive(Clone, Default)]
pub struct Router(Option<Arc<Lookup>>);

impl Router {
    /// Wraps the function.
    pub fn new(lookup: impl Fn(&str) -> Option<SshRoute> + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(lookup)))
    }

    pub(crate) fn route(&self, endpoint: &str) -> Option<SshRoute> {
        self.0.as_ref()?(endpoint)
    }
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router").finish_non_exhaustive()
    }
}
