//! Paths that release 476c286 exported from this crate.

pub use towline_rpc::generated as rpc_generated;
pub use towline_rpc::{authority, config_file, details, identity, members, peer, status};
pub use towline_telemetry::logging as telemetry;

pub mod enroll {
    pub use towline_rpc::enroll::*;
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
    pub use towline_rpc::revoked::*;
}

pub mod rpc {
    pub use towline_rpc::grpc::{
        TracedChannel as Asking, connect_with_fast_keepalive as connect_closely, *,
    };
}

pub mod ticket {
    pub use towline_rpc::ticket::*;
}

pub mod tls {
    pub use towline_rpc::tls::*;
}

pub mod trace {
    pub use towline_telemetry::trace::{Span as Step, *};
}
