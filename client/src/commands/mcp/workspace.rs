//! The project folder, the ports and the local state behind the tools of `tow mcp serve`.

use std::cell::{Cell, RefCell};
use std::net::Ipv4Addr;

use anyhow::Context as _;
use towline_mcp::host::{Host, HostError};
use towline_mcp::server::{Blocked, ChangedFile, Synced, Workspace};
use towline_proto::v1;
use towline_sdk::{Client, human};

use super::reaper::Reaper;
use crate::commands::environment::Environment;
use crate::commands::queue::WaitArgs;
use crate::consent::Consent;
use crate::env::Env;
use crate::error::Failure;
use crate::folder::{FolderConfig, ProjectFolder};
use crate::images::pull;
use crate::mcp::{TowHost, host_error};
use crate::output::{events, time};
use crate::removal::{self, Intent, Loss};
use crate::sync::fork::Inheritance;
use crate::sync::settings::Settings;
use crate::tunnel::guest::{Guest, open_failed};
use crate::{applied_config, ports, review, service, spec, sync};

/// Maximum number of published ports.
const PORTS_MAX: usize = 64;

/// The folder that the server was given, with its configuration at the server's start.
pub(super) struct Project {
    pub(super) folder: ProjectFolder,
    pub(super) config: FolderConfig,
    pub(super) settings: Settings,
    /// The accepted policy, until the first sandbox stores it.
    pub(super) consent: Cell<Option<Consent>>,
}

/// The user's machine, as the server's tools see it.
pub(super) struct TowWorkspace<'a> {
    pub(super) env: &'a Env,
    pub(super) host: TowHost<'a>,
    pub(super) project: Option<Project>,
    /// The default image, which `environment` builds or pulls.
    pub(super) image: Option<v1::ImageRef>,
    pub(super) environment: Environment,
    /// The leases of the published ports, each with its sandbox's id.
    pub(super) ports: RefCell<Vec<(Vec<u8>, ports::Leased)>>,
    /// Whether new sandboxes outlive the server.
    pub(super) keep: bool,
    /// Started with the first temporary sandbox.
    pub(super) reaper: RefCell<Option<Reaper>>,
}

impl TowWorkspace<'_> {
    /// Hands new sandboxes to the reaper. If that fails, their timeout still stops them.
    fn make_temporary(&self, sandboxes: &[v1::Sandbox]) {
        let add = || {
            let mut slot = self.reaper.borrow_mut();
            let reaper = slot.take().map_or_else(|| Reaper::spawn(self.env), Ok)?;
            anyhow::Ok(slot.insert(reaper).add(sandboxes)?)
        };
        if !self.keep
            && let Err(error) = add()
        {
            self.env.printer.warning(format!("sandboxes will outlive this server: {error:#}"));
        }
    }

    /// Returns the project if the sandbox has its folder. No other folder is ever synced.
    fn project_of(&self, sandbox: &v1::Sandbox) -> Option<&Project> {
        let folder = sandbox.spec.as_ref()?.folder.as_ref()?;
        self.project.as_ref().filter(|project| project.folder.to_proto() == *folder)
    }

    async fn delete(&self, sandbox: &v1::Sandbox) -> anyhow::Result<()> {
        removal::discard(&self.host.cluster().await?, sandbox, self.env).await?;
        self.unpublish(sandbox);
        Ok(())
    }

    fn unpublish(&self, sandbox: &v1::Sandbox) {
        self.ports.borrow_mut().retain(|(id, _)| *id != sandbox.id);
    }
}

/// Returns the messages of a barrier that left changes behind.
fn problems(synced: v1::FolderSynced) -> Vec<String> {
    let outcome = sync::outcome(&synced);
    let is_complete = outcome.unsynced == 0 && outcome.conflicts == 0 && synced.held.is_empty();
    if is_complete && !synced.only_there {
        return Vec::new();
    }
    // A barrier does not repeat the messages of an earlier one.
    let summary = "some changes exist only in the sandbox; `tow sync status` lists them".to_owned();
    [vec![summary], synced.lines].concat()
}

