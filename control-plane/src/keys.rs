//! This member's identity and keys: the cluster's CA, the ticket signing key, and the key from
//! which join tokens are derived.
//!
//! They are files in the data directory (mode 0600), never part of the log or a snapshot. They are
//! generated at the first start, and never when a log already exists. After a rotation, the key
//! ring supersedes the CA and the ticket key.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use prost::Message as _;
use ring::aead::{CHACHA20_POLY1305, LessSafeKey, UnboundKey};
use ring::hmac;
use serde::{Deserialize, Serialize};
use towline_control_core::ShareKey;
use towline_proto::ids::{ClusterId, TokenId};
use towline_proto::limits::LEAF_LIFE;
use towline_proto::v1::{KeyRing, MemberKeys, MemberRecord, MemberRole};
use towline_rpc::authority::{CertificateAuthority, write_private};
use towline_rpc::enroll::JoinToken;
use towline_rpc::identity::{Identity, LeafKey, Role, hex};
use towline_rpc::ticket::TicketSigner;
use towline_rpc::tls::CertStore;
use towline_system::time::unix_time;

use crate::sealing::Sealer;

pub(crate) const MEMBER_FILE: &str = "member.toml";
const TICKET_KEY_FILE: &str = "ticket.key";
const TOKEN_KEY_FILE: &str = "token.key";
const RING_FILE: &str = "ring.key";

/// The contents of `member.toml`: the member and cluster that a data directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberFile {
    /// The cluster id, in its printed form.
    pub cluster_id: String,
    /// The Raft id.
    pub member: u64,
    /// The group's initial voters.
    pub voters: Vec<u64>,
    /// The other members' addresses when this one joined. The log supersedes them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<PeerEntry>,
    /// The time of the backup, in Unix milliseconds, if this directory is one. A member cannot
    /// start from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_ms: Option<u64>,
}

/// Another member's id, name and address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PeerEntry {
    /// The Raft id.
    pub id: u64,
    /// The name in its certificate.
    pub name: String,
    /// `host:port`.
    pub address: String,
}

impl From<MemberRecord> for PeerEntry {
    fn from(MemberRecord { id, name, address, .. }: MemberRecord) -> Self {
        Self { id, name, address }
    }
}

impl From<PeerEntry> for MemberRecord {
    fn from(PeerEntry { id, name, address }: PeerEntry) -> Self {
        Self { id, name, address, wanted: MemberRole::Unspecified.into(), understands: 0 }
    }
}

/// This member's identity and secret keys.
#[derive(Debug)]
pub struct Keys {
    /// This member's identity.
    pub member: MemberFile,
    /// The CA that the cluster was founded with.
    pub authority: CertificateAuthority,
    /// The ticket key that the cluster was founded with.
    pub tickets: TicketSigner,
    token_key: hmac::Key,
    dir: PathBuf,
}

impl Keys {
    /// Loads the keys from a data directory, or creates a new cluster if it has none.
    pub fn load_or_create(dir: &Path) -> Result<Self> {
        let path = dir.join(MEMBER_FILE);
        if !is_member(dir) {
            create(dir).context("creating a new cluster")?;
        }

        let text = std::fs::read_to_string(&path).with_context(|| describe("reading", &path))?;
        let member: MemberFile = toml::from_str(&text).with_context(|| describe("in", &path))?;
        ensure!(
            member.backup_ms.is_none() || dir.join(TOKEN_KEY_FILE).exists(),
            "`{}` is a backup without keys: copy `ca`, `{TICKET_KEY_FILE}` and `{TOKEN_KEY_FILE}` \
             into it from a full backup of this cluster",
            dir.display()
        );

        let authority = CertificateAuthority::load(&dir.join("ca")).context("reading the CA")?;
        ensure!(
            authority.certificate().cluster() == member.cluster_id,
            "the CA in `{}` is of {}, and this member of {}: the directory was mixed up",
            dir.join("ca").display(),
            authority.certificate().cluster(),
            member.cluster_id
        );

        let tickets = TicketSigner::from_pkcs8(&read_hex(&dir.join(TICKET_KEY_FILE))?)
            .context("reading the ticket key")?;
        let token_key = hmac::Key::new(hmac::HMAC_SHA256, &read_hex(&dir.join(TOKEN_KEY_FILE))?);
        Ok(Self { member, authority, tickets, token_key, dir: dir.to_owned() })
    }

