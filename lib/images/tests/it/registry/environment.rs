//! Pulls that depend on the node's environment: proxies and trusted certificates. Each pull runs in
//! a child process, because the environment is process-wide.

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::*;

/// The variable that makes a test a child: it holds the reference, after `--insecure ` if wanted.
const PULL: &str = "TOWLINE_TEST_PULL";

/// In a child, does the pull, prints its result and returns true.
#[expect(clippy::print_stdout, reason = "the parent reads the result")]
async fn run_as_child() -> bool {
    let Ok(words) = std::env::var(PULL) else { return false };
    let insecure = words.starts_with("--");
    let reference = words.replace("--insecure ", "");
    let request = PullRequest { reference, credentials: None, insecure };
    let pulled = Node::new().puller.pull(request, &watch::Sender::new(None)).await;
    println!("result: {}", pulled.map_or_else(|error| chain(&error), |_| "pulled".into()));
    true
}

/// Runs `test` as a child with only these variables, and returns its result.
async fn pull(test: &str, words: &str, variables: &[(&str, &str)]) -> String {
    let mut child = tokio::process::Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", &format!("registry::environment::{test}"), "--nocapture"]);
    child.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env(PULL, words);
    let output = child.envs(variables.iter().copied()).output().await.unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    stdout.split_once("result: ").unwrap().1.lines().next().unwrap().to_owned()
}

#[tokio::test]
async fn self_signed_certificate() {
    needs_mksquashfs!();
    if run_as_child().await {
        return;
    }
    // The certificate's name and last year, whether it is installed, and whether the pull succeeds.
    for (name, year, is_installed, flags, succeeds) in [
        ("127.0.0.1", 4000, true, "", true),
        ("127.0.0.1", 4000, false, "", false),
        ("127.0.0.1", 2001, true, "", false),
        ("other.example", 4000, true, "", false),
        ("other.example", 2001, false, "--insecure ", true),
    ] {
        // `openssl req -x509` marks its certificates as CAs.
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let image = Image::new(&layout());
        let acceptor = acceptor(&certificate, &key);
        let fake = Fake::start_tls(acceptor, move |seen| image.answer(seen)).await;
        let config = tempfile::tempdir().unwrap();
        let registry = if is_installed { fake.address.as_str() } else { "127.0.0.1:1" };
        let dir = config.path().join("containers/certs.d").join(registry);
        std::fs::create_dir_all(&dir).unwrap();
        let file = dir.join("ca.crt");
        std::fs::write(&file, certificate.pem()).unwrap();
        let words = format!("{flags}{}/x", fake.address);
        let own = ("XDG_CONFIG_HOME", config.path().to_str().unwrap());
        let system = is_installed.then(|| ("SSL_CERT_FILE", file.to_str().unwrap()));
        for variable in [own].into_iter().chain(system) {
            let result = pull("self_signed_certificate", &words, &[variable]).await;
            let expected = if succeeds { "pulled" } else { "is not trusted" };
            assert!(result.contains(expected), "{name} {year} {variable:?}: {result}");
        }
    }
}

#[tokio::test]
async fn http_proxy() {
    needs_mksquashfs!();
    if run_as_child().await || !towline_test_support::is_offline() {
        return;
    }
    let image = Image::new(&layout());
    let direct = {
        let image = image.clone();
        Fake::start(move |seen| image.answer(seen)).await
    };
    let private = direct.address.replace("127.0.0.1", "localhost");
    // A proxy that forwards plain HTTP for alice:s3cret, and forbids tunnels.
    let proxy = Fake::start(move |seen| {
        let path = seen.path.strip_prefix("http://registry.example");
        match (seen.header("proxy-authorization"), path) {
            (Some("Basic YWxpY2U6czNjcmV0"), Some(path)) if path.contains("/moved/") => {
                Reply::new(307, "").with("location", format!("http://{private}/private"))
            }
            (Some("Basic YWxpY2U6czNjcmV0"), Some(path)) => {
                image.answer(&Received { path: path.into(), ..seen.clone() })
            }
            (Some("Basic YWxpY2U6czNjcmV0"), None) => Reply::new(403, ""),
            _ => Reply::new(407, ""),
        }
    })
    .await;
    let at = proxy.address.replace("127.0.0.1", "localhost");
    let good = format!("alice:s3cret@{at}");
    let wrong = format!("http://alice:s3cret2@{at}");
    for (url, words, expected) in [
        (good.as_str(), "--insecure registry.example/x", "pulled"),
        (good.as_str(), "registry.example/x", "refused CONNECT to registry.example:443 (HTTP 403)"),
        (good.as_str(), "--insecure registry.example/moved", "its address is loopback"),
        (at.as_str(), "registry.example/x", "requires credentials"),
        (wrong.as_str(), "--insecure registry.example/x", "rejected the credentials"),
        ("alice:s3cret@", "registry.example/x", "HTTPS_PROXY is not a proxy URL"),
        (wrong.as_str(), format!("{}/x", direct.address).as_str(), "pulled"),
    ] {
        let result = pull("http_proxy", words, &[("HTTPS_PROXY", url), ("http_proxy", url)]).await;
        assert!(result.contains(expected) && !result.contains("s3cret"), "{words}: {result}");
    }
    assert!(direct.seen("/private").is_empty());
    let exempt = [("HTTPS_PROXY", good.as_str()), ("NO_PROXY", ".example")];
    let result = pull("http_proxy", "registry.example/x", &exempt).await;
    assert!(result.contains("could not resolve"), "{result}");
}

#[tokio::test]
async fn socks_proxy() {
    needs_mksquashfs!();
    if run_as_child().await || !towline_test_support::is_offline() {
        return;
    }
    let image = Image::new(&layout());
    let fake = Fake::start(move |seen| image.answer(seen)).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("socks5h://{}", listener.local_addr().unwrap());
    let to = fake.address.clone();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(&to).await.unwrap();
            tokio::spawn(async move {
                // RFC 1928: no authentication, then a request for a name and a port.
                client.read_exact(&mut [0; 3]).await?;
                client.write_all(&[5, 0]).await?;
                client.read_exact(&mut [0; 5 + "registry.example".len() + 2]).await?;
                client.write_all(&[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]).await?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    let result = pull("socks_proxy", "--insecure registry.example/x", &[("ALL_PROXY", &url)]).await;
    assert_eq!(result, "pulled");
}
