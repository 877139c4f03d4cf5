//! The archives of COPY steps. The member keeps each in a file without a name, which disappears with
//! its build or with the process, and never looks inside.

use std::collections::HashMap;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;

use futures_util::StreamExt as _;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::fs::File;
use tokio::io::AsyncWriteExt as _;
use towline_sdk::{human, ids, sessions};
use towline_system::space::{self, Reservation};

use crate::e2b::error::{Error, Result};
use crate::error::ApiError;

/// Maximum size of one user's uploads on a member.
const USER_BYTES_MAX: u64 = 1 << 30;
const MEMBER_BYTES_MAX: u64 = 4 << 30;
/// Size with which a smaller upload counts, which bounds the number of open files.
const CHARGE_MIN: u64 = 1 << 20;
const HASH_MAX: usize = 128;

/// The bytes that each user's uploads take.
#[derive(Debug, Clone, Default)]
pub(super) struct Budget(Arc<Mutex<HashMap<String, u64>>>);

/// A part of the budget, which returns to it when dropped.
#[derive(Debug)]
struct Charge {
    budget: Budget,
    user: String,
    bytes: u64,
}

impl Budget {
    fn charge(&self, user: &str, bytes: u64) -> Result<Charge> {
        let bytes = bytes.max(CHARGE_MIN);
        let mut used = self.0.lock();
        let own = used.get(user).copied().unwrap_or_default();
        if bytes > USER_BYTES_MAX - own || bytes > MEMBER_BYTES_MAX - used.values().sum::<u64>() {
            let message = format!(
                "the files of unfinished builds are limited to {} for a user and {} for a member: \
                 wait for other builds, or download large files in a command",
                human::bytes(USER_BYTES_MAX),
                human::bytes(MEMBER_BYTES_MAX)
            );
            return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, message));
        }
        used.insert(user.to_owned(), own + bytes);
        Ok(Charge { budget: self.clone(), user: user.to_owned(), bytes })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let mut used = self.budget.0.lock();
        if let Some(own) = used.remove(&self.user).filter(|&own| own > self.bytes) {
            used.insert(std::mem::take(&mut self.user), own - self.bytes);
        }
    }
}

/// A complete upload.
#[derive(Debug)]
pub(super) struct Archive {
    file: File,
    _charge: Charge,
}

impl Archive {
    /// Opens the archive with an offset of its own, because several builds may read it.
    pub(super) async fn open(&self) -> Result<File> {
        File::open(format!("/proc/self/fd/{}", self.file.as_raw_fd())).await.map_err(failed)
    }
}

/// The uploads that one token has made for one template.
#[derive(Debug)]
pub(super) struct Uploads {
    /// The credential in an upload's URL.
    pub(super) secret: String,
    user: String,
    budget: Budget,
    /// By the SDK's hash, which covers the files and not the archive, so it cannot be checked.
    archives: Mutex<HashMap<String, Arc<Archive>>>,
}

impl Uploads {
    pub(super) fn new(user: String, budget: Budget) -> Self {
        Self { secret: hex::encode(ids::random::<32>()), user, budget, archives: Mutex::default() }
    }

    /// Compares digests, so that the time taken says nothing about the secret.
    pub(super) fn accepts(&self, secret: &str) -> bool {
        sessions::digest(secret) == sessions::digest(&self.secret)
    }

    pub(super) fn get(&self, hash: &str) -> Option<Arc<Archive>> {
        self.archives.lock().get(hash).cloned()
    }

    /// Stores a body of `length` bytes.
    pub(super) async fn receive(
        &self,
        hash: String,
        length: u64,
        body: axum::body::Body,
    ) -> Result<()> {
        let charge = self.budget.charge(&self.user, length)?;
        let _space = reserve(length)?;

        let mut file = File::from_std(tempfile::tempfile().map_err(failed)?);
        let mut chunks = body.into_data_stream();
        let mut remaining = length;
        while let Some(chunk) = chunks.next().await {
            let chunk =
                chunk.map_err(|error| Error::invalid(format!("the upload broke off: {error}")))?;
            let rest = remaining.checked_sub(chunk.len() as u64);
            remaining =
                rest.ok_or_else(|| Error::invalid("the upload exceeds its Content-Length"))?;
            file.write_all(&chunk).await.map_err(failed)?;
        }
        file.flush().await.map_err(failed)?;

        self.archives.lock().insert(hash, Arc::new(Archive { file, _charge: charge }));
        Ok(())
    }
}

/// Reserves the space for an upload. The temporary directory often shares its file system with the
/// Raft log, and a member that cannot write its log halts.
fn reserve(bytes: u64) -> Result<Reservation> {
    space::reserve(&std::env::temp_dir(), bytes).map_err(failed)?.map_err(|amounts| {
        let message = format!(
            "the member's temporary directory has no room for this upload, as {amounts}: ask an \
             operator to free some, or download large files in a command"
        );
        Error::new(StatusCode::INSUFFICIENT_STORAGE, message)
    })
}

pub(super) fn check_hash(hash: &str) -> Result<()> {
    if (1..=HASH_MAX).contains(&hash.len()) && hash.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(());
    }
    Err(Error::invalid(format!("the hash of files has 1 to {HASH_MAX} hexadecimal digits")))
}

fn failed(error: std::io::Error) -> Error {
    ApiError::internal(format!("the member cannot use its temporary directory: {error}")).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_upload_is_refused_while_its_file_system_has_no_room() {
        let dir = std::env::temp_dir();
        let mut held = Vec::new();
        while let Ok(more) = space::reserve(&dir, USER_BYTES_MAX / 4).unwrap() {
            held.push(more);
        }
        let uploads = Uploads::new("a".into(), Budget::default());
        let upload = |length| uploads.receive("0".into(), length, axum::body::Body::empty());
        assert!(upload(USER_BYTES_MAX).await.is_err() && uploads.get("0").is_none());
        drop(held);
        assert!(upload(0).await.is_ok());
    }

    #[test]
    fn the_budget_bounds_each_user_and_the_member() {
        let budget = Budget::default();
        let mut charges = vec![budget.charge("a", USER_BYTES_MAX).unwrap()];
        assert!(budget.charge("a", 0).is_err() && budget.charge("b", u64::MAX).is_err());
        charges.extend(["b", "c", "d"].map(|user| budget.charge(user, USER_BYTES_MAX).unwrap()));
        assert!(budget.charge("e", 0).is_err());
        drop(charges);
        assert!(budget.0.lock().is_empty());
    }
}
