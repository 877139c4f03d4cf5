//! Works out what an entry runs: its image, its destinations, and its texts with their values.
//!
//! `{{NAME}}` in an argument, a variable, a header or the URL stands for a configuration value, a
//! folder's path, or a secret's placeholder. Braces around any other name are ordinary text.

use std::collections::BTreeMap;

use url::Url;

use super::{Definition, OAuth, RemoteTransport};

/// The image of servers from npm. It also carries the connections to remote servers.
const NODE_IMAGE: &str = "node:26.15.1-trixie";

/// A program that downloads a package and runs it.
struct Runner {
    program: &'static str,
    image: &'static str,
    /// The hosts from which it downloads.
    hosts: &'static [&'static str],
}

const RUNNERS: [Runner; 2] = [
    Runner { program: "npx", image: NODE_IMAGE, hosts: &["registry.npmjs.org:443"] },
    Runner {
        program: "uvx",
        image: "ghcr.io/astral-sh/uv:0.13.6-python3.13-trixie",
        hosts: &["pypi.org:443", "files.pythonhosted.org:443"],
    },
];

/// The text for each name, or nothing if the name is declared but not set.
pub(crate) type Values<'a> = BTreeMap<&'a str, Option<String>>;

/// Returns the text that stands for a configuration value or a secret.
pub(super) fn reference(name: &str) -> String {
    format!("{{{{{name}}}}}")
}

/// Replaces the references in a text. Returns nothing if one of them is not set.
fn fill(text: &str, values: &Values<'_>) -> Option<String> {
    let mut filled = String::new();
    let mut rest = text;
    while let Some(start) = rest.find("{{") {
        filled.push_str(&rest[..start]);
        let inside = rest[start + 2..].split_once("}}");
        if let Some((name, after)) = inside
            && let Some(value) = values.get(name)
        {
            filled.push_str(value.as_ref()?);
            rest = after;
        } else {
            filled.push('{');
            rest = &rest[start + 1..];
        }
    }
    Some(filled + rest)
}

fn fill_table(table: &BTreeMap<String, String>, values: &Values<'_>) -> BTreeMap<String, String> {
    table.iter().filter_map(|(name, text)| Some((name.clone(), fill(text, values)?))).collect()
}

/// Parses the address of a remote server. A login in it would never be sent.
pub(crate) fn parse_url(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok()?;
    let has_login = !url.username().is_empty() || url.password().is_some();
    let has_exact_host = url.host_str().is_some_and(|host| !host.contains('*'));
    (matches!(url.scheme(), "http" | "https") && has_exact_host && !has_login).then_some(url)
}

