//! Logging in with an endpoint and a token.
//!
//! Terraform starts a new provider process for each phase of each command, and a join token may have
//! only one use. The certificate is therefore kept in `$XDG_STATE_HOME/towline/terraform`, in a
//! directory named by a digest of the endpoint, the user and the token.

mod history;
mod stored;

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use towline_rpc::enroll::{self, EnrollError, JoinToken};
use towline_rpc::status::RpcError;
use towline_sdk::config::{self, Context};
use towline_sdk::session::{RpcClient, Session, store_enrolled};
use towline_sdk::{Client, Error, ErrorKind, env_vars, small_file, v1};

use crate::diagnostic::{Diagnostic, Result, describe};
use crate::value::Value;

pub(crate) use history::reason_to_stay;
pub(crate) use stored::Login;

const DEFAULT_USER: &str = "terraform";
/// The name of the context in error messages.
const CONTEXT: &str = "terraform";
const CONTEXT_FILE: &str = "context.json";
const TOKEN_FILE_MAX: u64 = 4096;
const LOCK_INTERVAL: Duration = Duration::from_millis(20);
/// Number of members that are asked whether a kept certificate is still accepted.
const PROBES: usize = 3;

/// Returns a client for a provider block with an endpoint and a token.
pub(crate) async fn login(config: &Value) -> Result<(Client, Login)> {
    // The endpoint may come from the environment, which Terraform has not validated.
    if let Some(mistake) = crate::connection::schema().validate(config).pop() {
        return Err(Diagnostic::error("Invalid provider configuration", mistake.detail));
    }

    let endpoint = config.text("endpoint");
    let user = if config.has("user") { config.text("user") } else { DEFAULT_USER };
    let secret = read_secret(config)?;
    let token: JoinToken = secret.parse().map_err(|error| {
        let detail = format!("The provider's `token` or `token_file` is not usable: {error}");
        Diagnostic::error("Invalid token", detail)
    })?;

    let dir = directory(&[endpoint, user, secret.trim()])?;
    let _lock = lock(&dir).await.map_err(|error| not_stored(&dir, &error))?;
    if let Some(client) = resume(&dir).await {
        return Ok(with_login(client, &dir, &token));
    }

    let members: Vec<String> = endpoint.split(',').map(|it| it.trim().to_owned()).collect();
    let (leader, enrolled) = match enroll::enroll_at_leader(&members, &token, user).await {
        Ok(enrolled) => enrolled,
        // The cluster may have come back since the first try, and the token may be used up.
        Err(error) => {
            return match resume(&dir).await {
                Some(client) => Ok(with_login(client, &dir, &token)),
                None => Err(explain(endpoint, user, error)),
            };
        }
    };

    let context =
        store_enrolled(&dir, &leader, &enrolled).map_err(|error| not_stored(&dir, &error))?;
    let json = serde_json::to_vec(&context).map_err(|error| not_stored(&dir, &error.into()))?;
    config::write_private(&dir.join(CONTEXT_FILE), &json)
        .map_err(|error| not_stored(&dir, &error))?;

    let session = Session::open(CONTEXT, &context).await.map_err(Error::from)?;
    let (client, login) = with_login(Client::from_session(Arc::new(session)), &dir, &token);
    login.begin_list().map_err(|error| not_stored(&dir, &error))?;
    Ok((client, login))
}

fn with_login(client: Client, dir: &Path, token: &JoinToken) -> (Client, Login) {
    let login = Login::new(dir, &client, token.is_secret());
    (client, login)
}

fn not_stored(dir: &Path, error: &io::Error) -> Diagnostic {
    let detail = format!("could not write to `{}`: {error}", dir.display());
    Diagnostic::error("Could not store the certificate", detail)
        .hint("Set XDG_STATE_HOME to a writable directory.")
}

fn read_secret(config: &Value) -> Result<String> {
    if config.has("token") {
        return Ok(config.text("token").to_owned());
    }
    // The path is not quoted, in case it is the secret by mistake.
    let read = small_file::read(Path::new(config.text("token_file")), TOKEN_FILE_MAX);
    read.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).map_err(|error| {
        let detail = format!("could not read the file that `token_file` names: {error}");
        Diagnostic::error("Could not read the token", detail).hint(
            "The path is relative to the working directory. If a resource writes the file, refer \
             to that resource in `token_file`, so that it is applied first.",
        )
    })
}

fn directory(identity: &[&str]) -> Result<PathBuf> {
    let state = env_vars::state_dir()
        .map_err(|error| Diagnostic::error("Could not store the certificate", error.to_string()))?;
    Ok(state.join("terraform").join(stored::file_name(identity)))
}

/// Excludes other provider processes from `dir` until the file is dropped.
async fn lock(dir: &Path) -> io::Result<File> {
    config::ensure_private_dir(dir)?;
    let file = File::create(dir.join("lock"))?;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_INTERVAL).await,
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

/// Returns a client with the kept certificate, if the cluster accepts it. The cluster may have been
/// replaced by a new one with the same addresses and secret.
async fn resume(dir: &Path) -> Option<Client> {
    let json = small_file::read_config(&dir.join(CONTEXT_FILE)).ok()?;
    let context: Context = serde_json::from_str(&json).ok()?;
    let session = Session::open(CONTEXT, &context).await.ok()?;

    for _ in 0..PROBES {
        let probe = session.call_once(|mut rpc: RpcClient| async move {
            rpc.get_cluster_status(v1::GetClusterStatusRequest {}).await
        });
        match probe.await {
            Err(RpcError::Unreachable(_)) => {}
            Err(RpcError::Unauthenticated(_)) => return None,
            _ => return Some(Client::from_session(Arc::new(session))),
        }
    }
    None
}

fn explain(endpoint: &str, user: &str, error: EnrollError) -> Diagnostic {
    let is_transient = match &error {
        EnrollError::Refused(refusal) => refusal.may_retry(),
        error => matches!(error, EnrollError::Transport(_)),
    };
    let detail = format!("could not log in at `{endpoint}` as `{user}`: {}", describe(&error));
    if is_transient {
        return Error::new(ErrorKind::Unreachable, detail).into();
    }
    Diagnostic::error("Login refused", detail).hint(&format!(
        "Use the cluster's operator secret, or an unused join token for this `user`: \
         `tow token create --role operator --name {user}`. `destroy` ends the provider's login, \
         unless `keep_login` is set.",
    ))
}
