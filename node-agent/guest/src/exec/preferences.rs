//! Fits the user's locale, time zone and terminal type to what the image supports.
//!
//! A locale that the image lacks makes shells and Perl warn, an unknown zone silently means UTC,
//! and an unknown terminal type stops curses programs. Each therefore has a fallback.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use towline_proto::v1::Preferences;

use crate::credentials::RootFiles;

/// A command's environment, by name.
pub(super) type Environment = BTreeMap<Vec<u8>, Vec<u8>>;

/// The UTF-8 locale that needs no language data.
const C_UTF8: &str = "C.UTF-8";
/// Maximum number of locale variables considered. Linux defines 15.
const LOCALE_VARIABLES_MAX: usize = 32;
const LOCALES: &str = "usr/lib/locale";
const LOCALE_ARCHIVE: &str = "usr/lib/locale/locale-archive";
/// The start of a locale archive that contains its names, even with all of glibc's locales.
const ARCHIVE_HEAD_MAX: u64 = 128 << 10;
const ARCHIVE_MAGIC: usize = 0xde02_0109;
/// glibc's program loader. Other C libraries support [`C_UTF8`] without any files.
const GLIBC_LOADER: &str = "lib64/ld-linux-x86-64.so.2";
const TERMINFO: [&str; 5] = [
    "etc/terminfo",
    "lib/terminfo",
    "usr/share/terminfo",
    "usr/lib/terminfo",
    "usr/local/share/terminfo",
];

/// Adds the preferences for which `env` has no value of its own.
pub(super) fn apply(
    wanted: &Preferences,
    terminal: bool,
    files: &RootFiles,
    env: &mut Environment,
) {
    let mut defaults = locale(&wanted.locale, files, env);
    let zone = &wanted.time_zone;
    let has_zone = !zone.is_empty() && files.exists(&format!("usr/share/zoneinfo/{zone}"));
    defaults.push(("TZ", if has_zone { zone } else { &wanted.time_zone_rule }));
    if terminal {
        defaults.push(("COLORTERM", &wanted.color_term));
    }

    for (name, value) in defaults.into_iter().filter(|(_, value)| !value.is_empty()) {
        env.entry(name.into()).or_insert_with(|| value.into());
    }
}

/// Returns the locale variables to set. None of them overrides a choice in `env`.
fn locale<'a>(
    wanted: &'a [String],
    files: &RootFiles,
    env: &Environment,
) -> Vec<(&'a str, &'a str)> {
    if env.contains_key(&b"LANG"[..]) || env.contains_key(&b"LC_ALL"[..]) {
        return Vec::new();
    }

    let has_category = env.keys().any(|name| name.starts_with(b"LC_"));
    let archive =
        LazyCell::new(|| files.read_up_to(LOCALE_ARCHIVE, ARCHIVE_HEAD_MAX).unwrap_or_default());

    let mut variables = Vec::new();
    for variable in wanted.iter().take(LOCALE_VARIABLES_MAX) {
        let Some((name, locale)) = variable.split_once('=') else { continue };
        // `LC_ALL` would override the category that `env` sets.
        if name == "LC_ALL" && has_category {
            continue;
        }

        let sets_encoding = matches!(name, "LANG" | "LC_ALL" | "LC_CTYPE");
        if name == "LANGUAGE" || is_installed(locale, files, &archive) {
            variables.push((name, locale));
        } else if sets_encoding
            && normalized(locale).contains(".utf8")
            && (is_installed(C_UTF8, files, &archive) || !files.exists(GLIBC_LOADER))
        {
            // The image lacks the language, but the encoding can still be kept.
            variables.push((name, C_UTF8));
        }
    }
    variables
}

/// Returns whether the image has a locale. `archive` is only read if no directory has it.
fn is_installed(
    locale: &str,
    files: &RootFiles,
    archive: &LazyCell<Vec<u8>, impl FnOnce() -> Vec<u8>>,
) -> bool {
    let normal = normalized(locale);
    matches!(locale, "C" | "POSIX")
        || files.exists(&format!("{LOCALES}/{normal}/LC_CTYPE"))
        || files.exists(&format!("{LOCALES}/{locale}/LC_CTYPE"))
        || is_in_archive(archive, &normal)
}

/// Returns a locale's name as glibc stores it: `de_DE.UTF-8@euro` becomes `de_DE.utf8@euro`.
fn normalized(locale: &str) -> String {
    let Some((language, rest)) = locale.split_once('.') else { return locale.to_owned() };
    let (encoding, modifier) = rest.split_at(rest.find('@').unwrap_or(rest.len()));
    let encoding: String = encoding.chars().filter(char::is_ascii_alphanumeric).collect();
    format!("{language}.{}{modifier}", encoding.to_ascii_lowercase())
}

/// Returns whether the string table of a glibc locale archive (`struct locarhead`) has this name.
fn is_in_archive(archive: &[u8], name: &str) -> bool {
    archive_word(archive, 0) == Some(ARCHIVE_MAGIC)
        && archive_names(archive)
            .is_some_and(|names| names.split(|&b| b == 0).any(|it| it == name.as_bytes()))
}

/// Returns the string table, whose offset and length are in the archive's header.
fn archive_names(archive: &[u8]) -> Option<&[u8]> {
    archive.get(archive_word(archive, 5)?..)?.get(..archive_word(archive, 6)?)
}

