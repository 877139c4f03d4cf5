//! Replaces curl and wget in a health check with the base's own interpreter.

use super::is_in;
use super::shell::{Piece, Word};

/// The options of curl and wget that do not change whether a request succeeds.
const HARMLESS: &str = "--fail --silent --show-error --location --spider --quiet --no-verbose -nv \
    -qO- -O- --tries=1";
/// Such options whose value is the next word.
const HARMLESS_WITH_VALUE: &str = "-o -O -qO --output -m --max-time --connect-timeout -T --tries";

/// Each interpreter, with a program that fails unless the URL in its argument answers with success.
pub(super) const CLIENTS: [[&str; 3]; 2] = [
    ["python3", "-c", "import sys, urllib.request; urllib.request.urlopen(sys.argv[1])"],
    [
        "node",
        "-e",
        "fetch(process.argv[1]).then((r) => process.exit(r.ok ? 0 : 1), () => process.exit(1))",
    ],
];

/// Returns the URL of a command that only checks the status of one GET request.
pub(super) fn requested_url(words: &[Word]) -> Option<Word> {
    let (program, arguments) = words.split_first()?;
    let program = program.text()?.rsplit('/').next()?;
    if !matches!(program, "curl" | "wget") {
        return None;
    }

    // Without `--fail`, curl also succeeds if the answer is an error.
    let mut checks_status = program == "wget";
    let mut urls = Vec::new();
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        let Some(letters) = argument.start().strip_prefix('-') else {
            urls.push(argument.clone());
            continue;
        };

        let option = argument.text()?;
        let are_harmless = letters.chars().all(|letter| "fsSLq".contains(letter));
        checks_status |= option == "--fail" || are_harmless && letters.contains('f');
        if is_in(HARMLESS_WITH_VALUE, option) {
            arguments.next();
        } else if !are_harmless && !is_in(HARMLESS, option) && !option.starts_with("--timeout=") {
            return None;
        }
    }

    let [mut url] = <[Word; 1]>::try_from(urls).ok().filter(|_| checks_status)?;
    if !url.start().is_empty() && !url.start().contains("://") {
        url.pieces[0] = Piece::Text(format!("http://{}", url.start()));
    }
    Some(url)
}

/// Returns the path of the first URL in the text of a health check.
pub(super) fn path(text: &str) -> Option<&str> {
    let (_, url) = text.split_once("http://")?;
    let url = url.split([' ', '"', '\'', '\\', ')']).next()?;
    Some(&url[url.find('/')?..]).filter(|path| path.bytes().all(|byte| byte.is_ascii_graphic()))
}
