//! Parsers for command-line values: sizes, durations, environment variables and detach keys.

pub mod env_files;
mod values;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use towline_sdk::human;
use towline_settings::{duration, size};

use values::ValueError;
pub use values::{Invalid, line_count, signal, since_ms};

/// Parses a size in Docker's syntax (`512m`, `1.5g`, or bytes without a unit; also `2GiB`) and
/// returns mebibytes, rounded up.
pub fn size_mib(text: &str) -> Result<u64, String> {
    match size::parse(text).map_err(|error| ValueError::Size(error).of(text).to_string())? {
        bytes if bytes < 1 << 20 => {
            Err(format!("`{text}` is less than 1 MiB: give a unit, for example 512m or 2g"))
        }
        bytes => Ok(bytes.div_ceil(1 << 20)),
    }
}

/// Parses a count limit. `none` is `u64::MAX`.
pub fn count_or_none(text: &str) -> Result<u64, String> {
    match text {
        "none" => Ok(u64::MAX),
        _ => text.parse().map_err(|_| format!("`{text}` is neither a number nor `none`")),
    }
}

/// Parses a size limit and returns mebibytes. `none` is `u64::MAX`.
pub fn size_or_none(text: &str) -> Result<u64, String> {
    if text == "none" { Ok(u64::MAX) } else { size_mib(text) }
}

/// Parses a limit on GPUs and returns thousandths. `none` is `u64::MAX`.
pub fn gpus_milli_or_none(text: &str) -> Result<u64, values::Invalid> {
    match text {
        "none" => Ok(u64::MAX),
        _ => towline_sdk::gpus::parse_milli(text).ok_or_else(|| ValueError::Gpus.of(text)),
    }
}

/// Parses a sandbox timeout (`90s`, `30m`, `2h`, `1d12h` or `never`) and returns seconds, rounded
/// up. `never` is 0.
pub fn timeout_s(text: &str) -> Result<u64, String> {
    let parsed = duration::parse_or_never(text);
    let parsed = parsed.map_err(|error| ValueError::Duration(error).of(text).to_string())?;
    let Some(duration) = parsed else { return Ok(0) };
    let seconds = duration.as_secs().saturating_add(u64::from(duration.subsec_nanos() > 0));
    if seconds == 0 {
        Err(format!("`{text}` is zero: use `never` to disable the timeout"))
    } else {
        Ok(seconds)
    }
}

/// Parses `NAME=value` or `NAME`. As in Docker, a bare name takes its value from `lookup` and
/// yields `None` if it is unset.
pub fn env(
    text: &OsStr,
    lookup: impl Fn(&OsStr) -> Option<OsString>,
) -> Result<Option<Vec<u8>>, String> {
    let bytes = text.as_bytes();
    let name = bytes.split(|&b| b == b'=').next().unwrap_or_default();
    if name.is_empty() {
        return Err(format!("`{}` has no variable name", human::excerpt(&text.to_string_lossy())));
    }
    if bytes.contains(&0) {
        return Err(format!(
            "`{}` contains a NUL byte",
            human::excerpt(&String::from_utf8_lossy(name))
        ));
    }
    if name.len() < bytes.len() {
        return Ok(Some(bytes.to_vec()));
    }
    Ok(lookup(text).map(|value| [name, b"=", value.as_bytes()].concat()))
}

/// Parses an env file in Docker's format: one variable per line, `#` comments, no quoting.
pub fn env_file(
    text: &[u8],
    lookup: impl Fn(&OsStr) -> Option<OsString>,
) -> Result<Vec<Vec<u8>>, String> {
    let parsed = env_files::parse(text, env_files::Syntax::Docker, &lookup);
    Ok(parsed.map_err(|error| error.to_string())?.variables)
}

/// Parses `ctrl-p,ctrl-q` or `ctrl-a,d`. An empty string disables detaching.
pub fn detach_keys(text: &str) -> Result<Vec<u8>, String> {
    if text.is_empty() {
        return Ok(Vec::new());
    }
    text.split(',').map(|key| detach_key(key).ok_or_else(|| bad_key(key))).collect()
}

