//! A move between clusters as `tow` performs it: [`towline_sdk::transit`], plus everything that this
//! machine knows about the sandbox.
//!
//! The local state is copied before the move commits, so the copy is never usable without it. A
//! [`Journal`] lets a repeated command finish the local steps too.

mod journal;

use std::cell::Cell;
use std::slice::from_ref;

use towline_proto::v1::{self, Desired, image_ref::Source};
use towline_sdk::config::EMBEDDED;
use towline_sdk::transit::{self, Goal, Records, Step, Transit, TransitOptions};
use towline_sdk::{ErrorKind, checkpoints, human};

use crate::cluster::{Cluster, Start};
use crate::error::{Failure, Result};
use crate::folder::ProjectFolder;
use crate::frontend::{Frontend, Progress};
use crate::guest::Guest;
use crate::{checkpoint, local_image, lock, ports, removal, sandbox, state, sync};
use journal::Journal;

/// The end of a move: the one usable sandbox, and its cluster.
#[derive(Debug)]
#[non_exhaustive]
pub struct Outcome {
    /// The cluster that has the sandbox.
    pub cluster: Cluster,
    /// The sandbox, which runs if it ran before the move.
    pub sandbox: v1::Sandbox,
    /// Whether that cluster is the destination.
    pub has_moved: bool,
}

/// Returns the context that an unfinished move takes a sandbox to.
pub fn unfinished(sandbox: &v1::Sandbox) -> Option<String> {
    let journal = Journal::load(&sandbox.id).filter(|journal| journal.source_id == sandbox.id);
    journal.map(|journal| journal.to).or_else(|| Some(transit::leaving(sandbox)?.context.clone()))
}

/// Starts, finishes or cancels the move of a sandbox from the selected cluster to the context `to`.
pub async fn run(
    name: &str,
    to: &str,
    goal: Goal,
    options: TransitOptions,
    frontend: &dyn Frontend,
) -> Result<Outcome> {
    let from = Cluster::open(frontend, Start::UnlessDown).await?;
    let to = Cluster::named(frontend, to, Start::Always).await?;
    let sandbox = match sandbox::find(&from, name).await {
        Ok(sandbox) => sandbox,
        // The move may have removed it.
        Err(error) => return run_without_source(from, to, name, error, frontend).await,
    };

    finish_arrival(&from, &sandbox, frontend).await?;
    let mover = Mover::new(from, to, &sandbox.id, &sandbox, frontend)?;
    if let Some(other) = unfinished(&sandbox).filter(|other| other != mover.to.context())
        && transit::leaving(&sandbox).is_none()
    {
        let name = &mover.name;
        let command = mover.command();
        let text = format!("sandbox {name} has an unfinished move to {}", human::printable(&other));
        return Err(Failure::new(text).hint(format!("`{command} --cancel` aborts it")));
    }
    mover.run(goal, options).await
}

/// Makes a sandbox usable again without asking the destination of its move.
pub async fn abandon(
    cluster: Cluster,
    sandbox: &v1::Sandbox,
    frontend: &dyn Frontend,
) -> Result<Outcome> {
    let stayed = transit::abandon(&cluster, sandbox).await?;
    let journal = Journal::load(&sandbox.id).filter(|journal| journal.source_id == sandbox.id);
    let sandbox = restart(&cluster, stayed, journal.as_ref(), frontend).await?;
    Ok(Outcome { cluster, sandbox, has_moved: false })
}

/// Completes a move whose source no longer exists, or else fails with `missing`.
async fn run_without_source(
    from: Cluster,
    to: Cluster,
    name: &str,
    missing: Failure,
    frontend: &dyn Frontend,
) -> Result<Outcome> {
    let copy = sandbox::find(&to, name).await.ok();
    if missing.sdk_kind().is_some() {
        // The lookup itself has failed, so the source may well exist.
        return Err(missing);
    }
    let Some((copy, id)) = copy.as_ref().and_then(|copy| Some((copy, transit::origin_id(copy)?)))
    else {
        return Err(missing);
    };

    match finish_arrival(&to, copy, frontend).await? {
        Some(outcome) => Ok(outcome),
        None if transit::is_arriving(copy) => {
            let mover = Mover::new(from, to, id, copy, frontend)?;
            mover.run(Goal::Move, TransitOptions::default()).await
        }
        None => Ok(Outcome { cluster: to, sandbox: copy.clone(), has_moved: true }),
    }
}

