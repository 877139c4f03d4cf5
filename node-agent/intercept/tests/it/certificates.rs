//! The sandbox's CA, and the verification of both sides' names.

use std::os::unix::fs::PermissionsExt;

use tokio::io::duplex;
use towline_intercept::{
    Authority, AuthorityError, Destination, Event, Roots, ServeError, Transport, refuse,
};
use x509_parser::extensions::ParsedExtension;

use crate::support::*;

#[tokio::test]
async fn a_loaded_authority_issues_certificates_for_strict_clients() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("ca.pem");
    let created = Authority::create().unwrap();
    created.save(&path).unwrap();
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let authority = std::sync::Arc::new(Authority::load(&path).unwrap());
    let root = x509_parser::parse_x509_certificate(created.certificate()).unwrap().1;
    assert!(root.basic_constraints().unwrap().is_some_and(|c| c.critical && c.value.ca));
    assert!(root.key_usage().unwrap().unwrap().value.key_cert_sign());
    let root_id =
        root.extensions().iter().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
            _ => None,
        });

    for host in [HOST, "192.0.2.1", "2001:db8::1", &format!("{}.example", "a".repeat(63))] {
        let (guest, node) = duplex(1 << 16);
        let transport = Transport::Tls { authority: authority.clone(), roots: Roots::new([]) };
        tokio::spawn(refuse(
            node,
            Destination { host: host.into(), port: 443 },
            transport,
            denial(),
        ));
        let stream = handshake(guest, created.certificate(), host, H1).await.unwrap();
        let leaf = &stream.get_ref().1.peer_certificates().unwrap()[0];
        let leaf = x509_parser::parse_x509_certificate(leaf).unwrap().1;
        assert!(leaf.extended_key_usage().unwrap().unwrap().value.server_auth);
        let has = |test: &dyn Fn(&ParsedExtension<'_>) -> bool| {
            leaf.extensions().iter().any(|extension| test(extension.parsed_extension()))
        };
        assert!(has(&|e| matches!(e, ParsedExtension::SubjectKeyIdentifier(_))));
        assert!(has(&|e| matches!(e, ParsedExtension::AuthorityKeyIdentifier(id)
            if id.key_identifier.as_ref().map(|id| id.0) == root_id)));
    }

    std::fs::write(&path, &std::fs::read(&path).unwrap()[..300]).unwrap();
    assert!(matches!(Authority::load(&path), Err(AuthorityError::Damaged { .. })));
}

#[test]
fn the_guest_gets_the_ca_before_the_roots_of_the_node() {
    let own = Authority::create().unwrap();
    let other = Authority::create().unwrap();
    let roots = Roots::new([other.certificate().to_vec().into(), vec![1, 2, 3].into()]);
    assert_eq!(own.guest_trust(&roots), [own.certificate(), other.certificate()].concat());
}

#[tokio::test]
async fn the_server_name_must_be_the_dialled_name() {
    let world = World::new(H1);
    // A client sends no server name for an address.
    for (name, expected) in [("other.example", Some("other.example")), ("192.0.2.1", None)] {
        let (stream, served) = world.dial(HOST);
        assert!(handshake(stream, world.authority.certificate(), name, H1).await.is_err());
        let error = served.await.unwrap().unwrap_err();
        assert!(
            matches!(error, ServeError::ServerName { sent, .. } if sent.as_deref() == expected)
        );
    }
    assert_eq!(world.dials(), 0);
}

#[tokio::test]
async fn a_server_with_a_bad_certificate_gets_no_request() {
    let untrusted = World::new(H1);
    let misnamed = World::with_server(H1, Some("other.example"));
    *untrusted.roots.lock().unwrap() = Roots::new([]);
    for world in [untrusted, misnamed] {
        let (mut client, _) = world.client(H1).await;
        let answer = answer(client.get("/", &[("x-key", PLACEHOLDER)]).await).await;
        assert_eq!(answer.status, 502);
        assert_eq!(answer.headers["x-towline-error"], "bad_certificate");
        assert!(answer.body.contains("does not trust the server's certificate"));
        assert!(world.has_no_call().await);
        assert!(!world.saw(&Event::SecretUsed { name: "TOKEN".into() }));
    }
}
