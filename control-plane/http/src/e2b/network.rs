//! E2B's network options, as far as a policy and a token's scope can express them.

use http::StatusCode;
use serde::Deserialize;
use towline_policy::{Document, Pattern};
use towline_proto::v1::{self, NodeFeature};
use towline_sdk::{Client, human};

use super::error::{Error, Result};
use super::request::{Body, NamedSandbox, Others};
use super::view::NO_NETWORK;

/// The range that stands for all destinations.
const ALL_TRAFFIC: &str = "0.0.0.0/0";
/// The only supported `maskRequestHost`.
const LOCALHOST: &str = "localhost:${PORT}";

/// The `network` of a new sandbox.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Network {
    allow_public_traffic: Option<bool>,
    expose_localhost_ports: Option<bool>,
    allow_out: Option<Vec<String>>,
    deny_out: Option<Vec<String>>,
    mask_request_host: Option<String>,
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

    /// Returns whether the sandbox's servers receive `localhost` instead of the public host name.
    pub(super) fn masks_host(&self) -> Result<bool> {
        match self.mask_request_host.as_deref() {
            None => Ok(false),
            Some(LOCALHOST) => Ok(true),
            Some(_) => {
                Err(Error::unsupported(format!("`maskRequestHost` can only be `{LOCALHOST}`")))
            }
        }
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
    /// Sets the network of a new sandbox. The control plane checks it against the scope.
    pub(super) async fn apply(
        self,
        spec: &mut v1::SandboxSpec,
        scope: &v1::TokenScope,
        client: &Client,
    ) -> Result<()> {
        spec.policy.clone_from(&scope.policy);
        spec.allow.clone_from(&scope.allow);

        match self {
            Self::Also(None) => {}
            Self::Also(Some(allowed)) => spec.allow = allowed,
            narrow if can_restrict(client).await? => {
                spec.restriction = narrow.restriction(spec, client).await?;
            }
            // Older nodes know no restrictions. The policy `none` has the same effect, and so has a list
            // of destinations under a policy that allows nothing by itself.
            Self::Closed => {
                NO_NETWORK.clone_into(&mut spec.policy);
                spec.allow.clear();
            }
            Self::Only(allowed) if allows_nothing(client, &scope.policy).await? => {
                spec.allow = allowed;
            }
            Self::Only(_) => {
                return Err(Error::unsupported(
                    "a node agent is too old to restrict a sandbox to `allowOut`: ask an operator to upgrade it",
                ));
            }
        }
        Ok(())
    }

    /// Returns the restriction for a sandbox, or refuses a host that its policy is known to lack.
    async fn restriction(
        self,
        spec: &v1::SandboxSpec,
        client: &Client,
    ) -> Result<Option<v1::NetworkRestriction>> {
        let (hosts, is_narrow) = match self {
            Self::Closed => (Vec::new(), true),
            Self::Only(hosts) => (hosts, true),
            Self::Also(hosts) => (hosts.unwrap_or_default(), false),
        };

        let foreign_host = hosts.iter().find(|host| {
            !Pattern::parse(host).is_ok_and(|pattern| spec.allow.contains(&pattern.to_string()))
        });
        if let Some(host) = foreign_host
            && allows_nothing(client, &spec.policy).await?
        {
            let host = human::excerpt(host);
            return Err(Error::new(
                StatusCode::FORBIDDEN,
                format!(
                    "the policy `{}` does not include the destination `{host}`: get a key with `tow e2b env \
                 --allow {host}`",
                    spec.policy
                ),
            ));
        }
        Ok(if is_narrow { Some(v1::NetworkRestriction { allow: hosts }) } else { None })
    }
}

/// Returns whether the cluster supports network restrictions. Nodes are upgraded last, so if all of
/// them have the feature, the members have it too.
async fn can_restrict(client: &Client) -> Result<bool> {
    let nodes = client.list_nodes().await?;
    Ok(!nodes.is_empty()
        && nodes
            .iter()
            .all(|node| node.features().any(|feature| feature == NodeFeature::Restrictions)))
}

async fn allows_nothing(client: &Client, policy: &str) -> Result<bool> {
    let access = client.policy_access("", policy).await?;
    let text = towline_policy::built_in(policy).unwrap_or(&access.document);
    Ok(Document::parse(text).is_ok_and(|document| document.rule_count() == 0))
}

/// The body of an update, which replaces all earlier options.
#[derive(Deserialize)]
pub(super) struct Update {
    allow_internet_access: Option<bool>,
    #[serde(flatten)]
    network: Network,
}

/// Restricts a sandbox's network within its policy, or lifts the restriction.
pub(super) async fn update(
    NamedSandbox(caller, sandbox): NamedSandbox,
    Body(request): Body<Update>,
) -> Result<StatusCode> {
    let Network { allow_public_traffic, mask_request_host, .. } = &request.network;
    if allow_public_traffic.is_some() || mask_request_host.is_some() {
        return Err(Error::unsupported(
            "only a new sandbox takes `allowPublicTraffic` and `maskRequestHost`",
        ));
    }

    // A restriction only narrows the policy, so it cannot open a sandbox whose policy is `none`.
    let egress = request.network.egress(request.allow_internet_access)?;
    let spec = sandbox.spec.clone().unwrap_or_default();
    if spec.policy == NO_NETWORK
        && egress != Egress::Closed
        && caller.scope().await?.policy != NO_NETWORK
    {
        let message =
            "the sandbox has the policy `none`, which cannot be changed: create a new one";
        return Err(Error::new(StatusCode::CONFLICT, message));
    }

    let restriction = egress.restriction(&spec, caller.client()).await?;
    caller.client().restrict_network(&sandbox, restriction).await?;
    Ok(StatusCode::NO_CONTENT)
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
