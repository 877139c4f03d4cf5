//! The key `include`: replaces host lists with their rules.
//!
//! The result is an ordinary document, which node agents of any release can enforce.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde::de::IgnoredAny;
use toml::{Table, Value};

use crate::layer::Layer;
use crate::lists::{HostList, METHODS, PORT};
use crate::pattern::{Hosts, Pattern};
use crate::{DOCUMENT_MAX, Host, RULES_MAX};

/// Maximum size in bytes of a document with `include`, and maximum number of its own rules. They
/// leave room for the lists, which grow between releases.
pub(crate) const INCLUDING_BYTES_MAX: usize = DOCUMENT_MAX / 4;
pub(crate) const INCLUDING_RULES_MAX: usize = RULES_MAX / 2;

/// Returns whether a valid document has the key `include`.
pub fn includes_lists(text: &str) -> bool {
    #[derive(Deserialize)]
    struct Outline {
        egress: Egress,
    }
    #[derive(Deserialize)]
    struct Egress {
        include: Option<IgnoredAny>,
    }

    let text = crate::document::without_bom(text);
    // A quoted key can be spelt with escapes.
    let may_include =
        text.len() <= INCLUDING_BYTES_MAX && (text.contains("include") || text.contains('\\'));
    may_include
        && toml::from_str::<Outline>(text).is_ok_and(|outline| outline.egress.include.is_some())
}

/// Returns a valid document with the rules of `lists` in place of `include`. `own_rules` has the rules
/// that the document spells out.
pub(crate) fn expand(text: &str, own_rules: &Layer, lists: &[&HostList]) -> Option<String> {
    let mut document: Table = text.parse().ok()?;
    let egress = document.get_mut("egress")?.as_table_mut()?;
    egress.remove("include");

    let patterns = lists.iter().flat_map(|list| list.allow.iter().copied());
    let patterns: BTreeSet<&str> = patterns.filter(|text| !is_limited(own_rules, text)).collect();
    array(egress, "allow")?.extend(patterns.into_iter().map(Value::from));

    let downloads = lists.iter().flat_map(|list| list.downloads.iter().copied());
    let downloads: BTreeSet<_> =
        downloads.filter(|(host, _)| !is_settled(own_rules, host)).collect();
    for (host, path) in downloads {
        let rule = Table::from_iter([
            ("host".into(), format!("{host}:{PORT}").into()),
            ("methods".into(), METHODS.to_vec().into()),
            ("path".into(), path.into()),
        ]);
        array(egress, "http")?.push(rule.into());
    }

    toml::to_string_pretty(&document).ok()
}

fn array<'a>(table: &'a mut Table, key: &str) -> Option<&'a mut Vec<Value>> {
    table.entry(key).or_insert_with(|| Value::Array(Vec::new())).as_array_mut()
}

/// Returns whether the document has `http` rules for a pattern, which allowing it would void.
fn is_limited(own_rules: &Layer, pattern: &str) -> bool {
    Pattern::parse(pattern).is_ok_and(|pattern| {
        own_rules.entries().any(|entry| entry.pattern == pattern && !entry.http.is_empty())
    })
}

/// Returns whether the document allows all of a shared host, or asks about it by name. A path rule
/// is more specific, and would take the place of either.
fn is_settled(own_rules: &Layer, host: &str) -> bool {
    let Ok(host) = Host::parse(host) else { return false };
    own_rules.matching(&host, PORT).first().is_some_and(|entry| {
        if entry.ask { matches!(entry.pattern.hosts, Hosts::Name(_)) } else { entry.allow }
    })
}
