//! Paths that release 476c286 exported from this crate.

use std::time::Duration;

pub use towline_rpc::generated as rpc_generated;
pub use towline_rpc::{authority, config_file, details, identity, members, peer, status, ticket};
pub use towline_telemetry::logging as telemetry;

use crate::congestion::Congestion;

pub mod enroll {
    pub use towline_rpc::enroll::{renew_expired as renew_ended, *};
}

pub mod leader {
    pub use towline_rpc::leader::call_leader as ask_leader;
}

pub mod metrics {
    use tokio::net::TcpListener;
    use towline_rpc::grpc::RpcTransportError;
    pub use towline_telemetry::metrics::{Metrics as Figures, Report as Condition, *};

    pub async fn serve<A, F>(
        listener: TcpListener,
        ask: A,
        stop: impl Future<Output = ()>,
    ) -> Result<(), RpcTransportError>
    where
        A: Fn() -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Result<Condition, String>> + Send + 'static,
    {
        let served = towline_telemetry::metrics::serve(listener, ask, stop).await;
        served.map_err(|ServeError(source)| RpcTransportError::Serve(source))
    }
}

pub mod retry {
    pub use towline_rpc::retry::{RetrySchedule as Backoff, *};
}

pub mod revoked {
    pub use towline_rpc::revoked::{wait_until_revoked as refusal, *};
}

pub mod rpc {
    pub use towline_rpc::grpc::{
        TracedChannel as Asking, connect_with_fast_keepalive as connect_closely, *,
    };
}

pub mod tls {
    pub use towline_rpc::tls::{verify_expired as former, *};
}

pub mod trace {
    pub use towline_telemetry::trace::{Span as Step, *};
}

#[doc(hidden)]
impl Congestion {
    pub fn sent(&mut self, now: Duration, bytes: u64) {
        self.on_sent(now, bytes);
    }

    pub fn arrived(&mut self, now: Duration, sent: Duration, bytes: u64, limited: bool) {
        self.on_ack(now, sent, bytes, limited);
    }

    pub fn told_arrivals(&mut self, now: Duration, in_flight: u64) {
        self.on_end_acks(now, in_flight);
    }

    pub fn lost(&mut self, now: Duration, sent: Duration, bytes: u64) {
        self.on_loss(now, sent, bytes);
    }

    pub fn marked(&mut self, now: Duration, sent: Duration) {
        self.on_ecn(now, sent);
    }

    pub fn silent(&mut self) {
        self.on_persistent_congestion();
    }
}
