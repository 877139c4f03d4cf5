//! The protocol's side of a set of tools: their list, their resources, progress and cancellation.
//!
//! `rmcp` runs each request in a task of its own, but the futures of a [`Host`](crate::host::Host)
//! stay on one thread. A [`Handler`] therefore sends each call over a channel to [`Calls`].

pub(crate) mod relay;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use rmcp::model::{
    CallToolRequestParams, CallToolResponse, CallToolResult, ContentBlock, GetPromptRequestParams,
    GetPromptResponse, Implementation, JsonObject, ListPromptsResult, ListResourceTemplatesResult,
    ListResourcesResult, ListToolsResult, PaginatedRequestParams, ProgressNotificationParam,
    ReadResourceRequestParams, ReadResourceResponse, ReadResourceResult, Resource,
    ResourceContents, ServerCapabilities, ServerConfig, SubscriptionFilter, Tool, ToolAnnotations,
};
use rmcp::service::{RequestContext, SubscriptionContext};
use rmcp::{ErrorData, RoleServer, ServerHandler};
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use towline_sdk::human;

use crate::output::{self, INLINE_MAX, Outputs};
use relay::{Query, Relay};

/// Maximum number of calls in progress.
pub(crate) const CALLS_MAX: usize = 64;
/// Interval between progress notifications, which keep a client from timing out.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum bytes of a stored output, or of a list, in one response.
const PAGE_MAX: usize = 1 << 20;
/// Maximum characters of an error message, which may quote a client or a guest.
const ERROR_MAX: usize = 4000;

/// One call of a tool.
#[derive(Debug)]
pub struct Call {
    /// The name of one of the handler's tools.
    pub name: String,
    /// The arguments, not yet validated.
    pub arguments: JsonObject,
    /// Cancelled when the client cancels the call or leaves, or the server stops.
    pub cancelled: CancellationToken,
}

/// The error for arguments that do not match a tool's input schema.
#[derive(Debug, thiserror::Error)]
#[error("invalid arguments: {0}")]
pub struct InvalidArguments(serde_json::Error);

impl Call {
    /// Parses the arguments.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, InvalidArguments> {
        T::deserialize(&self.arguments).map_err(InvalidArguments)
    }
}

type Request = (Call, oneshot::Sender<CallToolResult>);

/// An MCP server for a fixed set of tools. Its calls end when its transport does.
#[derive(Debug, Clone)]
pub struct Handler {
    name: &'static str,
    instructions: &'static str,
    tools: Arc<[Tool]>,
    outputs: Outputs,
    requests: mpsc::Sender<Request>,
    /// The source of further resources and of prompts.
    pub(crate) relay: Option<Relay>,
    pub(crate) closed: CancellationToken,
}

/// The calls that a [`Handler`] receives.
#[derive(Debug)]
pub struct Calls {
    requests: mpsc::Receiver<Request>,
    closed: CancellationToken,
}

/// Returns a server for `tools` whose resources are `outputs`, and the calls that it receives.
pub fn new(
    name: &'static str,
    instructions: &'static str,
    tools: Vec<Tool>,
    outputs: Outputs,
) -> (Handler, Calls) {
    let (requests, received) = mpsc::channel(1);
    let closed = CancellationToken::new();
    let calls = Calls { requests: received, closed: closed.clone() };
    let tools = tools.into();
    (Handler { name, instructions, tools, outputs, requests, relay: None, closed }, calls)
}

impl Calls {
    /// Answers calls concurrently until the handler is closed or dropped and all have finished.
    ///
    /// A cancelled call is not dropped, so that it can clean up.
    pub async fn answer(mut self, answer: impl AsyncFn(Call) -> CallToolResult) {
        let answer = &answer;
        let mut running = FuturesUnordered::new();
        loop {
            let request = tokio::select! {
                request = self.requests.recv() => request,
                Some(()) = running.next() => continue,
                () = self.closed.cancelled() => None,
            };
            let Some((call, reply)) = request else { break };

            if running.len() >= CALLS_MAX {
                let text = format!("{CALLS_MAX} calls are in progress; wait until one finishes");
                let _ = reply.send(failure(text));
                continue;
            }
            running.push(Box::pin(async move {
                let _ = reply.send(answer(call).await);
            }));
        }

        while running.next().await.is_some() {}
    }
}

impl ServerHandler for Handler {
    fn get_info(&self) -> ServerConfig {
        let own = ServerCapabilities::builder().enable_tools().enable_resources();
        let capabilities = match self.relay {
            Some(_) => own
                .enable_resources_list_changed()
                .enable_prompts()
                .enable_prompts_list_changed()
                .build(),
            None => own.build(),
        };
        ServerConfig::new(capabilities)
            .with_server_info(Implementation::new(self.name, env!("CARGO_PKG_VERSION")))
            .with_instructions(self.instructions)
    }

