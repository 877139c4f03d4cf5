//! Prometheus metrics and the health check. A member is healthy if it knows a leader.
//! `towline-link` serves both over HTTP.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::net::TcpListener;
use towline_control_core::{
    ImageCounts, Metrics, ProtectedSandbox, Resources, StorageMetrics, StorageOperation,
};
use towline_proto::v1;
use towline_telemetry::metrics::{self, Histogram, Kind, Outcomes, Report, histogram, resources};

use crate::health::Health;
use crate::health::monitor::Monitor;

const MIB: f64 = 1_048_576.0;

/// Latency histograms.
#[derive(Debug, Clone)]
pub struct Durations {
    /// Request latency, by outcome.
    pub requests: Outcomes,
    /// Log sync latency.
    pub syncs: Histogram,
    /// Duration of the steps of the Raft loop, during which all requests wait.
    pub steps: Histogram,
}

impl Default for Durations {
    fn default() -> Self {
        let steps = histogram(Duration::from_micros(625), 14);
        Self { requests: Outcomes::new(short), syncs: short(), steps }
    }
}

/// Returns a histogram with buckets from 0.1 ms to 13 s.
fn short() -> Histogram {
    histogram(Duration::from_micros(100), 18)
}

/// Serves metrics until `stop` completes.
pub(crate) async fn serve(
    listener: TcpListener,
    health: Arc<Health>,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let for_readiness = Arc::clone(&health);
    metrics::serve_with_readiness(
        listener,
        move || {
            let health = Arc::clone(&health);
            async move { condition(&health).await }
        },
        move || {
            let health = Arc::clone(&for_readiness);
            async move { health.unready().await }
        },
        stop,
    )
    .await
    .context("serving metrics")
}

async fn condition(health: &Health) -> Result<Report, String> {
    let core = health.core().ok_or_else(|| health.waiting())?;
    let figures = core.metrics().await.map_err(|status| status.message().to_owned())?;
    let unwell = if figures.has_leader { None } else { Some("no leader".to_owned()) };

    let mut all = named(&figures, core.durations());
    member_gauges(&mut all, &health.monitor);
    if figures.leads {
        leader_gauges(&mut all, &figures, &health.monitor);

        let usage = core.usage().await.map_err(|status| status.message().to_owned())?;
        let totals = tokio::task::spawn_blocking(move || (usage.this_month(), usage.budgets()));
        let (month, budgets) = totals.await.map_err(|error| error.to_string())?;
        usage_gauges(&mut all, &month, &budgets);
    }
    Ok(Report { unwell, figures: all })
}

fn member_gauges(all: &mut metrics::Metrics, monitor: &Monitor) {
    let own = monitor.own();
    all.gauge_family("member_info", "This member's version", "version", [(own.version, 1)]);
    if let Some(url) = monitor.runbooks_url() {
        all.gauge_family("runbooks_info", "The page that alerts link to", "url", [(url, 1)]);
    }

    let expiries = own.certificates.iter().map(|it| (it.name.clone(), it.expires_ms / 1000));
    let help = "Time at which a certificate expires";
    all.gauge_family("certificate_expiry_timestamp_seconds", help, "certificate", expiries);
    let lifetimes = own.certificates.iter().map(|it| (it.name.clone(), it.lifetime_ms / 1000));
    let help = "Length of a certificate's validity period";
    all.gauge_family("certificate_lifetime_seconds", help, "certificate", lifetimes);

    if let Some(space) = own.file_system {
        let help = "Size of the data directory's file system";
        all.gauge("member_filesystem_size_bytes", help, space.total_bytes);
        let help = "Free space in the data directory";
        all.gauge("member_filesystem_available_bytes", help, space.available_bytes);
        let help = "Whether this member is short of space or inodes";
        all.gauge("member_disk_pressure", help, space.pressure.into());
    }

    if let Some(backup) = own.backup {
        all.gauge("backup_interval_seconds", "Time between backups", backup.interval_ms / 1000);
        let help = "Time of the last backup that this member knows of, or 0";
        all.gauge("backup_last_success_timestamp_seconds", help, backup.last_success_ms / 1000);
        let help = "Whether this member's last attempt at a backup failed";
        all.gauge("backup_failed", help, (!backup.error.is_empty()).into());
    }
}

fn leader_gauges(all: &mut metrics::Metrics, figures: &Metrics, monitor: &Monitor) {
    let voters = figures.members.iter().filter(|member| member.role() == v1::MemberRole::Voter);
    all.gauge("voters", "Voting members", voters.clone().count() as u64);
    let reachable = voters.filter(|member| member.answers).count();
    all.gauge("voters_reachable", "Voting members that respond", reachable as u64);
    let versions = monitor.versions().union(&figures.node_versions).count();
    all.gauge("versions", "Versions among the members and nodes that respond", versions as u64);
}

