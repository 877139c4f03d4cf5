//! A client for QEMU's machine protocol (QMP): JSON lines, one response per command, interleaved
//! with events.
//!
//! The guest may have compromised QEMU, so lines are limited in size. The caller limits the time.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader, Interest};
use tokio::net::UnixStream;

use super::connect;
use super::handle::QMP_SOCKET;

/// Maximum length of a line. QEMU's own are a few hundred bytes.
const LINE_MAX: usize = 64 << 10;
/// Maximum lines skipped while waiting for a response or event.
const SKIPPED_MAX: usize = 1000;

/// A QMP session.
#[derive(Debug)]
pub(super) struct Qmp(BufReader<UnixStream>);

impl Qmp {
    /// Connects to the QEMU that runs in this directory.
    pub(super) async fn connect(dir: &Path) -> io::Result<Self> {
        let mut qmp = Self(BufReader::new(connect(dir, QMP_SOCKET).await?));
        qmp.line().await?;
        qmp.execute("qmp_capabilities", json!({})).await?;
        Ok(qmp)
    }

    /// Executes a command and returns its response.
    pub(super) async fn execute(&mut self, command: &str, arguments: Value) -> io::Result<Value> {
        self.send(command, arguments, None).await
    }

    /// Passes a descriptor to QEMU, under a name that later commands can use.
    pub(super) async fn send_fd(&mut self, name: &str, fd: BorrowedFd<'_>) -> io::Result<()> {
        self.send("getfd", json!({ "fdname": name }), Some(fd)).await.map(drop)
    }

    /// Passes a descriptor to QEMU, which can then open it as `/dev/fdset/SET`.
    pub(super) async fn add_fd(&mut self, set: u32, fd: BorrowedFd<'_>) -> io::Result<()> {
        self.send("add-fd", json!({ "fdset-id": set }), Some(fd)).await.map(drop)
    }

    /// Waits for an event with this name.
    pub(super) async fn event(&mut self, name: &str) -> io::Result<Value> {
        for _ in 0..SKIPPED_MAX {
            let mut line = self.line().await?;
            if line["event"] == name {
                return Ok(line["data"].take());
            }
        }
        Err(io::Error::other(format!("QEMU sent no {name} event")))
    }

    async fn send(
        &mut self,
        command: &str,
        arguments: Value,
        fd: Option<BorrowedFd<'_>>,
    ) -> io::Result<Value> {
        let mut line = json!({ "execute": command, "arguments": arguments }).to_string();
        line.push('\n');
        let socket = self.0.get_ref();
        let sent = socket.async_io(Interest::WRITABLE, || send_with(socket, &line, fd)).await?;
        if sent != line.len() {
            // A command is far smaller than the socket's buffer.
            return Err(io::ErrorKind::WriteZero.into());
        }

        // Events may arrive before the response.
        for _ in 0..SKIPPED_MAX {
            let mut line = self.line().await?;
            if let Some(error) = line.get("error") {
                let text = error["desc"].as_str().unwrap_or("no reason");
                return Err(io::Error::other(format!("{command}: {text}")));
            }
            if line.get("return").is_some() {
                return Ok(line["return"].take());
            }
        }
        Err(io::Error::other(format!("{command}: no answer")))
    }

    async fn line(&mut self) -> io::Result<Value> {
        let mut line = Vec::new();
        loop {
            let buffer = self.0.fill_buf().await?;
            if buffer.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let end = buffer.iter().position(|&byte| byte == b'\n');
            let len = end.map_or(buffer.len(), |end| end + 1);
            line.extend_from_slice(&buffer[..len]);
            self.0.consume(len);

            if line.len() > LINE_MAX {
                return Err(io::Error::other("a line of QEMU's control socket is too long"));
            }
            if end.is_some() {
                return serde_json::from_slice(&line).map_err(io::Error::other);
            }
        }
    }
}

