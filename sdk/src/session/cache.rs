//! A cache of open sessions, invalidated by changes to the files of their contexts.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use super::{RenewalError, Session, SessionError};
use crate::config::{Config, ConfigError, Context};

/// A cache of sessions by context, for long-running processes.
///
/// A session is reopened when the files of its context change. Each context has its own lock, so an
/// unreachable control plane does not delay requests for other contexts.
#[derive(Debug, Default)]
pub struct Sessions {
    entries: Mutex<Vec<Arc<Entry>>>,
}

/// Maximum number of cached contexts. The oldest is evicted first.
const CONTEXTS_MAX: usize = 32;

/// The cache entry for one context of one configuration file. It may stay locked during calls to the
/// control plane.
#[derive(Debug)]
struct Entry {
    config: PathBuf,
    name: String,
    state: tokio::sync::Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    open: Option<CachedSession>,
    failed: Option<FailedRenewal>,
}

#[derive(Debug)]
struct CachedSession {
    stamp: Vec<Option<FileStamp>>,
    session: Arc<Session>,
}

/// The most recent failure to renew an expired certificate.
#[derive(Debug)]
struct FailedRenewal {
    at: Instant,
    stamp: Vec<Option<FileStamp>>,
    error: RenewalError,
}

/// The inode, size and mtime of a file, which reveal that it was replaced.
type FileStamp = (u64, u64, i64, i64);

impl Sessions {
    /// Returns the session for context `name` in the configuration file `config`. An empty name
    /// selects the current context.
    pub async fn get(&self, config: &Path, name: &str) -> Result<Arc<Session>, SessionError> {
        let requested_at = Instant::now();
        let entry = self.entry(config, name);
        let mut state = entry.state.lock().await;

        if let Some(open) = &state.open
            && open.stamp == stamps(config, open.session.context())
        {
            open.session.refresh_in_background();
            return Ok(Arc::clone(&open.session));
        }

        let (context_name, context) = find_context(config, name)?;
        let stamp = stamps(config, &context);
        // Share a failure that occurred while this call waited for the lock. Another attempt would
        // fail too, and delay the next waiter.
        if let Some(failed) = &state.failed
            && failed.at > requested_at
            && failed.stamp == stamp
        {
            return Err(failed.error.clone().into());
        }

        let fresh = Session::load_renewed(&context_name, &context).await;
        if let Err(SessionError::NotTakenBack(error)) = &fresh {
            let at = Instant::now();
            let error = error.clone();
            state.failed = Some(FailedRenewal { at, stamp: stamp.clone(), error });
        }
        let fresh = fresh?;

        // If only the certificate has changed, keep the open session with its connections.
        let session = match &state.open {
            Some(open) if open.session.has_same_identity(&fresh) => {
                open.session.reload()?;
                Arc::clone(&open.session)
            }
            _ => Arc::new(fresh),
        };
        session.refresh_in_background();
        state.open = Some(CachedSession { stamp, session: Arc::clone(&session) });
        Ok(session)
    }

    fn entry(&self, config: &Path, name: &str) -> Arc<Entry> {
        let mut entries = self.entries.lock();
        if let Some(entry) = entries.iter().find(|p| p.config == config && p.name == name) {
            return Arc::clone(entry);
        }
        if entries.len() == CONTEXTS_MAX {
            entries.remove(0);
        }
        let state = tokio::sync::Mutex::default();
        let entry = Arc::new(Entry { config: config.into(), name: name.into(), state });
        entries.push(Arc::clone(&entry));
        entry
    }
}

/// Reads the context `name`, or the current one if `name` is empty, from the file `config`.
pub(super) fn find_context(config: &Path, name: &str) -> Result<(String, Context), SessionError> {
    let text = crate::small_file::read_config(config).map_err(|source| ConfigError::Io {
        what: "read",
        path: config.into(),
        source,
    })?;
    let mut parsed: Config =
        toml::from_str(&text).map_err(|e| invalid(config, crate::suggest::explain_toml(&e)))?;

    let name = match name {
        "" => parsed
            .current
            .take()
            .ok_or_else(|| invalid(config, "it has no current context".into()))?,
        name => name.to_owned(),
    };
    match parsed.context.remove(&name) {
        Some(context) => Ok((name, context)),
        None => {
            let message = format!("it has no context `{}`", crate::human::excerpt(&name));
            Err(invalid(config, message).into())
        }
    }
}

fn invalid(config: &Path, message: String) -> ConfigError {
    ConfigError::Invalid { path: config.into(), message }
}

fn stamps(config: &Path, context: &Context) -> Vec<Option<FileStamp>> {
    [config, &context.ca_file, &context.cert_file, &context.key_file]
        .iter()
        .map(|path| {
            let meta = fs::metadata(path).ok()?;
            Some((meta.ino(), meta.size(), meta.mtime(), meta.mtime_nsec()))
        })
        .collect()
}
