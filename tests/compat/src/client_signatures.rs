//! The released argument and result types of the functions in `towline_client` that have moved to
//! libraries with types of their own.

use std::path::Path;

use anyhow::Result;
use towline_client::cluster::{self, Cluster, Start};
use towline_client::daemon::client::{DaemonClient, OpenError};
use towline_client::env::Env;
use towline_client::folder::{FolderConfig, ProjectFolder};
use towline_client::forward::{self, ForwardArgs, Forwarding};
use towline_client::output::Printer;
use towline_client::ports::{self, PortArgs};
use towline_client::spec::{EnvArgs, SpecArgs};
use towline_client::sync::fork::{self, Inheritance};
use towline_client::tunnel::exec::{self, Ended, ExecClient, Io};
use towline_client::tunnel::guest::{self, Guest};
use towline_client::{local_image, sandbox, sync, user};
use towline_proto::v1::{self, PortMapping, PublishedPort};
use towline_rpc::status::RpcError;

/// Defines a function for each signature, so that each body must have exactly that type.
macro_rules! signatures {
    ($(($($argument:ident: $type:ty),*) -> $result:ty { $body:expr })+) => {
        $(const _: () = {
            #[allow(dead_code, clippy::extra_unused_lifetimes, clippy::needless_lifetimes)]
            async fn check<'a>($($argument: $type),*) -> $result {
                $body
            }
        };)+
    };
}

