//! Selection of the congestion controller.

use std::str::FromStr;
use std::sync::Arc;

use quinn::congestion::{ControllerFactory, CubicConfig};

use super::controller::Factory;

/// Environment variable that selects the controller: `towline` (the default) or `cubic`.
pub const CONGESTION_VARIABLE: &str = "TOWLINE_CONGESTION";

/// The congestion controller for the data that an endpoint sends. The two ends of a link choose
/// independently. Loopback connections always use Cubic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Algorithm {
    /// Towline's own controller, [`Congestion`](super::Congestion).
    #[default]
    Towline,
    /// quinn's implementation of Cubic.
    Cubic,
}

/// A name that is not a congestion controller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown congestion controller `{0}`; expected `towline` or `cubic`")]
pub struct UnknownAlgorithm(String);

impl Algorithm {
    /// Reads [`CONGESTION_VARIABLE`]. Returns the default if it is unset or empty, and also, with a
    /// warning, if its value is unknown.
    pub fn from_env() -> Self {
        let value = std::env::var_os(CONGESTION_VARIABLE).unwrap_or_default();
        if value.is_empty() {
            return Self::default();
        }
        value.to_string_lossy().parse().unwrap_or_else(|error: UnknownAlgorithm| {
            tracing::warn!(%error, variable = CONGESTION_VARIABLE, "using the default controller");
            Self::default()
        })
    }

    pub(crate) fn factory(self) -> Arc<dyn ControllerFactory + Send + Sync> {
        match self {
            Self::Towline => Arc::new(Factory),
            Self::Cubic => Arc::new(CubicConfig::default()),
        }
    }
}

impl FromStr for Algorithm {
    type Err = UnknownAlgorithm;

    fn from_str(name: &str) -> Result<Self, UnknownAlgorithm> {
        match name {
            "towline" => Ok(Self::Towline),
            "cubic" => Ok(Self::Cubic),
            _ => Err(UnknownAlgorithm(name.to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_names_are_parsed() {
        assert_eq!("towline".parse(), Ok(Algorithm::Towline));
        assert_eq!("cubic".parse(), Ok(Algorithm::Cubic));
        assert_eq!("bbr".parse::<Algorithm>(), Err(UnknownAlgorithm("bbr".into())));
    }
}
