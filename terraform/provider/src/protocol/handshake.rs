//! The start of a go-plugin server: its environment, its socket and its handshake line.
//!
//! Terraform offers a client certificate with a P-521 key, which ring cannot verify. The client is
//! therefore authenticated by file permissions: only the same user can enter the socket's directory.

use std::fs::Permissions;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio_rustls::TlsAcceptor;

/// The value by which a plugin recognises that Terraform started it. It is not a secret.
const MAGIC_COOKIE: &str = "d602bf8f470bc67ca7faa0386276bbdd4330efaf76d1a219cb4d6991ca9872b2";
const PROTOCOL_VERSION: &str = "6";
const SOCKET_NAME: &str = "plugin.sock";
/// The longest directory whose subdirectory's socket still fits into a Unix socket address.
const BASE_BYTES_MAX: usize = 72;

/// Fails unless a version of Terraform that speaks this protocol started the process.
pub(super) fn check_environment() -> anyhow::Result<()> {
    ensure!(
        std::env::var("TF_PLUGIN_MAGIC_COOKIE").is_ok_and(|cookie| cookie == MAGIC_COOKIE),
        "this program is a plugin that OpenTofu or Terraform starts: add the source \
         `towline.local/towline/towline` to `required_providers`, and run `tofu init`"
    );
    let offered = std::env::var("PLUGIN_PROTOCOL_VERSIONS").unwrap_or(PROTOCOL_VERSION.into());
    ensure!(
        offered.split(',').any(|version| version == PROTOCOL_VERSION),
        "plugin protocol {PROTOCOL_VERSION} is required: use OpenTofu or Terraform 1.11 or newer"
    );
    Ok(())
}

/// The plugin's socket. Dropping it removes its directory.
pub(super) struct Listener {
    pub(super) socket: UnixListener,
    /// Absent if Terraform runs with `TF_DISABLE_PLUGIN_TLS`.
    pub(super) tls: Option<TlsAcceptor>,
    certificate: Vec<u8>,
    directory: TempDir,
}

impl Listener {
    /// Listens in a new private directory.
    pub(super) fn bind() -> anyhow::Result<Self> {
        let base = std::env::var_os("PLUGIN_UNIX_SOCKET_DIR").filter(|path| !path.is_empty());
        let base = base.map_or_else(std::env::temp_dir, PathBuf::from);
        let base = if is_usable(&base) { base } else { "/tmp".into() };

        let directory = tempfile::Builder::new()
            .prefix("towline-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(&base)
            .context("could not create a directory for the socket; check TMPDIR")?;
        let socket = UnixListener::bind(directory.path().join(SOCKET_NAME))
            .with_context(|| format!("could not listen in `{}`", base.display()))?;

        let (tls, certificate) = match std::env::var_os("PLUGIN_CLIENT_CERT") {
            Some(_) => self_signed().map(|(tls, certificate)| (Some(tls), certificate))?,
            None => (None, Vec::new()),
        };
        Ok(Self { socket, tls, certificate, directory })
    }

    /// Tells Terraform where to connect and which certificate to trust.
    pub(super) fn announce(&self) -> io::Result<()> {
        let path = self.directory.path().join(SOCKET_NAME);
        let certificate = STANDARD_NO_PAD.encode(&self.certificate);
        let mut stdout = io::stdout();
        writeln!(stdout, "1|{PROTOCOL_VERSION}|unix|{}|grpc|{certificate}", path.display())?;
        stdout.flush()
    }
}

/// Returns whether a socket below `base` has a valid address that the handshake line can carry.
fn is_usable(base: &Path) -> bool {
    base.is_absolute()
        && base.to_str().is_some_and(|it| it.len() <= BASE_BYTES_MAX && !it.contains(['|', '\n']))
}

/// Returns a TLS acceptor with a new key, and its certificate in DER.
fn self_signed() -> anyhow::Result<(TlsAcceptor, Vec<u8>)> {
    let issued = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    let key = PrivatePkcs8KeyDer::from(issued.signing_key.serialize_der());
    #[expect(deprecated, reason = "ring is the only provider; deny.toml says why")]
    let crypto = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = ServerConfig::builder_with_provider(crypto)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(vec![issued.cert.der().clone()], key.into())?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok((TlsAcceptor::from(Arc::new(config)), issued.cert.der().to_vec()))
}
