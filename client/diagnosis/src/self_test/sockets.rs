//! The checks of sockets and the network. No packet leaves this machine.

use std::io::Read as _;
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, SystemTime};

use tokio::io::{AsyncReadExt, AsyncWriteExt as _};
use tokio::runtime::Handle;
use towline_link::endpoint::{LinkClient, LinkServer};
use towline_link::stream::Priority;
use towline_rpc::authority::CertificateAuthority;
use towline_rpc::identity::{Identity, LeafKey, Role};
use towline_rpc::tls::CertStore;
use towline_system::routes::RouteMonitor;
use towline_system::socket;
use towline_workspace::error::Context as _;

use super::ProbeResult;

/// The number of bytes to send over QUIC.
const TRANSFER: usize = 1 << 20;

/// Checks that the daemon can tell a command that has exited from one whose input has ended.
pub(super) fn hang_up(_: &Path) -> ProbeResult<String> {
    let (mut ours, theirs) = UnixStream::pair()?;
    theirs.shutdown(Shutdown::Write)?;
    ensure!(ours.read(&mut [0])? == 0, "a shutdown is not the end of the input");
    ensure!(!socket::is_disconnected(&ours), "a shutdown counts as a hang-up");
    drop(theirs);
    ensure!(socket::is_disconnected(&ours), "a closed socket is not noticed");
    Ok("a closed socket differs from the end of input".into())
}

/// Connects to a socket with the longest path, and reads the peer's credentials.
pub(super) fn daemon_socket(scratch: &Path) -> ProbeResult<String> {
    let longest = socket::path_max();
    let is_short = scratch.as_os_str().len() < longest - 16;
    let folder = tempfile::tempdir_in(if is_short { scratch } else { Path::new("/tmp") })?;
    let path = folder.path().join("s".repeat(longest - folder.path().as_os_str().len() - 1));

    let peer = Handle::current().block_on(async {
        let listener = tokio::net::UnixListener::bind(&path).context("listening")?;
        let client = tokio::net::UnixStream::connect(&path).await.context("connecting")?;
        // A client asks before the daemon has accepted it.
        let server = client.peer_cred().context("reading the server's credentials")?;
        ProbeResult::Ok([server.uid(), listener.accept().await?.0.peer_cred()?.uid()])
    })?;

    let uid = rustix::process::geteuid().as_raw();
    ensure!(peer == [uid; 2], "the peers have the uids {peer:?} instead of {uid}");
    Ok(format!("a path of {longest} bytes and peer credentials work"))
}

/// Sets the option of a link over TCP.
pub(super) fn tcp(_: &Path) -> ProbeResult<String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let stream = TcpStream::connect(listener.local_addr()?)?;
    socket::limit_unsent(&stream, 128 << 10).context("setting TCP_NOTSENT_LOWAT")?;
    Ok("the send queue can be limited".into())
}

/// Sends data over a link on loopback, with the certificates of a cluster that exists only here.
pub(super) fn quic(_: &Path) -> ProbeResult<String> {
    let authority = CertificateAuthority::create("test", SystemTime::now())?;
    let node = issue(&authority, Role::Node)?;
    let user = issue(&authority, Role::User)?;

    Handle::current().block_on(Box::pin(async {
        let address = (Ipv4Addr::LOCALHOST, 0).into();
        let server = LinkServer::bind(address, &node, authority.certificate())?;
        let client = LinkClient::new(&user, authority.certificate())?;
        let address = server.local_addr()?;

        let receive = async {
            let link = server.accept().await.context("the server closed")?.finish().await?;
            let (mut stream, ..) = link.accept().await?.into_io();
            let mut bytes = Vec::new();
            AsyncReadExt::read_to_end(&mut stream, &mut bytes).await?;
            ProbeResult::Ok(bytes)
        };
        let send = async {
            let link = client.connect(&address.to_string(), None).await?;
            let (.., mut stream) = link.open(Priority::Bulk).await?.into_io();
            stream.write_all(&vec![7; TRANSFER]).await?;
            stream.shutdown().await?;
            ProbeResult::Ok(link)
        };
        let (bytes, link) = tokio::try_join!(receive, send)?;

        ensure!(bytes == vec![7; TRANSFER], "{} of {TRANSFER} bytes arrived", bytes.len());
        let is_direct = link.peer().address.is_some_and(|peer| peer.port() == address.port());
        ensure!(is_direct, "UDP does not work, so the link fell back to TCP");
        Ok("1 MiB crossed a link over UDP on loopback".into())
    }))
}

fn issue(authority: &CertificateAuthority, role: Role) -> ProbeResult<CertStore> {
    let key = LeafKey::generate()?;
    let identity = Identity::new(authority.certificate().cluster(), role, "test")?;
    let life = Duration::from_secs(3600);
    let pem = authority.issue(&key.csr_pem()?, &identity, SystemTime::now(), life)?;
    Ok(CertStore::new(&pem, &key.to_pem(), authority.certificate())?)
}

/// Subscribes to changes of the network. Only root could cause one.
pub(super) fn network_monitor(_: &Path) -> ProbeResult<String> {
    RouteMonitor::open().context("subscribing")?.drain().context("reading")?;
    Ok("subscribed to changes of addresses and routes".into())
}

pub(super) fn certificates(_: &Path) -> ProbeResult<String> {
    let (roots, errors) = towline_images::registry::system_roots();
    let cause = errors.first().map_or("install them, or set SSL_CERT_FILE", String::as_str);
    ensure!(!roots.is_empty(), "the system has no trusted CAs: {cause}");
    Ok(format!("the system trusts {} CAs", roots.len()))
}