/// Finishes the move that brought a sandbox here, if it was interrupted after its commit. This must
/// precede another move: once the sandbox has left, its old source would find no copy here, and could
/// not tell that from a cancelled move.
async fn finish_arrival(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    frontend: &dyn Frontend,
) -> Result<Option<Outcome>> {
    let journal = Journal::load(&sandbox.id).filter(|journal| journal.source_id != sandbox.id);
    let Some(journal) = journal else { return Ok(None) };
    if transit::is_arriving(sandbox) {
        return Ok(None);
    }

    let from = match Cluster::named(frontend, &journal.from, Start::Always).await {
        Err(error) if error.find::<towline_sdk::config::ConfigError>().is_some() => {
            // The context has been removed, so nothing can reach the old source.
            return Journal::remove(&sandbox.id).map(|()| None);
        }
        from => from?,
    };
    let mover = Mover::new(from, cluster.clone(), &journal.source_id, sandbox, frontend)?;
    mover.run(Goal::Move, TransitOptions::default()).await.map(Some)
}

/// Starts a sandbox if the move has stopped it, and ends the journal.
async fn restart(
    cluster: &Cluster,
    sandbox: v1::Sandbox,
    journal: Option<&Journal>,
    frontend: &dyn Frontend,
) -> Result<v1::Sandbox> {
    let Some(journal) = journal else { return Ok(sandbox) };
    if !journal.was_running {
        return Journal::remove(&sandbox.id).map(|()| sandbox);
    }

    // After an error that may pass, the journal stays, so that repeating the move starts the sandbox.
    let starting = cluster.set_desired(&sandbox, Desired::Running).await;
    if !starting.as_ref().is_err_and(towline_sdk::Error::is_retryable) {
        Journal::remove(&sandbox.id)?;
    }

    let start = async { sandbox::wait_running(cluster, &starting?, frontend.reporter()).await };
    start.await.map_err(|error| {
        let name = sandbox::name(&sandbox);
        let context = cluster.context();
        let text =
            format!("sandbox {name} is in context {context} with its disk, but did not start");
        Failure::new(text).hint(format!("`tow --context {context} start {name}`")).because(error)
    })
}

/// One run of a move. Only one runs on this machine at a time.
struct Mover<'a> {
    from: Cluster,
    to: Cluster,
    source_id: Vec<u8>,
    name: String,
    frontend: &'a dyn Frontend,
    _lock: std::fs::File,
}

impl<'a> Mover<'a> {
    fn new(
        from: Cluster,
        to: Cluster,
        source_id: &[u8],
        either_side: &v1::Sandbox,
        frontend: &'a dyn Frontend,
    ) -> Result<Self> {
        let name = sandbox::name(either_side);
        let id = towline_sdk::ids::id_text::<towline_proto::ids::SandboxId>(source_id);
        let lock = lock::try_take(&format!("move-{id}"))?.ok_or_else(|| {
            Failure::new(format!("another `tow move` is moving sandbox {name}"))
                .hint("wait for it, or interrupt it and repeat this command")
        })?;
        Ok(Self { from, to, source_id: source_id.to_vec(), name, frontend, _lock: lock })
    }

    async fn run(self, goal: Goal, options: TransitOptions) -> Result<Outcome> {
        let exports_system = options.exports_system;
        let mut transit = Transit::new(&self.from, &self.to, &self.source_id, &self.name, options)?;

        let status = Status::new(self.frontend);
        let before = async |step, records: &Records| {
            status.begin(step, &self.name);
            self.before(step, records, exports_system).await
        };
        let result = transit.run(goal, &status, before).await;
        let last_step = status.step.get();
        drop(status);

        for difference in transit.differences() {
            self.frontend.reporter().warning(format!("sandbox {}: {difference}", self.name));
        }
        match result {
            Ok(transit::Outcome::Moved(copy)) => self.moved(copy).await,
            Ok(transit::Outcome::Stayed(source)) => {
                let journal = self.journal();
                let sandbox = restart(&self.from, source, journal.as_ref(), self.frontend).await?;
                Ok(Outcome { cluster: self.from, sandbox, has_moved: false })
            }
            Err(error) => Err(self.explain(error, last_step)),
        }
    }

    /// Adds the way out of an unfinished move to its error.
    fn explain(&self, error: Failure, last_step: Option<Step>) -> Failure {
        let Self { name, .. } = self;
        let to = self.to.context();
        let may_have_copy = error.find().is_some_and(towline_sdk::Error::is_retryable);
        match last_step {
            _ if error.sdk_kind() == Some(ErrorKind::MoveInDoubt) => error.hint(format!(
                "`{} --cancel --force` makes the old copy usable, so that you can keep or remove it",
                self.command()
            )),
            Some(Step::Create) if !may_have_copy => {
                Journal::remove(&self.source_id).err().unwrap_or(error)
            }
            _ if self.journal().is_none() && last_step.is_none() => error,
            _ => {
                let command = self.command();
                let mut hint =
                    format!("`{command} --to {to}` continues it, `{command} --cancel` aborts it");
                // These are the errors of a cluster that does not answer, or that has been replaced.
                if last_step.is_none() {
                    hint += &format!(" (with `--force` if the cluster of {to} is gone for good)");
                }
                let text = format!("the move of sandbox {name} is unfinished");
                Failure::new(text).hint(hint).because(error)
            }
        }
    }