/// Exports each project's usage in the current month, and its budget.
fn usage_gauges(all: &mut metrics::Metrics, month: &[v1::UsageDay], budgets: &[v1::BudgetStatus]) {
    let mut total = |name, help, value: fn(&v1::UsageDay) -> f64| {
        let series = month.iter().map(|row| {
            (vec![("project", row.project.clone()), ("pool", row.pool.clone())], value(row))
        });
        all.family(name, help, Kind::Gauge, series);
    };
    let help = "CPU time that a project has reserved in this month";
    total("usage_month_cpu_seconds", help, |row| row.cpu_ms as f64 / 1e3);
    let help = "Memory that a project has reserved in this month, times its duration";
    total("usage_month_memory_byte_seconds", help, |row| row.memory_mib_ms as f64 * MIB / 1e3);
    let help = "GPU time that a project has reserved in this month";
    total("usage_month_gpu_seconds", help, |row| row.gpu_milli_ms as f64 / 1e6);
    let help = "Storage that a project has reserved in this month, times its duration";
    total("usage_month_storage_byte_seconds", help, |row| row.storage_mib_ms as f64 * MIB / 1e3);
    total("usage_month_cost", "A project's cost in this month", |row| row.cost_nanos as f64 / 1e9);

    let mut amount = |name, help, micros: fn(&v1::BudgetStatus) -> u64| {
        let series = budgets
            .iter()
            .map(|status| (vec![("project", status.project.clone())], micros(status) as f64 / 1e6));
        all.family(name, help, Kind::Gauge, series);
    };
    amount("budget", "A project's monthly budget", v1::BudgetStatus::monthly_micros);
    amount("budget_spent", "What a project has spent of its budget", |status| status.spent_micros);
}

fn image_gauges(all: &mut metrics::Metrics, images: &ImageCounts) {
    all.gauge("images_overdue", "Images in use that have an overdue finding", images.overdue);
    let findings = ["critical", "high", "medium", "low"]
        .map(|it| (it.to_owned(), images.overdue_findings.get(it).copied().unwrap_or(0)));
    all.gauge_family("findings_overdue", "Overdue findings of images in use", "severity", findings);
    let help = "Running sandboxes whose image has an overdue finding";
    all.gauge("sandboxes_overdue", help, images.overdue_sandboxes);
    let help = "Images in use whose scan is missing, stale or failed";
    all.gauge("images_unscanned", help, images.unscanned);
    if let Some(age_s) = images.database_age_s {
        all.gauge("scan_database_age_seconds", "Age of the vulnerability database", age_s);
    }
    if let Some(is_failing) = images.refresh_is_failing {
        let help = "Whether the refresh of the vulnerability database is failing";
        all.gauge("scan_database_refresh_failing", help, u64::from(is_failing));
    }
}

fn storage_figures(all: &mut metrics::Metrics, storage: &StorageMetrics) {
    use v1::CheckpointState::{Failed, Pending, Ready};
    let states =
        [(Pending, "pending"), (Ready, "ready"), (Failed, "failed")].map(|(state, name)| {
            (name.to_owned(), storage.checkpoints.get(&state).copied().unwrap_or(0))
        });
    all.gauge_family("checkpoints", "Checkpoints by state", "state", states);

    let help = "Sandboxes whose copy off the node is much older than their interval";
    all.gauge("checkpoints_overdue", help, storage.overdue);
    let help = "Sandboxes that are moving or being restored";
    all.gauge("sandboxes_relocating", help, storage.relocating);
    let help = "Things that the latest recovery of the control plane has not adopted";
    all.gauge("recovery_problems", help, storage.recovery_problems);

    let ages = storage.protected.iter().map(|it| (sandbox_labels(it), it.age_s as f64));
    let help = "Age of a sandbox's newest checkpoint that has a copy off its node";
    all.family("checkpoint_age_seconds", help, Kind::Gauge, ages);
    let intervals = storage.protected.iter().map(|it| (sandbox_labels(it), it.interval_s as f64));
    let help = "Interval between a sandbox's checkpoints";
    all.family("checkpoint_interval_seconds", help, Kind::Gauge, intervals);

    // Export every combination, even with a count of zero, so that each series exists from the start.
    let operations = [
        (StorageOperation::Checkpoint, "checkpoint"),
        (StorageOperation::Copy, "copy"),
        (StorageOperation::Move, "move"),
        (StorageOperation::Restore, "restore"),
        (StorageOperation::Recovery, "recovery"),
    ];
    let series = operations.into_iter().flat_map(|(operation, name)| {
        [(true, "ok"), (false, "failed")].map(|(succeeded, outcome)| {
            let count = storage.operations.get(&(operation, succeeded)).copied().unwrap_or(0);
            (vec![("operation", name.to_owned()), ("outcome", outcome.to_owned())], count as f64)
        })
    });
    let help = "Checkpoints, copies, moves, restores and recoveries that ended under this leader";
    all.family("storage_operations", help, Kind::Counter, series);
}

