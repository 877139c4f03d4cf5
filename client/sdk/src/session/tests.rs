//! Contexts whose certificate is over, and a member that takes connections and never answers.

use futures_util::FutureExt as _;
use tokio::net::TcpListener;
use towline_rpc::authority::CertificateAuthority;
use towline_rpc::identity::{Identity, LeafKey};

use super::*;
use crate::transport::TransportError;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// A member that says nothing, and where it is.
async fn silent() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    (listener, endpoint)
}

/// Writes a configuration with these contexts: name, endpoint, and how long the certificate lives.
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
async fn a_cluster_that_does_not_answer_holds_up_no_other() {
    let (member, endpoint) = silent().await;
    let dir = tempfile::tempdir().unwrap();
    let contexts = [("dead", endpoint.as_str(), Duration::ZERO), ("live", "127.0.0.1:1", DAY)];
    let config = configure(dir.path(), &contexts);
    let sessions = Sessions::default();
    let other = async {
        let asked = member.accept().await.unwrap();
        (sessions.get(&config, "live").await.unwrap(), asked)
    };
    tokio::select! {
        biased;
        ended = sessions.get(&config, "dead") => panic!("the other one waited for it: {ended:?}"),
        (live, _asked) = other => assert_eq!(live.name(), "live"),
    }
}

#[tokio::test]
async fn all_who_want_a_context_wait_for_one_renewal() {
    let (member, endpoint) = silent().await;
    let dir = tempfile::tempdir().unwrap();
    let config = configure(dir.path(), &[("dead", endpoint.as_str(), Duration::ZERO)]);
    let sessions = Sessions::default();
    let get = || sessions.get(&config, "dead");
    let hang_up = async { drop(member.accept().await.unwrap()) };
    let (first, second, ()) = tokio::join!(get(), get(), hang_up);
    assert_eq!(first.unwrap_err().to_string(), second.unwrap_err().to_string());
    assert!(member.accept().now_or_never().is_none(), "it was asked twice");
}

#[tokio::test]
async fn who_reaches_no_member_is_not_told_to_join_again() {
    let (_member, endpoint) = silent().await;
    let dir = tempfile::tempdir().unwrap();
    let config = configure(dir.path(), &[("dead", endpoint.as_str(), Duration::ZERO)]);
    let (name, context) = find(&config, "dead").unwrap();
    let error = come_back(&name, &context, Duration::ZERO).await.unwrap_err();
    let failure = TransportError::from(error);
    let silence = format!("cannot be reached to renew it: `{endpoint}` does not answer");
    assert!(failure.message.ends_with(&silence), "{failure}");
    assert!(failure.retry && failure.hint.contains("`tow status`"), "{failure:?}");
}
