//! Folders that are kept alike with their copies in sandboxes, for as long as those run: begun by the
//! first command there, and gone on with for those that still run if another daemon was killed.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::net::UnixStream;
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;
use towline_filesync::TreePath;
use towline_link::stream::{LinkRecv, LinkSend};
use towline_proto::v1::daemon_answer::Answer;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{
    FilesOpen, FolderSynced, FolderSyncing, GetSandboxRequest, HeldPath, StreamErrorCode,
    StreamOpen, SyncFolder, get_sandbox_request,
};
use towline_sdk::transport::TransportError;
use towline_sync::{
    Asker, Direction, Live, NoStream, Opener, State, Stream, SyncError, Target, Wish,
};

use super::clusters::Clusters;
use super::ports::Scope;
use super::server::answer;

/// How long a leaving daemon waits for disks.
const LEAVE_MAX: Duration = Duration::from_secs(10);

/// How often a barrier is begun on a folder that is just being given up.
const ATTEMPTS: u32 = 3;

/// How often whoever waits for a barrier hears that it goes on: less than any `tow` waits for a word.
const STILL_AT_IT: Duration = Duration::from_secs(5);

/// Held paths in one answer.
const HELD_MAX: usize = 1000;

/// All of them.
#[derive(Debug)]
pub(super) struct Folders {
    clusters: Arc<Clusters>,
    kept: Mutex<Vec<Kept>>,
    /// The next daemon keeps them.
    has_left: AtomicBool,
}

#[derive(Debug)]
struct Kept {
    scope: Scope,
    target: Target,
    live: Live,
}

impl Folders {
    pub(super) fn new(clusters: Arc<Clusters>) -> Self {
        Self { clusters, kept: Mutex::default(), has_left: AtomicBool::new(false) }
    }

    /// Whether a sandbox runs whose folder is kept.
    pub(super) async fn are_in_use(&self) -> bool {
        self.kept.lock().await.iter().any(|kept| !kept.live.has_ended())
    }

    /// Gives all of them up, everything on the disks.
    pub(super) async fn leave(&self) {
        self.has_left.store(true, Ordering::Relaxed);
        let kept = std::mem::take(&mut *self.kept.lock().await);
        let all = kept.into_iter().map(|kept| tokio::spawn(kept.live.end()));
        for ended in all.collect::<Vec<_>>() {
            let _ = timeout(LEAVE_MAX, ended).await;
        }
    }

    /// Fails if the sandbox is a fork. For a `tow` of an older version, whose command outlived an
    /// upgrade: it would sync a fork like any other sandbox.
    pub(super) async fn refuse_fork(
        &self,
        scope: Result<Scope, TransportError>,
    ) -> Result<Scope, TransportError> {
        let scope = scope?;
        let is_kept =
            |kept: &Kept| kept.scope == scope && !towline_sync::is_fork(&kept.target.state);
        if self.kept.lock().await.iter().any(is_kept) {
            return Ok(scope);
        }
        let cluster = self.clusters.get(&scope.config, &scope.context).await?;
        let which = Some(get_sandbox_request::Which::Id(scope.sandbox.to_vec()));
        let request = GetSandboxRequest { which };
        let found = cluster.session().call_within(
            towline_sdk::transport::INTERACTIVE_RETRIES,
            |mut client| {
                let request = request.clone();
                async move { client.get_sandbox(request).await }
            },
        );
        let endpoint = &cluster.session().context().endpoint;
        let found = found.await.map_err(|it| TransportError::from_control_plane(endpoint, it))?;
        match found.forked_from {
            Some(_) => Err(TransportError::invalid("the sandbox is a fork: its folder is private")
                .hint("tow sync --sandbox FORK")),
            None => Ok(scope),
        }
    }

    /// Makes a barrier, and says meanwhile what is being done.
    pub(super) async fn serve(
        &self,
        client: &mut UnixStream,
        scope: Result<Scope, TransportError>,
        wanted: SyncFolder,
    ) {
        let (tell, mut told) = mpsc::channel(1);
        let mut barrier = std::pin::pin!(self.barrier(scope, wanted, tell));
        let mut last = "waiting for what is under way".to_owned();
        let mut still = tokio::time::interval(STILL_AT_IT);
        still.reset();
        loop {
            tokio::select! {
                done = &mut barrier => {
                    let said = match done {
                        Ok(state) => Answer::Synced(synced(state)),
                        Err(failure) => Answer::Error(failure.into()),
                    };
                    return answer(client, said).await;
                }
                Some(doing) = told.recv() => {
                    last.clone_from(&doing);
                    still.reset();
                    answer(client, Answer::Syncing(FolderSyncing { doing })).await;
                }
                _ = still.tick() => {
                    let doing = last.clone();
                    answer(client, Answer::Syncing(FolderSyncing { doing })).await;
                }
            }
        }
    }

