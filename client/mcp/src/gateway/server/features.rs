//! A server's resources and prompts.

use std::time::Duration;

use rmcp::model::{
    GetPromptRequestParams, GetPromptResponse, GetPromptResult, JsonObject, Prompt,
    ReadResourceRequestParams, ReadResourceResponse, ReadResourceResult, Resource,
    ResourceTemplate,
};
use rmcp::service::NotificationContext;
use rmcp::{ClientHandler, Peer, RoleClient, ServiceError};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Server, State};
use crate::gateway::error::GatewayError;

/// Maximum number of items in one list of a server, and of its pages.
pub(crate) const ITEMS_MAX: usize = 10_000;
const PAGES_MAX: usize = 1000;
/// Timeout for one list. Other servers' lists wait for it.
const LIST_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for reading a resource or getting a prompt.
const READ_TIMEOUT: Duration = Duration::from_secs(120);

/// A part of the protocol besides tools.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Feature {
    Resources,
    Prompts,
}

impl Feature {
    /// Returns the method that uses the feature. Policies and events treat it as a tool's name.
    pub(crate) fn method(self) -> &'static str {
        match self {
            Self::Resources => "resources/read",
            Self::Prompts => "prompts/get",
        }
    }

    fn is_offered(self, peer: &Peer<RoleClient>) -> bool {
        peer.peer_info().is_some_and(|info| match self {
            Self::Resources => info.capabilities.resources.is_some(),
            Self::Prompts => info.capabilities.prompts.is_some(),
        })
    }
}

/// Returns whether a server declares resources or prompts.
pub(super) fn has_any(peer: &Peer<RoleClient>) -> bool {
    Feature::Resources.is_offered(peer) || Feature::Prompts.is_offered(peer)
}

/// An entry of one of a server's lists.
pub(crate) trait Item: Sized {
    const FEATURE: Feature;

    async fn list(peer: &Peer<RoleClient>) -> Result<Vec<Self>, ServiceError>;

    /// Returns the URI, template or name by which a client asks for the item.
    fn address(&mut self) -> &mut String;
}

impl Item for Resource {
    const FEATURE: Feature = Feature::Resources;

    async fn list(peer: &Peer<RoleClient>) -> Result<Vec<Self>, ServiceError> {
        Ok(peer.list_all_resources_with_max_pages(PAGES_MAX).await?.items)
    }

    fn address(&mut self) -> &mut String {
        &mut self.uri
    }
}

impl Item for ResourceTemplate {
    const FEATURE: Feature = Feature::Resources;

    async fn list(peer: &Peer<RoleClient>) -> Result<Vec<Self>, ServiceError> {
        Ok(peer.list_all_resource_templates_with_max_pages(PAGES_MAX).await?.items)
    }

    fn address(&mut self) -> &mut String {
        &mut self.uri_template
    }
}

impl Item for Prompt {
    const FEATURE: Feature = Feature::Prompts;

    async fn list(peer: &Peer<RoleClient>) -> Result<Vec<Self>, ServiceError> {
        Ok(peer.list_all_prompts_with_max_pages(PAGES_MAX).await?.items)
    }

    fn address(&mut self) -> &mut String {
        &mut self.name
    }
}

/// The MCP client of a server, which signals changes of its lists.
pub(super) struct Listener(pub(super) watch::Sender<()>);

impl ClientHandler for Listener {
    async fn on_resource_list_changed(&self, _: NotificationContext<RoleClient>) {
        self.0.send_replace(());
    }

    async fn on_prompt_list_changed(&self, _: NotificationContext<RoleClient>) {
        self.0.send_replace(());
    }
}

impl Server {
    /// Returns a list, which is empty if the server is not ready or fails to give it. Clients list
    /// on their own, so this neither keeps an idle server nor stops a busy one.
    pub(crate) async fn list<T: Item>(&self) -> Vec<T> {
        let peer = match self.state.borrow().clone() {
            State::Ready(peer) if T::FEATURE.is_offered(&peer) => peer,
            _ => return Vec::new(),
        };
        self.printed.set(0);
        match timeout(LIST_TIMEOUT, T::list(&peer)).await {
            Ok(Ok(items)) => return items.into_iter().take(ITEMS_MAX).collect(),
            Ok(Err(error)) => tracing::debug!(%error, server = self.name, "a list failed"),
            Err(_) => tracing::debug!(server = self.name, "a list timed out"),
        }
        Vec::new()
    }

    /// Reads a resource. Dropping the future cancels the request.
    pub(crate) async fn read(&self, uri: &str) -> Result<ReadResourceResult, GatewayError> {
        self.require(Feature::Resources).await?;
        let params = ReadResourceRequestParams::new(uri);
        match self.request(READ_TIMEOUT, async |peer| peer.read_resource_once(params).await).await?
        {
            ReadResourceResponse::Complete(result) => Ok(result),
            _ => Err(GatewayError::Interactive),
        }
    }

    /// Gets a prompt. Dropping the future cancels the request.
    pub(crate) async fn prompt(
        &self,
        name: &str,
        arguments: Option<JsonObject>,
    ) -> Result<GetPromptResult, GatewayError> {
        self.require(Feature::Prompts).await?;
        let mut params = GetPromptRequestParams::new(name);
        params.arguments = arguments;
        match self.request(READ_TIMEOUT, async |peer| peer.get_prompt_once(params).await).await? {
            GetPromptResponse::Complete(result) => Ok(result),
            _ => Err(GatewayError::Interactive),
        }
    }

    /// Waits until the server is ready, and fails unless it declares a feature.
    async fn require(&self, feature: Feature) -> Result<(), GatewayError> {
        let is_offered =
            self.request(READ_TIMEOUT, async |peer| Ok(feature.is_offered(&peer))).await?;
        if !is_offered {
            return Err(GatewayError::NotOffered(self.name.clone(), feature.method()));
        }
        Ok(())
    }
}
