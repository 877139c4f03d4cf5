//! The OpenTelemetry environment variables that select what is exported, where to, and how.

/// Environment variable that disables export when set to `off`. Unlike `OTEL_SDK_DISABLED`, it
/// affects no other program.
const SWITCH_VARIABLE: &str = "TOWLINE_OTLP";

/// A kind of telemetry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Signal {
    Traces,
    Logs,
}

impl Signal {
    fn name(self) -> &'static str {
        match self {
            Self::Traces => "TRACES",
            Self::Logs => "LOGS",
        }
    }
}

/// The collector of one signal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Collector {
    /// OTLP over gRPC. The exporter reads the remaining variables itself.
    Grpc { tls: bool },
    /// OTLP over HTTP, at this URL.
    Http(String),
}

/// `OTEL_EXPORTER_OTLP_PROTOCOL` has an unsupported value.
#[derive(Debug, thiserror::Error)]
#[error("unsupported OTLP protocol `{0}`: expected grpc or http/protobuf")]
pub(super) struct UnsupportedProtocol(String);

/// A source of variables by name.
pub(super) struct Settings<F>(pub(super) F);

impl<F: Fn(&str) -> Option<String>> Settings<F> {
    fn get(&self, name: &str) -> Option<String> {
        (self.0)(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
    }

    pub(super) fn is(&self, name: &str, value: &str) -> bool {
        self.get(name).is_some_and(|actual| actual.eq_ignore_ascii_case(value))
    }

    /// Returns the signal's own `OTEL_EXPORTER_OTLP_*` option, or else the general one.
    pub(super) fn option(&self, signal: Signal, option: &str) -> Option<String> {
        let own = self.get(&format!("OTEL_EXPORTER_OTLP_{}_{option}", signal.name()));
        own.or_else(|| self.get(&format!("OTEL_EXPORTER_OTLP_{option}")))
    }

    /// Returns a signal's collector, or `None` if the signal is not exported.
    pub(super) fn collector(
        &self,
        signal: Signal,
    ) -> Result<Option<Collector>, UnsupportedProtocol> {
        let name = signal.name();
        let is_disabled = self.is(SWITCH_VARIABLE, "off")
            || self.is("OTEL_SDK_DISABLED", "true")
            || self.is(&format!("OTEL_{name}_EXPORTER"), "none");
        if is_disabled {
            return Ok(None);
        }
        let Some(endpoint) = self.option(signal, "ENDPOINT") else { return Ok(None) };

        // Over HTTP, a signal's own endpoint is used as it is, and the general one is a base URL.
        let is_own = self.get(&format!("OTEL_EXPORTER_OTLP_{name}_ENDPOINT")).is_some();
        let protocol = self.option(signal, "PROTOCOL").map(|name| name.to_ascii_lowercase());
        Ok(Some(match protocol.as_deref() {
            None | Some("grpc") => {
                let insecure = self.option(signal, "INSECURE");
                let tls = match endpoint.split_once("://") {
                    Some((scheme, _)) => scheme.eq_ignore_ascii_case("https"),
                    None => !insecure.is_some_and(|value| value.eq_ignore_ascii_case("true")),
                };
                Collector::Grpc { tls }
            }
            Some("http/protobuf") if is_own => Collector::Http(endpoint),
            Some("http/protobuf") => {
                let base = endpoint.trim_end_matches('/');
                let path = name.to_ascii_lowercase();
                Collector::Http(format!("{base}/v1/{path}"))
            }
            Some(other) => return Err(UnsupportedProtocol(other.to_owned())),
        }))
    }

    /// Returns the headers for a signal's requests, from `name=value` pairs with percent escapes.
    pub(super) fn headers(&self, signal: Signal) -> Vec<(String, Vec<u8>)> {
        let list = self.option(signal, "HEADERS").unwrap_or_default();
        let mut headers = Vec::new();
        for (name, value) in list.split(',').filter_map(|pair| pair.split_once('=')) {
            let value = percent_encoding::percent_decode_str(value.trim()).collect();
            headers.push((name.trim().to_owned(), value));
        }
        headers
    }

    /// Returns whether the user has chosen the service's name.
    pub(super) fn names_service(&self) -> bool {
        let attributes = self.get("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default();
        let mut keys = attributes.split(',').filter_map(|pair| pair.split_once('='));
        self.get("OTEL_SERVICE_NAME").is_some() || keys.any(|(key, _)| key.trim() == "service.name")
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns settings from `NAME=VALUE` words, where `~` stands for `OTEL_EXPORTER_OTLP_`.
    pub(in crate::logging) fn settings(
        words: &str,
    ) -> Settings<impl Fn(&str) -> Option<String> + use<>> {
        let words = words.replace('~', "OTEL_EXPORTER_OTLP_");
        Settings(move |name: &str| {
            let mut pairs = words.split(' ').filter_map(|word| word.split_once('='));
            pairs.find(|(key, _)| *key == name).map(|(_, value)| value.to_owned())
        })
    }

    #[test]
    fn variables_select_each_signals_collector() {
        let grpc = |tls| Some(Collector::Grpc { tls });
        let http = |url: &str| Some(Collector::Http(url.into()));
        for (words, expected) in [
            ("~ENDPOINT=", [None, None]),
            ("~ENDPOINT=http://c:4317", [grpc(false), grpc(false)]),
            ("~TRACES_ENDPOINT=https://c", [grpc(true), None]),
            ("~LOGS_ENDPOINT=c:4317 ~INSECURE=true", [None, grpc(false)]),
            ("~ENDPOINT=http://c OTEL_LOGS_EXPORTER=none", [grpc(false), None]),
            ("~ENDPOINT=http://c OTEL_SDK_DISABLED=TRUE", [None, None]),
            ("~ENDPOINT=http://c TOWLINE_OTLP=off", [None, None]),
            (
                "~ENDPOINT=http://c/ ~LOGS_ENDPOINT=http://d/in ~PROTOCOL=http/protobuf",
                [http("http://c/v1/traces"), http("http://d/in")],
            ),
        ] {
            let found =
                [Signal::Traces, Signal::Logs].map(|s| settings(words).collector(s).unwrap());
            assert_eq!(found, expected, "{words}");
        }
        assert!(settings("~ENDPOINT=http://c ~PROTOCOL=udp").collector(Signal::Logs).is_err());
    }
}