    /// Keeps a folder for as long as this is waited for. What does so ends by itself where the sandbox
    /// refuses, or is away for long: it is begun anew `every` so often.
    pub(super) async fn keep(
        &self,
        scope: Result<Scope, TransportError>,
        wanted: SyncFolder,
        every: Duration,
    ) {
        loop {
            tokio::time::sleep(every).await;
            let (tell, _told) = mpsc::channel(1);
            if let Err(error) = self.barrier(scope.clone(), wanted.clone(), tell).await {
                tracing::debug!(%error, "the folder is not kept");
            }
        }
    }

    async fn barrier(
        &self,
        scope: Result<Scope, TransportError>,
        wanted: SyncFolder,
        tell: mpsc::Sender<String>,
    ) -> Result<State, TransportError> {
        let scope = scope?;
        let target = Target { folder: path(wanted.folder)?, state: path(wanted.state)? };
        if wanted.pause {
            self.give_up(&scope, &target).await;
            return Ok(State::default());
        }
        if wanted.keep {
            self.asker(&scope, &target, true).await;
            return Ok(State::default());
        }
        let wish = Wish {
            direction: if wanted.after { Direction::Down } else { Direction::Up },
            accept: wanted.accept.iter().map(|path| below(path)).collect::<Result<_, _>>()?,
            why: (!wanted.why.is_empty()).then(|| below(&wanted.why)).transpose()?,
        };
        let progress = Arc::new(move |doing| {
            // Whoever is slow to read hears of what is done later.
            let _ = tell.try_send(doing);
        });
        for _ in 0..ATTEMPTS {
            if let Some(asker) = self.asker(&scope, &target, false).await
                && let Some(state) = asker.ask(wish.clone(), progress.clone()).await
            {
                if towline_sync::is_fork(&target.state) {
                    // The session ends with its last asker.
                    drop(asker);
                    self.give_up(&scope, &target).await;
                }
                return state.map_err(failure);
            }
        }
        Err(TransportError::passing("the sandbox goes away again and again"))
    }

    /// Keeps a folder no longer, after the barriers that are under way.
    async fn give_up(&self, scope: &Scope, target: &Target) {
        let mut all = self.kept.lock().await;
        let is_it = |kept: &Kept| kept.scope == *scope && kept.target == *target;
        let given_up = all.iter().position(is_it).map(|at| all.swap_remove(at));
        drop(all);
        if let Some(kept) = given_up {
            kept.live.end().await;
        }
    }

    /// `at_once`: without a barrier. `None` where nobody wants that any more.
    async fn asker(&self, scope: &Scope, target: &Target, at_once: bool) -> Option<Asker> {
        let mut all = self.kept.lock().await;
        all.retain(|kept| !kept.live.has_ended());
        if let Some(kept) = all.iter().find(|kept| kept.scope == *scope && kept.target == *target) {
            return Some(kept.live.asker());
        }
        // Whoever pauses a folder, or leaves, says so first and then ends what has begun by then.
        if at_once && (target.is_paused() || self.has_left.load(Ordering::Relaxed)) {
            return None;
        }
        // A fork syncs for one barrier, never in the background.
        if at_once && towline_sync::is_fork(&target.state) {
            return None;
        }
        let way = Way { clusters: Arc::clone(&self.clusters), scope: scope.clone() };
        let live = Live::start(target.clone(), way, at_once);
        let asker = live.asker();
        all.push(Kept { scope: scope.clone(), target: target.clone(), live });
        Some(asker)
    }
}

fn path(bytes: Vec<u8>) -> Result<PathBuf, TransportError> {
    let path = PathBuf::from(OsString::from_vec(bytes));
    let invalid = || TransportError::invalid("the request names no folder");
    path.is_absolute().then_some(path).ok_or_else(invalid)
}

fn below(path: &[u8]) -> Result<TreePath, TransportError> {
    TreePath::from_bytes(path).map_err(|error| TransportError::invalid(error.to_string()))
}

fn synced(state: State) -> FolderSynced {
    let mut lines = state.report.lines();
    let ignored = if state.report.ignored_count > 0 { lines.pop() } else { None };
    let held = state.held.iter().take(HELD_MAX).map(|(path, held)| HeldPath {
        path: path.as_bytes().to_vec(),
        reason: held.reason().to_owned(),
    });
    FolderSynced {
        only_there: state.report.only_there,
        lines,
        ignored: ignored.unwrap_or_default(),
        held: held.collect(),
        why: state.why.unwrap_or_default(),
    }
}

