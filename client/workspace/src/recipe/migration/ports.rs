//! Moves an application from a port below 1024, which many runtimes reserve for root.

use std::collections::BTreeSet;

use super::document::Step;
use super::environment::Environment;
use super::is_in;

/// The lowest port on which every user may listen.
const UNPRIVILEGED_MIN: u16 = 1024;
/// The options and variables, in lower case, whose value is the port on which a server listens.
const SETTINGS: &str = "--port -port -p --http-port --listen-port --server.port -dserver.port \
    http.server runserver port app_port http_port listen_port server_port web_port flask_run_port \
    uvicorn_port";
/// The hosts of an address of the container itself.
const OWN_HOSTS: [&str; 5] = ["", "0.0.0.0", "127.0.0.1", "localhost", "*"];

/// Returns the port that takes the place of a privileged one, such as 8080 for 80.
pub fn unprivileged(port: u16) -> u16 {
    if port < UNPRIVILEGED_MIN { 8000 + port } else { port }
}

/// Returns the TCP ports of the `EXPOSE` instructions.
pub(super) fn exposed<'a>(
    steps: impl Iterator<Item = &'a Step>,
    environment: &Environment,
) -> BTreeSet<u16> {
    let words = steps.filter(|step| step.is("EXPOSE")).flat_map(|it| it.rest().split_whitespace());
    let words = words.map(|word| environment.expand(word));
    words.filter_map(|word| word.strip_suffix("/tcp").unwrap_or(&word).parse().ok()).collect()
}

/// Changes each privileged port that the steps themselves configure. Returns a note on each port.
pub(super) fn rewrite(steps: &mut [&mut Step], exposed: &BTreeSet<u16>) -> Vec<String> {
    let mut notes = Vec::new();
    let candidates = if exposed.is_empty() { &BTreeSet::from([80]) } else { exposed };
    for &port in candidates.range(1..UNPRIVILEGED_MIN) {
        let new = unprivileged(port);
        let is_configured = steps.iter().any(|step| {
            is_in("ARG ENV CMD ENTRYPOINT", &step.instruction.verb)
                && replaced(step, port) != step.text
        });
        if !is_configured {
            if !exposed.is_empty() {
                notes.push(format!(
                    "the application chooses port {port} itself, and some runtimes allow that port \
                     only to root: make it listen on {new}"
                ));
            }
            continue;
        }

        for step in steps.iter_mut() {
            if is_in("ARG ENV CMD ENTRYPOINT EXPOSE HEALTHCHECK", &step.instruction.verb) {
                step.set_text(replaced(step, port));
            }
        }
        notes.push(format!(
            "port {port} is now {new}, because the user is not root: change what connects to it"
        ));
    }
    notes
}

/// Returns a step's text with another number wherever `port` is the application's own port.
fn replaced(step: &Step, port: u16) -> String {
    let number = port.to_string();
    let mut text = String::new();
    let mut copied = 0;
    for (at, _) in step.text.match_indices(&number) {
        let before = &step.text[..at];
        let after = &step.text[at + number.len()..];
        let is_whole = !before.ends_with(|c: char| c.is_alphanumeric() || c == '.')
            && !after.starts_with(|c: char| c.is_alphanumeric() || c == '.');
        if is_whole && (step.is("EXPOSE") || introduces_port(before)) {
            text.extend([&step.text[copied..at], &unprivileged(port).to_string()]);
            copied = at + number.len();
        }
    }
    text.push_str(&step.text[copied..]);

    // A health check of `http://localhost/` uses port 80 without naming it.
    if step.is("HEALTHCHECK") && port == 80 {
        for host in ["//localhost", "//127.0.0.1"] {
            for end in ["/", " ", "\"", "\r", "\n"] {
                text = text.replace(&format!("{host}{end}"), &format!("{host}:8080{end}"));
            }
        }
    }
    text
}

/// Returns whether a number after this text is a port on which the application listens.
fn introduces_port(before: &str) -> bool {
    if let Some(address) = before.strip_suffix(':') {
        let host = address.rsplit([' ', '"', '\'', '=', '/']).next().unwrap_or_default();
        return OWN_HOSTS.contains(&host) || host == "[::]";
    }

    let before = before.strip_suffix(":-").unwrap_or(before);
    let before = before.trim_end_matches([' ', '"', '\'', ',', '=', '\\', '\r', '\n', '\t']);
    let setting = before.rsplit([' ', '"', '\'', '{', '\t', '\n']).next().unwrap_or_default();
    is_in(SETTINGS, &setting.to_ascii_lowercase())
}