    /// Returns the start of the command that repeats this move.
    fn command(&self) -> String {
        let flag = self.frontend.context().map(|_| format!(" --context {}", self.from.context()));
        format!("tow{} move {}", flag.unwrap_or_default(), self.name)
    }

    fn journal(&self) -> Option<Journal> {
        Journal::load(&self.source_id).filter(|journal| journal.source_id == self.source_id)
    }

    /// Does this machine's part of a step.
    async fn before(&self, step: Step, records: &Records, exports_system: bool) -> Result<()> {
        let Some(source) = &records.source else { return Ok(()) };
        let mut journal = self.journal().unwrap_or_else(|| Journal {
            from: self.from.context().to_owned(),
            to: self.to.context().to_owned(),
            source_id: source.id.clone(),
            ..Journal::default()
        });
        journal.exports_system |= exports_system;

        match (step, &records.copy) {
            (Step::Create | Step::Copy, _) => {
                transit::check_movable(&self.from, source)?;
                removal::check_move_loses_nothing(&self.from, source).await?;
                self.check_local_image(source, journal.exports_system)?;
                journal.store(&source.id)
            }
            (Step::Leave, _) => {
                self.flush(source).await;

                // A repeated move finds the sandbox already stopped, and must not forget that it ran.
                journal.was_running |=
                    source.desired() == Desired::Running || source.wakes_on_use();
                journal.store(&source.id)
            }
            (Step::Arrive, Some(copy)) => self.hand_over(source, copy, journal).await,
            (Step::Void, Some(copy)) if transit::leaving(source).is_none() => {
                // The source was never stopped, or its user has had it back since.
                Journal { was_running: false, ..journal }.store(&source.id)?;
                state::forget(&copy.id)
            }
            (Step::Stay, _) => {
                transit::leaving(source).map_or(Ok(()), |gone| state::forget(&gone.sandbox_id))
            }
            _ => Ok(()),
        }
    }

    /// Fails if a sandbox has the local image, unless it may use this machine's system where it goes.
    fn check_local_image(&self, source: &v1::Sandbox, exports_system: bool) -> Result<()> {
        let Self { name, .. } = self;
        let to = self.to.context();
        if !has_local_image(source) {
            if exports_system {
                return Err(Failure::usage(format!("sandbox {name} does not use the local image"))
                    .hint("omit `--image`: a sandbox moves with its own image"));
            }
            return Ok(());
        }

        let is_exported = state::directory(&source.id)?.join(local_image::MANIFEST).exists();
        if self.from.context() != EMBEDDED && !is_exported {
            let text = format!("the image of sandbox {name} is the system of another machine");
            return Err(Failure::new(text).hint("move it on the machine that created it"));
        }

        if to == EMBEDDED || exports_system {
            return Ok(());
        }
        let text = format!(
            "the image of sandbox {name} is this machine's system, which the nodes of {to} would \
             read from here whenever the sandbox runs"
        );
        let command = self.command();
        Err(Failure::usage(text).hint(format!(
            "`{command} --to {to} --image local` allows that; for a sandbox that works \
             without this machine, use `tow --context {to} run --image REF`"
        )))
    }

    /// Syncs the folder one last time. A failure loses nothing, because the disk and the sync state
    /// both move.
    async fn flush(&self, source: &v1::Sandbox) {
        if let Err(error) = checkpoint::flush(&self.from, source, self.frontend).await {
            let text = format!("the folder was not synced, and will be after the move: {error:#}");
            self.frontend.reporter().warning(text);
        }
    }

