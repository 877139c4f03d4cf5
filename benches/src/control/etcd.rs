//! Baseline: a three-member etcd cluster on loopback, and a client for its `Put` call.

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

/// `etcdserverpb.PutResponse`, whose fields are ignored.
#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}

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
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            command.spawn().context("starting etcd")
        };
        let members = names.iter().zip(peers).zip(clients).map(start).collect::<Result<_, _>>()?;
        Ok(Self { members, endpoints: clients.to_vec() })
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.members.iter().map(Child::id).collect()
    }

    /// Connects to one member, waiting until the cluster accepts writes.
    pub(crate) async fn connect(&self, number: usize) -> anyhow::Result<Channel> {
        let endpoint = self.endpoints[number % self.endpoints.len()].clone();
        let began = Instant::now();
        loop {
            if let Ok(channel) = Endpoint::from_shared(endpoint.clone())?.connect().await {
                let first = Put { key: b"first".to_vec(), value: Vec::new() };
                if put(channel.clone(), first).await.is_ok() {
                    return Ok(channel);
                }
            }
            anyhow::ensure!(began.elapsed() < START_TIMEOUT, "etcd did not become ready");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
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

/// Calls `KV.Put`.
pub(crate) async fn put(channel: Channel, put: Put) -> anyhow::Result<()> {
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await?;
    let path = http::uri::PathAndQuery::from_static("/etcdserverpb.KV/Put");
    let codec: ProstCodec<Put, PutResponse> = ProstCodec::default();
    client.unary(tonic::Request::new(put), path, codec).await?;
    Ok(())
}
