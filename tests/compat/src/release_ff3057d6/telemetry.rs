//! The paths that release ff3057d6 added to `towline_telemetry`.

use towline_telemetry::logging::events::{Counts as _, Event as _, EventExporter as _, Value as _};
use towline_telemetry::logging::{
    FORMAT_VARIABLE as _, LOG_VARIABLE as _, Telemetry as _, init as _, init_at as _,
};
use towline_telemetry::metrics::{
    Histogram as _, Kind as _, Metrics as _, Outcomes as _, Report as _, ServeError as _,
    histogram as _, resources as _, serve as _, serve_with_readiness as _,
};
use towline_telemetry::trace::{
    Span as _, TRACEPARENT as _, is_recorded as _, record as _, traceparent as _,
};

methods! { towline_telemetry::logging::Telemetry: shutdown }
methods! { towline_telemetry::logging::events::EventExporter: counts, export, shutdown, start }
methods! { towline_telemetry::metrics::Metrics: durations, gauge, one, outcomes }
methods! { towline_telemetry::metrics::Outcomes: count, new }
methods! {
    towline_telemetry::trace::Span:
    asked, child, child_of_current, here, part, traceparent, with_remote_parent
}
