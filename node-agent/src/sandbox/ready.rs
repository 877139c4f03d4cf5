//! The pool of ready guests, as decided by `towline_node_core::Ready`. A ready guest is restored
//! from its shape's template with an image's disks and an empty writable disk, and has sent its
//! hello. A sandbox that claims it only needs to configure it.
//!
//! Each has its own directory, `<data_dir>/ready/<name>/{vm/,upper.img}`. A VMM is identified by
//! its working directory, so the directory never moves: the sandbox's `vm` becomes a symlink to it.
//! At start-up, the node agent kills any guest that no sandbox links to.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use towline_node_core::{Ready, ReadyEffect, ReadyId, ReadyKind};
use towline_proto::v1::WarmUp;

use crate::config::Config;
use crate::error::chain;
use crate::host::boottime;
use crate::sandbox::guest_config::random;
use crate::sandbox::warm_up;
use crate::store::{Store, UPPER, VM};
use crate::vm::disks::{self, DiskError};
use crate::vm::guest_link::{GuestLink, GuestLinkError};
use crate::vm::{Hypervisor, HypervisorError, Hypervisors, KillOnDrop, Vm, VmSpec};

/// Timeout from spawn to hello. No sandbox is waiting for this guest.
const HELLO_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for surplus ready guests to exit and release their memory.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(30);
/// Capacity of the queue of unexpected exits, which are rare.
const EXITS_MAX: usize = 64;

/// The ready guests of this node.
#[derive(Debug)]
pub struct ReadyGuests {
    state: Mutex<State>,
    changed: watch::Sender<()>,
    dir: PathBuf,
    cache_dir: PathBuf,
}

#[derive(Debug)]
struct State {
    core: Ready,
    waiting: BTreeMap<ReadyId, ReadyGuest>,
}

/// A ready guest. Dropping it kills its VM, unless a sandbox has taken it.
#[derive(Debug)]
pub struct ReadyGuest {
    /// The directory that a sandbox takes over.
    pub folder: PathBuf,
    /// The secret marker for its guest link, once it is configured.
    pub secret: [u8; 32],
    /// The session in which it can be configured.
    pub link: GuestLink,
    vm: KillOnDrop,
    watcher: Option<AbortHandle>,
}

impl ReadyGuest {
    /// Returns the VM and its guest link, and leaves the VM running.
    pub fn take(mut self) -> (Arc<Vm>, GuestLink) {
        if let Some(watcher) = self.watcher.take() {
            watcher.abort();
        }
        (self.vm.0.take().expect("taken once"), self.link)
    }
}

/// The reason why a ready guest could not be started.
#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Hypervisor(#[from] HypervisorError),
    #[error(transparent)]
    Link(#[from] GuestLinkError),
    #[error("the guest reports that it is already configured")]
    AlreadyConfigured,
}

/// The result of starting or stopping a ready guest.
#[derive(Debug)]
enum Outcome {
    Made(ReadyId, Box<ReadyGuest>),
    Failed(ReadyId),
    Absent(ReadyId),
    Ended(ReadyId),
}

impl ReadyGuests {
    /// Creates a pool that holds `wanted` guests of each kind once `keep` runs.
    pub fn new(wanted: usize, store: &Store, cache_dir: &Path) -> Self {
        let state = State { core: Ready::new(wanted), waiting: BTreeMap::new() };
        Self {
            state: Mutex::new(state),
            changed: watch::Sender::default(),
            dir: store.ready(),
            cache_dir: cache_dir.to_owned(),
        }
    }

    /// Creates the pool that a node's configuration asks for.
    pub(crate) fn of_node(config: &Config, store: &Store) -> Self {
        let pool = Self::new(config.ready_guests, store, &config.cache_dir);
        if config.keeps_default_pool {
            pool.lock().core = Ready::for_laptop();
        }
        pool
    }

    /// Sets the amount of the node's memory that no sandbox has reserved.
    pub fn free(&self, free_mib: u64) {
        if self.lock().core.free(free_mib) {
            self.changed.send_replace(());
        }
    }

    /// Records that a sandbox of this kind is starting.
    pub fn started(&self, kind: ReadyKind) {
        self.with(|core| core.started(boottime(), kind));
    }

    /// Returns the layer disks that the pool needs.
    pub(crate) fn layers(&self) -> Vec<PathBuf> {
        self.lock().core.layers().cloned().collect()
    }

    /// Takes a ready guest of exactly this kind.
    pub fn claim(&self, kind: &ReadyKind) -> Option<ReadyGuest> {
        let mut state = self.lock();
        let id = state.core.claim(kind)?;
        let guest = state.waiting.remove(&id);
        drop(state);
        self.changed.send_replace(());
        guest
    }

