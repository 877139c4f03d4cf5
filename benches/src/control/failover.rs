//! Failover: write unavailability after a leader crashes, stops or transfers leadership, and the
//! time to reschedule the sandboxes of failed nodes.

use std::collections::BTreeMap;
use std::fs::read_to_string;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::runtime::Runtime;
use tokio_stream::StreamExt as _;
use towline_end_to_end::Fleet;
use towline_proto::v1::{self, watch_event::Event};
use towline_rpc::authority::CaCertificate;
use towline_rpc::grpc;
use towline_sdk::session::{RpcClient, Session};

use super::hollow::Hollow;
use super::{MEMBERS, add_nodes, create, key, leader, members};
use crate::Row;
use crate::stats::{median, ms, percentile};

const CRASHES: usize = 15;
const NODES: usize = 40;
/// Number of nodes that fail. It is below a third, so that the failure is not treated as a network
/// partition.
const LOST: usize = 8;
const SANDBOXES: usize = 400;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for the other follower to reconnect to a restarted member.
const SETTLE_TIME: Duration = Duration::from_millis(600);
/// Time for which writes are timed after a signal. The first may still reach the old leader.
const OBSERVATION_TIME: Duration = Duration::from_millis(300);

pub(crate) fn measure(bin_dir: &Path, runtime: &Runtime) -> anyhow::Result<Vec<Row>> {
    let fleet = members(bin_dir)?;
    let mut hollow = runtime.block_on(add_nodes(&fleet, NODES))?;

    let mut hand_overs = Vec::new();
    let mut crashes = Vec::new();
    let mut stops = Vec::new();
    for _ in 0..CRASHES {
        fleet.until_caught_up(MEMBERS.len());
        hand_overs.push(runtime.block_on(hand_over(&fleet))?);
        for (signal, outages) in [(Signal::KILL, &mut crashes), (Signal::TERM, &mut stops)] {
            fleet.until_caught_up(MEMBERS.len());
            std::thread::sleep(SETTLE_TIME);
            let (name, outage) = runtime.block_on(end_leader(&fleet, signal))?;
            outages.push(outage);
            fleet.start_member(name);
        }
    }

    fleet.until_caught_up(MEMBERS.len());
    let moved = runtime.block_on(lose_nodes(&fleet, &mut hollow))?;

    let hand_over_p50 = median(&hand_overs);
    let moved_p50 = median(&moved);
    let moved_p99 = percentile(&moved, 0.99);
    Ok(vec![
        outage_row("leader crash: time until the next acknowledged write", &crashes),
        outage_row("leader stop: time until the next acknowledged write", &stops),
        Row {
            label: "leadership transfer: time until the next acknowledged write",
            goal: "≤ 100 ms",
            measured: ms(hand_over_p50),
            met: hand_over_p50 <= Duration::from_millis(100),
        },
        Row {
            label: "8 of 40 nodes fail: time to reschedule a sandbox, with leases",
            goal: "p99 ≤ 15 s",
            measured: format!(
                "p50 {}, p99 {} ({} sandboxes)",
                ms(moved_p50),
                ms(moved_p99),
                moved.len()
            ),
            met: moved_p99 <= Duration::from_secs(15),
        },
    ])
}

pub(super) fn outage_row(label: &'static str, outages: &[Duration]) -> Row {
    let longest = percentile(outages, 1.0);
    let count = outages.len();
    Row {
        label,
        goal: "≤ 0.5 s",
        measured: format!("p50 {}, longest of {count} {}", ms(median(outages)), ms(longest)),
        met: longest <= Duration::from_millis(500),
    }
}

/// Ends the leader with a signal while a user writes through the SDK, with its usual retries.
/// Returns the leader's name and the duration of the slowest write.
pub(super) async fn end_leader(
    fleet: &Fleet,
    signal: Signal,
) -> anyhow::Result<(&'static str, Duration)> {
    let login = fleet.laptop.root().join("config/towline/contexts/fleet");
    let ca = CaCertificate::from_pem(&read_to_string(login.join("ca.pem"))?)?;
    let endpoints = MEMBERS.map(|member| fleet.endpoint(member)).to_vec();
    let certificate = read_to_string(login.join("cert.pem"))?;
    let private_key = read_to_string(login.join("key.pem"))?;
    let session = Session::in_memory(&certificate, &private_key, ca, endpoints)?;

    // The first write opens the connection, which is not part of the outage.
    timed_write(&session).await?;

    let (name, _) = leader(fleet).await?;

    fleet.signal(name, signal);
    let began = Instant::now();
    let mut slowest = Duration::ZERO;
    while began.elapsed() < OBSERVATION_TIME {
        slowest = slowest.max(timed_write(&session).await?);
    }

    fleet.kill(name);
    // The leader may have led until now, if the signal had no effect.
    Ok((name, slowest.max(timed_write(&session).await?)))
}