    /// Issues a new certificate and key for this member.
    pub fn issue_own(&self, name: &str) -> Result<(String, String)> {
        let key = LeafKey::generate()?;
        let identity = Identity::new(&self.member.cluster_id, Role::Member, name)?;
        let life = LEAF_LIFE;
        let certificate =
            self.authority.issue(&key.csr_pem()?, &identity, SystemTime::now(), life)?;
        Ok((certificate, key.to_pem()))
    }

    /// Returns a certificate store with a new certificate for this member.
    pub fn own_store(&self, name: &str) -> Result<CertStore> {
        let (certificate, key) = self.issue_own(name)?;
        Ok(CertStore::new(&certificate, &key, self.authority.certificate())?)
    }

    /// Derives the join token for an id. A retried request therefore gets the same secret, although
    /// only its digest is stored.
    pub fn join_token(&self, id: TokenId) -> Result<JoinToken> {
        let secret = hex(hmac::sign(&self.token_key, id.as_bytes()).as_ref());
        let text = format!("tow1.{id}.{secret}.{}", self.authority.pin());
        text.parse().map_err(|error| anyhow::anyhow!("generated an invalid join token: {error}"))
    }

    /// Exports the keys for a joining member. No other caller must receive them.
    pub fn for_member(&self) -> Result<MemberKeys> {
        Ok(MemberKeys {
            ca_pem: self.authority.certificate_pem().to_owned(),
            ca_key_pem: self.authority.key_pem(),
            ticket_pkcs8: read_hex(&self.dir.join(TICKET_KEY_FILE))?,
            token_key: read_hex(&self.dir.join(TOKEN_KEY_FILE))?,
            key_ring: self.read_ring()?,
        })
    }

    fn read_ring(&self) -> Result<Option<KeyRing>> {
        let path = self.dir.join(RING_FILE);
        if !path.exists() {
            return Ok(None);
        }
        let ring = KeyRing::decode(read_hex(&path)?.as_slice());
        ring.map(Some).with_context(|| describe("in", &path))
    }

    /// Returns the key that encrypts key rings. Its label is longer than a token id, so no token's
    /// secret equals it.
    pub(crate) fn ring_key(&self) -> Result<LessSafeKey> {
        let key = hmac::sign(&self.token_key, b"towline key ring encryption");
        Ok(LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key.as_ref())?))
    }

    /// Returns the sealer of secrets. Its keys derive from the token key, which all members share and
    /// no rotation changes.
    pub(crate) fn sealer(&self) -> Result<Sealer> {
        let cipher_key = hmac::sign(&self.token_key, b"towline secret encryption");
        let nonce_key = hmac::sign(&self.token_key, b"towline secret nonces");
        Ok(Sealer::new(cipher_key.as_ref(), nonce_key.as_ref())?)
    }

    /// Returns the signer of the audit log's checkpoints. Its key derives from the token key, so
    /// exports stay verifiable after a rotation.
    pub(crate) fn audit_signer(&self) -> Result<towline_audit::Signer> {
        let seed = hmac::sign(&self.token_key, b"towline audit checkpoints");
        Ok(towline_audit::Signer::from_seed(seed.as_ref())?)
    }

    /// Returns the key of the checkpoints of one sandbox or named disk. It derives from the token
    /// key, so it is never stored and survives a rotation.
    pub(crate) fn lineage_key(&self, lineage: &[u8]) -> Vec<u8> {
        let message = [b"towline checkpoint lineage ", lineage].concat();
        hmac::sign(&self.token_key, &message).as_ref().to_vec()
    }

    /// Returns the key of the tokens of shares. It derives from the token key, so they are valid at
    /// every member and survive a rotation.
    pub(crate) fn share_key(&self) -> ShareKey {
        ShareKey::new(hmac::sign(&self.token_key, b"towline tokens of shares").as_ref())
    }

    /// Returns the directory that holds the keys.
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

/// Returns the digest under which a token's secret is stored.
pub fn secret_digest(secret: &str) -> Vec<u8> {
    ring::digest::digest(&ring::digest::SHA256, secret.as_bytes()).as_ref().to_vec()
}

/// Returns cryptographically secure random bytes.
pub fn random<const N: usize>() -> Result<[u8; N]> {
    towline_system::random().context("the system's random number generator failed")
}