/// Runs work whose errors are meant for a tool's result.
fn explained<T>(
    work: impl Future<Output = anyhow::Result<T>>,
) -> impl Future<Output = Result<T, HostError>> {
    let work = Box::pin(work);
    async { work.await.map_err(host_error) }
}

impl<'a> Host for TowWorkspace<'a> {
    type Transport = Guest<'a>;

    async fn client(&self) -> Result<Client, HostError> {
        self.host.client().await
    }

    async fn connect(&self, sandbox: &v1::Sandbox) -> Result<Guest<'a>, HostError> {
        self.host.connect(sandbox).await
    }

    async fn create(&self, spec: v1::SandboxSpec) -> Result<v1::Sandbox, HostError> {
        let created = self.host.create(spec).await?;
        self.make_temporary(std::slice::from_ref(&created));
        Ok(created)
    }

    async fn start(&self, sandbox: v1::Sandbox) -> Result<v1::Sandbox, HostError> {
        self.host.start(sandbox).await
    }
}

impl Workspace for TowWorkspace<'_> {
    async fn provide_image(&self, spec: &mut v1::SandboxSpec) -> Result<(), HostError> {
        explained(async {
            let (cluster, env) = (self.host.cluster().await?, self.env);
            match spec.image == self.image {
                true => {
                    Box::pin(self.environment.provide_image(
                        &cluster,
                        spec,
                        WaitArgs::default(),
                        env,
                    ))
                    .await
                }
                false => pull::ensure(&cluster, spec, env).await,
            }
        })
        .await
    }

    async fn populate(&self, sandbox: &v1::Sandbox) -> Result<(), HostError> {
        let Some(project) = self.project_of(sandbox) else { return Ok(()) };
        let (guest, env) = (self.connect(sandbox).await?, self.env);
        explained(async {
            if let (Some(consent), Some(spec)) = (project.consent.take(), &sandbox.spec) {
                consent.store(spec)?;
            }
            applied_config::store(sandbox, &project.config)?;
            project.settings.apply(sandbox)?;
            sync::before(&guest, sandbox, &project.folder, env).await?;
            let (cluster, services) = (self.host.cluster().await?, &project.config.services);
            service::ensure_all(&cluster, sandbox, services, env).await
        })
        .await
    }

    async fn synced<T>(
        &self,
        sandbox: &v1::Sandbox,
        work: impl Future<Output = T>,
    ) -> Result<T, HostError> {
        Ok(self.synced_with_report(sandbox, work).await?.output)
    }

    async fn synced_with_report<T>(
        &self,
        sandbox: &v1::Sandbox,
        work: impl Future<Output = T>,
    ) -> Result<Synced<T>, HostError> {
        let Some(Project { folder, .. }) = self.project_of(sandbox) else {
            return Ok(Synced::new(work.await, Vec::new()));
        };
        let guest = self.connect(sandbox).await?;
        let _lease = explained(sync::before(&guest, sandbox, folder, self.env)).await?;
        let output = work.await;
        let not_synced = match Box::pin(sync::final_barrier(&guest, sandbox, folder, self.env))
            .await
        {
            Ok(Some(synced)) => problems(synced),
            // A private folder is never synced back.
            Ok(None) if sync::fork::is_fork(sandbox) => Vec::new(),
            Ok(None) => vec!["sync is paused; the user resumes it with `tow sync resume`".into()],
            Err(error) => {
                self.env.printer.warning(format!("not all changes were synced: {error:#}"));
                vec![format!("the sync failed: {error:#}")]
            }
        };
        Ok(Synced::new(output, not_synced))
    }

    fn variables(&self, sandbox: &v1::Sandbox) -> Vec<Vec<u8>> {
        spec::host::for_command(sandbox)
    }

    fn blocked(&self, entries: &[v1::FeedEntry]) -> Vec<Blocked> {
        let all = events::blocked(entries).into_iter().chain(events::held(entries, time::now_ms()));
        let view = |(_, decision): (u64, v1::EgressDecision)| Blocked {
            attempt: events::what(&decision),
            rule: human::printable(&decision.rule),
            held: decision.held,
            to_allow: human::printable(&decision.hint),
        };
        all.map(view).collect()
    }

    async fn changes(
        &self,
        sandbox: &v1::Sandbox,
    ) -> Result<(Vec<ChangedFile>, String), HostError> {
        let read = async { review::changes(&self.host.cluster().await?, sandbox, self.env).await };
        let changes = explained(read).await?;
        let files = changes.files.iter().map(|change| ChangedFile {
            path: human::excerpt(&String::from_utf8_lossy(change.path.as_bytes())),
            status: change.status(),
        });
        Ok((files.collect(), changes.readable()))
    }

    async fn publish(&self, sandbox: &v1::Sandbox, port: u16) -> Result<String, HostError> {
        let guest = self.connect(sandbox).await?;
        let host = Ipv4Addr::LOCALHOST.octets().to_vec();
        let wanted = [v1::PortMapping { host, host_port: 0, port: port.into(), udp: false }];
        let address = async || {
            let request = v1::ListPorts { sandbox_id: sandbox.id.clone() };
            let all = guest.daemon().list_ports(request).await.map_err(open_failed)?;
            let is_wanted = |it: &v1::PortMapping| {
                (&it.host, it.port, it.udp) == (&wanted[0].host, wanted[0].port, false)
            };
            let found = all.into_iter().find(|it| it.asked.as_ref().is_some_and(is_wanted));
            anyhow::Ok(found.and_then(|found| found.addresses.into_iter().next()))
        };
        explained(async {
            if let Some(address) = address().await? {
                return Ok(address);
            }
            if self.ports.borrow().len() >= PORTS_MAX {
                let text = format!("this server has published its limit of {PORTS_MAX} ports");
                return Err(Failure::new(text).hint("remove a sandbox that has ports").into());
            }
            let lease = ports::lease(guest.daemon(), sandbox, &wanted, self.env).await?;
            self.ports.borrow_mut().push((sandbox.id.clone(), lease));
            address().await?.context("the daemon did not publish the port; repeat the call")
        })
        .await
    }

    async fn fork(
        &self,
        source: &v1::Sandbox,
        count: u32,
        name: String,
    ) -> Result<Vec<v1::Sandbox>, HostError> {
        let (guest, env) = (self.connect(source).await?, self.env);
        explained(async {
            let inheritance = match self.project_of(source) {
                Some(project) => {
                    Inheritance::after_sync(&guest, source, &project.folder, env).await
                }
                None => Inheritance::read(source),
            }?;
            let copies = self.host.cluster().await?.fork_sandbox(source, count, name).await?;
            self.make_temporary(&copies);
            let Some(folder) = source.spec.as_ref().and_then(ProjectFolder::of_sandbox) else {
                return Ok(copies);
            };
            if let Err(error) = copies.iter().try_for_each(|copy| inheritance.pass_to(copy)) {
                for copy in &copies {
                    self.delete(copy).await?;
                }
                return Err(error);
            }
            inheritance.pass_base(&folder, &copies, &env.printer).await;
            Ok(copies)
        })
        .await
    }

    async fn remove(&self, sandbox: &v1::Sandbox) -> Result<(), HostError> {
        explained(self.delete(sandbox)).await
    }

    async fn examine_and_remove(&self, sandbox: &v1::Sandbox) -> Result<Vec<Loss>, HostError> {
        explained(async {
            let cluster = self.host.cluster().await?;
            let facts = removal::examine(&cluster, sandbox.clone(), self.env).await?;
            removal::remove_examined(&cluster, &facts, Intent::Forced, self.env).await?;
            self.unpublish(sandbox);
            Ok(facts.losses)
        })
        .await
    }
}