signatures! {
    (env: &Env, start: Start) -> Result<String> { cluster::ensure(env, start).await }
    (env: &Env) -> bool { cluster::was_taken_down(env) }
    (env: &Env, start: Start) -> Result<Cluster> { Cluster::open(env, start).await }
    (this: &Cluster, error: RpcError) -> anyhow::Error { Cluster::explain(this, error) }
    (cluster: &Cluster, id_or_name: &str) -> Result<v1::Sandbox> {
        sandbox::find(cluster, id_or_name).await
    }
    (cluster: &Cluster, spec: v1::SandboxSpec, printer: &Printer) -> Result<v1::Sandbox> {
        sandbox::create(cluster, spec, printer).await
    }
    (cluster: &Cluster, spec: v1::SandboxSpec, count: u32) -> Result<Vec<v1::Sandbox>> {
        sandbox::create_gang(cluster, spec, count).await
    }
    (cluster: &Cluster, sandbox: v1::Sandbox, printer: &Printer) -> Result<v1::Sandbox> {
        sandbox::ensure_running(cluster, sandbox, printer).await
    }
    (cluster: &Cluster, sandbox: v1::Sandbox, printer: &Printer) -> Result<v1::Sandbox> {
        sandbox::resume(cluster, sandbox, printer).await
    }
    (cluster: &Cluster, sandbox: &v1::Sandbox, printer: &Printer) -> Result<v1::Sandbox> {
        sandbox::wait_running(cluster, sandbox, printer).await
    }
    (cluster: &Cluster, sandbox: &v1::Sandbox, printer: &Printer) -> Result<v1::Sandbox> {
        sandbox::wait_paused(cluster, sandbox, printer).await
    }
    (cluster: &Cluster, sandbox: &v1::Sandbox, printer: &Printer) -> Result<()> {
        sandbox::wait_stopped(cluster, sandbox, printer).await
    }
    (cluster: &Cluster, sandbox: &v1::Sandbox, printer: &Printer) -> Result<Option<u64>> {
        sandbox::wait_gone(cluster, sandbox, printer).await
    }
    (cwd: &Path, home: Option<&Path>) -> Result<ProjectFolder> {
        ProjectFolder::find(cwd, home)
    }
    () -> Option<ProjectFolder> { ProjectFolder::current() }
    (spec: &v1::SandboxSpec) -> Option<ProjectFolder> { ProjectFolder::of_sandbox(spec) }
    (this: &ProjectFolder) -> Result<FolderConfig> { ProjectFolder::config(this) }
    () -> Result<v1::User> { user::current() }
    (this: &SpecArgs, folder: Option<&ProjectFolder>, config: &FolderConfig) -> Result<v1::SandboxSpec> {
        SpecArgs::to_spec(this, folder, config)
    }
    (this: &EnvArgs) -> Result<Vec<Vec<u8>>> { EnvArgs::collect(this) }
    (cluster: &Cluster, spec: &v1::SandboxSpec, created: &[v1::Sandbox]) -> Result<()> {
        local_image::allow(cluster, spec, created)
    }
    (cluster: &Cluster, sandboxes: &[v1::Sandbox], printer: &Printer) -> Result<()> {
        local_image::export(cluster, sandboxes, printer).await
    }
    () -> Option<ProjectFolder> { sync::known_folder() }
    (guest: &Guest<'_>, found: &v1::Sandbox, folder: &ProjectFolder, env: &Env) -> Result<sync::Leased> {
        sync::before(guest, found, folder, env).await
    }
    (found: &v1::Sandbox) -> Result<bool> { sync::is_paused(found) }
    (guest: &Guest<'_>, found: &v1::Sandbox, folder: &ProjectFolder, env: &Env) -> Result<()> {
        sync::pause(guest, found, folder, env).await
    }
    (found: &v1::Sandbox) -> Result<()> { sync::resume(found) }
    (guest: &Guest<'_>, found: &v1::Sandbox, folder: &ProjectFolder, env: &Env) -> Result<bool> {
        sync::after(guest, found, folder, env).await
    }
    (guest: &Guest<'_>, found: &v1::Sandbox, folder: &ProjectFolder, env: &Env) -> Result<Option<v1::FolderSynced>> {
        sync::final_barrier(guest, found, folder, env).await
    }
    (guest: &Guest<'_>, found: &v1::Sandbox, folder: &ProjectFolder, env: &Env, options: v1::SyncFolder) -> Result<v1::FolderSynced> {
        sync::sync_once(guest, found, folder, env, options).await
    }
    (guest: &Guest<'_>, fork: &v1::Sandbox, folder: &ProjectFolder, env: &Env, options: v1::SyncFolder) -> Result<v1::FolderSynced> {
        fork::merge(guest, fork, folder, env, options).await
    }
    (guest: &Guest<'_>, source: &v1::Sandbox, folder: &ProjectFolder, env: &Env) -> Result<Inheritance> {
        Inheritance::after_sync(guest, source, folder, env).await
    }
    (source: &v1::Sandbox) -> Result<Inheritance> { Inheritance::read(source) }
    (this: &Inheritance, fork: &v1::Sandbox) -> Result<()> {
        Inheritance::pass_to(this, fork)
    }
    (this: &PortArgs, config: &FolderConfig) -> Result<Vec<PortMapping>> {
        PortArgs::wanted(this, config)
    }
    (daemon: &DaemonClient, found: &v1::Sandbox, wanted: &[PortMapping], env: &Env) -> Result<Vec<PublishedPort>> {
        ports::publish(daemon, found, wanted, env).await
    }
    (daemon: &DaemonClient, found: &v1::Sandbox, wanted: &[PortMapping], env: &Env) -> Result<ports::Leased> {
        ports::lease(daemon, found, wanted, env).await
    }
    (ports: &[PublishedPort], env: &Env) -> () { ports::report(ports, env) }
    (this: &ForwardArgs) -> Result<()> { ForwardArgs::check(this).await }
    (this: &ForwardArgs, guest: &Guest<'_>, start: &mut v1::ExecStart, printer: &Printer) -> Result<Forwarding> {
        ForwardArgs::start(this, guest, start, printer).await
    }
    (args: &ForwardArgs, detach: bool) -> Result<()> {
        forward::refuse_detached(args, detach)
    }
    (env: &'a Env, text: &str) -> Result<Guest<'a>> { Guest::named(env, text).await }
    (env: &'a Env, cluster: Cluster, found: &v1::Sandbox) -> Result<Guest<'a>> {
        Guest::of(env, cluster, found)
    }
    (env: &'a Env, context: &str) -> Result<Guest<'a>> { Guest::image_store(env, context) }
    (env: &'a Env, context: &str, node_id: Vec<u8>) -> Result<Guest<'a>> {
        Guest::image_store_of(env, context, node_id)
    }
    (this: &Guest<'a>) -> Result<Option<v1::Sandbox>> { Guest::record(this).await }
    (error: OpenError) -> anyhow::Error { guest::open_failed(error) }
    (guest: &Guest<'_>, client: ExecClient, io: Io) -> Result<Ended> {
        exec::run(guest, client, io).await
    }
    (guest: &Guest<'_>) -> towline_sdk::Result<Vec<v1::ExecInfo>> {
        towline_sdk::processes::commands(guest).await
    }
    (cluster: &'a Cluster) -> &'a towline_sdk::Client { cluster }
    (path: std::path::PathBuf) -> ProjectFolder { ProjectFolder { path, device: 0, inode: 0 } }
    (printer: Printer) -> Env { Env { printer, context: None } }
}
