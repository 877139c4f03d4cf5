//! Bidirectional copying between two streams.
//!
//! EOF in one direction is forwarded as a half close. A failed direction drops its two halves,
//! which notifies both peers, while the other direction runs to its end so that no sent data is
//! lost.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The size of a direction's buffer at first. Most connections never need more, and a node may hold
/// thousands of them.
const BUFFER_MIN: usize = 4 << 10;
/// The size to which the buffer grows during a bulk transfer.
const BUFFER_MAX: usize = 64 << 10;

/// Copies `a` to `b` and `b` to `a`. Once both directions have ended, returns their byte counts or
/// the first error.
pub async fn splice<AR, AW, BR, BW>(
    a_read: AR,
    a_write: AW,
    b_read: BR,
    b_write: BW,
) -> io::Result<(u64, u64)>
where
    AR: AsyncRead + Unpin,
    AW: AsyncWrite + Unpin,
    BR: AsyncRead + Unpin,
    BW: AsyncWrite + Unpin,
{
    let (a_to_b, b_to_a) = tokio::join!(copy_to_end(a_read, b_write), copy_to_end(b_read, a_write));
    Ok((a_to_b?, b_to_a?))
}

/// Copies one direction until EOF, and forwards that as a half close. Returns the byte count.
pub async fn copy_to_end(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<u64> {
    let mut buffer = vec![0; BUFFER_MIN];
    let mut total = 0;
    loop {
        let len = from.read(&mut buffer).await?;
        if len == 0 {
            to.shutdown().await?;
            return Ok(total);
        }

        to.write_all(&buffer[..len]).await?;
        to.flush().await?;
        total += len as u64;

        // A full buffer suggests a bulk transfer, for which a larger one is faster.
        if len == buffer.len() && len < BUFFER_MAX {
            buffer.resize(len * 2, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_half_close_leaves_the_other_direction_open() {
        let (a, a_far) = tokio::io::duplex(64);
        let (b, b_far) = tokio::io::duplex(64);
        let (ar, aw) = tokio::io::split(a_far);
        let (br, bw) = tokio::io::split(b_far);
        let copier = tokio::spawn(splice(ar, aw, br, bw));
        let (mut a_in, mut a_out) = tokio::io::split(a);
        let (mut b_in, mut b_out) = tokio::io::split(b);
        a_out.write_all(b"question").await.unwrap();
        a_out.shutdown().await.unwrap();
        let mut question = String::new();
        b_in.read_to_string(&mut question).await.unwrap();
        b_out.write_all(b"a longer answer").await.unwrap();
        b_out.shutdown().await.unwrap();
        let mut answer = String::new();
        a_in.read_to_string(&mut answer).await.unwrap();
        assert_eq!((question.as_str(), answer.as_str()), ("question", "a longer answer"));
        assert_eq!(copier.await.unwrap().unwrap(), (8, 15));
    }
}
