//! Dispatches client streams by their first frame.
//!
//! A stream that sends nothing, or anything other than OPEN, costs at most a timeout and one frame.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::exec_open::How;
use towline_proto::v1::{
    CopyOpen, ExecOpen, FilesOpen, SetClock, Stats, StreamErrorCode, StreamOpen, User,
    stream_open::Kind,
};
use towline_streams::{FrameReader, FrameWriter};
use towline_system::time::unix_time;

use crate::copy::{self, Copier};
use crate::diff::{self, Trees};
use crate::envd::{self, Envd};
use crate::exec::{self, ExecTable};
use crate::forward::{self, Forwards};
use crate::outer_repository::Mounter;
use crate::refusal::Refusal;
use crate::tcp::{self, TcpTable};
use crate::udp::{self, Flows};
use crate::{files, gpu, kill, layer, listening, log, stats, volumes};

/// Time allowed for a stream's OPEN frame.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// The services of a configured guest.
#[derive(Debug)]
pub struct Services {
    /// The exec table.
    pub execs: Arc<ExecTable>,
    /// The guest agent's path to the workspace folder, and its owner.
    pub folder: Option<(PathBuf, User)>,
    /// The sandbox's user.
    pub user: User,
    /// The guest agent's path to the workload's root.
    pub root: PathBuf,
    /// The trees for `tow diff` and `tow save`; `None` without an overlay.
    pub trees: Option<Trees>,
    /// The sandbox's GPUs.
    pub gpus: Option<gpu::Gpus>,
    /// TCP connections forwarded by the client.
    pub tcp: Arc<TcpTable>,
    /// UDP flows forwarded by the client.
    pub udp: Flows,
    /// Listeners whose connections are forwarded to the client.
    pub forwards: Arc<Forwards>,
    /// The server for the E2B API.
    pub envd: Envd,
}

impl Services {
    /// Creates the services for a guest whose root is mounted at `root`.
    pub fn new(
        execs: Arc<ExecTable>,
        folder: Option<(PathBuf, User)>,
        user: User,
        root: PathBuf,
    ) -> Self {
        let forwards = Arc::<Forwards>::default();
        let tcp = TcpTable::with_root(Arc::clone(&forwards), root.clone());
        Self {
            envd: Envd::new(&execs),
            execs,
            folder,
            user,
            root,
            trees: None,
            gpus: None,
            tcp,
            udp: Flows::default(),
            forwards,
        }
    }

    /// Returns the guest agent's path to the tree of a files stream, and the tree's owner.
    async fn tree(&self, open: &FilesOpen) -> Result<(PathBuf, &User), Refusal> {
        // A volume needs no workspace folder. The sandbox of an MCP server has only volumes.
        if let Some(volume) = &open.volume {
            let owner = self.folder.as_ref().map_or(&self.user, |(_, owner)| owner);
            return Ok((volumes::open(volume, owner, self.execs.workload()).await?, owner));
        }

        let Some((folder, user)) = &self.folder else {
            let text = "this sandbox was created without a workspace folder";
            return Err(Refusal::new(StreamErrorCode::Unsupported, text));
        };
        Ok((folder.clone(), user))
    }

    /// Returns the context for a copy as the requested user, by default the sandbox's.
    async fn copier(&self, open: &CopyOpen) -> Result<Copier<'_>, Refusal> {
        let settings = self.execs.settings();
        let spec = open.user_spec.clone();
        let user = match open.user.clone() {
            None if spec.is_empty() => self.user.clone(),
            // Reads sandbox files, which may block on a remote image.
            user => {
                tokio::task::spawn_blocking(move || settings.resolve_user(&spec, user.as_ref()))
                    .await
                    .map_err(|error| Refusal::io("cannot look up the user", &error.into()))??
            }
        };
        let folder = self.execs.folder();
        Ok(Copier { root: &self.root, folder, user })
    }
}

