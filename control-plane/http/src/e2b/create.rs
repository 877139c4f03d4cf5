//! New sandboxes, from a template or as forks. One that nobody learns of is removed again.

use axum::Json;
use futures_util::future::join_all;
use http::{HeaderMap, StatusCode};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use towline_control_core::E2B_TOKEN_KEY;
use towline_proto::ids::CheckpointId;
use towline_proto::v1;
use towline_sdk::removal::Intent;
use towline_sdk::session::RpcClient;
use towline_sdk::storage::StorageOptions;
use towline_sdk::{Client, e2b, human, ids};

use super::error::{Error, Result};
use super::request::{Body, Caller, NamedSandbox, Others};
use super::spec::{NewSandbox, apply_defaults};
use super::start::{self, Timeout};
use super::view::{self, Connection};
use super::{capacity, templates};
use crate::error::ApiError;
use crate::ingress::MASKED_HOST_KEY;

/// A new sandbox whose id the caller does not have yet. Dropping it removes the sandbox.
struct Unclaimed {
    client: Client,
    sandbox: Box<v1::Sandbox>,
    is_kept: bool,
}

impl Unclaimed {
    fn new(client: &Client, sandbox: v1::Sandbox) -> Self {
        Self { client: client.clone(), sandbox: Box::new(sandbox), is_kept: false }
    }
}

impl Drop for Unclaimed {
    fn drop(&mut self) {
        if self.is_kept {
            return;
        }
        let client = self.client.clone();
        let sandbox = std::mem::take(&mut self.sandbox);
        tokio::spawn(async move {
            if let Err(error) = client.delete_sandbox(&sandbox, Intent::Forced).await {
                tracing::debug!(%error, "an unclaimed sandbox stays until its timeout");
            }
        });
    }
}

/// Runs a creation to its end even if the request is cancelled, which then drops its result.
async fn finish<T: Send + 'static>(
    creation: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    tokio::spawn(creation).await.map_err(ApiError::internal)?
}

/// Creates a sandbox, and responds once it is ready.
pub(super) async fn create(
    caller: Caller,
    headers: HeaderMap,
    Body(mut request): Body<NewSandbox>,
) -> Result<(StatusCode, Json<Connection>)> {
    let network = request.network.take().unwrap_or_default();
    let is_public = network.is_public(&caller.ingress.address)?;
    let egress = network.egress(request.allow_internet_access)?;
    let scope = caller.scope().await?;

    let mut spec = Box::new(request.spec(&scope.secrets)?);
    egress.apply(&mut spec, &scope, caller.client()).await?;
    if network.masks_host()? {
        spec.metadata.insert(MASKED_HOST_KEY.to_owned(), "localhost".to_owned());
    }
    spec.metadata.insert(E2B_TOKEN_KEY.to_owned(), caller.client().user());
    let timeout = Timeout::new(request.timeout);
    spec.timeout_s = timeout.while_starting();

    let given_key = headers.get("idempotency-key").map(|key| digest(&SHA256, key.as_bytes()));
    let key = given_key.map_or_else(|| ids::random::<16>().to_vec(), |key| key.as_ref().to_vec());
    let creator = caller.clone();
    let mut created = finish(async move {
        let sandbox = place(&creator, &request.template, &spec, &key).await?;
        let mut created = Unclaimed::new(creator.client(), sandbox);
        // A client that has given a key gets the same sandbox when it comes back.
        created.is_kept = given_key.is_some();
        Ok(created)
    })
    .await?;

    // A sandbox that does not become ready is removed when `created` is dropped.
    let opened = open(&caller, &created.sandbox, is_public, timeout).await;
    created.is_kept = opened.is_ok();
    Ok((StatusCode::CREATED, Json(opened?)))
}

async fn open(
    caller: &Caller,
    sandbox: &v1::Sandbox,
    is_public: bool,
    timeout: Timeout,
) -> Result<Connection> {
    let connection = start::open(caller, sandbox, is_public).await?;
    timeout.restart(caller, sandbox).await?;
    Ok(connection)
}

/// Creates a sandbox from the image that has the template's name, or else from the checkpoint.
async fn place(
    caller: &Caller,
    template: &str,
    spec: &v1::SandboxSpec,
    key: &[u8],
) -> Result<v1::Sandbox> {
    let name = e2b::without_default_tag(template);
    if name.parse::<CheckpointId>().is_err() {
        let mut from_image = spec.clone();
        if templates::select(&caller.client().list_images().await?, name, &mut from_image) {
            return submit(caller, from_image, key).await;
        }
    }

    let from = caller.client().find_checkpoint(name).await?.ok_or_else(|| {
        let name = human::excerpt(name);
        Error::missing(format!(
            "there is no template `{name}`, which is the name of an image of the project or of a \
             snapshot: create it with `tow build`, `tow image import` or a template build"
        ))
    })?;
    let mut spec = spec.clone();
    StorageOptions { from: Some(from), ..Default::default() }.apply(&mut spec)?;
    submit(caller, spec, key).await
}

async fn submit(caller: &Caller, mut spec: v1::SandboxSpec, key: &[u8]) -> Result<v1::Sandbox> {
    apply_defaults(&mut spec, &caller.ingress.config);
    let request =
        v1::CreateSandboxRequest { idempotency_key: key.to_vec(), spec: Some(spec.clone()) };
    let created = caller
        .client()
        .call(|mut rpc: RpcClient| {
            let request = request.clone();
            async move { rpc.create_sandbox(request).await }
        })
        .await;

    match created {
        Ok(sandbox) => Ok(sandbox),
        Err(error) => Err(capacity::convert(caller.client(), error, &spec).await),
    }
}

#[derive(Deserialize)]
pub(super) struct ForkRequest {
    timeout: Option<u32>,
    count: Option<u32>,
    #[serde(flatten)]
    others: Others,
}

/// The outcome of one fork.
#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Forked {
    Sandbox(Connection),
    Error(Error),
}

/// Clones the memory and disk of a running sandbox.
pub(super) async fn fork(
    NamedSandbox(caller, origin): NamedSandbox,
    Body(request): Body<ForkRequest>,
) -> Result<(StatusCode, Json<Vec<Forked>>)> {
    request.others.refuse()?;
    let is_public = view::is_public(&origin, &caller.ingress.address);
    let timeout = Timeout::new(request.timeout);
    let client = caller.client().clone();

    let clones: Vec<Unclaimed> = finish(async move {
        let count = request.count.unwrap_or(1);
        let clones = match client.fork_sandbox(&origin, count, String::new()).await {
            Ok(clones) => clones,
            Err(error) => {
                return Err(
                    capacity::convert(&client, error, &origin.spec.unwrap_or_default()).await
                );
            }
        };
        Ok(clones.into_iter().map(|clone| Unclaimed::new(&client, clone)).collect())
    })
    .await?;

    let caller = &caller;
    let opened = join_all(clones.iter().map(|clone| async move {
        // A clone starts with its origin's timeout.
        caller.client().set_ttl(&clone.sandbox, timeout.while_starting()).await?;
        open(caller, &clone.sandbox, is_public, timeout).await
    }))
    .await;

    let results = clones.into_iter().zip(opened).map(|(mut clone, opened)| {
        clone.is_kept = opened.is_ok();
        opened.map_or_else(Forked::Error, Forked::Sandbox)
    });
    Ok((StatusCode::CREATED, Json(results.collect())))
}