fn sandbox_labels(sandbox: &ProtectedSandbox) -> Vec<(&'static str, String)> {
    vec![("project", sandbox.project.clone()), ("sandbox", sandbox.name.clone())]
}

/// Returns a value for each member, labelled with the member's name.
fn per_member(figures: &Metrics, value: fn(&v1::Member) -> u64) -> Vec<(String, u64)> {
    let series = figures.members.iter().map(|member| {
        let name = member.record.as_ref().map(|record| record.name.clone());
        (name.unwrap_or_default(), value(member))
    });
    series.collect()
}

/// Returns a value for each autoscaled pool, labelled with the pool's name.
fn per_pool(figures: &Metrics, value: fn(&v1::PoolStatus) -> u64) -> Vec<(String, u64)> {
    figures.pools.iter().map(|pool| (pool.name.clone(), value(&pool.status))).collect()
}

/// Returns the amount of each resource, labelled with the resource's name.
fn amounts(of: Resources, gpus_milli: u64) -> Vec<(String, u64)> {
    let mut amounts = resources(of.cpus, of.memory_mib, of.disk_mib);
    amounts.push(("gpu_thousandths".to_owned(), gpus_milli));
    amounts
}

fn named(figures: &Metrics, durations: &Durations) -> metrics::Metrics {
    let mut all = metrics::Metrics::default();
    all.gauge("leader", "Whether this member is the leader", figures.leads.into());
    all.gauge("raft_term", "Current Raft term", figures.term);
    all.gauge("raft_committed_index", "Raft commit index", figures.committed);
    all.gauge("raft_applied_index", "Raft applied index", figures.applied);

    if figures.leads {
        let answer = per_member(figures, |it| it.answers.into());
        let behind = per_member(figures, |it| it.behind);
        all.gauge_family(
            "member_answers",
            "Whether a member responds to the leader",
            "member",
            answer,
        );
        all.gauge_family(
            "member_behind_entries",
            "Committed entries that a member lacks",
            "member",
            behind,
        );
    }

    all.gauge_family("nodes", "Nodes by state", "state", figures.nodes.clone());
    all.gauge_family("sandboxes", "Sandboxes by phase", "phase", figures.sandboxes.clone());
    all.gauge("sandboxes_asleep", "Sleeping sandboxes", figures.asleep);
    let help = "Sleeping sandboxes that were woken or started under this leader";
    all.family("wakes", help, Kind::Counter, [(Vec::new(), figures.wakes as f64)]);

    let offered = amounts(figures.offered, figures.gpus_offered_milli);
    let reserved = amounts(figures.reserved, figures.gpus_reserved_milli);
    all.gauge_family("offered", "Total capacity of all nodes", "resource", offered);
    all.gauge_family("reserved", "Resources reserved by sandboxes", "resource", reserved);

    if !figures.pools.is_empty() {
        let desired = per_pool(figures, |it| it.desired_size.into());
        all.gauge_family("pool_desired_nodes", "Desired size of a pool", "pool", desired);
        let sizes = per_pool(figures, |it| it.size.into());
        all.gauge_family("pool_nodes", "Nodes of a pool that are not released", "pool", sizes);
        let removable = per_pool(figures, |it| it.removable_nodes.len() as u64);
        all.gauge_family("pool_removable_nodes", "Released nodes of a pool", "pool", removable);
        let waiting = per_pool(figures, |it| it.waiting.into());
        let help = "Sandboxes that wait for room in a pool";
        all.gauge_family("pool_waiting_sandboxes", help, "pool", waiting);
    }

    if let Some(images) = &figures.images {
        image_gauges(&mut all, images);
    }
    storage_figures(&mut all, &figures.storage);

    all.outcomes("request", "Request latency", &durations.requests);
    all.durations("log_sync", "Log sync latency", &durations.syncs);
    all.durations("raft_step", "Duration of a step of the Raft loop", &durations.steps);
    all
}
