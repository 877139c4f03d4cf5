//! The latest report of one kind from each connected node. Reports are not replicated, because
//! nodes repeat them to each leader.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// The reports, by node id. A node therefore cannot report for another.
#[derive(Debug, Default)]
pub(crate) struct Reports<T>(Mutex<HashMap<Vec<u8>, Arc<T>>>);

impl<T> Reports<T> {
    pub(crate) fn get(&self, node_id: &[u8]) -> Option<Arc<T>> {
        self.0.lock().get(node_id).cloned()
    }
}

/// One session's entry in the reports, which ends with the session.
#[derive(Debug)]
pub(super) struct Reporter<T> {
    reports: Arc<Reports<T>>,
    entry: Mutex<Entry<T>>,
}

#[derive(Debug)]
struct Entry<T> {
    node_id: Option<Vec<u8>>,
    latest: Option<Arc<T>>,
}

impl<T> Reporter<T> {
    pub(super) fn new(reports: &Arc<Reports<T>>) -> Self {
        let entry = Mutex::new(Entry { node_id: None, latest: None });
        Self { reports: Arc::clone(reports), entry }
    }

    /// Notes the id with which the core has answered the node's registration.
    pub(super) fn registered(&self, node_id: &[u8]) {
        self.update(|entry| entry.node_id = Some(node_id.to_vec()));
    }

    /// Replaces the node's report. It becomes visible once the node is registered.
    pub(super) fn report(&self, report: T) {
        self.update(|entry| entry.latest = Some(Arc::new(report)));
    }

    fn update(&self, change: impl FnOnce(&mut Entry<T>)) {
        let mut entry = self.entry.lock();
        change(&mut entry);
        if let Entry { node_id: Some(node_id), latest: Some(latest) } = &*entry {
            self.reports.0.lock().insert(node_id.clone(), Arc::clone(latest));
        }
    }
}

impl<T> Drop for Reporter<T> {
    fn drop(&mut self) {
        let Entry { node_id: Some(node_id), latest: Some(latest) } = self.entry.get_mut() else {
            return;
        };
        let mut nodes = self.reports.0.lock();
        // A newer session of the node may have reported already.
        if nodes.get(node_id).is_some_and(|current| Arc::ptr_eq(current, latest)) {
            nodes.remove(node_id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_session_of_a_node_counts() {
        let reports = Arc::<Reports<u32>>::default();
        let session = |node_id: &[u8], report| {
            let reporter = Reporter::new(&reports);
            reporter.report(report);
            reporter.registered(node_id);
            reporter
        };
        let latest = || reports.get(b"a").map(|report| *report);
        let _other = session(b"b", 1);
        assert_eq!(latest(), None);
        let old = session(b"a", 2);
        let new = session(b"a", 3);
        drop(old);
        assert_eq!(latest(), Some(3));
        new.report(4);
        assert_eq!(latest(), Some(4));
        drop(new);
        assert_eq!(latest(), None);
    }
}
