//! Answers the requests for the servers' resources and prompts.
//!
//! A list covers the running servers and starts none. Reading a resource or getting a prompt is
//! decided and recorded like the call of a tool that has the method's name.

use std::rc::Rc;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use rmcp::model::{GetPromptResult, JsonObject, ReadResourceResult, Resource, ResourceTemplate};
use tokio::sync::mpsc;
use towline_sdk::human;

use super::claims::QUALIFIED;
use super::error::GatewayError;
use super::rights::Rights;
use super::server::{Feature, Item, Server};
use super::tools::Record;
use super::{Gateway, GatewayHost, RIGHTS_MAX_AGE, results};
use crate::CancellationToken;
use crate::handler::CALLS_MAX;
use crate::handler::relay::{Query, Reply};

impl<H: GatewayHost> Gateway<'_, H> {
    /// Answers queries concurrently until the transport is closed and all have finished.
    pub(super) async fn answer_queries(
        &self,
        mut queries: mpsc::Receiver<Query>,
        closed: &CancellationToken,
    ) {
        let queries = futures_util::stream::poll_fn(|context| queries.poll_recv(context));
        queries
            .take_until(closed.cancelled())
            .for_each_concurrent(CALLS_MAX, |query| Box::pin(self.answer_query(query)))
            .await;
    }

    async fn answer_query(&self, query: Query) {
        match query {
            Query::Resources(reply) => self.answer_list(reply).await,
            Query::Templates(reply) => self.answer_list(reply).await,
            Query::Prompts(reply) => self.answer_list(reply).await,
            Query::Read(uri, mut reply) => {
                let result = self
                    .recorded(
                        Feature::Resources.method(),
                        reply.closed(),
                        async |rights, record| self.read(&uri, rights, record).await,
                    )
                    .await;
                let _ = reply.send(result.map_err(Into::into));
            }
            Query::Prompt(name, arguments, mut reply) => {
                let result = self
                    .recorded(Feature::Prompts.method(), reply.closed(), async |rights, record| {
                        self.prompt(&name, arguments, rights, record).await
                    })
                    .await;
                let _ = reply.send(result.map_err(Into::into));
            }
        }
    }

    async fn answer_list<T: Item>(&self, mut reply: Reply<Vec<T>>) {
        let listing = async {
            let servers = self.live_servers();
            // Clients list when they start, which must not start the cluster.
            if servers.is_empty() {
                return Ok(Vec::new());
            }
            let rights = self.rights(RIGHTS_MAX_AGE).await?;
            self.list(&servers, &rights).await
        };
        tokio::select! {
            result = listing => drop(reply.send(result.map_err(Into::into))),
            () = reply.closed() => {}
        }
    }

    fn live_servers(&self) -> Vec<Rc<Server>> {
        self.servers.borrow().values().filter(|server| server.is_live()).cloned().collect()
    }

    /// Returns the items of these servers that the caller may use, each with the address to ask for.
    pub(super) async fn list<T: Item>(
        &self,
        servers: &[Rc<Server>],
        rights: &Rights,
    ) -> Result<Vec<T>, GatewayError> {
        let catalog = self.catalog()?;
        let permitted = servers.iter().filter(|server| {
            let Some(entry) = catalog.entries.get(&server.name) else { return false };
            let admitted = self.decide(rights, &server.name, entry, Some(T::FEATURE.method()));
            admitted.is_ok_and(|(_, plan)| plan == server.plan)
        });
        let lists = permitted.map(async |server| (&server.name, server.list::<T>().await));
        let mut lists = join_all(lists).await;

        // Record all claims before forming any address, because a URI that a later server claims too
        // must be qualified for the earlier one as well.
        let mut claims = self.claims.borrow_mut();
        if T::FEATURE == Feature::Resources {
            for (server, items) in &mut lists {
                for item in items {
                    claims.add(server, item.address());
                }
            }
        }

        for (server, items) in &mut lists {
            for address in items.iter_mut().map(T::address) {
                *address = match T::FEATURE {
                    Feature::Resources => claims.address(server, address),
                    Feature::Prompts => format!("{server}/{address}"),
                };
            }
        }
        Ok(lists.into_iter().flat_map(|(_, items)| items).collect())
    }

    async fn read(
        &self,
        uri: &str,
        rights: &Rights,
        record: &mut Record,
    ) -> Result<ReadResourceResult, GatewayError> {
        let (name, uri) = match uri.strip_prefix(QUALIFIED).and_then(|rest| rest.split_once('/')) {
            Some((name, uri)) => (name.to_owned(), uri),
            None => (self.claimant(uri, rights).await?, uri),
        };
        let server = self.server_for(&name, Feature::Resources, rights, record)?;
        let mut result = server.read(uri).await?;
        // A client's cache must not outlast the caller's rights.
        result.ttl_ms = None;
        result.cache_scope = None;
        self.claim(&name, result.contents.iter().filter_map(results::contents_uri));
        Ok(result)
    }

    async fn prompt(
        &self,
        address: &str,
        arguments: Option<JsonObject>,
        rights: &Rights,
        record: &mut Record,
    ) -> Result<GetPromptResult, GatewayError> {
        let (name, prompt) = address.split_once('/').ok_or(GatewayError::PromptName)?;
        let server = self.server_for(name, Feature::Prompts, rights, record)?;
        let result = server.prompt(prompt, arguments).await?;
        let blocks = result.messages.iter().map(|message| &message.content);
        self.claim(name, blocks.filter_map(results::block_uri));
        Ok(result)
    }

    /// Records the URIs that a server has given to the client.
    pub(super) fn claim<'a>(&self, server: &str, uris: impl Iterator<Item = &'a str>) {
        let mut claims = self.claims.borrow_mut();
        for uri in uris {
            claims.add(server, uri);
        }
    }

    /// Returns the one server that claims a URI.
    async fn claimant(&self, uri: &str, rights: &Rights) -> Result<String, GatewayError> {
        // The client may know the URI without having listed it. Listing records the claims of the
        // running servers.
        if self.claims.borrow().servers(uri).is_empty() {
            let servers = self.live_servers();
            self.list::<Resource>(&servers, rights).await?;
            self.list::<ResourceTemplate>(&servers, rights).await?;
        }
        match self.claims.borrow().servers(uri).as_slice() {
            [] => Err(GatewayError::NoResource),
            [name] => Ok(name.clone()),
            names => Err(GatewayError::Ambiguous(names.join(", "))),
        }
    }

    /// Decides on the use of a server's feature, and starts the server if necessary.
    fn server_for(
        &self,
        name: &str,
        feature: Feature,
        rights: &Rights,
        record: &mut Record,
    ) -> Result<Rc<Server>, GatewayError> {
        record.call.server = human::excerpt(name);
        let (entry, plan) = self.admit(name, Some(feature.method()), rights, record)?;
        if entry.service.is_some() {
            return Err(GatewayError::NotOffered(name.to_owned(), feature.method()));
        }
        Ok(Rc::clone(record.server.insert(self.server(name, plan)?)))
    }
}
