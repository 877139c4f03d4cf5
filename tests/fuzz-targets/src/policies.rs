//! Fuzz targets for policies, and for the first bytes of a sandbox's connections.

use towline_filesync::restrictions::Restrictions;
use towline_intercept::{MAX_OPENING, Opening, classify};
use towline_policy::{Document, Host, Pattern, Request, Rules, suggest};
use towline_proto::v1;

/// Fuzzes a policy document. An error is short, and a valid document has usable file rules.
pub fn policy_documents(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    match Document::parse(&text) {
        Ok(Document { files, .. }) => {
            assert!(Restrictions::new(&files.hide, &files.read_only).is_ok());
        }
        Err(error) => {
            assert!(error.line <= text.lines().count() + 1 && error.to_string().len() < 1024);
        }
    }
    if let Ok(pattern) = Pattern::parse(&text) {
        assert_eq!(Pattern::parse(&pattern.to_string()), Ok(pattern));
    }
}

/// Fuzzes a decision. The input is a line `METHOD HOST PORT PATH`, then a policy, then `---` and a
/// ceiling.
pub fn policy_decisions(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let Some((line, documents)) = text.split_once('\n') else { return };
    let [method, target, port, path] = line.splitn(4, ' ').collect::<Vec<_>>()[..] else { return };
    let (Ok(host), Ok(port)) = (Host::parse(target), port.parse::<u16>()) else { return };
    assert_eq!(Host::parse(&host.to_string()).as_ref(), Ok(&host));

    let reached = v1::EgressDecision {
        target: target.into(),
        port: port.into(),
        method: method.into(),
        path: path.into(),
        allowed: true,
        ..Default::default()
    };
    assert!(Document::parse(&suggest([&reached])).is_ok_and(|draft| draft.rule_count() <= 1));

    let (policy, ceiling) = documents.split_once("---").unwrap_or((documents, ""));
    let (Ok(wide), Ok(narrow)) =
        (Rules::new(&access(policy, "")), Rules::new(&access(policy, ceiling)))
    else {
        return;
    };

    let host = &host;
    let requests = [
        Request::Lookup { host },
        Request::Connect { host, port, udp: false },
        Request::Http { host, port, method, path },
    ];
    let wide = requests.map(|request| wide.decide(request, 0).verdict);
    let narrow = requests.map(|request| narrow.decide(request, 0).verdict);
    assert!(wide.iter().zip(&narrow).all(|(wide, narrow)| wide <= narrow), "a ceiling narrows");
    assert!(narrow.is_sorted(), "a request needs its connection, and a connection its lookup");
}

/// Returns the access of a sandbox with this policy, under a ceiling of the cluster.
fn access(policy: &str, ceiling: &str) -> v1::SandboxAccess {
    v1::SandboxAccess {
        policy: "fuzzed".into(),
        document: policy.into(),
        cluster_ceiling: ceiling.into(),
        ..Default::default()
    }
}

/// Fuzzes the classifier of ClientHellos and request lines. It decides within its limit, and later
/// bytes cannot change a server name.
pub fn connection_openings(bytes: &[u8]) {
    let whole = classify(bytes);
    assert!(whole != Opening::NeedMore || bytes.len() < MAX_OPENING);
    for end in (0..bytes.len()).step_by((bytes.len() / 16).max(1)) {
        let early = classify(&bytes[..end]);
        if matches!(early, Opening::Tls { .. }) || matches!(whole, Opening::Tls { .. }) {
            assert!(early == Opening::NeedMore || early == whole, "{early:?}, then {whole:?}");
        }
    }
}
