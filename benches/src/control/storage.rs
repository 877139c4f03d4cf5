//! The checkpoints of hollow nodes, which report each duty as done. Only a node's certificate may
//! report, so these nodes enroll.

use std::collections::BTreeSet;

use tonic::transport::Channel;
use towline_proto::v1::{self, report_checkpoint_request::Outcome};
use towline_rpc::enroll::{self, JoinToken};
use towline_rpc::grpc;
use towline_rpc::identity::Role;
use towline_rpc::tls::{self, ALPN_H2, CertStore, Trust};

/// One in this many nodes keeps checkpoints, and one in this many sandboxes has periodic ones.
pub(super) const ONE_IN: usize = 10;
pub(super) const INTERVAL_S: u64 = 300;

/// The means to enroll nodes.
#[derive(Clone)]
pub(crate) struct Enrollment {
    pub(super) endpoints: Vec<String>,
    pub(super) token: JoinToken,
}

impl Enrollment {
    /// Enrolls a node, and returns its channel to each member.
    pub(super) async fn channels(&self, name: &str) -> anyhow::Result<Vec<Channel>> {
        let (_, node) = enroll::enroll_at_leader(&self.endpoints, &self.token, name).await?;
        let store = CertStore::new(&node.certificate_pem, &node.key_pem, &node.ca)?;
        let tls = tls::client_config(Some(&store), Trust::Ca(node.ca), Role::Member, &[ALPN_H2])?;
        let channels = self
            .endpoints
            .iter()
            .map(|endpoint| grpc::connect_lazy(endpoint, std::sync::Arc::clone(&tls)));
        Ok(channels.collect::<Result<_, _>>()?)
    }
}

/// Reports those of the duties that are not in `reported`, which it updates.
pub(super) fn report(
    member: &Channel,
    duties: v1::CheckpointDuties,
    reported: &mut BTreeSet<Vec<u8>>,
) {
    let taken = duties.take.into_iter().map(|order| {
        let part = v1::CheckpointPart {
            disk_id: Vec::new(),
            lineage: order.sandbox_id,
            manifest: order.checkpoint_id.repeat(2),
            stored_bytes: 1 << 20,
            added_bytes: 1 << 10,
        };
        let taken = v1::CheckpointTaken { parts: vec![part], ..Default::default() };
        (order.checkpoint_id, Outcome::Taken(taken))
    });

    let fetched = duties.hold.into_iter().filter(|copy| copy.fetch);
    let copies = fetched.map(|copy| (copy.checkpoint_id, Outcome::Held(true)));

    let before = std::mem::take(reported);
    for (checkpoint_id, outcome) in taken.chain(copies) {
        reported.insert(checkpoint_id.clone());
        if !before.contains(&checkpoint_id) {
            let mut client = grpc::control_plane(member.clone());
            let request =
                v1::ReportCheckpointRequest { checkpoint_id, outcome: Some(outcome), fetch_id: 0 };
            tokio::spawn(async move { client.report_checkpoint(request).await });
        }
    }
}
