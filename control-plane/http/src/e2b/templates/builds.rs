//! The builds that this member knows. They are in its memory, and only their token sees them.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use serde_json::{Value, json};
use towline_proto::v1;
use towline_sdk::{Client, ids};

use super::log::Log;
use super::records::uuid;
use super::uploads::{Budget, Uploads};
use crate::e2b::error::{Error, Result};

const MEMBER_BUILDS_MAX: usize = 256;
const USER_BUILDS_MAX: usize = 64;
/// Time for which a build waits to be started, and for which a finished one is kept.
const RETENTION: Duration = Duration::from_secs(3600);

/// The image that a build makes, and the size and rights of its sandbox.
#[derive(Debug, Default)]
pub(super) struct BuildTarget {
    pub(super) template: String,
    pub(super) tags: Vec<String>,
    pub(super) spec: Box<v1::SandboxSpec>,
    /// A client with the rights of the token, whose end also ends its uploads.
    pub(super) holder: Option<Client>,
}

#[derive(Debug)]
enum State {
    /// An upload names no build, so all waiting builds of a token's template share their uploads.
    Waiting(Arc<Uploads>),
    Building,
    Ready,
    Failed(String),
}

#[derive(Debug)]
pub(super) struct Build {
    pub(super) id: String,
    pub(super) target: BuildTarget,
    pub(super) log: Log,
    token: String,
    user: String,
    state: Mutex<State>,
}

impl Build {
    fn uploads(&self) -> Option<Arc<Uploads>> {
        match &*self.state.lock() {
            State::Waiting(uploads) => Some(Arc::clone(uploads)),
            _ => None,
        }
    }

    fn is_finished(&self) -> bool {
        matches!(*self.state.lock(), State::Ready | State::Failed(_))
    }

    /// Ends the wait, and returns the uploads.
    pub(super) fn start(&self) -> Result<Arc<Uploads>> {
        let mut state = self.state.lock();
        let State::Waiting(uploads) = &*state else {
            let message = "this build has already been started: request a new one";
            return Err(Error::new(StatusCode::CONFLICT, message));
        };
        let uploads = Arc::clone(uploads);
        *state = State::Building;
        Ok(uploads)
    }

    /// Returns E2B's `TemplateBuildInfo`, with a page of the log.
    pub(super) fn status(&self, offset: usize, limit: Option<usize>) -> Value {
        let mut info = match &*self.state.lock() {
            State::Waiting(_) => json!({"status": "waiting"}),
            State::Building => json!({"status": "building"}),
            State::Ready => json!({"status": "ready"}),
            State::Failed(message) => json!({"status": "error", "reason": {"message": message}}),
        };
        if let Some(reason) = info.get_mut("reason")
            && let Some(step) = self.log.step()
        {
            reason["step"] = step.into();
        }

        let entries = self.log.page(offset, limit);
        info["templateID"] = self.target.template.as_str().into();
        info["buildID"] = self.id.as_str().into();
        info["logs"] = entries.iter().map(|entry| entry["message"].clone()).collect();
        info["logEntries"] = entries.into();
        info
    }
}

#[derive(Debug, Default)]
pub(super) struct Builds {
    /// The oldest first.
    list: Mutex<Vec<Arc<Build>>>,
    budget: Budget,
}

impl Builds {
    /// Adds a waiting build. At a limit, it replaces the oldest finished build, or else the user's
    /// oldest waiting one, which an SDK leaves behind when it fails to read a file.
    pub(super) fn add(
        self: &Arc<Self>,
        token: String,
        user: String,
        target: BuildTarget,
    ) -> Result<Arc<Build>> {
        let mut list = self.list.lock();
        let is_user_full =
            list.iter().filter(|build| build.user == user).count() >= USER_BUILDS_MAX;
        if is_user_full || list.len() >= MEMBER_BUILDS_MAX {
            let finished = list
                .iter()
                .position(|build| build.is_finished() && (!is_user_full || build.user == user));
            let waiting =
                list.iter().position(|build| build.user == user && build.uploads().is_some());
            let Some(oldest) = finished.or(waiting) else {
                let cause = format!("a member has at most {MEMBER_BUILDS_MAX} unfinished builds");
                return Err(Error::at_capacity("template builds", cause));
            };
            list.remove(oldest);
        }

        let uploads = shared_uploads(&list, &token, &target.template)
            .unwrap_or_else(|| Arc::new(Uploads::new(user.clone(), self.budget.clone())));
        let id = uuid(&ids::random::<16>());
        let state = Mutex::new(State::Waiting(uploads));
        let build = Arc::new(Build { id, target, log: Log::default(), token, user, state });
        list.push(Arc::clone(&build));
        self.forget_later(&build, |build| build.uploads().is_some());
        Ok(build)
    }

    pub(super) fn finish(self: &Arc<Self>, build: &Build, error: Option<&Error>) {
        *build.state.lock() = error.map_or(State::Ready, |error| State::Failed(error.to_string()));
        self.forget_later(build, Build::is_finished);
    }

    fn forget_later(self: &Arc<Self>, build: &Build, is_due: fn(&Build) -> bool) {
        let builds = Arc::clone(self);
        let id = build.id.clone();
        tokio::spawn(async move {
            tokio::time::sleep(RETENTION).await;
            builds.list.lock().retain(|build| build.id != id || !is_due(build));
        });
    }

    pub(super) fn find(&self, token: &str, template: &str, id: &str) -> Result<Arc<Build>> {
        let list = self.list.lock();
        let build = list.iter().find(|build| {
            build.id == id && build.token == token && build.target.template == template
        });
        build.cloned().ok_or_else(unknown)
    }

    pub(super) fn uploads_of(&self, token: &str, template: &str) -> Result<Arc<Uploads>> {
        shared_uploads(&self.list.lock(), token, template).ok_or_else(unknown)
    }

    pub(super) fn uploads_with(
        &self,
        template: &str,
        secret: &str,
    ) -> Result<(Arc<Uploads>, Option<Client>)> {
        let list = self.list.lock();
        let builds = list.iter().filter(|build| build.target.template == template);
        let mut waiting =
            builds.filter_map(|build| Some((build.uploads()?, build.target.holder.clone())));
        waiting.find(|(uploads, _)| uploads.accepts(secret)).ok_or_else(unknown)
    }
}

fn shared_uploads(list: &[Arc<Build>], token: &str, template: &str) -> Option<Arc<Uploads>> {
    let own = list.iter().filter(|build| build.token == token);
    own.filter(|build| build.target.template == template).find_map(|build| build.uploads())
}

fn unknown() -> Error {
    Error::missing(
        "this member knows no such build: it has expired, the member has restarted, or it is on \
         another member; build again, which reuses the finished steps, and send all requests of a \
         build to one member",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_user_at_the_limit_displaces_only_their_own_idle_builds() {
        let builds = Arc::new(Builds::default());
        let add = |user: &str| builds.add(user.to_owned(), user.to_owned(), BuildTarget::default());
        let is_known = |build: &Build| builds.find(&build.token, "", &build.id).is_ok();
        let other = add("b").unwrap();
        builds.finish(&other, None);
        let own: Vec<_> = (0..USER_BUILDS_MAX).map(|_| add("a").unwrap()).collect();
        own[0].start().unwrap();
        builds.finish(&own[5], None);
        add("a").unwrap();
        assert!(!is_known(&own[5]) && is_known(&own[1]));
        add("a").unwrap();
        assert!(!is_known(&own[1]) && is_known(&own[0]) && is_known(&other));
        assert!(builds.find("b", "", &own[0].id).is_err());
    }
}
