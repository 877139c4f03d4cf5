//! Finds the server of a resource's URI, which the gateway passes on unchanged.
//!
//! A server claims the URIs that it lists or links to, and those that start like one of its
//! templates. A URI that two servers claim goes to neither, so one cannot shadow another. Its
//! qualified form names the server.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::server::ITEMS_MAX;

/// The start of a qualified URI, which continues with `SERVER/URI`.
pub(super) const QUALIFIED: &str = "towline://server/";
/// Maximum number of one server's URIs. They are forgotten when it is reached, and listed again.
const URIS_MAX: usize = 4 * ITEMS_MAX;
/// Maximum number of one server's templates, and the bytes that are kept of each.
const TEMPLATES_MAX: usize = 1000;
const PREFIX_MAX: usize = 256;

/// The claims of each server. They outlast an idle server, so that a read can start it again.
#[derive(Default)]
pub(super) struct Claims(BTreeMap<String, Claimed>);

#[derive(Default)]
struct Claimed {
    uris: HashSet<blake3::Hash>,
    /// The text before the first variable of each template.
    prefixes: BTreeSet<String>,
}

impl Claims {
    /// Records a server's URI or URI template.
    pub(super) fn add(&mut self, server: &str, uri: &str) {
        let claimed = self.0.entry(server.to_owned()).or_default();
        if let Some((prefix, _)) = uri.split_once('{')
            && claimed.prefixes.len() < TEMPLATES_MAX
        {
            claimed.prefixes.insert(prefix[..prefix.floor_char_boundary(PREFIX_MAX)].to_owned());
        }
        if claimed.uris.len() >= URIS_MAX {
            claimed.uris.clear();
        }
        claimed.uris.insert(blake3::hash(uri.as_bytes()));
    }

    pub(super) fn forget(&mut self, server: &str) {
        self.0.remove(server);
    }

    /// Returns the servers that claim a URI.
    pub(super) fn servers(&self, uri: &str) -> Vec<String> {
        let hash = blake3::hash(uri.as_bytes());
        let claiming = self.0.iter().filter(|(_, claimed)| {
            claimed.uris.contains(&hash)
                || claimed.prefixes.iter().any(|prefix| uri.starts_with(prefix))
        });
        claiming.map(|(server, _)| server.clone()).collect()
    }

    /// Returns the form of a server's URI or template that reaches that server.
    pub(super) fn address(&self, server: &str, uri: &str) -> String {
        if uri.starts_with("towline:") || self.servers(uri) != [server] {
            format!("{QUALIFIED}{server}/{uri}")
        } else {
            uri.to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uri_is_qualified_unless_only_its_server_claims_it() {
        let mut claims = Claims::default();
        for uri in ["file:///a", "file:///shared/1", "towline://output/1"] {
            claims.add("one", uri);
        }
        claims.add("two", "file:///shared/{id}");
        assert_eq!(claims.servers("file:///shared/1"), ["one", "two"]);
        assert_eq!(claims.servers("file:///shared/2"), ["two"]);
        assert!(claims.servers("file:///ab").is_empty());
        assert_eq!(claims.address("one", "file:///a"), "file:///a");
        for uri in ["file:///shared/1", "towline://output/1"] {
            assert_eq!(claims.address("one", uri), format!("towline://server/one/{uri}"));
        }
        claims.forget("two");
        assert_eq!(claims.servers("file:///shared/1"), ["one"]);
    }
}
