//! Drafts a policy from a sandbox's egress decisions.

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::v1::EgressDecision;

use crate::{Host, Pattern, http, lists};

/// Maximum number of destinations in each list. With the longest names and paths, a draft still
/// stays below the size limit of a document.
const LISTED_MAX: usize = 250;
/// Maximum number of methods, and of bytes of a path, in a drafted `http` rule.
const METHODS_MAX: usize = 8;
const PREFIX_MAX: usize = 100;

/// The allowed HTTP requests to one destination.
struct Requests<'a> {
    methods: BTreeSet<String>,
    /// The directories that all paths start with.
    prefix: Vec<&'a str>,
}

/// Returns a document that allows the destinations that a sandbox reached. A destination with
/// recorded HTTP requests gets an `http` rule. Denied destinations are listed as comments, and so
/// are the host lists that have any of the destinations.
///
/// The sandbox chose every name and path, so only validated text is copied.
pub fn suggest<'a>(decisions: impl IntoIterator<Item = &'a EgressDecision>) -> String {
    let mut reached = BTreeSet::new();
    let mut denied = BTreeSet::new();
    let mut requests: BTreeMap<Pattern, Requests<'a>> = BTreeMap::new();
    // A denied lookup has no port. It is out of date once the host was reached on any.
    let mut looked_up = BTreeSet::new();
    let mut host_lists = BTreeSet::new();

    for decision in decisions {
        let (Ok(host), Ok(port)) = (Host::parse(&decision.target), u16::try_from(decision.port))
        else {
            continue;
        };
        let pattern = Pattern::of(&host, Some(port));
        if Pattern::parse(&pattern.to_string()).is_err() {
            continue;
        }

        host_lists.extend(lists::with_host(&host));
        if !decision.allowed {
            // A misplaced placeholder is not a denial of the destination.
            if decision.secret.is_empty() {
                denied.insert(pattern);
            }
        } else if port != 0 {
            if let Ok(method) = http::method(&decision.method) {
                let prefix = directories(&decision.path);
                let recorded = requests.entry(pattern.clone()).or_insert_with(|| Requests {
                    methods: BTreeSet::new(),
                    prefix: prefix.clone(),
                });
                // The rule's path is the longest prefix that all of the requests share.
                let common =
                    recorded.prefix.iter().zip(&prefix).take_while(|(a, b)| a == b).count();
                recorded.prefix.truncate(common);
                recorded.methods.insert(method);
            }
            reached.insert(pattern);
            looked_up.insert(Pattern::of(&host, None));
        }
    }
    denied.retain(|pattern| !reached.contains(pattern) && !looked_up.contains(pattern));

    let allow = reached.iter().filter(|pattern| !requests.contains_key(pattern));
    let mut text = String::from("[egress]\n");
    if !host_lists.is_empty() {
        text.push_str("# These host lists have some of the destinations, and related hosts:\n");
        text.push_str(&format!("# include = {:?}\n", Vec::from_iter(host_lists)));
    }

    text.push_str("allow = [\n");
    list(&mut text, allow.map(|pattern| format!("\"{pattern}\",")));
    if !denied.is_empty() {
        text.push_str("  # Denied. Remove the `#` to allow:\n");
        list(&mut text, denied.iter().map(|pattern| format!("# \"{pattern}\",")));
    }
    text.push_str("]\n");

    if !requests.is_empty() {
        text.push_str("http = [\n");
        list(&mut text, requests.iter().map(|(pattern, recorded)| http_rule(pattern, recorded)));
        text.push_str("]\n");
    }
    text
}

/// Returns the leading directories of a path, as far as they are plain words.
fn directories(path: &str) -> Vec<&str> {
    let Some((directories, _)) = path.rsplit_once('/') else { return Vec::new() };
    if http::Path::parse(path).is_none() {
        return Vec::new();
    }

    let mut segments = Vec::new();
    let mut length = 0;
    for segment in directories.split('/').skip(1) {
        length += segment.len() + 1;
        let is_plain = segment.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.@~".contains(&b));
        if length > PREFIX_MAX || !is_plain {
            break;
        }
        segments.push(segment);
    }
    segments
}

fn http_rule(pattern: &Pattern, recorded: &Requests<'_>) -> String {
    let methods: Vec<String> =
        recorded.methods.iter().take(METHODS_MAX).map(|method| format!("\"{method}\"")).collect();
    let prefix: String = recorded.prefix.iter().flat_map(|segment| ["/", segment]).collect();
    format!(
        "{{ host = \"{pattern}\", methods = [{}], path = \"{prefix}/**\" }},",
        methods.join(", ")
    )
}

fn list(text: &mut String, mut lines: impl Iterator<Item = String>) {
    text.extend(lines.by_ref().take(LISTED_MAX).map(|line| format!("  {line}\n")));
    let omitted = lines.count();
    if omitted > 0 {
        text.push_str(&format!("  # {omitted} more are not listed.\n"));
    }
}
