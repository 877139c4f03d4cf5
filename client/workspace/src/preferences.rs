//! The user's locale, time zone and colour support, which follow each command.
//!
//! The guest agent decides which of them the image supports.

use std::path::{Path, PathBuf};

use towline_proto::v1;
use towline_sdk::small_file;

const ZONES: &str = "/usr/share/zoneinfo";
const SYSTEM_ZONE: &str = "/etc/localtime";
/// Maximum size of a time zone file. Real ones have a few KiB.
const ZONE_FILE_MAX: u64 = 1 << 20;
/// Maximum length of a variable's value. A longer one is not passed on.
const VALUE_MAX: usize = 256;
const LOCALE_VARIABLES: [&str; 15] = [
    "LANG",
    "LANGUAGE",
    "LC_ALL",
    "LC_ADDRESS",
    "LC_COLLATE",
    "LC_CTYPE",
    "LC_IDENTIFICATION",
    "LC_MEASUREMENT",
    "LC_MESSAGES",
    "LC_MONETARY",
    "LC_NAME",
    "LC_NUMERIC",
    "LC_PAPER",
    "LC_TELEPHONE",
    "LC_TIME",
];

/// Returns the preferences of the user who runs `tow`.
pub fn current() -> v1::Preferences {
    let zones = variable("TZDIR").map_or_else(|| ZONES.into(), PathBuf::from);
    let (time_zone, time_zone_rule) =
        time_zone(variable("TZ").as_deref(), &zones, Path::new(SYSTEM_ZONE));
    v1::Preferences {
        locale: LOCALE_VARIABLES
            .into_iter()
            .filter_map(|name| locale_variable(name, &variable(name)?))
            .collect(),
        time_zone,
        time_zone_rule,
        color_term: variable("COLORTERM").unwrap_or_default(),
    }
}

/// Returns a variable of this process, unless it is too long to pass on.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| value.len() <= VALUE_MAX)
}

/// Returns a locale variable as Linux spells it. Terminals on macOS set `LC_CTYPE=UTF-8`.
fn locale_variable(name: &str, value: &str) -> Option<String> {
    match value {
        "" => None,
        "UTF-8" => Some(format!("{name}=C.UTF-8")),
        _ => Some(format!("{name}={value}")),
    }
}

/// Returns the name and the POSIX rule of the zone in `TZ`, or else of the system's. Both are empty
/// for a system in UTC, which is also a sandbox's default.
fn time_zone(tz: Option<&str>, zones: &Path, system: &Path) -> (String, String) {
    let Some(tz) = tz.map(|tz| tz.strip_prefix(':').unwrap_or(tz)) else {
        let rule = rule_of(system).filter(|rule| rule != "UTC0");
        return rule.map(|rule| (name_of(system), rule)).unwrap_or_default();
    };
    match tz {
        "" => (String::new(), "UTC0".into()),
        _ if tz.starts_with('/') => {
            (name_of(Path::new(tz)), rule_of(Path::new(tz)).unwrap_or_default())
        }
        _ => (tz.into(), rule_of(&zones.join(tz)).unwrap_or_else(|| tz.into())),
    }
}

/// Returns the name of a file in the time zone database, or of the file that a link points to.
fn name_of(file: &Path) -> String {
    let file = std::fs::read_link(file).unwrap_or_else(|_| file.to_owned());
    let name = file.to_str().and_then(|file| file.rsplit_once("zoneinfo/"));
    name.map(|(_, name)| name.to_owned()).unwrap_or_default()
}

/// Returns the POSIX rule on the last line of a time zone file (RFC 8536, section 3.3).
fn rule_of(file: &Path) -> Option<String> {
    let content = small_file::read(file, ZONE_FILE_MAX).ok()?;
    let rule =
        content.strip_prefix(b"TZif")?.strip_suffix(b"\n")?.rsplit(|&b| b == b'\n').next()?;
    let is_rule = (1..=VALUE_MAX).contains(&rule.len()) && rule.iter().all(u8::is_ascii_graphic);
    is_rule.then(|| String::from_utf8_lossy(rule).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_locale_without_a_language_of_macos_is_translated() {
        assert_eq!(locale_variable("LC_CTYPE", "UTF-8").unwrap(), "LC_CTYPE=C.UTF-8");
        assert_eq!(locale_variable("LANG", "de_DE.UTF-8").unwrap(), "LANG=de_DE.UTF-8");
    }

    #[test]
    fn the_time_zone_comes_from_tz_or_the_system() {
        let dir = tempfile::tempdir().unwrap();
        let zones = dir.path().join("zoneinfo");
        let system = dir.path().join("localtime");
        std::fs::create_dir_all(zones.join("Asia")).unwrap();
        std::fs::write(zones.join("Asia/Tokyo"), b"TZif2\0\xff\n\0\nJST-9\n").unwrap();
        std::fs::write(zones.join("UTC"), b"TZif2\0\nUTC0\n").unwrap();
        std::os::unix::fs::symlink("zoneinfo/Asia/Tokyo", &system).unwrap();
        let by_path = format!(":{}", system.display());
        let tokyo = ("Asia/Tokyo", "JST-9");
        for (tz, system, (name, rule)) in [
            (None, &system, tokyo),
            (None, &zones.join("UTC"), ("", "")),
            (None, &zones.join("missing"), ("", "")),
            (Some("Asia/Tokyo"), &zones.join("UTC"), tokyo),
            (Some(by_path.as_str()), &zones.join("UTC"), tokyo),
            (Some("EST5"), &system, ("EST5", "EST5")),
            (Some(""), &system, ("", "UTC0")),
        ] {
            assert_eq!(time_zone(tz, &zones, system), (name.into(), rule.into()), "{tz:?}");
        }
    }
}
