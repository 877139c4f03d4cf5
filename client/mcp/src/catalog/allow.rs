//! Names servers under `[mcp] allow` in a policy, which gives them the rights of their entries.

use toml_edit::{Array, DocumentMut};
use towline_proto::v1;
use towline_sdk::admin::{Admin, Expect};
use towline_sdk::human;

/// The reason why a policy was left unchanged.
#[derive(Debug, thiserror::Error)]
pub enum AllowError {
    #[error(
        "the policy `{0}` is built in and cannot name servers, so it denies those that need a \
         secret, a folder or other hosts; use a copy: `tow policy show {0} | tow policy apply NAME -`"
    )]
    BuiltIn(String),
    #[error("there is no policy `{}`; `tow policy ls` lists them", human::excerpt(.0))]
    NotFound(String),
    #[error("the policy `{0}` cannot be edited; add the servers to `allow` under `[mcp]` by hand")]
    Layout(String),
    #[error(transparent)]
    Sdk(#[from] towline_sdk::Error),
}

/// Adds servers to a policy's `allow`. Fails if somebody else changes the policy meanwhile.
pub async fn allow_servers(admin: &Admin, policy: &str, names: &[&str]) -> Result<(), AllowError> {
    if towline_policy::built_in(policy).is_some() {
        return Err(AllowError::BuiltIn(policy.into()));
    }

    let stored = admin.get::<v1::PolicySpec>(policy).await?;
    let stored = stored.ok_or_else(|| AllowError::NotFound(policy.into()))?;
    let document = with_servers(&stored.spec.document, names);
    let document = document.ok_or_else(|| AllowError::Layout(policy.into()))?;

    if document != stored.spec.document {
        admin.put(policy, v1::PolicySpec { document }, Expect::Version(stored.version)).await?;
    }
    Ok(())
}

/// Returns a policy's document with the servers named, and with its comments and other rules.
fn with_servers(document: &str, names: &[&str]) -> Option<String> {
    let mut document: DocumentMut = document.parse().ok()?;
    let section = document.entry("mcp").or_insert(toml_edit::table()).as_table_like_mut()?;

    // A policy without `allow` permits every server, and must go on doing so.
    let everything = toml_edit::value(Array::from_iter(["*"]));
    let allow = section.entry("allow").or_insert(everything).as_array_mut()?;

    // A pattern such as `github/get_*` names its server already, and is a deliberate restriction.
    for name in names {
        let is_named =
            allow.iter().filter_map(|it| it.as_str()).any(|it| it.split('/').next() == Some(name));
        if !is_named {
            allow.push(*name);
        }
    }
    Some(document.to_string())
}

#[cfg(test)]
mod tests {
    use towline_policy::Rules;

    use super::*;

    /// Returns whether a call is allowed, and whether its server has its entry's rights.
    fn decide(document: &str, server: &str, tool: &str) -> (bool, bool) {
        let access = v1::SandboxAccess {
            policy: "agents".into(),
            document: document.into(),
            ..Default::default()
        };
        let decision = Rules::new(&access).unwrap().decide_mcp(server, Some(tool));
        (decision.allowed, decision.is_granted)
    }

    #[test]
    fn only_the_new_servers_gain_rights() {
        for before in [
            "# Mine.\n[egress]\nallow = []\n",
            "mcp = { deny = ['*/delete'] }",
            "mcp.allow = []",
            "[mcp]\nallow = [\n  'forge/get', # Reads only.\n]\ndeny = ['new/delete']",
        ] {
            let after = with_servers(before, &["new"]).unwrap();
            assert_eq!(decide(&after, "new", "get"), (true, true), "{after}");
            assert_eq!(after.matches('#').count(), before.matches('#').count(), "{after}");
            for (server, tool) in [("other", "get"), ("forge", "get"), ("forge", "delete")] {
                assert_eq!(decide(&after, server, tool), decide(before, server, tool), "{after}");
            }
        }

        let restricted = "[mcp]\nallow = ['forge/get']\n";
        assert_eq!(with_servers(restricted, &["forge"]).unwrap(), restricted);
    }
}