    /// Waits until the sandboxes' reserved memory fits beside the remaining ready guests.
    pub async fn wait_for_memory(&self) -> Result<(), String> {
        let mut changed = self.changed.subscribe();
        let fits = async {
            while !self.lock().core.fits() {
                // `self` holds the sender, so this cannot fail.
                let _ = changed.changed().await;
            }
        };
        timeout(RECLAIM_TIMEOUT, fits).await.map_err(|_| {
            let waited = RECLAIM_TIMEOUT.as_secs();
            format!("timed out after {waited} s waiting for ready guests to release their memory")
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn with(&self, update: impl FnOnce(&mut Ready)) {
        update(&mut self.lock().core);
        self.changed.send_replace(());
    }

    /// Starts and kills guests as the core decides, until `stop` completes. Then kills all
    /// unclaimed guests.
    pub(crate) async fn keep(
        self: Arc<Self>,
        driver: Arc<dyn Hypervisor>,
        stop: impl Future<Output = ()>,
    ) {
        // Kill the guests even if this task is cancelled.
        let _all = ClearOnDrop(&self);
        tokio::pin!(stop);

        let mut changed = self.changed.subscribe();
        let (exits, mut exited) = mpsc::channel(EXITS_MAX);
        let mut work = JoinSet::new();
        let mut watchers = JoinSet::new();
        let mut making = BTreeMap::new();

        loop {
            changed.mark_unchanged();
            let (effects, deadline) = {
                let core = &mut self.lock().core;
                (core.next(boottime()), core.next_deadline(boottime()))
            };
            for effect in effects {
                match effect {
                    ReadyEffect::Make(id, kind) => {
                        let (cancel, cancelled) = oneshot::channel();
                        making.insert(id, cancel);
                        let ready = Arc::clone(&self);
                        let driver = Arc::clone(&driver);
                        work.spawn(async move { ready.make(driver, id, kind, cancelled).await });
                    }
                    // Dropping the sender cancels the start, whose task cleans up.
                    ReadyEffect::End(id) if making.remove(&id).is_some() => {}
                    ReadyEffect::End(id) => {
                        let guest = self.lock().waiting.remove(&id);
                        work.spawn(end(id, guest));
                    }
                }
            }

            let wait = deadline.map(|at| at.saturating_sub(boottime()));
            tokio::select! {
                biased;
                () = &mut stop => break,
                _ = changed.changed() => {}
                () = sleep(wait.unwrap_or(Duration::MAX)), if wait.is_some() => {}
                Some(id) = exited.recv() => {
                    let Some(guest) = self.lock().waiting.remove(&id) else { continue };
                    tracing::warn!(dir = %guest.folder.display(), "ready guest ended");
                    end(id, Some(guest)).await;
                    self.with(|core| core.failed(boottime(), id));
                }
                Some(_) = watchers.join_next() => {}
                Some(done) = work.join_next() => match done {
                    Ok(Outcome::Made(id, mut guest)) if making.remove(&id).is_some() => {
                        let vm = guest.vm.0.clone().expect("not taken yet");
                        let exits = exits.clone();
                        guest.watcher = Some(watchers.spawn(async move {
                            vm.wait_exit().await;
                            let _ = exits.send(id).await;
                        }));
                        let mut state = self.lock();
                        state.waiting.insert(id, *guest);
                        state.core.made(id);
                        drop(state);
                        tracing::debug!(id, "guest ready");
                    }
                    Ok(Outcome::Made(id, guest)) => drop(work.spawn(end(id, Some(*guest)))),
                    Ok(Outcome::Failed(id)) => {
                        making.remove(&id);
                        self.with(|core| core.failed(boottime(), id));
                    }
                    Ok(Outcome::Absent(id)) => {
                        making.remove(&id);
                        self.with(|core| core.absent(boottime(), id));
                    }
                    Ok(Outcome::Ended(id)) => self.with(|core| core.ended(id)),
                    // The guest's state is unknown, so its memory stays accounted.
                    Err(error) => tracing::error!(%error, "a ready guest's task failed"),
                },
            }
        }

        // A guest whose start completes despite the cancellation must be killed too.
        making.clear();
        let waiting = std::mem::take(&mut self.lock().waiting);
        for (id, guest) in waiting {
            work.spawn(end(id, Some(guest)));
        }
        while let Some(done) = work.join_next().await {
            if let Ok(Outcome::Made(id, guest)) = done {
                end(id, Some(*guest)).await;
            }
        }
    }

    async fn make(
        &self,
        driver: Arc<dyn Hypervisor>,
        id: ReadyId,
        kind: ReadyKind,
        cancelled: oneshot::Receiver<()>,
    ) -> Outcome {
        let folder = OnceLock::new();
        let vm = OnceLock::new();
        let result = tokio::select! {
            biased;
            // The sender was dropped to cancel the start.
            _ = cancelled => None,
            result = self.start(driver.as_ref(), &kind, &folder, &vm) => Some(result),
        };

        let outcome = match result {
            Some(Ok(Some(guest))) => return Outcome::Made(id, Box::new(guest)),
            Some(Ok(None)) => Outcome::Absent(id),
            Some(Err(error)) => {
                let reason = chain(&error);
                tracing::warn!(reason, "could not start a ready guest");
                Outcome::Failed(id)
            }
            None => Outcome::Ended(id),
        };

        if let Some(vm) = vm.into_inner() {
            vm.wait_exit().await;
        }
        if let Some(folder) = folder.into_inner() {
            remove(folder).await;
        }
        outcome
    }

    /// Starts a ready guest, or returns `None` if there is no template. Stores its directory and VM
    /// in the cells, for cleanup after a cancellation.
    async fn start(
        &self,
        driver: &dyn Hypervisor,
        kind: &ReadyKind,
        made_folder: &OnceLock<PathBuf>,
        made_vm: &OnceLock<Arc<Vm>>,
    ) -> Result<Option<ReadyGuest>, StartError> {
        let secret = random::<32>()?;
        let folder = new_folder(&self.dir)?;
        let folder = made_folder.get_or_init(|| folder).clone();

        let cache = self.cache_dir.clone();
        let upper = folder.join(UPPER);
        let disk_mib = kind.disk_mib;
        let disk = upper.clone();
        tokio::task::spawn_blocking(move || disks::create(&cache, &disk, disk_mib)).await??;

        let spec = VmSpec {
            cpus: kind.cpus,
            memory_mib: kind.memory_mib,
            processes_max: 0,
            layers: kind.layers.clone(),
            upper: Some(upper),
            dir: folder.join(VM),
            console: false,
        };

        let restored = driver.restore(&spec).await?;
        let Some(vm) = restored.map(Arc::new) else { return Ok(None) };
        let vm = made_vm.get_or_init(|| vm);
        let ending = KillOnDrop(Some(Arc::clone(vm)));
        let mut link = GuestLink::connect(vm, secret, HELLO_TIMEOUT).await?;
        if link.hello.configured {
            return Err(StartError::AlreadyConfigured);
        }

        if warm_up::pays(driver) {
            // The rehearsal writes to the disk, which the sandbox must get empty.
            warm_up::run(&mut link, vm, WarmUp::Rehearsal, kind.layers.len()).await?;
            let cache = self.cache_dir.clone();
            let disk = folder.join(UPPER);
            tokio::task::spawn_blocking(move || disks::reset(&cache, &disk, disk_mib)).await??;
        }
        Ok(Some(ReadyGuest { folder, secret, link, vm: ending, watcher: None }))
    }
}

/// Kills all ready guests on drop.
struct ClearOnDrop<'a>(&'a ReadyGuests);

impl Drop for ClearOnDrop<'_> {
    fn drop(&mut self) {
        self.0.lock().waiting.clear();
    }
}

fn new_folder(dir: &Path) -> io::Result<PathBuf> {
    let folder = tempfile::Builder::new().prefix("guest-").tempdir_in(dir)?.keep();
    fs::create_dir(folder.join(VM))?;
    Ok(folder)
}

async fn end(id: ReadyId, guest: Option<ReadyGuest>) -> Outcome {
    if let Some(guest) = guest {
        let folder = guest.folder.clone();
        let (vm, link) = guest.take();
        drop(link);
        drop(KillOnDrop(Some(Arc::clone(&vm))));
        vm.wait_exit().await;
        remove(folder).await;
    }
    Outcome::Ended(id)
}

async fn remove(folder: PathBuf) {
    let removed = tokio::task::spawn_blocking(move || fs::remove_dir_all(folder)).await;
    if let Ok(Err(error)) = removed {
        tracing::warn!(%error, "could not remove a ready guest's directory");
    }
}

/// Kills and removes an earlier node agent's ready guests that no sandbox has claimed.
pub(crate) async fn kill_leftovers(hypervisors: &Hypervisors, store: &Store) -> io::Result<()> {
    let taken = store.taken().map_err(io::Error::other)?;
    for entry in fs::read_dir(store.ready())?.flatten() {
        let folder = fs::canonicalize(entry.path())?;
        if taken.contains(&folder) {
            continue;
        }

        let dir = folder.join(VM);
        let vm = hypervisors.adopt(&dir).map_err(io::Error::other)?;
        // The guest may run under a VMM that is no longer configured.
        if let Some(vm) = vm.or_else(|| Vm::recorded(&dir)) {
            tracing::info!(dir = %folder.display(), "killing a ready guest of an earlier node agent");
            vm.kill()?;
            vm.wait_exit().await;
        }
        remove(folder).await;
    }
    Ok(())
}
