//! Baseline: a three-member etcd cluster on loopback, and a client for its leader.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The used fields of `etcdserverpb.PutRequest`.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Put {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) value: Vec<u8>,
}

/// The used fields of `etcdserverpb.TxnRequest`. Without a comparison, it applies `success`.
#[derive(Clone, PartialEq, prost::Message)]
struct Transaction {
    #[prost(message, repeated, tag = "2")]
    success: Vec<Operation>,
}

/// The used fields of `etcdserverpb.RequestOp`.
#[derive(Clone, PartialEq, prost::Message)]
struct Operation {
    #[prost(message, optional, tag = "2")]
    put: Option<Put>,
}

/// The used fields of `etcdserverpb.StatusResponse`.
#[derive(Clone, PartialEq, prost::Message)]
struct Status {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

/// The used fields of `etcdserverpb.ResponseHeader`.
#[derive(Clone, PartialEq, prost::Message)]
struct Header {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

/// A running etcd cluster.
pub(crate) struct Etcd {
    members: Vec<Child>,
    endpoints: Vec<String>,
}

impl Etcd {
    pub(crate) fn start(folder: &Path) -> anyhow::Result<Self> {
        let names = ["e1", "e2", "e3"];
        // Hold all listeners at once, so that the ports are distinct.
        let listeners = (0..2 * names.len()).map(|_| TcpListener::bind("127.0.0.1:0"));
        let listeners: Vec<TcpListener> = listeners.collect::<Result<_, _>>()?;
        let urls = listeners.iter().map(|port| Ok(format!("http://{}", port.local_addr()?)));
        let urls: Vec<String> = urls.collect::<std::io::Result<_>>()?;
        drop(listeners);
        let (peers, clients) = urls.split_at(names.len());
        let group: Vec<String> =
            names.iter().zip(peers).map(|(name, peer)| format!("{name}={peer}")).collect();
        let start = |((name, peer), client): ((&&str, &String), &String)| {
            let mut command = Command::new("etcd");
            command.arg("--name").arg(name).arg("--data-dir").arg(folder.join(name));
            command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
            command.args(["--listen-client-urls", client, "--advertise-client-urls", client]);
            command.arg("--initial-cluster").arg(group.join(","));
            command.arg(format!("--max-txn-ops={}", super::BATCH));
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            command.spawn().context("starting etcd")
        };
        let members = names.iter().zip(peers).zip(clients).map(start).collect::<Result<_, _>>()?;
        Ok(Self { members, endpoints: clients.to_vec() })
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.members.iter().map(Child::id).collect()
    }

    /// Connects to the leader, once there is one. A follower would forward each write to it.
    pub(crate) async fn connect_to_leader(&self) -> anyhow::Result<Channel> {
        let began = Instant::now();
        for endpoint in self.endpoints.iter().cycle() {
            if let Ok(channel) = Endpoint::from_shared(endpoint.clone())?.connect().await
                && is_leader(channel.clone()).await
            {
                return Ok(channel);
            }
            anyhow::ensure!(began.elapsed() < START_TIMEOUT, "etcd did not become ready");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        anyhow::bail!("etcd has no members")
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for member in &mut self.members {
            drop(member.kill());
            drop(member.wait());
        }
    }
}

async fn is_leader(channel: Channel) -> bool {
    let status = call::<(), Status>(channel, "/etcdserverpb.Maintenance/Status", ()).await;
    status.is_ok_and(|status| status.header.is_some_and(|own| own.member_id == status.leader))
}

pub(crate) async fn put(channel: Channel, put: Put) -> anyhow::Result<()> {
    call(channel, "/etcdserverpb.KV/Put", put).await
}

/// Writes all keys in one transaction.
pub(crate) async fn put_all(channel: Channel, puts: Vec<Put>) -> anyhow::Result<()> {
    let success = puts.into_iter().map(|put| Operation { put: Some(put) }).collect();
    call(channel, "/etcdserverpb.KV/Txn", Transaction { success }).await
}

async fn call<Request, Response>(
    channel: Channel,
    path: &'static str,
    request: Request,
) -> anyhow::Result<Response>
where
    Request: prost::Message + 'static,
    Response: prost::Message + Default + 'static,
{
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await?;
    let path = http::uri::PathAndQuery::from_static(path);
    let codec: ProstCodec<Request, Response> = ProstCodec::default();
    Ok(client.unary(tonic::Request::new(request), path, codec).await?.into_inner())
}
