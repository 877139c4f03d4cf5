//! Relays a WebSocket, and masks secrets in the server's messages.

use std::io;

use tokio::io::{
    AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader,
    BufWriter, Take,
};

use crate::mask::{Mask, Masker, Progress};

const FINAL: u8 = 0x80;
const EXTENSION_BITS: u8 = 0x70;
const CONTROL: u8 = 0x08;
const MAX_CONTROL: u8 = 125;
const BUFFER: usize = 32 << 10;
/// The length above which a frame is split.
const MAX_FRAME: usize = 256 << 10;
/// The first byte of a frame that continues a message, and does not end it.
const CONTINUATION: u8 = 0;

/// Relays both directions until the server has finished.
pub(crate) async fn relay(
    guest: impl AsyncRead + AsyncWrite,
    server: impl AsyncRead + AsyncWrite,
    mask: Option<Mask>,
) -> io::Result<()> {
    let (from_guest, mut to_guest) = tokio::io::split(guest);
    let (from_server, mut to_server) = tokio::io::split(server);

    let up = async {
        tokio::io::copy_buf(&mut BufReader::with_capacity(BUFFER, from_guest), &mut to_server)
            .await?;
        to_server.shutdown().await?;
        std::future::pending().await
    };
    let down = async {
        let mut from_server = BufReader::with_capacity(BUFFER, from_server);
        match mask {
            Some(mask) => mask_frames(from_server, &mut to_guest, mask).await?,
            None => _ = tokio::io::copy_buf(&mut from_server, &mut to_guest).await?,
        }
        to_guest.shutdown().await
    };

    tokio::select! {
        result = up => result,
        result = down => result,
    }
}

/// Copies frames. The end of a fragment moves to the next, in case a value spans them.
pub(crate) async fn mask_frames(
    mut server: impl AsyncBufRead + Unpin,
    guest: impl AsyncWrite + Unpin,
    mask: Mask,
) -> io::Result<()> {
    let mut masker = Masker::new(mask);
    let mut guest = BufWriter::with_capacity(BUFFER, guest);
    while !server.fill_buf().await?.is_empty() {
        let first = server.read_u8().await?;
        let second = server.read_u8().await?;
        // No extension is ever negotiated, and a control frame must be short. A second byte above
        // 127 has the mask bit, which a server must not set.
        let length = match second {
            _ if first & EXTENSION_BITS != 0 => return Err(invalid()),
            0..=MAX_CONTROL => u64::from(second),
            _ if first & CONTROL != 0 => return Err(invalid()),
            126 => u64::from(server.read_u16().await?),
            127 => server.read_u64().await?,
            _ => return Err(invalid()),
        };

        if first & CONTROL != 0 {
            // A control frame can arrive inside a fragmented message, so it bypasses that message's
            // masker and is masked by itself.
            let mut payload = vec![0; usize::from(second)];
            server.read_exact(&mut payload).await?;
            guest.write_all(&[first, second]).await?;
            guest.write_all(&masker.mask.bytes(&payload)).await?;
        } else {
            mask_data(first, (&mut server).take(length), &mut guest, &mut masker).await?;
        }
        guest.flush().await?;
    }
    Ok(())
}

/// Copies the payload of a data frame. `first` is the frame's first byte.
async fn mask_data(
    mut first: u8,
    mut payload: Take<impl AsyncBufRead + Unpin>,
    guest: &mut (impl AsyncWrite + Unpin),
    masker: &mut Masker,
) -> io::Result<()> {
    let mut received = 0;
    while payload.limit() > 0 {
        // A long frame is split, so that it need not be in memory as a whole.
        if received >= MAX_FRAME {
            write_frame(guest, first & !FINAL, &masker.take(Progress::Flowing)).await?;
            first = (first & FINAL) | CONTINUATION;
            received = 0;
        }

        let chunk = payload.fill_buf().await?;
        let read = chunk.len();
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        masker.push(chunk);
        payload.consume(read);
        received += read;

        masker.search();
        while !masker.is_searched() {
            tokio::task::yield_now().await;
            masker.search();
        }
    }

    if first & FINAL == 0 {
        return write_frame(guest, first, &masker.take(Progress::Flowing)).await;
    }
    // The message ends here, and no value spans two messages.
    let rest = masker.take(Progress::Ended);
    *masker = Masker::new(masker.mask.clone());
    write_frame(guest, first, &rest).await
}

async fn write_frame(
    guest: &mut (impl AsyncWrite + Unpin),
    first: u8,
    payload: &[u8],
) -> io::Result<()> {
    guest.write_all(&header(first, payload.len() as u64)).await?;
    guest.write_all(payload).await
}

fn header(first: u8, length: u64) -> Vec<u8> {
    match (u8::try_from(length), u16::try_from(length)) {
        (Ok(length @ 0..=125), _) => vec![first, length],
        (_, Ok(length)) => [&[first, 126][..], &length.to_be_bytes()].concat(),
        _ => [&[first, 127][..], &length.to_be_bytes()].concat(),
    }
}

fn invalid() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the server sent an invalid WebSocket frame")
}
