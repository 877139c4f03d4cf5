//! The latest health reports of this member, of the other members and of nodes.
//!
//! They are collected in the background, so a dead member or a slow disk delays no request. Every
//! member polls the others, so a new leader, and a member without one, knows them at once.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Code;
use towline_proto::v1::{self, MemberRole};
use towline_rpc::identity::{Role, validity};
use towline_rpc::{config_file, grpc};

use crate::api::Service;
use crate::api::reports::Reports;
use crate::config::Config;
use crate::keys::unix_ms;
use crate::rotation::Rotation;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A member is short of space below a tenth of its file system, or this much if that is less.
const SPACE_LOW_BYTES: u64 = 5 << 30;
/// A member is short of inodes below this number.
const INODES_LOW: u64 = 100;
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The version of a member that predates health reports.
const OLDER_VERSION: &str = "an older version";

/// The reports.
#[derive(Debug, Default)]
pub(crate) struct Monitor {
    /// The reports of the nodes, which only the leader receives.
    pub(crate) nodes: Arc<Reports<v1::NodeHealth>>,
    local: OnceLock<Local>,
    measured: Mutex<v1::MemberHealth>,
    /// The members that answered the last poll, by id. One that is too old has no report.
    others: Mutex<BTreeMap<u64, Option<v1::MemberHealth>>>,
}

/// The facts about this member that its start determines.
#[derive(Debug)]
struct Local {
    id: u64,
    started_ms: u64,
    http_url: Option<String>,
    backups: Option<watch::Receiver<v1::BackupStatus>>,
}

impl Monitor {
    /// Returns this member's report.
    pub(crate) fn own(&self) -> v1::MemberHealth {
        let backups = self.local.get().and_then(|local| local.backups.as_ref());
        let backup = backups.map(|status| status.borrow().clone());
        v1::MemberHealth { version: VERSION.to_owned(), backup, ..self.measured.lock().clone() }
    }

    pub(crate) fn started_ms(&self) -> u64 {
        self.local.get().map_or(0, |local| local.started_ms)
    }

    /// Returns the URL of the runbooks in this member's console, if it serves one.
    pub(crate) fn runbooks_url(&self) -> Option<String> {
        Some(format!("{}/runbooks", self.local.get()?.http_url.as_ref()?))
    }

    /// Returns the versions of the members that answer.
    pub(crate) fn versions(&self) -> BTreeSet<String> {
        let others = self.others.lock();
        let versions = others.values().map(|report| match report {
            Some(report) => report.version.as_str(),
            None => OLDER_VERSION,
        });
        versions.chain([VERSION]).map(str::to_owned).collect()
    }

    /// Combines the leader's view of a member with that member's report.
    pub(crate) fn status(&self, member: v1::Member) -> v1::MemberStatus {
        let voter = member.role() == MemberRole::Voter;
        let polled = self.as_polled(member.record.unwrap_or_default());
        v1::MemberStatus {
            voter,
            leader: member.leads,
            reachable: member.answers,
            behind: member.behind,
            health: if member.answers { polled.health } else { None },
            ..polled
        }
    }

    /// Returns a member's status as far as it is known without a leader.
    pub(crate) fn as_polled(&self, record: v1::MemberRecord) -> v1::MemberStatus {
        let is_this_member = self.local.get().is_some_and(|local| local.id == record.id);
        let answer = if is_this_member {
            Some(Some(self.own()))
        } else {
            self.others.lock().get(&record.id).cloned()
        };
        v1::MemberStatus {
            voter: record.wanted() == MemberRole::Voter,
            name: record.name,
            address: record.address,
            reachable: answer.is_some(),
            health: answer.flatten(),
            ..Default::default()
        }
    }
}

