//! The tools `find`, `describe`, `exec` and `release`, and the event of each call.

mod schemas;

use std::rc::Rc;
use std::time::Duration;

use rmcp::model::{CallToolResult, ContentBlock, JsonObject, Prompt, Resource, ResourceTemplate};
use tokio::time::{Instant, timeout};
use towline_proto::v1::{self, feed_entry::What};
use towline_sdk::{feed, human};

use super::error::GatewayError;
use super::rights::{Plan, Rights};
use super::server::{Ended, Item, Server};
use super::{Caller, Gateway, GatewayHost, RIGHTS_MAX_AGE, results};
use crate::catalog::{Definition, Entry, Index, SERVICE_TOOL};
use crate::handler::{Call, failure, success};
use crate::output::{INLINE_MAX, sent_len};
use schemas::{
    Describe, Described, Exec, Find, Found, FoundServer, Release, Released, Started, ToolInfo,
};
pub(super) use schemas::{INSTRUCTIONS, list};

/// The server in the event of a call that the gateway answers itself.
const GATEWAY: &str = "gateway";
/// Maximum length of a query in bytes.
const QUERY_MAX: usize = 1024;
/// Maximum number of servers that `find` returns, and of the tools that it shows for each.
const FOUND_MAX: u64 = 20;
const FOUND_TOOLS_MAX: usize = 5;
/// Maximum length in characters of a description in a list.
const SUMMARY_MAX: usize = 160;
/// Maximum number of addresses that `describe` shows of each kind, and the size of one.
const SAMPLE_MAX: usize = 20;
const ADDRESS_MAX: usize = 200;
const TIMEOUT_MAX_S: u64 = 3600;
/// Timeout for reading a server's blocked connections after a failed call.
const FEED_TIMEOUT: Duration = Duration::from_secs(2);
const BLOCKED_MAX: usize = 3;

/// The event of a call in progress.
pub(super) struct Record {
    pub(super) call: v1::McpCall,
    pub(super) server: Option<Rc<Server>>,
}