fn archive_word(archive: &[u8], index: usize) -> Option<usize> {
    let bytes = archive.get(index * 4..)?.first_chunk()?;
    usize::try_from(u32::from_ne_bytes(*bytes)).ok()
}

/// Returns a variable's value, if it is set and is UTF-8.
fn text_of<'a>(env: &'a Environment, name: &[u8]) -> Option<&'a str> {
    str::from_utf8(env.get(name)?).ok()
}

/// Returns `wanted` if the image describes that terminal type, and otherwise the closest one that
/// it does describe.
pub(super) fn terminal_type<'a>(wanted: &'a str, files: &RootFiles, env: &Environment) -> &'a str {
    let home = text_of(env, b"HOME").map(|home| format!("{home}/.terminfo"));
    let own = [text_of(env, b"TERMINFO"), text_of(env, b"TERMINFO_DIRS"), home.as_deref()];
    let own = own.into_iter().flatten().flat_map(|list| list.split(':'));
    let folders: Vec<&str> = TERMINFO.into_iter().chain(own).take(32).collect();

    let similar: &[&str] = match wanted.split(['-', '.']).next() {
        Some("dumb") => &[],
        Some("tmux" | "screen") => &["screen-256color", "screen", "xterm-256color", "xterm"],
        _ => &["xterm-256color", "xterm"],
    };

    for name in [wanted].into_iter().chain(similar.iter().copied()) {
        let initial = name.get(..1).unwrap_or_default();
        if folders.iter().any(|folder| files.exists(&format!("{folder}/{initial}/{name}"))) {
            return name;
        }
    }
    wanted
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an image with these files, all of the given content.
    fn image(paths: &[&str], content: &[u8]) -> (tempfile::TempDir, RootFiles) {
        let root = tempfile::tempdir().unwrap();
        for path in paths.iter().map(|path| root.path().join(path)) {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        let files = RootFiles::beneath(std::fs::File::open(root.path()).unwrap().into());
        (root, files)
    }

    fn applied(wanted: &Preferences, paths: &[&str], own: &[(&str, &str)]) -> String {
        let names = b"de_DE.utf8\0fr_FR.iso885915@euro\0";
        let header = [0xde02_0109, 0, 0, 0, 0, 28, u32::try_from(names.len()).unwrap()];
        let archive = [header.map(u32::to_ne_bytes).as_flattened(), names].concat();
        let (_root, files) = image(paths, &archive);
        let mut env = own.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        apply(wanted, false, &files, &mut env);
        let pairs: Vec<_> =
            env.into_iter().map(|(name, value)| [name, value].join(&b'=')).collect();
        String::from_utf8(pairs.join(&b' ')).unwrap()
    }

    #[test]
    fn a_locale_is_passed_replaced_or_dropped() {
        let locale = ["LANG=de_DE.UTF-8", "LC_TIME=fr_FR.ISO-8859-15@euro"].map(String::from);
        let wanted = Preferences { locale: locale.to_vec(), ..Preferences::default() };
        let cases: [(&[&str], &str); 5] = [
            (&[GLIBC_LOADER, LOCALE_ARCHIVE], &locale.join(" ")),
            (&[GLIBC_LOADER, "usr/lib/locale/de_DE.utf8/LC_CTYPE"], "LANG=de_DE.UTF-8"),
            (&[GLIBC_LOADER, "usr/lib/locale/C.utf8/LC_CTYPE"], "LANG=C.UTF-8"),
            (&[GLIBC_LOADER], ""),
            (&[], "LANG=C.UTF-8"),
        ];
        for (paths, expected) in cases {
            assert_eq!(applied(&wanted, paths, &[]), expected, "{paths:?}");
        }
    }

    #[test]
    fn the_images_own_locale_wins() {
        let wanted = Preferences { locale: vec!["LC_ALL=C".into()], ..Preferences::default() };
        assert_eq!(applied(&wanted, &[], &[]), "LC_ALL=C");
        assert_eq!(applied(&wanted, &[], &[("LANG", "x")]), "LANG=x");
        assert_eq!(applied(&wanted, &[], &[("LC_TIME", "x")]), "LC_TIME=x");
    }

    #[test]
    fn a_time_zone_falls_back_to_its_rule() {
        let wanted = Preferences {
            time_zone: "Asia/Tokyo".into(),
            time_zone_rule: "JST-9".into(),
            color_term: "truecolor".into(),
            ..Preferences::default()
        };
        assert_eq!(applied(&wanted, &["usr/share/zoneinfo/Asia/Tokyo"], &[]), "TZ=Asia/Tokyo");
        assert_eq!(applied(&wanted, &[], &[]), "TZ=JST-9");
        assert_eq!(applied(&wanted, &[], &[("TZ", "UTC")]), "TZ=UTC");
    }

    #[test]
    fn an_unknown_terminal_type_falls_back() {
        let described =
            ["lib/terminfo/x/xterm-256color", "etc/terminfo/s/screen", "me/.terminfo/f/foot"];
        let (_root, files) = image(&described, b"");
        let env = Environment::from([("HOME".into(), "/me".into())]);
        for (wanted, expected) in [
            ("foot", "foot"),
            ("xterm-kitty", "xterm-256color"),
            ("tmux-256color", "screen"),
            ("dumb", "dumb"),
        ] {
            assert_eq!(terminal_type(wanted, &files, &env), expected);
        }
        assert_eq!(terminal_type("foot", &RootFiles::default(), &env), "foot");
    }
}