/// Serves one stream of a client.
pub async fn serve<R, W>(services: &Services, reader: R, writer: W)
where
    R: AsyncRead + Unpin + Send + 'static,
    W: AsyncWrite + Unpin + Send + 'static,
{
    let mut reader = FrameReader::new(reader);
    let mut writer = FrameWriter::new(writer);

    // An arm that serves its stream returns. The others yield the reason for refusing it.
    let refusal = match read_open(&mut reader).await {
        Ok(Kind::Exec(open)) => {
            files::commands_released().await;
            return exec::serve(&services.execs, open, reader, writer).await;
        }
        Ok(Kind::Files(open)) => match services.tree(&open).await {
            Ok((root, user)) => {
                let mounter = Mounter { execs: Arc::clone(&services.execs), owner: user.clone() };
                return files::serve_in_sandbox(open, reader, writer, &root, mounter).await;
            }
            Err(refusal) => refusal,
        },
        Ok(Kind::Activity(_)) => {
            let execs = Arc::clone(&services.execs);
            match tokio::task::spawn_blocking(move || crate::activity::measure(&execs)).await {
                Ok(activity) => {
                    return answer(&mut writer, &Frame::message(FrameKind::Activity, &activity))
                        .await;
                }
                Err(_) => Refusal::new(StreamErrorCode::Internal, "could not measure the activity"),
            }
        }
        Ok(Kind::Settings(own)) => {
            services.execs.set_own_settings(&own);
            return answer(&mut writer, &Frame::raw(FrameKind::SettingsApplied, &b""[..])).await;
        }
        Ok(Kind::Envd(_)) => return envd::serve(&services.envd, reader, writer).await,
        Ok(Kind::Ping(_)) => {
            let now = unix_time();
            let clock = SetClock { unix_ns: u64::try_from(now.as_nanos()).unwrap_or(u64::MAX) };
            return answer(&mut writer, &Frame::message(FrameKind::Pong, &clock)).await;
        }
        Ok(Kind::ExecList(_)) => {
            let list = services.execs.list();
            return answer(&mut writer, &Frame::message(FrameKind::ExecList, &list)).await;
        }
        Ok(Kind::Log(open)) => {
            let reading = log::read_newest(&services.execs, &open);
            let Some(part) = unless_left(&mut reader, reading).await else { return };
            return answer(&mut writer, &Frame::message(FrameKind::LogPart, &part)).await;
        }
        Ok(Kind::Commands(_)) => {
            let list = log::commands(&services.execs);
            return answer(&mut writer, &Frame::message(FrameKind::ExecList, &list)).await;
        }
        Ok(Kind::CommandLog(open)) => {
            match unless_left(&mut reader, log::read(&services.execs, &open)).await {
                Some(Ok(part)) => {
                    return answer(&mut writer, &Frame::message(FrameKind::LogPart, &part)).await;
                }
                Some(Err(refusal)) => refusal,
                None => return,
            }
        }
        Ok(Kind::CommandUpdates(open)) => {
            let reading = services.execs.workload().logs().updates(&open);
            let Some(updates) = unless_left(&mut reader, reading).await else { return };
            return answer(&mut writer, &Frame::message(FrameKind::CommandUpdates, &updates)).await;
        }
        Ok(Kind::CommandSignal(open)) => match kill::signal_command(&services.execs, &open).await {
            Ok(()) => return answer(&mut writer, &Frame::raw(FrameKind::Killed, &b""[..])).await,
            Err(refusal) => refusal,
        },
        Ok(Kind::GuestEvents(open)) => {
            let batch = crate::events::answer(open, services.execs.folder(), &mut reader).await;
            let Some(batch) = batch else { return };
            return answer(&mut writer, &Frame::message(FrameKind::GuestEvents, &batch)).await;
        }
        Ok(Kind::Stats(open)) => {
            let execs = Arc::clone(&services.execs);
            let root = services.root.clone();
            let gpus = match &services.gpus {
                Some(gpus) if open.gpus => {
                    Some((gpus.clone(), execs.workload().enter().await.ok()))
                }
                _ => None,
            };

            let measurement = tokio::task::spawn_blocking(move || Stats {
                gpus: gpus.map(|(gpus, entry)| gpu::measure(&gpus, entry.and_then(|it| it.init))),
                ..stats::measure(&execs, &root, open.processes)
            });
            match measurement.await {
                Ok(stats) => {
                    return answer(&mut writer, &Frame::message(FrameKind::Stats, &stats)).await;
                }
                Err(_) => Refusal::new(StreamErrorCode::Internal, "could not measure the usage"),
            }
        }
        Ok(Kind::Kill(open)) => match kill::kill(&services.execs, open) {
            Ok(()) => return answer(&mut writer, &Frame::raw(FrameKind::Killed, &b""[..])).await,
            Err(refusal) => refusal,
        },
        // The node copies the disk at one instant, so the file systems need not be frozen.
        Ok(Kind::Flush(_)) => {
            let _ = tokio::task::spawn_blocking(rustix::fs::sync).await;
            crate::reclaim::trim::if_due().await;
            return answer(&mut writer, &Frame::raw(FrameKind::Flushed, &b""[..])).await;
        }
        Ok(Kind::Tcp(open)) => return tcp::serve(&services.tcp, open, reader, writer).await,
        Ok(Kind::Udp(open)) => return udp::serve(&services.udp, open, reader, writer).await,
        Ok(Kind::Forward(open)) => {
            let run = services.root.join("run/towline");
            let user = &services.user;
            return forward::serve(&services.forwards, open, &run, user, reader, writer).await;
        }
        Ok(Kind::Copy(open)) => match services.copier(&open).await {
            Ok(copier) => return copy::serve(copier, open, reader, writer).await,
            Err(refusal) => refusal,
        },
        Ok(Kind::Diff(_)) => match &services.trees {
            Some(trees) => return diff::serve(trees.clone(), reader, writer).await,
            None => Refusal::new(StreamErrorCode::Unsupported, "this sandbox has no base image"),
        },
        Ok(Kind::LocalUpdate(open)) => match &services.trees {
            Some(trees) if trees.is_local_image() => {
                return crate::local_update::serve(trees, open, reader, writer).await;
            }
            _ => Refusal::new(StreamErrorCode::Unsupported, "this sandbox has another image"),
        },
        Ok(Kind::Layer(open)) => match &services.trees {
            Some(trees) => {
                return layer::serve(
                    open,
                    trees.clone(),
                    services.execs.workload(),
                    reader,
                    writer,
                )
                .await;
            }
            None => Refusal::new(StreamErrorCode::Unsupported, "this sandbox has no base image"),
        },
        Ok(Kind::PortList(open)) if open.follow => return listening::follow(reader, writer).await,
        Ok(Kind::PortList(_)) => match tokio::task::spawn_blocking(listening::of_workload).await {
            Ok(list) => {
                return answer(&mut writer, &Frame::message(FrameKind::PortList, &list)).await;
            }
            Err(_) => Refusal::new(StreamErrorCode::Internal, "the ports could not be listed"),
        },
        Ok(
            Kind::Control(_)
            | Kind::Fuse(_)
            | Kind::Directory(_)
            | Kind::ImageImport(_)
            | Kind::ImagePull(_)
            | Kind::ImageExport(_)
            | Kind::CheckpointObject(_)
            | Kind::DiskExport(_)
            | Kind::DiskImport(_)
            | Kind::ImagePush(_)
            | Kind::Attestations(_)
            | Kind::Scan(_)
            | Kind::ImageCollect(_)
            | Kind::LocalImage(_)
            | Kind::Save(_)
            | Kind::Egress(_)
            | Kind::Lookup(_)
            | Kind::McpCall(_)
            | Kind::RemovedSandboxes(_)
            | Kind::RemovedFeed(_)
            | Kind::Feed(_),
        ) => Refusal::new(StreamErrorCode::Unsupported, "the guest does not serve this stream"),
        Err(refusal) => refusal,
    };

    answer(&mut writer, &Frame::message(FrameKind::Error, &refusal.to_message())).await;
}

