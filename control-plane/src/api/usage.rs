//! The latest usage that each node has reported. It is not replicated: nodes report to the leader
//! every few seconds.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tonic::Status;
use towline_control_core::{Answer, Caller, Request};
use towline_proto::v1;

use super::Service;

/// Maximum number of sandboxes in one node's report.
const REPORT_MAX: usize = 4096;

type BySandbox = HashMap<Vec<u8>, v1::SandboxUsage>;

/// The reports, by node id. A node therefore cannot report for another node's sandbox.
#[derive(Debug, Default)]
pub(crate) struct Reports(Mutex<HashMap<Vec<u8>, Arc<BySandbox>>>);

impl Reports {
    fn nodes(&self) -> MutexGuard<'_, HashMap<Vec<u8>, Arc<BySandbox>>> {
        self.0.lock()
    }

    fn row(&self, sandbox: v1::Sandbox) -> Option<v1::UsageRow> {
        let usage = self.nodes().get(&sandbox.node_id)?.get(&sandbox.id)?.clone();
        let (project, owner) = (sandbox.project, sandbox.owner);
        Some(v1::UsageRow { name: sandbox.spec?.name, project, owner, usage: Some(usage) })
    }
}

/// One session's entry in the reports, which ends with the session.
#[derive(Debug)]
pub(super) struct Reporter {
    reports: Arc<Reports>,
    /// The node's id and its latest report.
    state: Mutex<(Vec<u8>, Arc<BySandbox>)>,
}

impl Reporter {
    pub(super) fn new(reports: &Arc<Reports>) -> Arc<Self> {
        Arc::new(Self { reports: Arc::clone(reports), state: Mutex::default() })
    }

    /// Notes the id with which the core has answered the node's registration.
    pub(super) fn registered(&self, node_id: &[u8]) {
        self.state.lock().0 = node_id.to_vec();
    }

    pub(super) fn report(&self, report: v1::UsageReport) {
        let is_valid = |it: &v1::SandboxUsage| {
            towline_proto::ids::SandboxId::try_from(&it.sandbox_id[..]).is_ok()
        };
        let valid = report.sandboxes.into_iter().filter(is_valid).take(REPORT_MAX);
        let latest = Arc::new(valid.map(|it| (it.sandbox_id.clone(), it)).collect::<BySandbox>());
        let mut state = self.state.lock();
        if !state.0.is_empty() {
            state.1 = Arc::clone(&latest);
            self.reports.nodes().insert(state.0.clone(), latest);
        }
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        let (node, latest) = self.state.get_mut();
        let mut nodes = self.reports.nodes();
        // A newer session of the node may have reported already.
        if nodes.get(node).is_some_and(|current| Arc::ptr_eq(current, latest)) {
            nodes.remove(node);
        }
    }
}

impl Service {
    /// Returns the usage of the sandboxes that the caller may list.
    pub(super) async fn usage_page(
        &self,
        caller: Caller,
        request: v1::ListUsageRequest,
    ) -> Result<v1::ListUsageResponse, Status> {
        // Only the leader, to which nodes report, serves this request.
        self.core.request(caller.clone(), Request::GetOwnProject).await?;
        let read = match request.sandbox_id.is_empty() {
            true => Request::ListSandboxes(v1::ListSandboxesRequest {
                page: request.page,
                ..v1::ListSandboxesRequest::default()
            }),
            false => Request::GetSandbox(v1::GetSandboxRequest {
                which: Some(v1::get_sandbox_request::Which::Id(request.sandbox_id)),
            }),
        };
        let (sandboxes, next_page) = match self.core.request(caller, read).await? {
            Answer::Sandboxes(page) => (page.sandboxes, page.next_page),
            Answer::Sandbox(sandbox) => (vec![*sandbox], Vec::new()),
            _ => return Err(Status::internal("the core did not return sandboxes")),
        };
        let rows = sandboxes.into_iter().filter_map(|sandbox| self.usage.row(sandbox)).collect();
        Ok(v1::ListUsageResponse { rows, next_page })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(reports: &Arc<Reports>, node: &[u8], cpu_ms: u64) -> Arc<Reporter> {
        let reporter = Reporter::new(reports);
        reporter.registered(node);
        let usage = v1::SandboxUsage { sandbox_id: vec![1; 16], cpu_ms, ..Default::default() };
        reporter.report(v1::UsageReport { sandboxes: vec![usage] });
        reporter
    }

    #[test]
    fn only_the_latest_session_of_a_sandboxs_own_node_counts() {
        let reports = Arc::<Reports>::default();
        let (id, node_id, spec) = (vec![1; 16], b"a".to_vec(), Some(v1::SandboxSpec::default()));
        let sandbox = v1::Sandbox { id, node_id, spec, ..Default::default() };
        let cpu_ms = || reports.row(sandbox.clone()).map(|row| row.usage.unwrap().cpu_ms);
        let _other = session(&reports, b"b", 1);
        assert_eq!(cpu_ms(), None);
        let (old, new) = (session(&reports, b"a", 2), session(&reports, b"a", 3));
        drop(old);
        assert_eq!(cpu_ms(), Some(3));
        drop(new);
        assert_eq!(cpu_ms(), None);
    }
}