impl<H: GatewayHost> Gateway<'_, H> {
    /// Answers a call and records it.
    pub(super) async fn answer(&self, call: Call) -> CallToolResult {
        let result = self
            .recorded(&call.name, call.cancelled.cancelled(), async |rights, record| {
                self.dispatch(&call, rights, record).await
            })
            .await;
        result.unwrap_or_else(failure)
    }

    /// Runs a request with the caller's current rules unless it is cancelled, and records its event.
    pub(super) async fn recorded<T>(
        &self,
        tool: &str,
        cancelled: impl Future<Output = ()>,
        work: impl AsyncFnOnce(&Rights, &mut Record) -> Result<T, GatewayError>,
    ) -> Result<T, GatewayError> {
        let began = Instant::now();
        let server = GATEWAY.to_owned();
        let tool = tool.to_owned();
        let event = v1::McpCall { server, tool, allowed: true, ..Default::default() };
        let mut record = Record { call: event, server: None };

        let working = async {
            let rights = self.rights(RIGHTS_MAX_AGE).await?;
            record.call.rule = format!("policy {}", rights.policy());
            work(&rights, &mut record).await
        };
        let result = tokio::select! {
            result = working => result,
            () = cancelled => Err(GatewayError::Cancelled),
        };

        let Record { call: mut event, server } = record;
        event.duration_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        // An event has no arguments and no output, as either may be confidential.
        match &result {
            Err(GatewayError::Denied(denial)) => {
                event.allowed = false;
                event.rule.clone_from(&denial.rule);
            }
            Err(GatewayError::Arguments(_)) => event.error = "invalid arguments".into(),
            Err(GatewayError::Server(_)) => event.error = "the server refused the request".into(),
            Err(error) => {
                let text = error.to_string();
                event.error = human::excerpt(text.split([';', '\n']).next().unwrap_or_default());
            }
            Ok(_) => {}
        }
        self.host.on_call(&event);

        // The event goes to the feed of the calling sandbox, or else to that of the server's.
        let sandbox = match &self.settings.caller {
            Caller::Sandbox(sandbox) => Some((**sandbox).clone()),
            Caller::User | Caller::Policy(_) => server
                .filter(|server| server.is_live())
                .and_then(|server| server.sandbox.borrow().clone()),
        };
        if let Some(sandbox) = sandbox {
            let _ = self.events.send((sandbox, event)).await;
        }
        result
    }

    async fn dispatch(
        &self,
        call: &Call,
        rights: &Rights,
        record: &mut Record,
    ) -> Result<CallToolResult, GatewayError> {
        match call.name.as_str() {
            "find" => self.find(&call.parse()?, rights),
            "describe" => self.describe(call.parse()?, rights, record).await,
            "release" => self.release(call.parse()?, rights, record).await,
            _ => self.exec(call.parse()?, rights, record).await,
        }
    }

    fn find(&self, find: &Find, rights: &Rights) -> Result<CallToolResult, GatewayError> {
        if find.query.len() > QUERY_MAX {
            return Err(GatewayError::LongQuery(QUERY_MAX));
        }
        let limit = usize::try_from(in_range("limit", find.limit, FOUND_MAX)?).unwrap_or(1);

        let catalog = self.catalog()?;
        let names = catalog.index.get_or_init(|| Index::of(&catalog.entries)).search(&find.query);
        let entries = names.into_iter().filter_map(|name| Some((name, catalog.entries.get(name)?)));
        let usable = entries.filter(|(name, entry)| {
            let tool = entry.service.as_ref().map(|_| SERVICE_TOOL);
            self.decide(rights, name, entry, tool).is_ok()
        });

        let servers = usable.take(limit).map(|(name, entry)| {
            let tools = Index::rank(entry.tools(), &find.query).into_iter();
            let tools = tools.filter(|(tool, _)| rights.permits(name, tool)).take(FOUND_TOOLS_MAX);
            FoundServer {
                server: name.to_owned(),
                kind: entry.kind(),
                description: human::shortened(&entry.description, 2 * SUMMARY_MAX),
                running: self.live_server(name).is_some(),
                tools: tools.map(|(name, text)| summary(name, text)).collect(),
            }
        });
        Ok(success(&Found { servers: servers.collect() }))
    }

    async fn describe(
        &self,
        describe: Describe,
        rights: &Rights,
        record: &mut Record,
    ) -> Result<CallToolResult, GatewayError> {
        let Describe { server: name, tool } = describe;
        record.call.tool = format!("describe {}", human::excerpt(&name));
        let (entry, plan) = self.admit(&name, tool.as_deref(), rights, record)?;

        let mut tools: Vec<ToolInfo> = if entry.service.is_some() {
            entry.tools().map(|(name, text)| summary(name, text)).collect()
        } else {
            let server = record.server.insert(self.server(&name, plan)?);
            let listed = server.tools().await?.into_iter().map(|tool| ToolInfo {
                name: tool.name.into_owned(),
                description: tool.description.unwrap_or_default().into_owned(),
                input_schema: Some(JsonObject::clone(&tool.input_schema)),
            });
            listed.collect()
        };
        tools.retain(|tool| rights.permits(&name, &tool.name));

        // Make the list fit into the result: first without the schemas, and then by cutting it short.
        let mut note = None;
        let sampled = if tool.is_none() { record.server.as_slice() } else { &[] };
        if let Some(tool) = tool {
            tools.retain(|info| info.name == tool);
            if tools.is_empty() {
                return Err(GatewayError::NoTool(name, tool));
            }
        } else if results::json(&tools).len() > INLINE_MAX {
            tools = tools.iter().map(|info| summary(&info.name, &info.description)).collect();
            note = Some("Pass `tool` to get a tool's input schema.".to_owned());
        }

        let all = results::json(&tools);
        if all.len() > INLINE_MAX {
            let uri = self.outputs.cap(all.as_bytes(), INLINE_MAX).uri.unwrap_or_default();
            note = Some(format!("The list is cut short. All of it is in the resource {uri}."));
            let mut size = 0;
            tools.retain(|tool| {
                size += results::json(tool).len();
                size <= INLINE_MAX
            });
        }

        let (resources, resource_templates, prompts) = tokio::try_join!(
            self.sample::<Resource>(sampled, rights),
            self.sample::<ResourceTemplate>(sampled, rights),
            self.sample::<Prompt>(sampled, rights),
        )?;
        Ok(success(&Described {
            server: name,
            kind: entry.kind(),
            tools,
            resources,
            resource_templates,
            prompts,
            note,
        }))
    }

    /// Returns the first addresses in a list.
    async fn sample<T: Item>(
        &self,
        servers: &[Rc<Server>],
        rights: &Rights,
    ) -> Result<Vec<String>, GatewayError> {
        let mut items = self.list::<T>(servers, rights).await?;
        let addresses = items.iter_mut().map(|item| std::mem::take(item.address()));
        Ok(addresses.filter(|address| sent_len(address) <= ADDRESS_MAX).take(SAMPLE_MAX).collect())
    }

    async fn exec(
        &self,
        exec: Exec,
        rights: &Rights,
        record: &mut Record,
    ) -> Result<CallToolResult, GatewayError> {
        let Exec { server: name, tool, arguments, timeout_s } = exec;
        record.call.server = human::excerpt(&name);
        record.call.tool = human::excerpt(&tool);
        let limit = Duration::from_secs(in_range("timeout_s", timeout_s, TIMEOUT_MAX_S)?);
        let (entry, plan) = self.admit(&name, Some(&tool), rights, record)?;

        if entry.service.is_some() {
            if tool != SERVICE_TOOL {
                return Err(GatewayError::NoTool(name, tool));
            }
            let owner = rights.sandbox.as_ref().ok_or(GatewayError::NoOwner)?;
            let url = self.host.add_service(owner, &name, &Entry::of(&entry)).await?;
            return Ok(success(&Started { url, sandbox: towline_sdk::sandboxes::name(owner) }));
        }

        let server = record.server.insert(self.server(&name, plan)?);
        let call = server.call(&tool, arguments.unwrap_or_default(), limit);
        let result = server.with_folders(self.host, call).await?;
        self.claim(&name, result.content.iter().filter_map(results::block_uri));
        let mut result = results::bounded(result, &self.outputs);

        // A tool may have failed because its network was blocked, which the model cannot tell from
        // the tool's own message.
        if result.is_error == Some(true) {
            record.call.error = "the tool reported an error".into();
            let blocked = timeout(FEED_TIMEOUT, self.blocked(server)).await;
            result.content.extend(blocked.ok().flatten().map(ContentBlock::text));
        }
        Ok(result)
    }

    async fn release(
        &self,
        release: Release,
        rights: &Rights,
        record: &mut Record,
    ) -> Result<CallToolResult, GatewayError> {
        let name = release.server;
        record.call.tool = format!("release {}", human::excerpt(&name));
        self.claims.borrow_mut().forget(&name);
        if let Some(server) = self.live_server(&name) {
            server.stop(Ended::Released);
            return Ok(success(&Released { released: true }));
        }

        // No server of this name runs, but it may be a service of the calling sandbox.
        let (entry, _) = self.admit(&name, None, rights, record)?;
        let released = match (&entry.service, &rights.sandbox) {
            (Some(_), Some(owner)) => {
                self.admit(&name, Some(SERVICE_TOOL), rights, record)?;
                self.host.remove_service(owner, &name).await?
            }
            _ => false,
        };
        Ok(success(&Released { released }))
    }

    /// Looks a server up and decides on it. Records the rule that allows it.
    pub(super) fn admit(
        &self,
        name: &str,
        tool: Option<&str>,
        rights: &Rights,
        record: &mut Record,
    ) -> Result<(Definition, Plan), GatewayError> {
        let catalog = self.catalog()?;
        let entry = catalog.entries.get(name).ok_or_else(|| GatewayError::NoServer(name.into()))?;
        if let Some(long) = tool.filter(|tool| tool.len() > QUERY_MAX) {
            return Err(GatewayError::NoTool(name.into(), long.into()));
        }
        let (rule, plan) = self.decide(rights, name, entry, tool).map_err(GatewayError::Denied)?;
        record.call.rule = rule;
        Ok((entry.clone(), plan))
    }

    /// Describes the latest connections that the server's policy has blocked, if there are any.
    async fn blocked(&self, server: &Server) -> Option<String> {
        let sandbox = server.sandbox.borrow().clone()?;
        let entries = feed::read(&self.host.connect(&sandbox).await.ok()?, 0).await.ok()?;

        let mut hosts: Vec<String> = Vec::new();
        for entry in entries.iter().rev() {
            if let Some(What::Egress(decision)) = &entry.what
                && !decision.allowed
                && let host = human::excerpt(&decision.target)
                && hosts.len() < BLOCKED_MAX
                && !hosts.contains(&host)
            {
                hosts.push(host);
            }
        }

        if hosts.is_empty() {
            return None;
        }
        Some(format!(
            "The server was blocked from reaching {}. A person can add hosts to its entry with \
             `tow mcp catalog add --replace --allow HOST`.",
            hosts.join(", ")
        ))
    }
}

fn summary(name: &str, description: &str) -> ToolInfo {
    let description = human::shortened(description, SUMMARY_MAX);
    ToolInfo { name: name.to_owned(), description, input_schema: None }
}

fn in_range(name: &'static str, value: u64, max: u64) -> Result<u64, GatewayError> {
    if (1..=max).contains(&value) { Ok(value) } else { Err(GatewayError::Range(name, max)) }
}