/// Creates a sandbox, and returns how long that took with all retries.
async fn timed_write(session: &Session) -> anyhow::Result<Duration> {
    let request = &create();
    let began = Instant::now();
    session
        .call(|mut client: RpcClient| async move { client.create_sandbox(request.clone()).await })
        .await?;
    Ok(began.elapsed())
}

/// Creates a sandbox, trying each member until one succeeds.
async fn until_write_succeeds(fleet: &Fleet) -> anyhow::Result<()> {
    let request = create();
    let began = Instant::now();
    for member in MEMBERS.into_iter().cycle() {
        if let Ok(channel) = grpc::connect_unix(&fleet.admin_socket(member)).await {
            let mut client = grpc::control_plane(channel);
            let call = client.create_sandbox(request.clone());
            if let Ok(Ok(_)) = tokio::time::timeout(Duration::from_secs(1), call).await {
                return Ok(());
            }
        }
        anyhow::ensure!(began.elapsed() < RECOVERY_TIMEOUT, "no member accepts writes");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

async fn hand_over(fleet: &Fleet) -> anyhow::Result<Duration> {
    let (name, mut client) = leader(fleet).await?;
    until_write_succeeds(fleet).await?;
    let next = MEMBERS.into_iter().find(|member| *member != name).unwrap_or_default();
    let change = v1::MemberChange::Lead.into();
    let request = v1::ChangeMemberRequest { idempotency_key: key(), name: next.to_owned(), change };
    let began = Instant::now();
    client.change_member(request).await?;
    until_write_succeeds(fleet).await?;
    Ok(began.elapsed())
}

/// Stops some nodes and returns the time taken to reschedule each of their sandboxes.
async fn lose_nodes(fleet: &Fleet, hollow: &mut Hollow) -> anyhow::Result<Vec<Duration>> {
    let (_, mut client) = leader(fleet).await?;
    let mut node_of_sandbox: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
    for _ in 0..SANDBOXES {
        let mut request = create();
        let spec = request.spec.get_or_insert_default();
        spec.set_on_node_loss(v1::OnNodeLoss::Replace);
        // Use a large shape, so that the sandboxes spread over many nodes.
        let shape = v1::Shape {
            memory_mib: super::hollow::CAPACITY.memory_mib / 16,
            ..spec.shape.unwrap_or_default()
        };
        spec.shape = Some(shape);
        let sandbox = client.create_sandbox(request).await?.into_inner();
        node_of_sandbox.insert(sandbox.id, sandbox.node_id);
    }

    // `Hollow::lose` stops the last nodes, so only their sandboxes will move.
    let nodes = client.list_nodes(v1::ListNodesRequest {}).await?.into_inner().nodes;
    let dead: Vec<Vec<u8>> = (NODES - LOST..NODES)
        .filter_map(|number| nodes.iter().find(|node| node.name == format!("hollow-{number}")))
        .map(|node| node.id.clone())
        .collect();
    node_of_sandbox.retain(|_, node| dead.contains(node));
    anyhow::ensure!(!node_of_sandbox.is_empty(), "the nodes chosen to fail have no sandboxes");

    let mut events = client.watch(v1::WatchRequest { after_revision: 0 }).await?.into_inner();
    let began = Instant::now();
    hollow.lose(LOST);
    let mut moved = Vec::new();
    while !node_of_sandbox.is_empty() {
        let event = tokio::time::timeout(RECOVERY_TIMEOUT, events.next()).await?;
        let Some(Event::Changed(sandbox)) = event.transpose()?.and_then(|event| event.event) else {
            continue;
        };
        if node_of_sandbox.get(&sandbox.id).is_some_and(|before| *before != sandbox.node_id) {
            node_of_sandbox.remove(&sandbox.id);
            moved.push(began.elapsed());
        }
    }
    Ok(moved)
}