impl Definition {
    /// Returns the runner that provides the entry's image.
    fn runner(&self) -> Option<&'static Runner> {
        let program = self.command.first().filter(|_| self.image.is_empty())?;
        RUNNERS.iter().find(|runner| runner.program == program)
    }

    /// Returns whether the entry runs a package from npm or PyPI, and so needs no image.
    pub(super) fn runs_package(&self) -> bool {
        self.runner().is_some()
    }

    /// Returns the required configuration values that are not set.
    pub(crate) fn unset_config(&self) -> Vec<String> {
        let unset = self.config.iter().filter(|(_, it)| it.required && it.value.is_none());
        unset.map(|(name, _)| name.clone()).collect()
    }

    /// Iterates over the secrets whose place a configuration value takes, with that value.
    pub(crate) fn replaced_secrets(&self) -> impl Iterator<Item = (&String, &String)> {
        self.all_secrets().filter_map(|name| Some((name, self.config.get(name)?.value.as_ref()?)))
    }

    /// Returns whether a remote server speaks SSE instead of Streamable HTTP.
    pub(crate) fn speaks_sse(&self) -> bool {
        if let Some(transport) = self.transport {
            return transport == RemoteTransport::Sse;
        }
        let url = self.url.as_deref().and_then(parse_url);
        url.is_some_and(|url| url.path().trim_end_matches('/').ends_with("/sse"))
    }

    /// Returns the text for each configuration value and each folder.
    fn values(&self) -> Values<'_> {
        let mut values = Values::new();
        for (name, config) in &self.config {
            // The reference to a secret that no value replaces is left for its placeholder.
            if config.value.is_some() || !self.has_secret(name) {
                values.insert(name, config.value.clone());
            }
        }
        for (name, folder) in &self.folders {
            let paths = folder.paths();
            values.insert(name, if paths.is_empty() { None } else { Some(paths.join(",")) });
        }
        values
    }

    /// Returns the command with its values. A word that is only a folder becomes one for each path.
    fn filled_command(&self, values: &Values<'_>) -> Vec<String> {
        let mut command = Vec::new();
        for word in &self.command {
            match self.folders.iter().find(|(name, _)| reference(name) == *word) {
                Some((_, folder)) => command.extend(folder.paths().into_iter().map(String::from)),
                None => command.extend(fill(word, values)),
            }
        }
        command
    }

    /// Returns the entry with the references replaced. An argument, a variable or a header that
    /// refers to something unset is left out.
    pub(crate) fn filled(&self, values: &Values<'_>) -> Self {
        Self {
            command: self.filled_command(values),
            env: fill_table(&self.env, values),
            headers: fill_table(&self.headers, values),
            // An address cannot be left out. It keeps its braces, and fails to connect.
            url: self.url.as_ref().map(|url| fill(url, values).unwrap_or_else(|| url.clone())),
            oauth: self.oauth.as_ref().map(|oauth| OAuth {
                client_id: oauth.client_id.as_ref().and_then(|id| fill(id, values)),
                client_secret: oauth.client_secret.as_ref().and_then(|text| fill(text, values)),
                ..oauth.clone()
            }),
            ..self.clone()
        }
    }

    /// Returns the entry as it runs: with its configuration values filled in, its default image, and
    /// the hosts that its URL or its package implies.
    #[doc(hidden)] // internal
    pub fn resolved(&self) -> Self {
        let mut entry = self.filled(&self.values());
        for (name, value) in self.replaced_secrets() {
            entry.secrets.retain(|secret| secret != name);
            entry.optional_secrets.retain(|secret| secret != name);
            entry.env.entry(name.clone()).or_insert_with(|| value.clone());
        }

        let mut implied = Vec::new();
        if let Some(runner) = self.runner() {
            runner.image.clone_into(&mut entry.image);
            implied.extend(runner.hosts.iter().map(|host| (*host).to_owned()));
        }
        if entry.url.is_some() && entry.image.is_empty() {
            NODE_IMAGE.clone_into(&mut entry.image);
        }
        if let Some(url) = entry.url.as_deref().and_then(parse_url)
            && let (Some(host), Some(port)) = (url.host_str(), url.port_or_known_default())
            && !host.contains("{{")
        {
            implied.push(format!("{host}:{port}"));
        }

        implied.retain(|host| !entry.hosts.iter().any(|own| own == "*" || own == host));
        entry.hosts.extend(implied);
        entry
    }
}

#[cfg(test)]
mod tests {
    use crate::catalog::parse;

    #[test]
    fn values_are_filled_in_and_what_refers_to_an_unset_one_is_left_out() {
        let text = r#"
            [servers.a]
            command = ["npx", "a", "--team={{team}}", "--tag={{tag}}", "{{{team}}}", "{{other}}"]
            env = { TEAM = "{{team}}/{{team}}", TAG = "{{tag}}" }
            config = { team = { value = "{{tag}}é" }, tag = {}, site = { required = true } }
        "#;
        let entry = &parse(text).unwrap()["a"];
        let resolved = entry.resolved();

        assert_eq!(resolved.command, ["npx", "a", "--team={{tag}}é", "{{{tag}}é}", "{{other}}"]);
        assert_eq!(resolved.env.keys().collect::<Vec<_>>(), ["TEAM"]);
        assert_eq!((resolved.image.as_str(), resolved.hosts.len()), (super::NODE_IMAGE, 1));
        assert_eq!(entry.unset_config(), ["site"]);
    }

    #[test]
    fn a_value_takes_the_place_of_the_secret_of_its_name() {
        let text = r#"
            [servers.a]
            command = ["npx", "{{PASSWORD}}", "{{TOKEN}}"]
            secrets = ["PASSWORD", "TOKEN"]
            config = { PASSWORD = { value = "p" }, TOKEN = {} }
        "#;
        let resolved = parse(text).unwrap()["a"].resolved();

        assert_eq!(resolved.command, ["npx", "p", "{{TOKEN}}"]);
        assert_eq!(resolved.secrets, ["TOKEN"]);
        assert_eq!(resolved.env, [("PASSWORD".into(), "p".into())].into());
    }

    #[test]
    fn a_remote_server_reaches_only_the_host_of_its_url() {
        let text = "[servers.a]\nurl = 'https://{{site}}.example/mcp'\nconfig.site.value = 'eu'";
        assert_eq!(parse(text).unwrap()["a"].resolved().hosts, ["eu.example:443"]);

        for url in ["ftp://a.example", "https://me:pass@a.example", "https://*.example", "a"] {
            assert!(parse(&format!("[servers.a]\nurl = '{url}'")).is_err(), "{url}");
        }
    }
}