fn send_with(socket: &UnixStream, line: &str, fd: Option<BorrowedFd<'_>>) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let fds = fd.map(|fd| [fd]);
    if let Some(fds) = &fds {
        control.push(SendAncillaryMessage::ScmRights(fds));
    }
    let line = [IoSlice::new(line.as_bytes())];
    Ok(sendmsg(socket.as_fd(), &line, &mut control, SendFlags::NOSIGNAL)?)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{Read, Seek, Write};
    use std::mem::MaybeUninit;

    use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixListener;

    use super::*;

    /// Acts as QEMU: answers each line with the next response.
    async fn play(listener: UnixListener, answers: Vec<String>) {
        let (mut socket, _) = listener.accept().await.unwrap();
        socket.write_all(b"{\"QMP\": {}}\n").await.unwrap();
        let mut buffer = [0; 4096];
        for answer in answers {
            assert!(socket.read(&mut buffer).await.unwrap() > 0);
            socket.write_all(answer.as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn responses_events_and_errors_are_distinguished() {
        let dir = tempfile::tempdir().unwrap();
        let answers = [
            "{\"return\": {}}\n",
            "{\"event\": \"STOP\"}\n{\"return\": {\"status\": \"paused\"}}\n",
            "{\"error\": {\"class\": \"GenericError\", \"desc\": \"no such thing\"}}\n{\"event\": \"RESUME\"}\n{\"event\": \"MIGRATION\", \"data\": {\"status\": \"completed\"}}\n",
        ];
        let answers = answers.map(str::to_owned).to_vec();
        let listener = UnixListener::bind(dir.path().join(QMP_SOCKET)).unwrap();
        tokio::join!(play(listener, answers), async {
            let mut qmp = Qmp::connect(dir.path()).await.unwrap();
            let answer = qmp.execute("query-status", json!({})).await.unwrap();
            assert_eq!(answer["status"], "paused");
            let error = qmp.execute("jump", json!({})).await.unwrap_err();
            assert_eq!(error.to_string(), "jump: no such thing");
            assert_eq!(qmp.event("MIGRATION").await.unwrap()["status"], "completed");
            assert!(qmp.event("MIGRATION").await.is_err(), "the other side has closed");
        });
    }

    #[tokio::test]
    async fn an_overlong_line_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let answers = vec!["{\"return\": {}}\n".to_owned(), "x".repeat(2 * LINE_MAX)];
        let listener = UnixListener::bind(dir.path().join(QMP_SOCKET)).unwrap();
        let player = play(listener, answers);
        let command = async {
            let mut qmp = Qmp::connect(dir.path()).await.unwrap();
            let error = qmp.execute("query-status", json!({})).await.unwrap_err();
            assert!(error.to_string().contains("too long"), "{error}");
        };
        tokio::select! {
            () = command => {}
            () = async { player.await; std::future::pending().await } => {}
        }
    }

    #[tokio::test]
    async fn a_descriptor_is_passed() {
        let dir = tempfile::tempdir().unwrap();
        let (ours, theirs) = UnixStream::pair().unwrap();
        let mut file = tempfile::tempfile_in(dir.path()).unwrap();
        file.write_all(b"saved").unwrap();
        send_with(&ours, "order\n", Some(file.as_fd())).unwrap();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut bytes = [0; 6];
        let parts = &mut [std::io::IoSliceMut::new(&mut bytes)];
        theirs.readable().await.unwrap();
        recvmsg(theirs.as_fd(), parts, &mut control, RecvFlags::empty()).unwrap();
        let Some(RecvAncillaryMessage::ScmRights(mut fds)) = control.drain().next() else {
            panic!("no descriptor came");
        };
        let mut got = File::from(fds.next().unwrap());
        got.rewind().unwrap();
        let mut text = String::new();
        got.read_to_string(&mut text).unwrap();
        assert_eq!((bytes.as_slice(), text.as_str()), (b"order\n".as_slice(), "saved"));
    }
}
