//! The `connect` program, which relays its standard input and output to a socket.
//!
//! It runs in the workload, so it resolves names and passes the policy like any other command.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::net::{Shutdown, shutdown};
use towline_proto::limits::DATA_CHUNK_MAX;

/// The size of a chunk's length.
const HEADER: usize = 4;

pub(super) fn run(arguments: &[OsString]) -> io::Result<()> {
    let socket = File::from(connect(arguments)?);
    let mut input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);

    let mut writer = socket.try_clone()?;
    let sending = std::thread::Builder::new().spawn(move || {
        // The reading side reports a broken connection.
        let _ = io::copy(&mut input, &mut writer);
        let _ = shutdown(&writer, Shutdown::Write);
    })?;

    // Each chunk of the output follows its length. An empty chunk comes first, to confirm the
    // connection, and another one marks its end.
    output.write_all(&[0; HEADER])?;
    let mut chunk = vec![0; DATA_CHUNK_MAX];
    loop {
        let length = (&socket).read(&mut chunk[HEADER..])?;
        let header = u32::try_from(length).map_err(io::Error::other)?.to_be_bytes();
        chunk[..HEADER].copy_from_slice(&header);
        output.write_all(&chunk[..HEADER + length])?;
        if length == 0 {
            let _ = sending.join();
            return Ok(());
        }
    }
}

fn usage() -> io::Error {
    io::Error::other("expected a host and a port, or the path of a socket")
}

fn connect(arguments: &[OsString]) -> io::Result<OwnedFd> {
    match arguments {
        [path] => Ok(UnixStream::connect(path)?.into()),
        [host, port] => {
            let port: u16 = port.to_str().and_then(|port| port.parse().ok()).ok_or_else(usage)?;
            use_built_in_resolvers();
            let stream = TcpStream::connect((host.to_str().ok_or_else(usage)?, port))?;
            stream.set_nodelay(true)?;
            Ok(stream.into())
        }
        _ => Err(usage()),
    }
}

/// Makes glibc ignore the image's `nsswitch.conf`, whose modules a static binary cannot load.
#[expect(unsafe_code, reason = "glibc has no safe binding for this")]
pub(super) fn use_built_in_resolvers() {
    use std::ffi::{c_char, c_int};
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
    }
    // SAFETY: both are valid C strings, and no other thread exists yet.
    unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
}