    async fn list_tools(
        &self,
        _: Option<PaginatedRequestParams>,
        _: RequestContext<RoleServer>,
    ) -> Result<ListToolsResult, ErrorData> {
        Ok(ListToolsResult::with_all_items(self.tools.to_vec()))
    }

    fn get_tool(&self, name: &str) -> Option<Tool> {
        self.tools.iter().find(|tool| tool.name == name).cloned()
    }

    async fn call_tool(
        &self,
        request: CallToolRequestParams,
        context: RequestContext<RoleServer>,
    ) -> Result<CallToolResponse, ErrorData> {
        if self.tools.iter().all(|tool| tool.name != request.name) {
            let text = format!("there is no tool `{}`", human::excerpt(&request.name));
            return Err(ErrorData::invalid_params(text, None));
        }

        // The call runs elsewhere. It is cancelled when this request ends for any reason, or when the
        // handler closes.
        let cancelled = self.closed.child_token();
        let _cancel_on_return = cancelled.clone().drop_guard();
        let arguments = request.arguments.unwrap_or_default();
        let call = Call { name: request.name.into_owned(), arguments, cancelled };

        let (reply, result) = oneshot::channel();
        let result = async {
            self.requests.send((call, reply)).await.ok()?;
            result.await.ok()
        };
        let result = tokio::select! {
            result = result => result,
            () = context.ct.cancelled() => None,
            () = report_progress(&context) => None,
        };
        Ok(result.unwrap_or_else(|| failure("the call was cancelled")).into())
    }

    async fn list_resources(
        &self,
        request: Option<PaginatedRequestParams>,
        context: RequestContext<RoleServer>,
    ) -> Result<ListResourcesResult, ErrorData> {
        let mut all = self.list(Query::Resources, &context).await?;
        for (uri, size) in self.outputs.list() {
            let name = uri.replace(output::URI_PREFIX, "output ");
            all.push(Resource::new(uri, name).with_mime_type("text/plain").with_size(size as u64));
        }

        let (items, next_cursor) = paginate(all, request)?;
        Ok(ListResourcesResult { next_cursor, ..ListResourcesResult::with_all_items(items) })
    }

    async fn list_resource_templates(
        &self,
        request: Option<PaginatedRequestParams>,
        context: RequestContext<RoleServer>,
    ) -> Result<ListResourceTemplatesResult, ErrorData> {
        let (items, next_cursor) = paginate(self.list(Query::Templates, &context).await?, request)?;
        let result = ListResourceTemplatesResult::with_all_items(items);
        Ok(ListResourceTemplatesResult { next_cursor, ..result })
    }

    async fn list_prompts(
        &self,
        request: Option<PaginatedRequestParams>,
        context: RequestContext<RoleServer>,
    ) -> Result<ListPromptsResult, ErrorData> {
        let (items, next_cursor) = paginate(self.list(Query::Prompts, &context).await?, request)?;
        Ok(ListPromptsResult { next_cursor, ..ListPromptsResult::with_all_items(items) })
    }

    async fn get_prompt(
        &self,
        request: GetPromptRequestParams,
        context: RequestContext<RoleServer>,
    ) -> Result<GetPromptResponse, ErrorData> {
        let prompt =
            self.ask(|reply| Query::Prompt(request.name, request.arguments, reply), &context);
        Ok(prompt.await?.into())
    }

    fn accepted_subscription_filter(
        &self,
        requested: &SubscriptionFilter,
    ) -> Option<SubscriptionFilter> {
        // `rmcp` reduces the filter to the declared capabilities.
        self.relay.as_ref().map(|_| requested.clone())
    }

    async fn listen(&self, subscription: SubscriptionContext) -> Result<(), ErrorData> {
        if let Some(relay) = &self.relay {
            self.closed.run_until_cancelled(Box::pin(relay.notify(&subscription))).await;
        }
        Ok(())
    }

    async fn read_resource(
        &self,
        request: ReadResourceRequestParams,
        context: RequestContext<RoleServer>,
    ) -> Result<ReadResourceResponse, ErrorData> {
        if self.relay.is_some() && !request.uri.starts_with(output::URI_PREFIX) {
            return Ok(self.ask(|reply| Query::Read(request.uri, reply), &context).await?.into());
        }

        // A stored output is read in pages. Each one ends with the URI of the next.
        let paged = request.uri.split_once("?offset=");
        let paged = paged.and_then(|(uri, offset)| Some((uri, offset.parse().ok()?)));
        let (uri, offset) = paged.unwrap_or((&request.uri, 0));
        let text = self.outputs.get(uri);
        let text = text.map_err(|error| ErrorData::resource_not_found(error.to_string(), None))?;

        let (page, next) = output::page(&text, offset, PAGE_MAX);
        let mut contents = vec![ResourceContents::text(page, &request.uri)];
        if let Some(next) = next {
            let rest = format!("{uri}?offset={next}");
            contents.push(ResourceContents::text(format!("[continues at {rest}]"), rest));
        }
        Ok(ReadResourceResult::new(contents).into())
    }
}