/// Returns the system time in Unix milliseconds.
pub fn unix_ms() -> u64 {
    let since = unix_time();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Returns whether a directory already holds a member.
pub fn is_member(dir: &Path) -> bool {
    dir.join(MEMBER_FILE).exists()
}

/// Writes a member's keys and identity. The member file is written last, so its presence implies
/// the others.
pub fn write(
    dir: &Path,
    authority: &CertificateAuthority,
    ticket_pkcs8: &[u8],
    token_key: &[u8],
    member: &MemberFile,
) -> Result<()> {
    authority.save(&dir.join("ca"))?;
    write_private(&dir.join(TICKET_KEY_FILE), &hex(ticket_pkcs8))?;
    write_private(&dir.join(TOKEN_KEY_FILE), &hex(token_key))?;
    write_private(&dir.join(MEMBER_FILE), &toml::to_string(member)?)?;
    Ok(())
}

/// Saves the key ring, or removes one that an interrupted join left behind.
pub(crate) fn write_ring(dir: &Path, ring: Option<&KeyRing>) -> Result<()> {
    let path = dir.join(RING_FILE);
    match ring {
        Some(ring) => write_private(&path, &hex(&ring.encode_to_vec()))?,
        None if path.exists() => std::fs::remove_file(&path)?,
        None => {}
    }
    Ok(())
}

/// Creates a new cluster's keys, replacing those of an interrupted first start.
fn create(dir: &Path) -> Result<()> {
    ensure!(
        !dir.join("log").exists(),
        "`{}` has a log but no {MEMBER_FILE}: the directory is incomplete; restore it from a \
         backup, or empty it to start over",
        dir.display()
    );

    // Keys without a member file were never used, or are those of a cluster that was being joined.
    let cluster_id = ClusterId::from_parts(unix_ms(), random()?).to_string();
    let authority = CertificateAuthority::create(&cluster_id, SystemTime::now())?;
    write_ring(dir, None)?;
    let voters = vec![1];
    let peers = Vec::new();
    let member = MemberFile { cluster_id, member: 1, voters, peers, backup_ms: None };
    write(dir, &authority, TicketSigner::generate()?.pkcs8(), &random::<32>()?, &member)
}

fn read_hex(path: &Path) -> Result<Vec<u8>> {
    let text = std::fs::read_to_string(path).with_context(|| describe("reading", path))?;
    let text = text.trim();
    let digits = text.len().is_multiple_of(2) && text.is_ascii();
    ensure!(digits, "`{}` is damaged: restore it from a backup", path.display());
    (0..text.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&text[at..at + 2], 16).with_context(|| describe("in", path)))
        .collect()
}

fn describe(what: &str, path: &Path) -> String {
    format!("{what} `{}`", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A change of the derivation would make every stored checkpoint unreadable.
    #[test]
    fn a_golden_lineage_keeps_its_key() {
        let dir = tempfile::tempdir().unwrap();
        Keys::load_or_create(dir.path()).unwrap();
        let token_key = include_str!("../tests/golden/token.hex");
        std::fs::write(dir.path().join(TOKEN_KEY_FILE), token_key).unwrap();
        let key = Keys::load_or_create(dir.path()).unwrap().lineage_key(&[7; 16]);
        assert_eq!(hex(&key), "0178ec844ec18e7a2503839496334c65d1be950bad909140a24ccfd786df5de4");
    }

    /// A change of the derivation would end every share at an upgrade.
    #[test]
    fn a_golden_share_keeps_its_tokens() {
        let dir = tempfile::tempdir().unwrap();
        Keys::load_or_create(dir.path()).unwrap();
        let token_key = include_str!("../tests/golden/token.hex");
        std::fs::write(dir.path().join(TOKEN_KEY_FILE), token_key).unwrap();
        let key = Keys::load_or_create(dir.path()).unwrap().share_key();
        let sandbox = towline_proto::ids::SandboxId::from_bytes([7; 16]);
        let share = towline_proto::v1::Share { id: vec![8; 16], ..Default::default() };
        let tokens = [key.port_token(sandbox, &share), key.access_token(sandbox, &share)];
        assert_eq!(
            tokens,
            [
                "daa58fbb71ff925043db12c09317c4cadbc6d73caff1b69ced9af504116e95ae",
                "bd8e7a7f8ebef9b24e01cf0eb70518826f868e35f3ebc1150085be207f807e91"
            ]
        );
    }
}
