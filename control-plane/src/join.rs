//! Joining an existing cluster: exchanges the join token for a certificate, then obtains a Raft id
//! and the shared keys. This happens once, and the next start resumes an interrupted join.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use towline_proto::v1;
use towline_rpc::authority::{CaCertificate, CertificateAuthority, write_private};
use towline_rpc::enroll::{self, JoinToken};
use towline_rpc::identity::Role;
use towline_rpc::leader::call_leader;
use towline_rpc::members::Members;
use towline_rpc::retry::RetryPolicy;
use towline_rpc::tls::{ALPN_H2, CertStore, Trust, client_config};
use towline_rpc::{config_file, grpc};
use tracing::info;

use crate::config::Config;
use crate::keys::{self, MemberFile, PeerEntry, random};
use crate::peers::LocalMember;

/// Retry policy for joining. The deadline allows for an election and a slow leader.
const JOIN_RETRY: RetryPolicy = RetryPolicy {
    first: Duration::from_millis(200),
    longest: Duration::from_secs(3),
    deadline: Duration::from_secs(120),
};

/// The subdirectory that holds the certificate of an unfinished join.
pub(crate) const JOINING_DIR: &str = "joining";

/// The credentials of a joining member that has no Raft id yet.
struct Candidate {
    dir: PathBuf,
    store: CertStore,
    ca: CaCertificate,
}

/// Joins the configured cluster, unless the data directory already holds a member.
pub(crate) async fn join(config: &Config, address: &str) -> Result<()> {
    if config.join.is_empty() || keys::is_member(&config.data_dir) {
        return Ok(());
    }

    info!(members = ?config.join, "joining the control plane");
    let dir = config.data_dir.join(JOINING_DIR);
    let candidate = match Candidate::load(&dir) {
        Some(candidate) => candidate,
        None => {
            Candidate::enroll(config, &dir).await.context("getting this member's certificate")?
        }
    };

    let request = candidate.request(config, address)?;
    let joined = send_join(&config.join, &candidate.store, &candidate.ca, request).await?;
    save(config, joined)
}

/// Makes one attempt to join through `members` with the member secret, in place of a member of the
/// same name that does not respond. An interrupted attempt leaves such a member behind.
pub(crate) async fn join_with_secret(
    config: &Config,
    address: &str,
    members: &[String],
    secret: &JoinToken,
) -> Result<()> {
    let (leader, enrolled) = enroll::enroll_at_leader(members, secret, &config.member_name).await?;
    let request = v1::JoinRequest {
        address: address.to_owned(),
        stays_learner: config.stays_learner,
        member: 0,
        idempotency_key: random::<16>()?.to_vec(),
        replaces: true,
    };
    let endpoints = [[leader].as_slice(), members].concat();
    save(config, send_join(&endpoints, &enrolled.store()?, &enrolled.ca, request).await?)
}

/// Writes the keys and the identity that the leader returned.
fn save(config: &Config, joined: v1::JoinResponse) -> Result<()> {
    let shared = joined.keys.context("the leader returned no keys")?;
    let authority = CertificateAuthority::shared(&shared.ca_pem, &shared.ca_key_pem)?;
    let member = MemberFile {
        cluster_id: authority.certificate().cluster().to_owned(),
        member: joined.member,
        voters: joined.birth_voters,
        peers: joined.members.into_iter().map(PeerEntry::from).collect(),
        backup_ms: None,
    };

    keys::write_ring(&config.data_dir, shared.key_ring.as_ref())?;
    keys::write(&config.data_dir, &authority, &shared.ticket_pkcs8, &shared.token_key, &member)?;
    let _ = std::fs::remove_dir_all(config.data_dir.join(JOINING_DIR));
    info!(id = member.member, cluster = member.cluster_id, "joined the control plane");
    Ok(())
}

/// Announces this member's current address to the leader.
pub(crate) async fn announce(own: &LocalMember, others: &[String]) -> Result<()> {
    let request =
        v1::JoinRequest { address: own.address.clone(), member: own.id, ..Default::default() };
    // Try this member first: if it is the leader, no other member knows its new address.
    let mut endpoints = vec![own.address.clone()];
    endpoints.extend_from_slice(others);
    send_join(&endpoints, &own.store, &own.ca, request).await.map(drop)
}

/// Sends a join request to the leader, trying each endpoint and following redirects.
async fn send_join(
    endpoints: &[String],
    store: &CertStore,
    ca: &CaCertificate,
    request: v1::JoinRequest,
) -> Result<v1::JoinResponse> {
    let tls = client_config(Some(store), Trust::Ca(ca.clone()), Role::Member, &[ALPN_H2])?;
    let (first, others) = endpoints.split_first().context("no member to join is configured")?;
    let mut members = Members::new(first, others.iter().cloned());
    let joined = call_leader(&mut members, &tls, JOIN_RETRY, |channel| {
        let request = request.clone();
        async move { grpc::replication(channel).join(request).await }
    })
    .await;
    joined.with_context(|| format!("sending the join request (last tried `{}`)", members.current()))
}

impl Candidate {
    fn load(dir: &Path) -> Option<Self> {
        let ca_pem = std::fs::read_to_string(dir.join("ca.pem")).ok()?;
        let ca = CaCertificate::from_pem(&ca_pem).ok()?;
        let certificate_pem = std::fs::read_to_string(dir.join("member.pem")).ok()?;
        let key_pem = std::fs::read_to_string(dir.join("member.key")).ok()?;
        let store = CertStore::new(&certificate_pem, &key_pem, &ca).ok()?;

        if store.info().not_after <= std::time::SystemTime::now() {
            return None;
        }
        Some(Self { dir: dir.to_owned(), store, ca })
    }

    /// Returns the join request. It is saved, so that a retry after a restart adds the same member.
    /// A changed address is announced later.
    fn request(&self, config: &Config, address: &str) -> Result<v1::JoinRequest> {
        let path = self.dir.join("request");
        if !path.exists() {
            let key = towline_rpc::identity::hex(&random::<16>()?);
            write_private(&path, &format!("{key} {address}"))?;
        }
        let text = std::fs::read_to_string(&path).context("reading the saved join request")?;
        let (key, address) = text.split_once(' ').context("the saved join request is damaged")?;
        Ok(v1::JoinRequest {
            address: address.to_owned(),
            stays_learner: config.stays_learner,
            member: 0,
            idempotency_key: key.as_bytes().to_vec(),
            replaces: false,
        })
    }

    async fn enroll(config: &Config, dir: &Path) -> Result<Self> {
        let path = config.token_file.as_ref().context(
            "token_file is not set: set it to a file with a token from `tow member add`",
        )?;
        let token = config_file::read(path, config_file::TOKEN_BYTES_MAX)
            .with_context(|| format!("reading the join token `{}`", path.display()))?;
        let token: JoinToken = token.parse()?;

        let (_, enrolled) =
            enroll::enroll_at_leader(&config.join, &token, &config.member_name).await?;
        let role = enrolled.identity.role();
        if role != Role::Member {
            bail!("the token is for a {role}, not for a member: create one with `tow member add`");
        }

        // Save the credentials, so that the next start can resume the join without the token.
        std::fs::create_dir_all(dir)?;
        write_private(&dir.join("ca.pem"), &enrolled.ca_pem)?;
        write_private(&dir.join("member.key"), &enrolled.key_pem)?;
        write_private(&dir.join("member.pem"), &enrolled.certificate_pem)?;
        let store = enrolled.store()?;
        Ok(Self { dir: dir.to_owned(), store, ca: enrolled.ca })
    }
}
