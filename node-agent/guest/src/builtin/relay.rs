//! The `relay` program, which makes another host's ports answer on the sandbox's loopback interface.
//!
//! It runs in the workload, so it resolves names and passes the policy like any other command.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, TcpListener, TcpStream, ToSocketAddrs as _};
use std::thread;
use std::time::Duration;

/// The pause after a failure to accept a connection, such as a lack of descriptors.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn run(arguments: &[OsString]) -> io::Result<()> {
    let (host, pairs) = arguments.split_first().ok_or_else(usage)?;
    let host = host.to_str().ok_or_else(usage)?;

    super::connect::use_built_in_resolvers();
    let address = (host, 0).to_socket_addrs()?.next().ok_or_else(usage)?.ip();

    let mut listeners = Vec::new();
    for pair in pairs {
        let (local_port, remote_port) = parse_pair(pair).ok_or_else(usage)?;
        match TcpListener::bind((Ipv4Addr::LOCALHOST, local_port)) {
            Ok(listener) => listeners.push((listener, remote_port)),
            Err(error) => writeln!(io::stderr(), "cannot listen on port {local_port}: {error}")?,
        }
        // Not every kernel has IPv6.
        if let Ok(listener) = TcpListener::bind((Ipv6Addr::LOCALHOST, local_port)) {
            listeners.push((listener, remote_port));
        }
    }

    writeln!(io::stdout(), "{address}")?;
    if !listeners.is_empty() {
        detach()?;
    }

    thread::scope(|scope| {
        for (listener, port) in &listeners {
            scope.spawn(move || serve(listener, address, *port));
        }
    });
    Ok(())
}

fn usage() -> io::Error {
    io::Error::other("expected a host, and pairs of ports such as 8080:80")
}

fn parse_pair(pair: &OsString) -> Option<(u16, u16)> {
    let (local_port, remote_port) = pair.to_str()?.split_once(':')?;
    Some((local_port.parse().ok()?, remote_port.parse().ok()?))
}

/// Continues in the background, without the standard streams.
#[expect(unsafe_code, reason = "glibc has no safe binding for this")]
fn detach() -> io::Result<()> {
    // SAFETY: the process has only one thread, so it may continue after a fork.
    match unsafe { libc::daemon(0, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn serve(listener: &TcpListener, address: IpAddr, port: u16) {
    loop {
        let started = listener.accept().and_then(|(client, _)| {
            thread::Builder::new().spawn(move || carry(&client, address, port))
        });
        if started.is_err() {
            thread::sleep(RETRY_INTERVAL);
        }
    }
}

fn carry(client: &TcpStream, address: IpAddr, port: u16) -> io::Result<()> {
    let server = TcpStream::connect((address, port))?;
    server.set_nodelay(true)?;
    client.set_nodelay(true)?;
    thread::scope(|scope| {
        thread::Builder::new().spawn_scoped(scope, || copy(client, &server))?;
        copy(&server, client);
        Ok(())
    })
}

/// Copies one direction. Its end is passed on, and its failure ends both directions.
fn copy(mut from: &TcpStream, mut to: &TcpStream) {
    let how = match io::copy(&mut from, &mut to) {
        Ok(_) => Shutdown::Write,
        Err(_) => Shutdown::Both,
    };
    // The peer may have closed the connection already.
    let _ = to.shutdown(how);
}
