//! Paths that a release exported and that have since moved. Do not use them in new code.

pub(crate) mod workspace;

pub(crate) mod root {
    pub use towline_sdk::{config, env_vars, suggest as nearest};
    pub use towline_sync::git;

    pub mod daemon {
        pub use towline_daemon::{VERSION, client, run};
        pub use towline_sdk::transport::TransportError as DaemonFailure;

        pub mod place {
            pub use towline_daemon::runtime_dir::{
                RuntimeDir as Place, RuntimeDirError as PlaceError,
            };
        }
    }

    pub mod ids {
        pub fn random<const N: usize>() -> anyhow::Result<[u8; N]> {
            Ok(towline_sdk::ids::random())
        }

        pub fn exec_id() -> anyhow::Result<towline_proto::ids::ExecId> {
            Ok(towline_sdk::ids::exec_id())
        }
    }

    pub mod session {
        pub use towline_sdk::session::{RenewalError as NotTakenBack, RpcClient as Client, *};
    }
}

pub(crate) mod exec {
    pub use towline_sdk::exec::{
        Event, ExecClient, ExecMode as How, Outgoing, ProtocolError, Stream,
    };
}

pub(crate) mod operator {
    use std::path::Path;

    use anyhow::Result;
    use tonic::{Response, Status};
    use towline_rpc::grpc;
    use towline_rpc::status::RpcError;
    use towline_sdk::config::EMBEDDED;
    use towline_sdk::session::RpcClient;

    use crate::cluster::{Cluster, Start};
    use crate::embedded::Layout;
    use crate::env::Env;
    use crate::operator::OperatorArgs;

    #[derive(Debug)]
    pub enum Operator {
        Cluster(Cluster),
        Socket(RpcClient),
    }

    impl Operator {
        pub async fn open(env: &Env, args: &OperatorArgs) -> Result<Self> {
            if let Some(socket) = &args.admin_socket {
                return Self::at(socket).await;
            }
            let cluster = Cluster::open(env, Start::UnlessDown).await?;
            match cluster.context() {
                EMBEDDED => Self::at(&Layout::new()?.admin_socket()).await,
                _ => Ok(Self::Cluster(cluster)),
            }
        }

        async fn at(socket: &Path) -> Result<Self> {
            Ok(Self::Socket(grpc::control_plane(grpc::connect_unix(socket).await?)))
        }

        pub async fn call<T, F, Fut>(&self, mut call: F) -> Result<T>
        where
            F: FnMut(RpcClient) -> Fut,
            Fut: Future<Output = Result<Response<T>, Status>>,
        {
            match self {
                Self::Cluster(cluster) => cluster.call(call).await,
                Self::Socket(rpc) => {
                    Ok(call(rpc.clone()).await.map_err(RpcError::from)?.into_inner())
                }
            }
        }
    }
}

pub(crate) mod tunnel {
    pub use towline_daemon::tcp;
    pub use towline_sdk::diff;
    pub use towline_sync as files;

    pub mod guest {
        pub use towline_workspace::guest::Opener;

        pub use crate::compat::workspace::types::{Guest, open_failed};
    }

    pub mod copy {
        use anyhow::Result;
        use towline_proto::v1::CopyOpen;
        use towline_sdk::files::{self, ArchiveReader, ArchiveWriter, Totals};

        use crate::output::Progress;
        use crate::tunnel::guest::Guest;

        pub async fn to_sandbox<M>(
            guest: &Guest<'_>,
            open: CopyOpen,
            write: M,
            progress: &Progress,
        ) -> Result<Totals>
        where
            M: FnOnce(&mut ArchiveWriter) -> Result<Totals> + Send + 'static,
        {
            Ok(files::send_archive(guest, open, |archive| Ok(write(archive)?), progress).await?)
        }

        pub async fn from_sandbox<T>(
            guest: &Guest<'_>,
            open: CopyOpen,
            read: T,
            progress: &Progress,
        ) -> Result<Totals>
        where
            T: FnOnce(&mut ArchiveReader) -> Result<Totals> + Send + 'static,
        {
            Ok(files::receive_archive(guest, open, |archive| Ok(read(archive)?), progress).await?)
        }
    }

    pub mod feed {
        use towline_proto::v1::FeedEntry;
        pub use towline_sdk::feed::follow;

        use crate::output::Printer;
        use crate::tunnel::guest::Guest;

        pub async fn read(guest: &Guest<'_>, after: u64) -> anyhow::Result<Vec<FeedEntry>> {
            Ok(towline_sdk::feed::read(guest, after).await?)
        }

        pub async fn around<T>(
            guest: &Guest<'_>,
            printer: &Printer,
            command: impl Future<Output = T>,
        ) -> (T, Vec<String>) {
            towline_workspace::blocked::during(guest, printer, command).await
        }
    }

    /// Defines `run`, which calls an image operation of the SDK with a progress closure.
    macro_rules! image_operation {
        ($call:path, ($($arg:ident: $type:ty),*) -> $output:ty) => {
            pub async fn run(
                guest: &crate::tunnel::guest::Guest<'_>,
                $($arg: $type,)*
                progress: impl Fn(&towline_proto::v1::ImageImportProgress),
            ) -> anyhow::Result<$output> {
                $call(guest, $($arg,)* &progress).await.map_err(super::export::convert)
            }
        };
    }

    pub mod export {
        pub use towline_sdk::images::export::Destination;
        use towline_sdk::v1::StreamErrorCode;
        use towline_sdk::{Error, ErrorKind};

        #[derive(Debug, thiserror::Error)]
        #[error("{0}")]
        pub struct NotHere(String);

        pub(super) fn convert(error: Error) -> anyhow::Error {
            match error.kind() {
                ErrorKind::Stream(StreamErrorCode::NotFound) => NotHere(error.to_string()).into(),
                _ => error.into(),
            }
        }

        image_operation!(towline_sdk::images::export::run, (digest: &str, name: &str, to: &Destination) -> u64);
    }

    pub mod import {
        pub use towline_sdk::images::import::Source;
        use towline_sdk::{images, v1};

        image_operation!(images::import::run, (name: &str, source: Source) -> v1::ImageImported);
    }

    pub mod pull {
        use towline_sdk::{images, v1};

        image_operation!(images::pull, (open: v1::ImagePullOpen) -> v1::ImageImported);
    }

    pub mod push {
        use towline_sdk::{images, v1};

        image_operation!(images::push, (open: v1::ImagePushOpen) -> v1::ImagePushed);
    }

    pub mod save {
        pub use towline_sdk::images::SaveOutcome as Outcome;
        use towline_sdk::{images, v1};

        image_operation!(images::save, (open: v1::SaveOpen) -> Outcome);
    }
}

pub(crate) mod exec_driver {
    pub use crate::tunnel::exec::{
        CommandState as Fate, ExecStream as Wire, reconnect_timeout as patience,
    };
}

pub(crate) mod terminal {
    pub use crate::tunnel::terminal::{
        is_interactive as is_watched, is_stdio_terminal as all_three,
    };
}
