//! The CA and ticket keys in use, which change when an operator rotates them.
//!
//! The log replicates each generation, encrypted. A member saves it in its data directory before
//! using it, so that it starts with keys that its peers trust.

pub(crate) mod key_set;
pub(crate) mod plan;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context, Result};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use towline_proto::limits::LEAF_LIFE;
use towline_proto::v1;
use towline_rpc::authority::CaCertificate;
use towline_rpc::identity::{Identity, LeafKey, Role};
use towline_rpc::tls::{self, ALPN_H2, CertStore, ClientConfig, TlsError, Trust};
use tracing::info;

use crate::driver::Handle;
use crate::keys::{self, Keys};
use key_set::KeySet;

/// This member's current keys, and everything that is derived from them.
#[derive(Debug)]
pub(crate) struct Rotation {
    /// This member's certificate.
    pub(crate) store: CertStore,
    /// The trusted CAs.
    pub(crate) trust: CaCertificate,
    /// The response to `Identify`.
    pub(crate) statement: watch::Sender<v1::MemberStatement>,
    keys: Arc<Keys>,
    identity: Identity,
    current: watch::Sender<Arc<KeySet>>,
    /// Locked while the keys or this member's certificate change.
    changing: tokio::sync::Mutex<()>,
    /// The generation that each connected node has confirmed.
    nodes: Mutex<BTreeMap<String, u64>>,
}

impl Rotation {
    /// Loads the latest saved keys, and issues this member's certificate.
    pub(crate) fn load(name: &str, keys: Arc<Keys>) -> Result<Self> {
        let set = KeySet::load(&keys)?;
        let identity = Identity::new(&keys.member.cluster_id, Role::Member, name)?;
        let (certificate, key) = issue(&set, &identity)?;
        let ca_pem = set.ca_pem();
        Ok(Self {
            store: CertStore::new(&certificate, &key, set.authority(Role::Member).certificate())?,
            trust: CaCertificate::from_pem(&ca_pem)?,
            statement: watch::Sender::new(v1::MemberStatement {
                name: name.to_owned(),
                ca_pem,
                ..Default::default()
            }),
            keys,
            identity,
            current: watch::Sender::new(Arc::new(set)),
            changing: tokio::sync::Mutex::default(),
            nodes: Mutex::default(),
        })
    }

    pub(crate) fn current(&self) -> Arc<KeySet> {
        Arc::clone(&self.current.borrow())
    }

    /// Returns the TLS configuration for calling another member.
    pub(crate) fn client_config(&self) -> Result<Arc<ClientConfig>, TlsError> {
        let trust = Trust::Ca(self.trust.clone());
        tls::client_config(Some(&self.store), trust, Role::Member, &[ALPN_H2])
    }

    /// Installs each generation that the core applies, until the core stops.
    pub(crate) async fn follow(&self, core: &Handle) -> Result<()> {
        let mut applied = core.key_ring();
        while applied.changed().await.is_ok() {
            let ring = applied.borrow_and_update().clone();
            self.install(ring, core).await.context("installing the rotated keys")?;
        }
        Ok(())
    }

    /// Saves and starts using a committed key ring, unless a later one is in use.
    pub(crate) async fn install(&self, ring: v1::KeyRing, core: &Handle) -> Result<()> {
        let _changing = self.changing.lock().await;
        if ring.generation <= self.current().ring.generation {
            return Ok(());
        }

        // Save the keys before using them, so that a restart finds the keys that the peers trust.
        let set = Arc::new(KeySet::open(ring, &self.keys)?);
        let dir = self.keys.dir().to_owned();
        let ring = set.ring.clone();
        tokio::task::spawn_blocking(move || keys::write_ring(&dir, Some(&ring))).await??;

        self.reissue(&set)?;
        self.trust.update(&CaCertificate::from_pem(&set.ca_pem())?);
        self.statement.send_modify(|statement| statement.ca_pem = set.ca_pem());
        self.current.send_replace(Arc::clone(&set));
        info!(generation = set.ring.generation, phase = ?set.ring.phase(), "keys changed");
        // This fails only if the member is stopping.
        let _ = core.set_ticket_keys(set.ring.generation, set.ticket_keys()).await;
        Ok(())
    }

    /// Renews this member's certificate, if half of its lifetime has passed.
    pub(crate) async fn renew_if_due(&self) -> Result<()> {
        let _changing = self.changing.lock().await;
        if self.store.wants_renewal(SystemTime::now()) {
            self.reissue(&self.current())?;
        }
        Ok(())
    }

    fn reissue(&self, set: &KeySet) -> Result<()> {
        let (certificate, key) = issue(set, &self.identity)?;
        Ok(self.store.replace(&certificate, &key, set.authority(Role::Member).certificate())?)
    }

    /// Records the generation in a node's heartbeat, or 0 at the end of its session.
    pub(crate) fn set_node_generation(&self, node: &str, generation: u64) {
        match generation {
            0 => self.nodes().remove(node),
            _ => self.nodes().insert(node.to_owned(), generation),
        };
    }

    pub(crate) fn node_generation(&self, node: &str) -> u64 {
        self.nodes().get(node).copied().unwrap_or(0)
    }

    fn nodes(&self) -> MutexGuard<'_, BTreeMap<String, u64>> {
        self.nodes.lock()
    }
}

/// Issues a new certificate and key for this member.
fn issue(set: &KeySet, identity: &Identity) -> Result<(String, String)> {
    let key = LeafKey::generate()?;
    let authority = set.authority(Role::Member);
    let certificate = authority.issue(&key.csr_pem()?, identity, SystemTime::now(), LEAF_LIFE)?;
    Ok((certificate, key.to_pem()))
}
