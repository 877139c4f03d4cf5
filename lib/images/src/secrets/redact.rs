//! Replaces the secrets in a command line.

use std::ops::Range;

use super::engine;
use super::names::Kind;

/// The text in place of a secret.
const MARK: &[u8] = b"[redacted]";

/// Replaces each secret in a list of arguments, and keeps the text around it. The arguments are
/// searched as one line, because an option's value may follow it as the next.
pub fn redact_arguments(arguments: &mut [Vec<u8>]) {
    let line = arguments.join(&b' ');
    let mut secrets: Vec<Range<usize>> = Vec::new();
    for (_, rule, value) in engine::search_values(&line, 0..line.len(), Kind::Text) {
        // A rule may match only the start of its secret: of a key, only the first line.
        let start = value.as_ptr().addr() - line.as_ptr().addr();
        let rest = &line[start + value.len()..];
        let more = if rule.id.ends_with("private-key") {
            rest.len()
        } else {
            rest.iter()
                .take_while(|byte| byte.is_ascii_alphanumeric() || b"+/=_-.".contains(byte))
                .count()
        };
        secrets.push(start..start + value.len() + more);
    }
    secrets.sort_by_key(|secret| secret.start);

    // Rebuild each argument in which a secret starts. Overlapping secrets share one mark.
    let mut secrets = secrets.into_iter().peekable();
    let mut offset = 0;
    for argument in arguments {
        let end = offset + argument.len();
        let mut clean = Vec::new();
        let mut copied_to = offset;
        while let Some(secret) = secrets.next_if(|secret| secret.start <= end) {
            if secret.start >= copied_to && secret.start < end {
                clean.extend([&line[copied_to..secret.start], MARK].concat());
            }
            copied_to = copied_to.max(secret.end.min(end));
        }

        if !clean.is_empty() {
            clean.extend_from_slice(&line[copied_to..end]);
            *argument = clean;
        }
        offset = end + 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_secrets_are_replaced() {
        let value = "k8Hq2vLx9PzRw4Tn";
        for (given, expected) in [
            ("db|--password|{}|--port|5432", "db|--password|[redacted]|--port|5432"),
            ("env|API_TOKEN={}|make", "env|API_TOKEN=[redacted]|make"),
            (
                "sh|-c|psql postgres://app:{}@db.internal/x",
                "sh|-c|psql postgres://app:[redacted]@db.internal/x",
            ),
            ("cc|-o|token.o||token.c", "cc|-o|token.o||token.c"),
        ] {
            let mut all: Vec<Vec<u8>> =
                given.replace("{}", value).split('|').map(Vec::from).collect();
            redact_arguments(&mut all);
            assert_eq!(String::from_utf8(all.join(&b'|')).unwrap(), expected);
        }
    }
}
