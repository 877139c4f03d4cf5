//! Wrappers that give the library's types their released methods, which return `anyhow`'s errors.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::path::{Path, PathBuf};

use anyhow::Result;
use tonic::{Response, Status, Streaming};
use towline_daemon::client::{DaemonClient, OpenError};
use towline_proto::v1::{self, stream_open::Kind};
use towline_rpc::status::RpcError;
use towline_sdk::session::RpcClient;
use towline_sdk::transport::{OpenedStream, Transport};
use towline_workspace::cluster::{self, Start};
use towline_workspace::folder::{self, FolderConfig};
use towline_workspace::forward::Forwarding;
use towline_workspace::sync::fork;
use towline_workspace::{guest, ports};

use crate::args::{ForwardArgs, PortArgs, SpecArgs};
use crate::env::Env;
use crate::error::Failure;
use crate::output::Printer;
use crate::tunnel::exec::{DialError, Dialer, ExecStream, Verdict};

/// Converts an error so that a caller can still downcast it to the SDK's.
pub(crate) fn to_anyhow(error: Failure) -> anyhow::Error {
    error.into_inner::<towline_sdk::Error>().map_or_else(Into::into, Into::into)
}

pub fn open_failed(error: OpenError) -> anyhow::Error {
    towline_sdk::Error::from(error).into()
}

#[derive(Debug, Clone)]
pub struct Cluster(cluster::Cluster);

impl Deref for Cluster {
    type Target = cluster::Cluster;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Cluster {
    pub async fn open(env: &Env, start: Start) -> Result<Self> {
        cluster::Cluster::open(env, start).await.map(Self).map_err(to_anyhow)
    }

    pub fn context(&self) -> &str {
        self.0.context()
    }

    pub async fn call<T, F, Fut>(&self, call: F) -> Result<T>
    where
        F: FnMut(RpcClient) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        Ok(self.0.call(call).await?)
    }

    pub async fn try_call<T, F, Fut>(&self, call: F) -> Result<T, RpcError>
    where
        F: FnMut(RpcClient) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.session().call(call).await
    }

    pub async fn watch(
        &self,
        which: v1::GetSandboxRequest,
    ) -> Result<Streaming<v1::Sandbox>, RpcError> {
        self.session().watch(which).await
    }

    pub async fn watch_all(&self, after: u64) -> Result<Streaming<v1::WatchEvent>, RpcError> {
        self.session().watch_all(after).await
    }

    pub fn explain(&self, error: RpcError) -> anyhow::Error {
        self.0.explain(error).into()
    }
}

#[derive(Debug)]
pub struct Guest<'a>(guest::Guest<'a>);

impl<'a> Deref for Guest<'a> {
    type Target = guest::Guest<'a>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<'a> Guest<'a> {
    pub async fn named(env: &'a Env, text: &str) -> Result<Self> {
        guest::Guest::named(env, text).await.map(Self).map_err(to_anyhow)
    }

    pub fn of(env: &'a Env, cluster: Cluster, found: &v1::Sandbox) -> Result<Self> {
        Ok(Self(guest::Guest::of(env, cluster.0, found)?))
    }

    pub fn image_store(env: &'a Env, context: &str) -> Result<Self> {
        Ok(Self(guest::Guest::image_store(env, context)?))
    }

    pub fn image_store_of(env: &'a Env, context: &str, node_id: Vec<u8>) -> Result<Self> {
        Ok(Self(guest::Guest::image_store_of(env, context, node_id)?))
    }

    pub fn daemon(&self) -> &DaemonClient {
        self.0.daemon()
    }

    pub fn name(&self) -> String {
        self.0.name()
    }

    pub async fn open(&self, kind: Kind) -> Result<OpenedStream, OpenError> {
        self.0.open(kind).await
    }

    pub fn opener(&self) -> guest::Opener {
        self.0.opener()
    }

    pub async fn open_images(
        &self,
        node_id: Vec<u8>,
        ticket: Vec<u8>,
        kind: Kind,
    ) -> Result<OpenedStream, OpenError> {
        self.0.open_images(node_id, ticket, kind).await
    }

    pub async fn record(&self) -> Result<Option<v1::Sandbox>> {
        self.0.record().await.map_err(to_anyhow)
    }

    pub async fn changed_reason(&self, before: &v1::Sandbox) -> Option<String> {
        self.0.changed_reason(before).await
    }

    pub async fn news(&self, before: &v1::Sandbox) -> Option<String> {
        self.changed_reason(before).await
    }
}

