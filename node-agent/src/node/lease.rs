//! Renews the node agent's lease with the helper. If the lease expires because the node agent has
//! died or stalled, the helper kills all VMs.

use std::sync::Arc;
use std::time::Duration;

use crate::error::chain;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::sleep;
use towline_node_helper::client::{Helper, HelperError};

/// Renewals per lease period, so that one failed renewal does no harm.
const RENEWALS: u32 = 3;

/// Sets the lease's deadline. `None` clears the deadline of an earlier node agent.
pub(crate) async fn renew(
    helper: &Arc<Helper>,
    lease: Option<Duration>,
) -> Result<(), HelperError> {
    let until = lease.map(|lease| {
        let now = clock_gettime(ClockId::Boottime);
        let now = Duration::try_from(now).unwrap_or_default();
        u64::try_from((now + lease).as_nanos()).unwrap_or(u64::MAX)
    });
    let helper = Arc::clone(helper);
    let renewed = tokio::task::spawn_blocking(move || helper.lease(until)).await;
    renewed.unwrap_or_else(|error| Err(HelperError::Refused(error.to_string())))
}

/// Renews the lease until this process exits.
pub(crate) async fn renew_forever(helper: &Arc<Helper>, lease: Duration) -> ! {
    loop {
        sleep(lease / RENEWALS).await;
        if let Err(error) = renew(helper, Some(lease)).await {
            tracing::error!(reason = chain(&error), "lease not renewed");
        }
    }
}