    /// Gives the copy this machine's state about the stopped source.
    async fn hand_over(
        &self,
        source: &v1::Sandbox,
        copy: &v1::Sandbox,
        mut journal: Journal,
    ) -> Result<()> {
        let guest = Guest::of(self.frontend, self.from.clone(), source)?;
        if let Some(folder) = synced_folder(source)? {
            // The daemon saves the sync state when it ends a session.
            let end = v1::SyncFolder { pause: true, ..Default::default() };
            sync::sync_once(&guest, source, &folder, self.frontend, end).await?;
        }

        // Leased ports end with their commands. The others are published again for the copy.
        let request = v1::ListPorts { sandbox_id: source.id.clone() };
        let published = guest.daemon().list_ports(request).await?.into_iter();
        let permanent = published.filter(|port| !port.leased);
        journal.ports = permanent
            .filter_map(|port| Some(v1::PortMapping { host_port: port.host_port, ..port.asked? }))
            .collect();

        // Copying replaces the copy's state directory, so the consent and the journal are written
        // afterwards.
        journal::copy_state(source, copy)?;
        if journal.exports_system {
            let mut spec = copy.spec.clone().unwrap_or_default();
            if let Some(Source::Local(image)) =
                spec.image.as_mut().and_then(|image| image.source.as_mut())
            {
                image.lent = true;
            }
            local_image::allow(&self.to, &spec, from_ref(copy))?;
        }

        journal.store(&copy.id)
    }

    /// Takes the local steps after the commit.
    async fn moved(self, copy: v1::Sandbox) -> Result<Outcome> {
        let journal = Journal::load(&copy.id).filter(|journal| journal.source_id == self.source_id);
        state::forget(&self.source_id)?;

        let ports = journal.as_ref().map_or(&[][..], |journal| &journal.ports);
        if let Err(error) = self.move_ports(&copy, ports).await {
            let text = format!("the sandbox's ports are no longer published: {error:#}");
            self.frontend.reporter().warning(text);
        }

        let sandbox = restart(&self.to, copy, journal.as_ref(), self.frontend).await?;
        crate::branch::resume(&self.to, &sandbox, self.frontend).await;
        Ok(Outcome { cluster: self.to, sandbox, has_moved: true })
    }

    async fn move_ports(&self, copy: &v1::Sandbox, wanted: &[v1::PortMapping]) -> Result<()> {
        if wanted.is_empty() {
            return Ok(());
        }
        let old = Guest::image_store(self.frontend, self.from.context())?;
        let request = v1::UnpublishPorts { sandbox_id: self.source_id.clone(), ports: Vec::new() };
        // The daemon may have noticed the removal already.
        if let Err(error) = old.daemon().unpublish(request).await {
            tracing::debug!(%error, "the source's ports were not unpublished");
        }

        let new = Guest::of(self.frontend, self.to.clone(), copy)?;
        ports::publish(new.daemon(), copy, wanted, self.frontend).await.map(drop)
    }
}

fn has_local_image(sandbox: &v1::Sandbox) -> bool {
    let image = sandbox.spec.as_ref().and_then(|spec| spec.image.as_ref());
    matches!(image.and_then(|image| image.source.as_ref()), Some(Source::Local(_)))
}

/// Returns a sandbox's folder if this machine keeps the two in sync.
fn synced_folder(sandbox: &v1::Sandbox) -> Result<Option<ProjectFolder>> {
    let is_synced = sync::has_synced(&state::directory(&sandbox.id)?) && !state::is_fork(sandbox);
    let folder = sandbox.spec.as_ref().and_then(ProjectFolder::of_sandbox);
    Ok(if is_synced { folder } else { None })
}

/// The progress line of a move.
struct Status {
    line: Progress,
    step: Cell<Option<Step>>,
}

impl Status {
    fn new(frontend: &dyn Frontend) -> Self {
        Self { line: frontend.reporter().progress("checking the move"), step: Cell::new(None) }
    }

    fn begin(&self, step: Step, name: &str) {
        tracing::debug!(?step, name, "next step of the move");
        self.step.set(Some(step));
        self.line.set(match step {
            Step::Create => "checking the destination".to_owned(),
            Step::Copy | Step::CopyRest => format!("taking a checkpoint of {name}"),
            Step::Leave | Step::Stop => format!("stopping {name}"),
            Step::Void | Step::Stay => "cancelling the move".to_owned(),
            _ => "finishing the move".to_owned(),
        });
    }
}

impl towline_sdk::Progress for Status {
    fn image(&self, progress: &v1::ImageImportProgress) {
        self.line.set(format!("copying the image: {}", human::printable(&progress.stage)));
    }

    fn checkpoint(&self, checkpoint: &v1::Checkpoint) {
        let Some(amount) = checkpoints::describe_progress(checkpoint) else { return };
        let action = match (checkpoint.state(), self.step.get()) {
            (v1::CheckpointState::Pending, _) => "taking a checkpoint",
            (_, Some(Step::CopyRest)) => "copying the latest changes",
            _ => "copying the disk",
        };
        self.line.set(format!("{action}: {amount}"));
    }
}
