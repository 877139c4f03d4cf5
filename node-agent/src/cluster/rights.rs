//! The node's copy of the cluster's rights, in `<data_dir>/rights.v1`.
//!
//! The node cannot read the record. It returns it to a control plane that was restored from a backup,
//! which learns from it what has been revoked since.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use tokio::sync::watch;
use towline_proto::v1::NodeRights;

use crate::error::chain;
use crate::{crashes, store};

const FILE: &str = "rights.v1";
/// Interval between attempts to write the file, for example on a full disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The latest rights that the control plane has sent.
#[derive(Debug)]
pub(crate) struct StoredRights {
    data_dir: PathBuf,
    current: watch::Sender<Arc<NodeRights>>,
}

impl StoredRights {
    /// Reads the file. A damaged one counts as missing.
    pub(crate) fn open(data_dir: &Path) -> Self {
        let bytes = fs::read(data_dir.join(FILE)).unwrap_or_default();
        let stored = NodeRights::decode(bytes.as_slice()).unwrap_or_default();
        Self { data_dir: data_dir.to_owned(), current: watch::Sender::new(Arc::new(stored)) }
    }

    /// Returns the encrypted record, which is empty if the node has never had one.
    pub(crate) fn record(&self) -> Vec<u8> {
        self.current.borrow().record.clone()
    }

    pub(crate) fn receive(&self, rights: NodeRights) {
        self.current.send_replace(Arc::new(rights));
    }

    pub(crate) fn changes(&self) -> watch::Receiver<Arc<NodeRights>> {
        self.current.subscribe()
    }

    /// Writes the file after each change.
    pub(crate) async fn store_changes(&self) -> ! {
        let mut changes = self.changes();
        loop {
            // `self` holds the sender, so this cannot fail.
            let _ = changes.changed().await;
            let rights = Arc::clone(&changes.borrow_and_update());
            let data_dir = self.data_dir.clone();

            let write = crashes::spawn_blocking(move || {
                store::write(&data_dir, FILE, &rights.encode_to_vec())
            });
            if let Ok(Err(error)) = write.await {
                tracing::warn!(reason = chain(&error), "could not store the cluster's rights");
                tokio::time::sleep(RETRY_INTERVAL).await;
                changes.mark_changed();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_golden_file_opens() {
        let dir = tempfile::tempdir().unwrap();
        assert!(StoredRights::open(dir.path()).record().is_empty());

        fs::write(dir.path().join(FILE), include_bytes!("../../tests/golden/rights-1.bin"))
            .unwrap();
        let rights = StoredRights::open(dir.path());
        assert_eq!(rights.record(), b"sealed");
        let tenants = rights.changes().borrow().tenants.clone().unwrap();
        assert_eq!((tenants.projects[0].name.as_str(), tenants.projects[0].id), ("web", 7));
        assert_eq!(
            (tenants.removed_users[0].name.as_str(), tenants.removed_users[0].id),
            ("ada", 9)
        );
    }
}