fn bad_key(key: &str) -> String {
    format!("`{key}` is not a key: use a letter, or ctrl- and one of a-z @ [ \\ ] ^ _")
}

fn detach_key(key: &str) -> Option<u8> {
    let (control, rest) = match key.to_ascii_lowercase().strip_prefix("ctrl-") {
        Some(rest) => (true, rest.to_owned()),
        None => (false, key.to_owned()),
    };
    let [byte] = rest.as_bytes() else { return None };
    match (control, byte) {
        (false, 0x21..=0x7e) => Some(*byte),
        (true, b'a'..=b'z') => Some(byte - b'a' + 1),
        (true, b'@') => Some(0),
        (true, b'[' | b'\\' | b']' | b'^' | b'_') => Some(byte - b'@'),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes() {
        let good = [("512m", 512), ("2g", 2048), ("2GiB", 2048), ("1048577", 2), ("1536k", 2)];
        let decimal = [("1.5g", 1536), ("1.5 GiB", 1536), (".5Gi", 512), ("0.1g", 103)];
        for (text, mib) in good.into_iter().chain(decimal) {
            assert_eq!(size_mib(text), Ok(mib), "{text}");
        }
        for text in [
            "",
            "g",
            "1,5g",
            "1.2.3g",
            ".g",
            "-1",
            "12q",
            "0",
            "512",
            "99999999999999999999g",
            "20000000000g",
        ] {
            assert!(size_mib(text).is_err(), "{text}");
        }
    }

    #[test]
    fn timeouts() {
        let good = [("90s", 90), ("2h", 7200), ("1d12h", 129_600), ("1500ms", 2), ("never", 0)];
        for (text, seconds) in good.into_iter().chain([("90", 90), ("off", 0)]) {
            assert_eq!(timeout_s(text), Ok(seconds), "{text}");
        }
        for text in ["", "0s", "0", "-1h", "soon", "99999999999999999999d"] {
            assert!(timeout_s(text).is_err(), "{text}");
        }
        for text in ["30M", "1h 30 M", "1H30M"] {
            assert!(timeout_s(text).unwrap_err().contains("ambiguous"), "{text}");
        }
        assert_eq!((timeout_s("30Min"), timeout_s("1month")), (Ok(1800), Ok(2_630_016)));
    }

    #[test]
    fn environment() {
        let lookup = |name: &OsStr| (name == "HERE").then(|| OsString::from("x=y"));
        assert_eq!(env(OsStr::new("A=b=c"), lookup), Ok(Some(b"A=b=c".to_vec())));
        assert_eq!(env(OsStr::new("HERE"), lookup), Ok(Some(b"HERE=x=y".to_vec())));
        assert_eq!(env(OsStr::new("GONE"), lookup), Ok(None));
        assert!(env(OsStr::new("=b"), lookup).is_err());
        let odd = OsStr::from_bytes(b"A=\xff\xfe");
        assert_eq!(env(odd, lookup), Ok(Some(b"A=\xff\xfe".to_vec())));
        let file = env_file(b"# c\n\nA=1\r\n  B= 2\nHERE\n", lookup).unwrap();
        assert_eq!(file, [&b"A=1"[..], b"B= 2", b"HERE=x=y"]);
        assert!(env_file(b"A=1\n=2\n", lookup).unwrap_err().starts_with("line 2"));
    }

    #[test]
    fn keys() {
        assert_eq!(detach_keys("ctrl-p,ctrl-q"), Ok(vec![16, 17]));
        assert_eq!(detach_keys("ctrl-\\,d"), Ok(vec![28, b'd']));
        assert_eq!(detach_keys(""), Ok(vec![]));
        assert!(detach_keys("ctrl-1").is_err() && detach_keys("ab").is_err());
    }
}
