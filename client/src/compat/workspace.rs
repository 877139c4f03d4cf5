//! The released modules whose code is now in `towline-workspace`, with their released signatures.

pub(crate) mod types;

pub use towline_workspace::{parse, registry_login};

/// Defines functions that call those of the same name in a module of the library.
macro_rules! forward {
    ($module:ident: $($name:ident($($argument:ident: $type:ty),*) -> $output:ty;)+) => {
        $(pub fn $name($($argument: $type),*) -> anyhow::Result<$output> {
            towline_workspace::$module::$name($($argument),*).map_err(super::types::to_anyhow)
        })+
    };
}

/// Like `forward!`, for asynchronous functions.
macro_rules! forward_async {
    ($module:ident: $($name:ident($($argument:ident: $type:ty),*) -> $output:ty;)+) => {
        $(pub async fn $name($($argument: $type),*) -> anyhow::Result<$output> {
            let done = towline_workspace::$module::$name($($argument),*).await;
            done.map_err(super::types::to_anyhow)
        })+
    };
}

/// Like `forward_async!`, for a function whose first arguments are a sandbox and its folder.
macro_rules! forward_barrier {
    ($module:ident::$name:ident($($argument:ident: $type:ty)?) -> $output:ty) => {
        pub async fn $name(
            guest: &crate::tunnel::guest::Guest<'_>,
            found: &towline_proto::v1::Sandbox,
            folder: &crate::folder::ProjectFolder,
            env: &crate::env::Env,
            $($argument: $type)?
        ) -> anyhow::Result<$output> {
            let folder = folder.to_library();
            let done = $module::$name(guest, found, &folder, env, $($argument)?).await;
            done.map_err(crate::compat::workspace::types::to_anyhow)
        }
    };
}

pub mod cluster {
    pub use towline_sdk::config::is_down;
    pub use towline_workspace::cluster::Start;

    pub use super::types::Cluster;
    use crate::env::Env;

    forward_async! { cluster:
        ensure(env: &Env, start: Start) -> String;
    }

    pub fn was_taken_down(env: &Env) -> bool {
        towline_workspace::cluster::was_taken_down(env)
    }
}

pub mod devcontainer {
    pub use crate::args::DevcontainerArgs;
}

pub mod folder {
    pub use towline_workspace::folder::{BuildConfig, FILE, FolderConfig, ShapeConfig};

    pub use super::types::ProjectFolder;
}

pub mod forward {
    pub use towline_workspace::forward::{Forwarding, Reverse};

    pub use crate::args::{ForwardArgs, ForwardKind, ForwardKind as What, refuse_detached};
}

pub mod local_image {
    use towline_proto::v1::{Sandbox, SandboxSpec};
    pub use towline_workspace::local_image::{MANIFEST, is_exported, is_exported as is_lent};

    pub use self::export as lend;
    use super::types::Cluster;
    use crate::output::Printer;

    forward! { local_image:
        allow(cluster: &Cluster, spec: &SandboxSpec, created: &[Sandbox]) -> ();
    }
    forward_async! { local_image:
        export(cluster: &Cluster, sandboxes: &[Sandbox], printer: &Printer) -> ();
    }
}

pub mod ports {
    use std::collections::BTreeSet;

    use towline_daemon::client::DaemonClient;
    use towline_proto::v1::{PortMapping, PublishedPort, Sandbox};
    pub use towline_workspace::ports::{Leased, PortSpec, inside, parse, sandbox_port};

    pub use self::{
        AutoPublishArgs as AppearArgs, publish as keep, report as say,
        sandbox_port as asked_inside, with_auto_publish as appear_around,
    };
    use super::types::Guest;
    pub use crate::args::{AutoPublishArgs, PortArgs};
    use crate::env::Env;
    pub use crate::output::json::{port as object, protocol};

    forward_async! { ports:
        publish(daemon: &DaemonClient, found: &Sandbox, wanted: &[PortMapping], env: &Env)
            -> Vec<PublishedPort>;
        lease(daemon: &DaemonClient, found: &Sandbox, wanted: &[PortMapping], env: &Env) -> Leased;
    }

    pub async fn with_auto_publish<T>(
        enabled: bool,
        guest: &Guest<'_>,
        env: &Env,
        reserved: BTreeSet<u32>,
        command: impl Future<Output = T>,
    ) -> T {
        towline_workspace::ports::with_auto_publish(enabled, guest, env, reserved, command).await
    }

