//! E2B's network options, as far as a policy and a token's scope can express them.

use http::StatusCode;
use serde::Deserialize;
use towline_policy::Document;
use towline_proto::v1;
use towline_sdk::Client;

use super::error::{Error, Result};
use super::request::{Found, Others};
use super::view::NO_NETWORK;

/// The range that stands for all destinations.
const ALL_TRAFFIC: &str = "0.0.0.0/0";

/// The `network` of a new sandbox.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Network {
    allow_public_traffic: Option<bool>,
    expose_localhost_ports: Option<bool>,
    allow_out: Option<Vec<String>>,
    deny_out: Option<Vec<String>>,
    #[serde(flatten)]
    others: Others,
}

/// The destinations that a request asks for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Egress {
    /// None.
    Closed,
    /// Those of the token's policy, and these. `None`: and all that the token includes.
    Also(Option<Vec<String>>),
    /// Only these.
    Only(Vec<String>),
}

impl Network {
    /// Returns whether the sandbox's ports need no token. By default, the operator decides.
    pub(super) fn is_public(&self, address: &v1::Ingress) -> Result<bool> {
        if self.allow_public_traffic == Some(true) && !address.allows_public {
            return Err(Error::new(
                StatusCode::FORBIDDEN,
                "this cluster allows no public ports: leave `allowPublicTraffic` out and send the \
                 traffic access token, or ask an operator to set `ingress.public_previews`",
            ));
        }
        Ok(self.allow_public_traffic.unwrap_or(address.allows_public))
    }

    /// Returns the destinations, or refuses an option that cannot be enforced.
    pub(super) fn egress(&self, allow_internet_access: Option<bool>) -> Result<Egress> {
        self.others.refuse()?;
        if self.expose_localhost_ports == Some(false) {
            return Err(Error::unsupported(
                "Towline cannot hide ports that listen on loopback: leave `exposeLocalhostPorts` \
                 out, and set `allowPublicTraffic` to false",
            ));
        }
        let denied = self.deny_out.as_deref().unwrap_or_default();
        let denies_all =
            allow_internet_access == Some(false) || denied.iter().any(|range| range == ALL_TRAFFIC);
        match (denies_all, self.allow_out.clone()) {
            (true, Some(allowed)) if !allowed.is_empty() => Ok(Egress::Only(allowed)),
            (true, _) => Ok(Egress::Closed),
            (false, allowed) if denied.is_empty() => Ok(Egress::Also(allowed)),
            (false, _) => Err(Error::unsupported(format!(
                "`denyOut` can only deny everything, as `{ALL_TRAFFIC}`: put other ranges into the \
                 `deny` of a policy, and get a key with `tow e2b env --policy NAME`"
            ))),
        }
    }
}

impl Egress {
    /// Returns a spec's `policy` and `allow`. The control plane checks them against the scope.
    pub(super) async fn within(
        self,
        scope: &v1::TokenScope,
        client: &Client,
    ) -> Result<(String, Vec<String>)> {
        let allow = match self {
            Self::Closed => return Ok((NO_NETWORK.to_owned(), Vec::new())),
            Self::Also(allowed) => allowed.unwrap_or_else(|| scope.allow.clone()),
            Self::Only(allowed) if allows_nothing(client, &scope.policy).await? => allowed,
            Self::Only(_) => {
                return Err(Error::unsupported(format!(
                    "the API key's policy `{}` allows more than `allowOut`: apply a policy without \
                     `[egress]`, and get a key with `tow e2b env --policy NAME --allow HOST`",
                    scope.policy
                )));
            }
        };
        Ok((scope.policy.clone(), allow))
    }
}

async fn allows_nothing(client: &Client, policy: &str) -> Result<bool> {
    let access = client.policy_access("", policy).await?;
    let text = towline_policy::built_in(policy).unwrap_or(&access.document);
    Ok(Document::parse(text).is_ok_and(|document| document.rule_count() == 0))
}

/// Refuses to change a sandbox's network, which no scoped token may do.
pub(super) async fn update(_: Found) -> Error {
    Error::unsupported(
        "an API key cannot change a sandbox's network: create the sandbox with these options, or use \
         `tow policy allow` and `tow policy revoke`",
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn egress(network: Value, allow_internet_access: Option<bool>) -> Option<Egress> {
        serde_json::from_value::<Network>(network).unwrap().egress(allow_internet_access).ok()
    }

    #[test]
    fn a_denial_is_enforced_or_refused() {
        let hosts = || vec!["a.example".to_owned()];
        assert_eq!(egress(json!({"rules": {}}), Some(true)), Some(Egress::Also(None)));
        assert_eq!(egress(json!({"allowOut": hosts()}), None), Some(Egress::Also(Some(hosts()))));
        assert_eq!(egress(json!({"allowOut": hosts()}), Some(false)), Some(Egress::Only(hosts())));
        assert_eq!(egress(json!({"allowOut": []}), Some(false)), Some(Egress::Closed));
        let all = json!({"denyOut": ["192.0.2.1", ALL_TRAFFIC]});
        assert_eq!(egress(all, Some(true)), Some(Egress::Closed));
        for refused in [
            json!({"denyOut": ["192.0.2.1"]}),
            json!({"exposeLocalhostPorts": false}),
            json!({"egressProxy": {"address": "a.example:1"}}),
            json!({"rules": {"a.example": []}}),
            json!({"aLaterOption": false}),
        ] {
            assert_eq!(egress(refused.clone(), None), None, "{refused}");
        }
    }
}