async fn read_open<R: AsyncRead + Unpin>(reader: &mut FrameReader<R>) -> Result<Kind, Refusal> {
    let first = tokio::time::timeout(OPEN_TIMEOUT, reader.next())
        .await
        .map_err(|_| Refusal::invalid("timed out waiting for the stream's OPEN frame"))?;
    let frame = match first {
        Ok(Some(frame)) if frame.is(FrameKind::Open) => frame,
        Ok(Some(frame)) => {
            return Err(Refusal::invalid(format!(
                "a stream must begin with OPEN, not frame kind {}",
                frame.kind
            )));
        }
        Ok(None) => return Err(Refusal::invalid("the stream ended before its OPEN frame")),
        Err(error) => return Err(Refusal::invalid(error.to_string())),
    };

    let open: StreamOpen = frame.decode().map_err(|error| Refusal::invalid(error.to_string()))?;
    let kind = open.kind.ok_or_else(|| {
        Refusal::new(
            StreamErrorCode::Unsupported,
            "the guest agent does not know this kind of stream: it is older than the client",
        )
    })?;
    Ok(in_trace(kind, &open.traceparent))
}

/// Propagates the caller's trace context to a command, unless its environment sets `TRACEPARENT`.
fn in_trace(mut kind: Kind, traceparent: &str) -> Kind {
    if let Kind::Exec(ExecOpen { how: Some(How::Start(start)), .. }) = &mut kind
        && !traceparent.is_empty()
    {
        // Later variables win.
        start.env.insert(0, format!("TRACEPARENT={traceparent}").into_bytes());
    }
    kind
}

/// Returns the result of `work`, or `None` if the client leaves first.
async fn unless_left<R: AsyncRead + Unpin, T>(
    reader: &mut FrameReader<R>,
    work: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        result = work => Some(result),
        _ = reader.next() => None,
    }
}

/// Sends the only frame of a short stream, ignoring a client that has disconnected.
async fn answer<W: AsyncWrite + Unpin>(writer: &mut FrameWriter<W>, frame: &Frame) {
    if writer.send(frame).await.is_ok() {
        let _ = writer.finish().await;
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::ExecStart;

    use super::*;

    #[test]
    fn traceparent_precedes_the_commands_environment() {
        let env = |traceparent| {
            let start = ExecStart { env: vec![b"A=1".to_vec()], ..ExecStart::default() };
            let open = ExecOpen { how: Some(How::Start(start)), ..ExecOpen::default() };
            match in_trace(Kind::Exec(open), traceparent) {
                Kind::Exec(ExecOpen { how: Some(How::Start(start)), .. }) => start.env,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(env("00-12-34-01"), [&b"TRACEPARENT=00-12-34-01"[..], b"A=1"]);
        assert_eq!(env(""), [b"A=1"]);
    }
}
