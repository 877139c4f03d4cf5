//! Logs, trace spans and Prometheus metrics for Towline's processes.
//!
//! Libraries need only [`trace`] and can disable the default features, `logging` and `metrics`,
//! which bring in the OTLP exporter and an HTTP server.

#[doc(hidden)]
mod compat;
#[cfg(feature = "logging")]
pub mod logging;
#[cfg(feature = "metrics")]
pub mod metrics;
pub mod trace;