/// Returns the task that collects the members' reports until `stop` completes.
pub(crate) fn start<Stop: Future<Output = ()>>(
    config: &Config,
    service: &Service,
    backups: Option<watch::Receiver<v1::BackupStatus>>,
    stop: Stop,
) -> impl Future<Output = Result<()>> + use<Stop> {
    let _ = service.health.monitor.local.set(Local {
        id: service.keys.member.member,
        started_ms: unix_ms(),
        http_url: service.http_url.clone(),
        backups,
    });

    let sources = Sources {
        data_dir: config.data_dir.clone(),
        http_file: config.http.as_ref().and_then(|http| http.cert_file.clone()),
        ingress_file: config.ingress.as_ref().and_then(|ingress| ingress.cert_file.clone()),
        rotation: Arc::clone(&service.rotation),
    };

    let service = service.clone();
    async move {
        tokio::select! {
            failed = collect(&service, sources) => failed,
            () = stop => Ok(()),
        }
    }
}

async fn collect(service: &Service, sources: Sources) -> Result<()> {
    let monitor = &service.health.monitor;
    loop {
        let sources = sources.clone();
        let measured = tokio::task::spawn_blocking(move || sources.measure()).await?;
        *monitor.measured.lock() = measured;
        let answers = join_all(service.other_members().map(|member| poll(service, member))).await;
        *monitor.others.lock() = answers.into_iter().flatten().collect();
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn poll(
    service: &Service,
    member: v1::MemberRecord,
) -> Option<(u64, Option<v1::MemberHealth>)> {
    let answer = service.ask_member(&member, |channel| async {
        match grpc::control_plane(channel).get_member_health(v1::GetMemberHealthRequest {}).await {
            Ok(report) => Some(Some(report.into_inner())),
            // A member that predates health reports is reachable, but has no report.
            Err(status) if status.code() == Code::Unimplemented => Some(None),
            Err(_) => None,
        }
    });
    Some((member.id, answer.await?))
}

/// The places where this member measures its own health.
#[derive(Clone)]
struct Sources {
    data_dir: PathBuf,
    http_file: Option<PathBuf>,
    ingress_file: Option<PathBuf>,
    rotation: Arc<Rotation>,
}

impl Sources {
    fn measure(&self) -> v1::MemberHealth {
        let own = self.rotation.store.info();
        // During a rotation, servers use the old CA until it is retired.
        let ca = validity(self.rotation.current().authority(Role::Member).certificate_pem());
        let periods = [
            ("ca", ca.ok()),
            ("member", Some(own.not_before..own.not_after)),
            ("http", self.http_file.as_deref().and_then(file_validity)),
            ("ingress", self.ingress_file.as_deref().and_then(file_validity)),
        ];

        let certificates = periods.into_iter().filter_map(|(name, period)| {
            let period = period?;
            Some(v1::CertificateExpiry {
                name: name.to_owned(),
                expires_ms: ms_between(UNIX_EPOCH, period.end),
                lifetime_ms: ms_between(period.start, period.end),
            })
        });
        v1::MemberHealth {
            certificates: certificates.collect(),
            file_system: space(&self.data_dir),
            ..Default::default()
        }
    }
}

/// Returns the validity period of the certificate in a file, if it can be read.
fn file_validity(path: &Path) -> Option<Range<SystemTime>> {
    validity(&config_file::read(path, config_file::CONFIG_BYTES_MAX).ok()?).ok()
}

fn ms_between(start: SystemTime, end: SystemTime) -> u64 {
    end.duration_since(start).unwrap_or_default().as_secs().saturating_mul(1000)
}

fn space(dir: &Path) -> Option<v1::FileSystemSpace> {
    let stats = rustix::fs::statvfs(dir).ok()?;
    let total_bytes = stats.f_blocks.saturating_mul(stats.f_frsize);
    let available_bytes = stats.f_bavail.saturating_mul(stats.f_frsize);
    // A file system without a limit on inodes, such as Btrfs, reports none.
    let lacks_inodes = stats.f_files != 0 && stats.f_favail < INODES_LOW;
    Some(v1::FileSystemSpace {
        path: dir.display().to_string(),
        total_bytes,
        available_bytes,
        pressure: lacks_inodes || available_bytes < SPACE_LOW_BYTES.min(total_bytes / 10),
    })
}
