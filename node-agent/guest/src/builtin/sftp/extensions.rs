//! OpenSSH's extensions of SFTP.

use std::collections::HashMap;
use std::{fs, io};

use bytes::Bytes;
use russh_sftp::de::from_bytes;
use russh_sftp::extensions::{
    FSYNC, FsyncExtension, HARDLINK, HardlinkExtension, LIMITS, LimitsExtension, STATVFS, Statvfs,
    StatvfsExtension,
};
use russh_sftp::protocol::{ExtendedReply, Packet, StatusCode};
use russh_sftp::ser::to_bytes;

use super::{DATA_MAX, Failed, HANDLES_MAX, PACKET_MAX, Reply, Server, exact, ok};

const POSIX_RENAME: &str = "posix-rename@openssh.com";

/// Returns the name and version of each extension.
pub(super) fn supported() -> HashMap<String, String> {
    [(POSIX_RENAME, "1"), (HARDLINK, "1"), (FSYNC, "1"), (LIMITS, "1"), (STATVFS, "2")]
        .map(|(name, version)| (name.to_owned(), version.to_owned()))
        .into()
}

fn malformed<E>(_: E) -> Failed {
    Failed(StatusCode::BadMessage.into())
}

fn reply(id: u32, data: &[u8]) -> Packet {
    Packet::ExtendedReply(ExtendedReply { id, data: data.to_vec() })
}

pub(super) fn serve(server: &Server, id: u32, request: &str, mut data: Bytes) -> Reply<Packet> {
    match request {
        POSIX_RENAME | HARDLINK => {
            let paths: HardlinkExtension = from_bytes(&mut data).map_err(malformed)?;
            let old = exact(&paths.oldpath)?;
            let new = exact(&paths.newpath)?;
            match request {
                HARDLINK => fs::hard_link(old, new)?,
                _ => fs::rename(old, new)?,
            }
        }
        FSYNC => {
            let FsyncExtension { handle } = from_bytes(&mut data).map_err(malformed)?;
            server.file(&handle)?.sync_all()?;
        }
        LIMITS => {
            let limits = LimitsExtension {
                max_packet_len: PACKET_MAX.into(),
                max_read_len: DATA_MAX.into(),
                max_write_len: DATA_MAX.into(),
                max_open_handles: HANDLES_MAX as u64,
            };
            return Ok(reply(id, &to_bytes(&limits).map_err(malformed)?));
        }
        STATVFS => {
            let StatvfsExtension { path } = from_bytes(&mut data).map_err(malformed)?;
            let stats = rustix::fs::statvfs(exact(&path)?).map_err(io::Error::from)?;
            let usage = Statvfs {
                block_size: stats.f_bsize,
                fragment_size: stats.f_frsize,
                blocks: stats.f_blocks,
                blocks_free: stats.f_bfree,
                blocks_avail: stats.f_bavail,
                inodes: stats.f_files,
                inodes_free: stats.f_ffree,
                inodes_avail: stats.f_favail,
                fs_id: stats.f_fsid,
                // The protocol defines only the bits for read-only and nosuid, as Linux does.
                flags: stats.f_flag.bits() & 0b11,
                name_max: stats.f_namemax,
            };
            return Ok(reply(id, &to_bytes(&usage).map_err(malformed)?));
        }
        _ => return Err(Failed(StatusCode::OpUnsupported.into())),
    }

    Ok(Packet::Status(ok(id)))
}
