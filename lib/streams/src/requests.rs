//! Concurrent handling of request frames, with replies in any order.

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use towline_proto::frame::{Frame, FrameKind};

use crate::{FrameReader, FrameWriter};

/// Handles each frame of `kind`, up to `concurrency` at a time, and sends the handler's reply if
/// there is one.
///
/// Returns `None` when the stream ends, or the first frame of another kind. Requests still in
/// progress are cancelled.
pub async fn serve_requests<R, W, F>(
    reader: &mut FrameReader<R>,
    writer: &mut FrameWriter<W>,
    kind: FrameKind,
    concurrency: usize,
    handler: impl Fn(Frame) -> F,
) -> Option<Frame>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
    F: Future<Output = Option<Frame>> + Send + 'static,
{
    let (replies, mut reply_queue) = mpsc::channel::<Frame>(concurrency);

    let work = async {
        let mut workers = JoinSet::new();
        while let Ok(Some(frame)) = reader.next().await {
            if !frame.is(kind) {
                return Some(frame);
            }

            while workers.len() >= concurrency {
                let _ = workers.join_next().await;
            }
            while workers.try_join_next().is_some() {}

            let reply = handler(frame);
            let replies = replies.clone();
            workers.spawn(async move {
                if let Some(frame) = reply.await {
                    let _ = replies.send(frame).await;
                }
            });
        }
        None
    };

    let send = async {
        while let Some(frame) = reply_queue.recv().await {
            if writer.send(&frame).await.is_err() {
                return;
            }
        }
    };

    tokio::select! {
        other = work => other,
        () = send => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_request_does_not_block_others() {
        let (near, far) = tokio::io::duplex(64);
        let (read, write) = tokio::io::split(far);
        let mut reader = FrameReader::new(read);
        let mut writer = FrameWriter::new(write);
        let answering = tokio::spawn(async move {
            serve_requests(&mut reader, &mut writer, FrameKind::Stdin, 2, |frame| async move {
                if frame.body.is_empty() {
                    std::future::pending::<()>().await;
                }
                (&frame.body[..] != b"none").then_some(frame)
            })
            .await
        });
        let (read, write) = tokio::io::split(near);
        let mut reader = FrameReader::new(read);
        let mut writer = FrameWriter::new(write);
        for body in [&b""[..], b"none", b"one", b"two"] {
            writer.send(&Frame::raw(FrameKind::Stdin, body)).await.unwrap();
        }
        for body in [&b"one"[..], b"two"] {
            assert_eq!(reader.next().await.unwrap().unwrap().body, body);
        }
        let other = Frame::raw(FrameKind::Error, &b"no more"[..]);
        writer.send(&other).await.unwrap();
        assert_eq!(answering.await.unwrap(), Some(other));
    }
}
