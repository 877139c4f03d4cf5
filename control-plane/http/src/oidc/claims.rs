//! Maps verified claims to a user's name, project and role. There is no IO here.

use serde_json::{Map, Value};
use towline_rpc::identity::check_name;
use towline_sdk::human::excerpt;

use super::config::{OidcConfig, OidcGroup};

/// The claims about a user, by name.
pub(super) type Claims = Map<String, Value>;

/// The reason why an authenticated person is not admitted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ClaimsError {
    #[error(
        "the identity provider sent no claim `{0}`: ask an operator to check oidc.scopes and the \
         names of the claims"
    )]
    Missing(String),
    #[error(
        "`{0}` cannot be a user's name, which has up to 64 of a-z A-Z 0-9 . _ - @: ask an operator \
         to set another oidc.user_claim"
    )]
    Name(String),
    #[error("the address `{0}` is not verified: verify it with the identity provider")]
    Unverified(String),
    #[error("`{0}` is in no group that may use this cluster: ask an operator for access")]
    NoGroup(String),
}

/// Looks up a claim by its name, or else by a path such as `realm_access.roles`.
pub(super) fn find<'a>(claims: &'a Claims, name: &str) -> Option<&'a Value> {
    claims.get(name).or_else(|| {
        let (first, rest) = name.split_once('.')?;
        find(claims.get(first)?.as_object()?, rest)
    })
}

pub(super) fn text<'a>(claims: &'a Claims, name: &str) -> Result<&'a str, ClaimsError> {
    find(claims, name).and_then(Value::as_str).ok_or_else(|| ClaimsError::Missing(name.to_owned()))
}

/// Returns the user's name in the cluster. A certificate's name cannot have an `@`.
pub(super) fn user(config: &OidcConfig, claims: &Claims) -> Result<String, ClaimsError> {
    let claimed = text(claims, &config.user_claim)?;
    if config.user_claim == "email" && claims.get("email_verified") != Some(&Value::Bool(true)) {
        return Err(ClaimsError::Unverified(excerpt(claimed)));
    }
    let name = claimed.replace('@', "-");
    check_name(&name).map(|()| name).map_err(|_| ClaimsError::Name(excerpt(claimed)))
}

/// Returns the first configured group that the user belongs to.
pub(super) fn group<'a>(
    config: &'a OidcConfig,
    claims: &Claims,
    user: &str,
) -> Result<&'a OidcGroup, ClaimsError> {
    let groups = match find(claims, &config.groups_claim) {
        None => return Err(ClaimsError::Missing(config.groups_claim.clone())),
        Some(Value::Array(groups)) => groups.as_slice(),
        Some(group) => std::slice::from_ref(group),
    };
    let is_member = |it: &&OidcGroup| groups.iter().any(|group| group.as_str() == Some(&it.group));
    config.groups.iter().find(is_member).ok_or_else(|| ClaimsError::NoGroup(user.to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn config(user_claim: &str, groups_claim: &str) -> OidcConfig {
        let groups = json!([
            {"group": "admins", "project": "default", "role": "operator"},
            {"group": "ml", "project": "ml"},
        ]);
        let config = json!({
            "issuer": "https://id.example", "client_id": "towline", "groups": groups,
            "user_claim": user_claim, "groups_claim": groups_claim,
        });
        serde_json::from_value(config).unwrap()
    }

    fn claims(claims: Value) -> Claims {
        serde_json::from_value(claims).unwrap()
    }

    #[test]
    fn first_configured_group_applies() {
        let project = |claim: &str, sent| {
            group(&config("name", claim), &claims(sent), "ada").map(|it| it.project.clone())
        };
        assert_eq!(project("groups", json!({"groups": ["ml", 7, "admins"]})).unwrap(), "default");
        assert_eq!(project("groups", json!({"groups": "ml"})).unwrap(), "ml");
        assert_eq!(project("realm.roles", json!({"realm": {"roles": ["ml"]}})).unwrap(), "ml");
        let others = json!({"groups": ["Admins", "admins2", ["admins"]]});
        assert_eq!(project("groups", others), Err(ClaimsError::NoGroup("ada".into())));
        assert_eq!(project("groups", json!({})), Err(ClaimsError::Missing("groups".into())));
    }

    #[test]
    fn name_is_plain_and_an_address_is_verified() {
        let name = |claim: &str, sent| user(&config(claim, "groups"), &claims(sent));
        let verified = json!({"email": "ada@corp.example", "email_verified": true});
        assert_eq!(name("email", verified).unwrap(), "ada-corp.example");
        let unverified = name("email", json!({"email": "ada@corp.example"}));
        assert!(matches!(unverified, Err(ClaimsError::Unverified(_))));
        assert!(matches!(name("name", json!({"name": "../ada"})), Err(ClaimsError::Name(_))));
    }
}
