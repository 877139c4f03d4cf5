//! Ends the provider's own login after `destroy` has removed the last resource that used it.
//!
//! The logout happens when Terraform shuts the provider down, because an ephemeral token may need
//! the login until then. Terraform shows nothing from that call, so the last deletion has the warning.

use std::cell::Cell;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use towline_sdk::session::{RpcClient, new_key};
use towline_sdk::{Client, v1};

use crate::connection::Connection;
use crate::diagnostic::{Diagnostic, Result};
use crate::login::{Login, reason_to_stay};
use crate::operation::Operation;
use crate::resources;
use crate::value::Value;

const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// The same `destroy` may already be deleting the members' machines.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default, Clone, Copy, PartialEq)]
enum Decision {
    #[default]
    Undecided,
    Stay,
    DeleteKey,
    RemoveUser,
}

#[derive(Default)]
pub(crate) struct Logout {
    decision: Cell<Decision>,
}

impl Logout {
    /// Keeps the login, because this apply has failed or is not a `destroy`.
    pub(crate) fn cancel(&self) {
        self.decision.set(Decision::Stay);
    }

    fn is_undecided(&self) -> bool {
        self.decision.get() == Decision::Undecided
    }

    /// Decides after a deletion. Returns a warning if the user has something left to do.
    pub(crate) async fn prepare(
        &self,
        connection: &Connection,
        stop: &CancellationToken,
    ) -> Option<Diagnostic> {
        if connection.keeps_login() || !self.is_undecided() {
            return None;
        }
        let cluster = connection.opened()?;
        let login = cluster.login.as_ref()?;

        let op = Operation::new(connection, stop, "read", CHECK_TIMEOUT);
        // Another call may decide while this one waits for the cluster, so check again afterwards.
        if is_in_use(&op, login).await || !self.is_undecided() {
            return None;
        }

        let user = cluster.client.user();
        if !login.is_repeatable && !login.has_complete_list() {
            self.cancel();
            let dir = login.dir().display();
            return Some(user_stays(
                &user,
                format!("Other configurations may need the key of `{user}` in `{dir}`."),
            ));
        }

        // The key is deleted in any case. The user is removed too, unless there is a reason to keep it.
        self.decision.set(Decision::DeleteKey);
        let next_login = format!(
            "Another apply needs the operator secret or a valid join token for `{user}`, as from \
             `tow token create --role operator --name {user}`. `keep_login = true` in the provider \
             block prevents later logouts."
        );
        let reason = match op.call(async |open| reason_to_stay(&open.client, login).await).await {
            Ok(Some(reason)) => reason.to_owned(),
            Err(error) => error.detail,
            Ok(None) => {
                if self.decision.get() == Decision::DeleteKey {
                    self.decision.set(Decision::RemoveUser);
                }
                let is_final = !login.is_repeatable && self.decision.get() != Decision::Stay;
                if !is_final {
                    return None;
                }
                return Some(Diagnostic::warning("The provider logs out", next_login));
            }
        };
        let detail = format!(
            "The provider deletes its key, but not the user `{user}`: {reason}. {next_login}"
        );
        Some(user_stays(&user, detail))
    }

    /// Carries out the decision.
    pub(crate) async fn finish(
        &self,
        connection: &Connection,
        stop: &CancellationToken,
    ) -> Result<()> {
        let decision = self.decision.get();
        let is_due = matches!(decision, Decision::DeleteKey | Decision::RemoveUser);
        if !is_due || stop.is_cancelled() {
            return Ok(());
        }
        let Some(cluster) = connection.opened() else { return Ok(()) };
        let Some(login) = &cluster.login else { return Ok(()) };

        let mut removed = Ok(false);
        if decision == Decision::RemoveUser {
            // An `Operation` would log in again if the response were lost.
            let removal = tokio::time::timeout(REMOVAL_TIMEOUT, remove_user(&cluster.client));
            removed = match removal.await {
                Ok(answer) => answer.map(|()| true).map_err(Diagnostic::from),
                Err(elapsed) => Err(failed(elapsed.to_string())),
            };
        }

        login.delete(removed == Ok(true)).await.map_err(|error| failed(error.to_string()))?;
        removed.map(drop)
    }
}

fn user_stays(user: &str, detail: String) -> Diagnostic {
    let hint = format!("If nothing else uses it, run `tow access rm {user}`.");
    Diagnostic::warning("The provider's user stays", detail).hint(&hint)
}

fn failed(cause: String) -> Diagnostic {
    Diagnostic::error("Could not log out", cause)
}

async fn remove_user(client: &Client) -> towline_sdk::Result<()> {
    let kind = v1::ResourceKind::User.into();
    let request = v1::DeleteResourceRequest {
        idempotency_key: new_key(),
        id: Some(v1::ResourceId { kind, name: client.user(), project: String::new() }),
        expect_version: None,
        allow_self: true,
    };
    client
        .call(|mut rpc: RpcClient| {
            let request = request.clone();
            async move { rpc.delete_resource(request).await }
        })
        .await
        .map(drop)
}

/// Returns whether a listed resource may still exist. Another machine may have destroyed it.
async fn is_in_use(op: &Operation<'_>, login: &Login) -> bool {
    for entry in login.resources() {
        let kind = entry.text("type");
        match resources::ALL.iter().find(|resource| resource.schema().name == kind) {
            Some(resource) if resource.read(op, &entry).await == Ok(None) => {}
            _ => return true,
        }
        login.track(kind, &entry, &Value::Null);
    }
    false
}