    pub fn report(ports: &[PublishedPort], env: &Env) {
        towline_workspace::ports::report(ports, env);
    }
}

pub mod sandbox {
    use anyhow::Result;
    use towline_proto::v1::{Desired, Sandbox, SandboxSpec};
    pub use towline_sdk::sandboxes::{AsOf, name, phase, reason, selector as which};
    pub use towline_workspace::sandbox::must_run;

    use super::types::{Cluster, ProjectFolder};
    use crate::output::Printer;

    forward_async! { sandbox:
        find(cluster: &Cluster, id_or_name: &str) -> Sandbox;
        create(cluster: &Cluster, spec: SandboxSpec, printer: &Printer) -> Sandbox;
        create_gang(cluster: &Cluster, spec: SandboxSpec, count: u32) -> Vec<Sandbox>;
        ensure_running(cluster: &Cluster, sandbox: Sandbox, printer: &Printer) -> Sandbox;
        resume(cluster: &Cluster, sandbox: Sandbox, printer: &Printer) -> Sandbox;
        wait_running(cluster: &Cluster, sandbox: &Sandbox, printer: &Printer) -> Sandbox;
        wait_paused(cluster: &Cluster, sandbox: &Sandbox, printer: &Printer) -> Sandbox;
        wait_stopped(cluster: &Cluster, sandbox: &Sandbox, printer: &Printer) -> ();
        wait_gone(cluster: &Cluster, sandbox: &Sandbox, printer: &Printer) -> Option<u64>;
    }

    pub async fn by_id(cluster: &Cluster, id: &[u8]) -> Result<Option<Sandbox>> {
        Ok(cluster.sandbox_by_id(id).await?)
    }

    pub async fn list(cluster: &Cluster, folder: Option<&ProjectFolder>) -> Result<Vec<Sandbox>> {
        Ok(cluster.list_sandboxes(folder.map(ProjectFolder::to_proto)).await?)
    }

    pub async fn list_stale(cluster: &Cluster) -> Result<(Vec<Sandbox>, AsOf)> {
        Ok(cluster.list_sandboxes_stale().await?)
    }

    pub async fn set_desired(cluster: &Cluster, of: &Sandbox, to: Desired) -> Result<Sandbox> {
        Ok(cluster.set_desired(of, to).await?)
    }

    pub async fn fork(
        cluster: &Cluster,
        of: &Sandbox,
        count: u32,
        name: String,
    ) -> Result<Vec<Sandbox>> {
        Ok(cluster.fork_sandbox(of, count, name).await?)
    }

    pub async fn changes(
        cluster: &Cluster,
        of: &Sandbox,
        on_change: impl FnMut(&Sandbox) -> Result<()>,
    ) -> Result<()> {
        cluster.watch_sandbox(of, on_change).await
    }
}

pub mod service {
    pub use towline_workspace::service::ServiceConfig;
}

pub mod spec {
    pub use towline_workspace::spec::{LOCAL, argv};

    pub use crate::args::{EnvArgs, SpecArgs};
}

pub mod sync {
    use towline_proto::v1::{FolderSynced, Sandbox, SyncFolder};
    pub use towline_workspace::sync::{Leased, is_complete, is_complete as is_whole};

    use towline_workspace::sync;

    pub use self::sync_once as ask;
    use super::types::ProjectFolder;

    forward! { sync:
        is_paused(found: &Sandbox) -> bool;
        resume(found: &Sandbox) -> ();
    }
    forward_barrier!(sync::before() -> Leased);
    forward_barrier!(sync::pause() -> ());
    forward_barrier!(sync::after() -> bool);
    forward_barrier!(sync::final_barrier() -> Option<FolderSynced>);
    forward_barrier!(sync::sync_once(options: SyncFolder) -> FolderSynced);

    pub fn known_folder() -> Option<ProjectFolder> {
        towline_workspace::sync::known_folder().map(ProjectFolder::released)
    }

    pub mod fork {
        use towline_proto::v1::{FolderSynced, SyncFolder};
        pub use towline_workspace::state::is_fork;
        use towline_workspace::sync::fork;

        pub use crate::compat::workspace::types::Inheritance;

        forward_barrier!(fork::merge(options: SyncFolder) -> FolderSynced);
    }

    pub mod settings {
        pub use crate::args::SyncFlags;
    }
}

pub mod user {
    pub use towline_workspace::user::{home, identity_name, parse_typed};

    forward! { user:
        current() -> towline_proto::v1::User;
    }
}
