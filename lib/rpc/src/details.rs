//! Machine-readable details of a gRPC error, encoded as a standard `google.rpc.ErrorInfo`.

use std::collections::{BTreeMap, HashMap};

use tonic::Status;
use tonic_types::StatusExt as _;
use towline_proto::reason::Reason;

/// The `ErrorInfo.domain` of Towline's errors.
pub const DOMAIN: &str = "towline";

/// The reason for a refusal, with its parameters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorDetails {
    /// The stable reason.
    pub reason: Reason,
    /// Parameters of the refusal, such as a suggested remedy.
    pub metadata: BTreeMap<String, String>,
}

impl ErrorDetails {
    /// Creates details without metadata.
    pub fn new(reason: Reason) -> Self {
        Self { reason, metadata: BTreeMap::new() }
    }

    /// Reads the details of `status`. Returns `None` if the server sent none or an unknown reason.
    pub fn from_status(status: &Status) -> Option<Self> {
        let info = status.get_details_error_info().filter(|info| info.domain == DOMAIN)?;
        let reason = Reason::parse(&info.reason)?;
        Some(Self { reason, metadata: info.metadata.into_iter().collect() })
    }

    /// Returns `status` with these details. Its code, message and headers are unchanged.
    pub fn attach(self, status: &Status) -> Status {
        let metadata: HashMap<_, _> = self.metadata.into_iter().collect();
        let details =
            tonic_types::ErrorDetails::with_error_info(self.reason.as_str(), DOMAIN, metadata);
        let headers = status.metadata().clone();
        Status::with_error_details_and_metadata(status.code(), status.message(), details, headers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_round_trip_through_http_headers() {
        for &reason in Reason::ALL {
            let details =
                ErrorDetails { reason, metadata: [("k".into(), "größe".into())].into() };
            let status = details.clone().attach(&Status::failed_precondition("refused"));
            let headers = status.into_http::<()>().into_parts().0.headers;
            let status = Status::from_header_map(&headers).unwrap();
            assert_eq!(ErrorDetails::from_status(&status), Some(details));
            assert_eq!(status.code(), tonic::Code::FailedPrecondition);
        }
    }
}
