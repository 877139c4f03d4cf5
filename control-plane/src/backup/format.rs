//! The stored form of a backup.
//!
//! The content is a [`Header`] followed by the snapshot's state, and is cut into parts. A
//! [`Manifest`] states their length. Each part and the manifest is one object:
//!
//! ```text
//! "towbak" │ version (1 byte) │ random nonce (12) │ ChaCha20-Poly1305 ciphertext │ tag (16)
//! ```
//! An object's key derives from the operator's secret and the object's name, so an object that is
//! moved within a backup, to another time or to another cluster does not open.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes};
use prost::Message;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use towline_control_core::Recovered;
use towline_proto::v1::{HardState, LogEntry, MemberKeys, SnapshotRecord};
use towline_rpc::config_file;
use towline_rpc::secret::SECRET_CHARS;

use super::name::{Object, Objects};
use crate::keys::random;
use crate::recovery::MemberData;

const MAGIC: &[u8] = b"towbak";
const VERSION: u8 = 1;
/// The size of the content of each part but the last.
pub(super) const PART_BYTES: usize = 8 << 20;
/// The number of bytes that encryption adds to an object.
pub(super) const OVERHEAD_BYTES: usize = MAGIC.len() + 1 + NONCE_LEN + MAX_TAG_LEN;

/// The description of a backup.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Manifest {
    #[prost(uint64, tag = "1")]
    pub(super) created_ms: u64,
    #[prost(string, tag = "2")]
    pub(super) member_name: String,
    /// The time of the last step of a rotation of the cluster's keys, or 0.
    #[prost(uint64, tag = "3")]
    pub(super) rotated_ms: u64,
    #[prost(uint64, tag = "4")]
    header_bytes: u64,
    #[prost(uint64, tag = "5")]
    state_bytes: u64,
}

impl Manifest {
    pub(super) fn bytes(&self) -> u64 {
        self.header_bytes.saturating_add(self.state_bytes)
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = Object> + use<> {
        (0..self.bytes().div_ceil(PART_BYTES as u64)).map(Object::Part)
    }

    /// Returns whether all parts are stored, and their sizes add up.
    pub(super) fn is_complete(&self, objects: &Objects) -> bool {
        let stored_bytes = self.parts().try_fold(0_u64, |sum, part| {
            sum.checked_add(objects.get(&part)?.checked_sub(OVERHEAD_BYTES as u64)?)
        });
        stored_bytes == Some(self.bytes())
    }
}

/// A member's data other than the snapshot's state, which is too large to be copied once more.
#[derive(Message)]
struct Header {
    #[prost(string, tag = "1")]
    member_toml: String,
    #[prost(message, required, tag = "2")]
    keys: MemberKeys,
    #[prost(message, optional, tag = "3")]
    snapshot: Option<SnapshotRecord>,
    #[prost(message, required, tag = "4")]
    hard_state: HardState,
    #[prost(message, repeated, tag = "5")]
    entries: Vec<LogEntry>,
}

/// Returns the manifest and the content of a backup.
pub(super) fn encode(data: MemberData, member_name: String) -> Result<(Manifest, impl Buf)> {
    let MemberData { member, keys, log: Recovered { mut snapshot, hard_state, entries } } = data;
    let state = snapshot.as_mut().map(|snapshot| std::mem::take(&mut snapshot.state));
    let state = Bytes::from(state.unwrap_or_default());
    let rotated_ms = keys.key_ring.as_ref().map_or(0, |ring| ring.since_ms);
    let header =
        Header { member_toml: toml::to_string(&member)?, keys, snapshot, hard_state, entries };
    let header = Bytes::from(header.encode_to_vec());

    let manifest = Manifest {
        created_ms: member.backup_ms.unwrap_or_default(),
        member_name,
        rotated_ms,
        header_bytes: header.len() as u64,
        state_bytes: state.len() as u64,
    };
    Ok((manifest, header.chain(state)))
}

/// Reverses [`encode`].
pub(super) fn decode(manifest: &Manifest, mut content: Vec<u8>) -> Result<MemberData> {
    ensure!(
        content.len() as u64 == manifest.bytes(),
        "the backup's parts do not match its manifest"
    );
    let header =
        Header::decode(content.drain(..usize::try_from(manifest.header_bytes)?).as_slice())?;
    let Header { member_toml, keys, snapshot, hard_state, entries } = header;
    let snapshot = snapshot.map(|snapshot| SnapshotRecord { state: content, ..snapshot });
    let log = Recovered { snapshot, hard_state, entries };
    Ok(MemberData { member: toml::from_str(&member_toml)?, keys, log })
}

/// The secret from `key_file`.
pub(super) struct BackupKey(hmac::Key);

impl BackupKey {
    pub(super) fn load(path: &Path) -> Result<Self> {
        let text = config_file::read(path, config_file::TOKEN_BYTES_MAX)
            .with_context(|| format!("reading the backups' key_file `{}`", path.display()))?;
        let secret = text.trim().as_bytes();
        ensure!(
            SECRET_CHARS.contains(&secret.len()) && secret.iter().all(u8::is_ascii_graphic),
            "key_file `{}` must hold {} to {} random ASCII characters without spaces, as from \
             `openssl rand -hex 32`",
            path.display(),
            SECRET_CHARS.start(),
            SECRET_CHARS.end()
        );
        Ok(Self(hmac::Key::new(hmac::HMAC_SHA256, secret)))
    }

    fn cipher(&self, name: &str) -> Result<LessSafeKey> {
        let key = hmac::sign(&self.0, format!("towline backup {VERSION} {name}").as_bytes());
        Ok(LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key.as_ref())?))
    }

    /// Encrypts the content of the object `name`.
    pub(super) fn seal(&self, name: &str, content: &[u8]) -> Result<Vec<u8>> {
        let nonce = random::<NONCE_LEN>()?;
        let mut sealed = content.to_vec();
        let unique = Nonce::assume_unique_for_key(nonce);
        let tag =
            self.cipher(name)?.seal_in_place_separate_tag(unique, Aad::empty(), &mut sealed)?;
        Ok([MAGIC, &[VERSION], &nonce, &sealed, tag.as_ref()].concat())
    }

    /// Authenticates and decrypts the object `name`.
    pub(super) fn open(&self, name: &str, stored: &[u8]) -> Result<Vec<u8>> {
        let (version, rest) = stored
            .strip_prefix(MAGIC)
            .and_then(<[u8]>::split_first)
            .with_context(|| damaged(name))?;
        ensure!(
            *version == VERSION,
            "`{name}` has the unknown format version {version}: use a newer release"
        );

        let (nonce, sealed) =
            rest.split_first_chunk::<NONCE_LEN>().with_context(|| damaged(name))?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let mut content = sealed.to_vec();
        let opened = self.cipher(name)?.open_in_place(nonce, Aad::empty(), &mut content);
        let length = opened.ok().with_context(|| damaged(name))?.len();
        content.truncate(length);
        Ok(content)
    }
}

fn damaged(name: &str) -> String {
    format!("`{name}` is damaged, or needs another key_file: check the key, or use another backup")
}
