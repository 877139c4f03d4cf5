//! Tests of expired certificates against a member that accepts connections but never responds.

use futures_util::FutureExt as _;
use tokio::net::TcpListener;
use towline_rpc::authority::CertificateAuthority;
use towline_rpc::identity::{Identity, LeafKey};

use super::cache::find_context;
use super::*;
use crate::transport::TransportError;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Returns a listener that never responds, and its endpoint.
async fn unresponsive_member() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    (listener, endpoint)
}

/// Writes a configuration with the given contexts: name, endpoint and certificate lifetime.
fn configure(dir: &Path, contexts: &[(&str, &str, Duration)]) -> PathBuf {
    let ca = CertificateAuthority::create("cluster_test", SystemTime::now()).unwrap();
    let identity = Identity::new("cluster_test", Role::User, "ada").unwrap();
    let mut config = Config::default();
    for &(name, endpoint, life) in contexts {
        let key = LeafKey::generate().unwrap();
        let csr = key.csr_pem().unwrap();
        let enrolled = Enrolled {
            identity: identity.clone(),
            certificate_pem: ca.issue(&csr, &identity, SystemTime::now(), life).unwrap(),
            key_pem: key.to_pem(),
            ca_pem: ca.certificate_pem().to_owned(),
            ca: ca.certificate().clone(),
            members: vec![endpoint.to_owned()],
        };
        let context = store_enrolled(&dir.join(name), endpoint, &enrolled).unwrap();
        config.context.insert(name.to_owned(), context);
    }
    let path = dir.join("config.toml");
    fs::write(&path, toml::to_string(&config).unwrap()).unwrap();
    path
}

#[tokio::test]
async fn an_unresponsive_cluster_does_not_block_other_contexts() {
    let (member, endpoint) = unresponsive_member().await;
    let dir = tempfile::tempdir().unwrap();
    let contexts = [("dead", endpoint.as_str(), Duration::ZERO), ("live", "127.0.0.1:1", DAY)];
    let config = configure(dir.path(), &contexts);
    let sessions = Sessions::default();
    let other = async {
        let connection = member.accept().await.unwrap();
        (sessions.get(&config, "live").await.unwrap(), connection)
    };
    tokio::select! {
        biased;
        ended = sessions.get(&config, "dead") => panic!("the live context was blocked: {ended:?}"),
        (live, _connection) = other => assert_eq!(live.name(), "live"),
    }
}

#[tokio::test]
async fn concurrent_requests_share_one_renewal() {
    let (member, endpoint) = unresponsive_member().await;
    let dir = tempfile::tempdir().unwrap();
    let config = configure(dir.path(), &[("dead", endpoint.as_str(), Duration::ZERO)]);
    let sessions = Sessions::default();
    let get = || sessions.get(&config, "dead");
    let hang_up = async { drop(member.accept().await.unwrap()) };
    let (first, second, ()) = tokio::join!(get(), get(), hang_up);
    assert_eq!(first.unwrap_err().to_string(), second.unwrap_err().to_string());
    assert!(member.accept().now_or_never().is_none(), "renewal was attempted twice");
}

#[tokio::test]
async fn an_unreachable_control_plane_is_a_retryable_renewal_error() {
    let (_member, endpoint) = unresponsive_member().await;
    let dir = tempfile::tempdir().unwrap();
    let config = configure(dir.path(), &[("dead", endpoint.as_str(), Duration::ZERO)]);
    let (name, context) = find_context(&config, "dead").unwrap();
    let error = renew_expired(&name, &context, Duration::ZERO).await.unwrap_err();
    let failure = TransportError::from(error);
    let expected = format!("cannot be reached to renew it: `{endpoint}` timed out");
    assert!(failure.message.ends_with(&expected), "{failure}");
    assert!(failure.retry && failure.hint.contains("`tow status`"), "{failure:?}");
}
