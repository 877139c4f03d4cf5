//! Calls that only an operator may make: with an operator's identity in the selected cluster, or
//! over the admin socket of a member on this machine, whose owner is an operator.

use std::path::PathBuf;

use clap::Args;
use tonic::{Response, Status};
use towline_rpc::grpc;
use towline_rpc::status::RpcError;
use towline_sdk::config::EMBEDDED;
use towline_sdk::session::RpcClient;

use crate::cluster::{Cluster, Start};
use crate::embedded::Layout;
use crate::env::Env;
use crate::error::Failure;

/// How the control plane is asked.
#[derive(Debug, Clone, Args)]
pub struct OperatorArgs {
    /// Ask the member on this machine that has this admin socket (`admin.sock` in its data_dir)
    #[arg(long, value_name = "PATH")]
    pub admin_socket: Option<PathBuf>,
}

/// The control plane, asked by an operator.
#[derive(Debug)]
pub enum Operator {
    /// By one's own identity.
    Cluster(Cluster),
    /// By who one is on this machine.
    Socket(RpcClient),
}

impl Operator {
    /// Connects. The owner of an embedded cluster is its operator.
    pub async fn open(env: &Env, args: &OperatorArgs) -> anyhow::Result<Self> {
        if let Some(socket) = &args.admin_socket {
            return Self::at(socket.clone()).await;
        }
        let cluster = Cluster::open(env, Start::UnlessDown).await?;
        match cluster.context() {
            EMBEDDED => Self::at(Layout::new()?.admin_socket()).await,
            _ => Ok(Self::Cluster(cluster)),
        }
    }

    async fn at(socket: PathBuf) -> anyhow::Result<Self> {
        let channel = grpc::connect_unix(&socket).await.map_err(|error| {
            Failure::new(format!("no member answers at `{}`", socket.display()))
                .hint("is towline-control-plane running here, and are you its user or root?")
                .because(error)
        })?;
        Ok(Self::Socket(grpc::control_plane(channel)))
    }

    /// Makes a call.
    pub async fn call<T, F, Fut>(&self, mut call: F) -> anyhow::Result<T>
    where
        F: FnMut(RpcClient) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        match self {
            Self::Cluster(cluster) => cluster.call(call).await,
            Self::Socket(client) => {
                let answer = call(client.clone()).await.map_err(RpcError::from);
                answer.map(Response::into_inner).map_err(|error| match error {
                    RpcError::Elsewhere { reason, .. } => Failure::new(reason)
                        .hint("use the admin socket there, or `tow login` as an operator")
                        .into(),
                    other => Failure::new(other.to_string()).into(),
                })
            }
        }
    }
}