fn failure(error: anyhow::Error) -> TransportError {
    match error.downcast::<TransportError>() {
        Ok(failure) => failure,
        Err(error) => {
            let retry = match error.downcast_ref::<SyncError>() {
                // It has said so several times by now.
                Some(SyncError::Refused { code: StreamErrorCode::Internal, .. }) => false,
                Some(error) => error.may_retry(),
                None => true,
            };
            let failure = TransportError::new(StreamErrorCode::Internal, format!("{error:#}"));
            TransportError { retry, ..failure }
        }
    }
}

/// The way to one sandbox's files.
struct Way {
    clusters: Arc<Clusters>,
    scope: Scope,
}

impl Opener for Way {
    type Reader = LinkRecv;
    type Writer = LinkSend;

    async fn open(
        &self,
        open: FilesOpen,
        anew: bool,
    ) -> Result<Stream<LinkRecv, LinkSend>, NoStream> {
        let none = |failure: TransportError| {
            // What was taken down with all that ran does not come back by itself.
            let retry = failure.retry && !towline_sdk::config::is_down(&self.scope.context);
            NoStream { retry, error: failure.into() }
        };
        let open = StreamOpen { kind: Some(Kind::Files(open)), ..Default::default() };
        let cluster = self.clusters.get(&self.scope.config, &self.scope.context).await;
        let cluster = cluster.map_err(none)?;
        let dialled = cluster.open_raw(self.scope.sandbox, &open, anew).await;
        let (stream, lease) = dialled.map_err(none)?;
        Ok(Stream { reader: stream.reader, writer: stream.writer, held: Some(Box::new(lease)) })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use towline_proto::ids::SandboxId;

    use super::*;

    /// A folder, and a sandbox of a cluster that nobody knows: what keeps it ends at once.
    fn nowhere(scratch: &tempfile::TempDir) -> (Scope, Target) {
        let target =
            Target { folder: scratch.path().to_owned(), state: scratch.path().join("state") };
        let scope = Scope {
            config: scratch.path().join("config.toml"),
            context: "none".into(),
            sandbox: SandboxId::from_bytes([5; 16]),
        };
        (scope, target)
    }

    #[test]
    fn who_waits_for_a_barrier_learns_whether_to_try_again() {
        let refused = |code| SyncError::Refused { code, message: "no".into() };
        let full = std::io::Error::from(std::io::ErrorKind::StorageFull);
        let cases = [
            (SyncError::Cut { doing: "reading", source: None }, true),
            (refused(StreamErrorCode::NotRunning), true),
            (refused(StreamErrorCode::Internal), false),
            (SyncError::Local { what: "write `a`".into(), source: full }, false),
        ];
        for (error, expected) in cases {
            let failure = failure(anyhow::Error::from(error).context("could not synchronise"));
            assert_eq!(failure.retry, expected, "{failure}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_is_leased_is_kept_again_when_that_has_ended() {
        let scratch = tempfile::tempdir().unwrap();
        let (scope, Target { folder, state }) = nowhere(&scratch);
        let begun = state.join("lock");
        let bytes = |path: PathBuf| path.into_os_string().into_vec();
        let (folder, state) = (bytes(folder), bytes(state));
        let wanted = SyncFolder { keep: true, folder, state, ..SyncFolder::default() };
        let folders = Folders::new(Arc::default());
        let keeping = folders.keep(Ok(scope), wanted, Duration::from_millis(1));
        let thrice = async {
            for _ in 0..3 {
                while fs::remove_file(&begun).is_err() {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
        };
        tokio::select! {
            () = keeping => panic!("it is leased"),
            done = timeout(Duration::from_secs(60), thrice) => done.expect("it is begun anew"),
        }
    }

    #[tokio::test]
    async fn no_session_is_resumed_for_a_fork() {
        let scratch = tempfile::tempdir().unwrap();
        let (scope, target) = nowhere(&scratch);
        towline_sync::mark_fork(&target.state).unwrap();
        let folders = Folders::new(Arc::default());
        assert!(folders.asker(&scope, &target, true).await.is_none());
    }

    #[tokio::test]
    async fn what_is_paused_or_the_next_daemons_is_not_kept_again() {
        let scratch = tempfile::tempdir().unwrap();
        let (scope, target) = nowhere(&scratch);
        let folders = Folders::new(Arc::default());
        let is_kept = async || folders.asker(&scope, &target, true).await.is_some();
        fs::create_dir(&target.state).unwrap();
        fs::write(target.state.join("paused"), "").unwrap();
        assert!(!is_kept().await);
        fs::remove_file(target.state.join("paused")).unwrap();
        assert!(is_kept().await);
        folders.leave().await;
        assert!(!is_kept().await);
    }
}