impl Transport for Guest<'_> {
    async fn open_stream(&self, kind: Kind) -> towline_sdk::Result<OpenedStream> {
        self.0.open_stream(kind).await
    }
}

impl Dialer for Guest<'_> {
    async fn dial(&self, open: v1::ExecOpen) -> Result<ExecStream, DialError> {
        self.0.dial(open).await
    }

    async fn verdict(&self) -> Verdict {
        self.0.verdict().await
    }

    async fn outlast_sleep(&self) {
        self.0.outlast_sleep().await;
    }

    async fn probe(&self) -> bool {
        self.0.probe().await
    }

    fn notice(&self, text: &str) {
        self.0.notice(text);
    }

    fn again(&self, exec_id: &[u8]) -> String {
        self.0.again(exec_id)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProjectFolder {
    pub path: PathBuf,
    pub device: u64,
    pub inode: u64,
}

impl ProjectFolder {
    pub(crate) fn released(folder: folder::ProjectFolder) -> Self {
        Self { path: folder.path, device: folder.device, inode: folder.inode }
    }

    pub(crate) fn to_library(&self) -> folder::ProjectFolder {
        folder::ProjectFolder { path: self.path.clone(), device: self.device, inode: self.inode }
    }

    pub fn find(cwd: &Path, home: Option<&Path>) -> Result<Self> {
        Ok(Self::released(folder::ProjectFolder::find(cwd, home)?))
    }

    pub fn current() -> Option<Self> {
        folder::ProjectFolder::current().map(Self::released)
    }

    pub fn of_sandbox(spec: &v1::SandboxSpec) -> Option<Self> {
        folder::ProjectFolder::of_sandbox(spec).map(Self::released)
    }

    pub fn to_proto(&self) -> v1::Folder {
        self.to_library().to_proto()
    }

    pub fn repository_elsewhere(&self) -> Option<PathBuf> {
        self.to_library().repository_elsewhere()
    }

    pub fn to_have_git(&self, repository: &Path) -> String {
        self.to_library().to_have_git(repository)
    }

    pub fn config(&self) -> Result<FolderConfig> {
        Ok(self.to_library().config()?)
    }
}

#[derive(Debug)]
pub struct Inheritance(fork::Inheritance);

impl Inheritance {
    pub async fn after_sync(
        guest: &Guest<'_>,
        source: &v1::Sandbox,
        folder: &ProjectFolder,
        env: &Env,
    ) -> Result<Self> {
        let folder = folder.to_library();
        let read = fork::Inheritance::after_sync(guest, source, &folder, env).await;
        read.map(Self).map_err(to_anyhow)
    }

    pub fn read(source: &v1::Sandbox) -> Result<Self> {
        Ok(Self(fork::Inheritance::read(source)?))
    }

    pub fn pass_to(&self, fork: &v1::Sandbox) -> Result<()> {
        Ok(self.0.pass_to(fork)?)
    }
}

#[doc(hidden)]
impl SpecArgs {
    pub fn to_spec(
        &self,
        folder: Option<&ProjectFolder>,
        config: &FolderConfig,
    ) -> Result<v1::SandboxSpec> {
        let mut spec =
            self.options().to_spec(folder.map(ProjectFolder::to_library).as_ref(), config)?;
        if spec.image.is_none() {
            towline_workspace::spec::use_local_image(&mut spec, false)?;
        }
        Ok(spec)
    }

    pub fn wanted_image(&self, config: &FolderConfig) -> Option<String> {
        self.options().wanted_image(config)
    }

    pub fn contradicts(&self, spec: &v1::SandboxSpec) -> Option<String> {
        self.options().contradicts(spec)
    }
}

#[doc(hidden)]
impl PortArgs {
    pub fn wanted(&self, config: &FolderConfig) -> Result<Vec<v1::PortMapping>> {
        Ok(ports::wanted(config, &self.publish)?)
    }
}

#[doc(hidden)]
impl ForwardArgs {
    pub fn ports_here(&self) -> BTreeSet<u32> {
        self.forwards().ports_here()
    }

    pub async fn check(&self) -> Result<()> {
        Ok(self.forwards().check().await?)
    }

    pub async fn start(
        &self,
        guest: &Guest<'_>,
        start: &mut v1::ExecStart,
        printer: &Printer,
    ) -> Result<Forwarding> {
        self.forwards().start(guest, start, printer).await.map_err(to_anyhow)
    }
}