/// Returns the requested page of a list, and the cursor of the next one, which is an index.
fn paginate<T: Serialize>(
    all: Vec<T>,
    request: Option<PaginatedRequestParams>,
) -> Result<(Vec<T>, Option<String>), ErrorData> {
    let start = request.and_then(|request| request.cursor).map_or(Ok(0), |cursor| cursor.parse());
    let start = start.map_err(|_| ErrorData::invalid_params("the cursor is invalid", None))?;
    let mut page = Vec::new();
    let mut size = 0;
    for (index, item) in all.into_iter().enumerate().skip(start) {
        size += serde_json::to_vec(&item).map_or(0, |json| json.len() + 1);

        // A page has at least one item, however large, so that the cursor always advances.
        if size > PAGE_MAX && !page.is_empty() {
            return Ok((page, Some(index.to_string())));
        }
        page.push(item);
    }
    Ok((page, None))
}

/// Reports the seconds that a call has taken, if the client asked for progress. Never returns.
async fn report_progress(context: &RequestContext<RoleServer>) {
    let Some(token) = context.meta.get_progress_token() else {
        return std::future::pending().await;
    };
    let mut elapsed = Duration::ZERO;
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        elapsed += PROGRESS_INTERVAL;
        let progress = ProgressNotificationParam::new(token.clone(), elapsed.as_secs_f64());
        let _ = context.peer.notify_progress(progress).await;
    }
}

/// The effect of a tool, by which clients decide whether to ask the user first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// It changes nothing.
    ReadOnly,
    /// It only adds things.
    Additive,
    /// It may overwrite or delete things.
    Destructive,
}

/// Describes a tool. `open_world` means that it can reach systems outside the cluster.
pub fn tool<In: JsonSchema, Out: JsonSchema>(
    name: &'static str,
    title: &'static str,
    description: &'static str,
    effect: Effect,
    open_world: bool,
) -> Tool {
    let annotations = ToolAnnotations::with_title(title)
        .read_only(effect == Effect::ReadOnly)
        .destructive(effect == Effect::Destructive)
        .idempotent(effect == Effect::ReadOnly)
        .open_world(open_world);
    let input = SchemaSettings::draft2020_12().with_transform(RecursiveTransform(remove_null));
    Tool::new(name, description, schema::<In>(input))
        .with_title(title)
        .with_raw_output_schema(schema::<Out>(SchemaSettings::draft2020_12().for_serialize()))
        .with_annotations(annotations)
}

/// Returns a schema without references and Rust's number formats, which some clients reject.
fn schema<T: JsonSchema>(settings: SchemaSettings) -> Arc<JsonObject> {
    let mut settings = settings.with_transform(RecursiveTransform(remove_format));
    settings.inline_subschemas = true;
    settings.meta_schema = None;

    let mut schema = settings.into_generator().into_root_schema_for::<T>();
    let object = schema.ensure_object();
    object.retain(|key, _| key != "title" && key != "description");
    object.entry("properties").or_insert_with(|| JsonObject::new().into());
    Arc::new(std::mem::take(object))
}

fn remove_format(schema: &mut Schema) {
    schema.remove("format");
}

/// Gives an optional argument one type. Some models' APIs accept no list of types.
fn remove_null(schema: &mut Schema) {
    if let Some(Value::Array(types)) = schema.get("type")
        && let [only, null] = types.as_slice()
        && null == "null"
    {
        schema.insert("type".into(), only.clone());
    }
}

/// Returns a result with structured content, which is repeated as text for older clients.
pub fn success(result: &impl Serialize) -> CallToolResult {
    serde_json::to_value(result).map_or_else(failure, CallToolResult::structured)
}

/// Returns the result of a call that failed, for the model to read.
pub fn failure(error: impl Display) -> CallToolResult {
    CallToolResult::error(vec![ContentBlock::text(message(error))])
}

/// Returns the start of an error's text.
pub(crate) fn message(error: impl Display) -> String {
    output::head(&human::shortened(&error.to_string(), ERROR_MAX), INLINE_MAX).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_a_list_are_bounded_and_complete() {
        let all: Vec<String> = (0..40).map(|number| "\n".repeat(number * 5000)).collect();
        let mut read = Vec::new();
        let mut cursor = Some("0".to_owned());
        while cursor.is_some() {
            let request = PaginatedRequestParams::default().with_cursor(cursor);
            let (page, next) = paginate(all.clone(), Some(request)).unwrap();
            assert!(serde_json::to_vec(&page).unwrap().len() <= PAGE_MAX + 1);
            read.extend(page);
            cursor = next;
        }
        assert_eq!(read, all);
    }
}
