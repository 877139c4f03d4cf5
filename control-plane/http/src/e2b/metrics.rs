//! A sandbox's use of resources. No history is stored, so a response has at most the current sample.

use std::time::Duration;

use axum::Json;
use serde::{Deserialize, Serialize};
use towline_sdk::{human, processes};

use super::error::Result;
use super::request::{NamedSandbox, Query};
use super::view::{self};

/// Interval between the two measurements that give the use of the CPUs.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// Distance from now within which a range still has the sample. The SDKs round their times.
const RESOLUTION_S: u64 = 5;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Range {
    start: Option<u64>,
    end: Option<u64>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Sample {
    timestamp: String,
    timestamp_unix: u64,
    cpu_count: u32,
    cpu_used_pct: f64,
    mem_used: u64,
    mem_total: u64,
    /// The guest does not report its page cache.
    mem_cache: u64,
    disk_used: u64,
    disk_total: u64,
}

/// Measures a running sandbox. It wakes none.
pub(super) async fn get(
    NamedSandbox(caller, sandbox): NamedSandbox,
    Query(range): Query<Range>,
) -> Result<Json<Vec<Sample>>> {
    // No history is kept. The only sample is of the present, so any other range is empty.
    let now_ms = human::now_ms();
    let now_s = now_ms / 1000;
    let includes_now = range.start.is_none_or(|start| start <= now_s + RESOLUTION_S)
        && range.end.is_none_or(|end| now_s <= end.saturating_add(RESOLUTION_S));
    let is_running = sandbox.lifecycle().is_running();
    if !includes_now || !is_running {
        return Ok(Json(Vec::new()));
    }

    // CPU time is a counter, so its rate takes two readings.
    let transport = caller.client().connect(&sandbox).await?;
    let before = processes::stats(&transport, false).await?;
    tokio::time::sleep(SAMPLE_INTERVAL).await;
    let after = processes::stats(&transport, false).await?;

    let shape = sandbox.spec.as_ref().and_then(|spec| spec.shape).unwrap_or_default();
    let used_us = after.cpu_us.saturating_sub(before.cpu_us) as f64;
    let elapsed_us = after.clock_us.saturating_sub(before.clock_us).max(1) as f64;
    Ok(Json(vec![Sample {
        timestamp: view::time(now_ms),
        timestamp_unix: now_s,
        cpu_count: shape.cpus,
        cpu_used_pct: (100.0 * used_us / elapsed_us / f64::from(shape.cpus.max(1))).min(100.0),
        mem_used: after.memory_bytes,
        mem_total: shape.memory_mib << 20,
        mem_cache: 0,
        disk_used: after.disk_bytes,
        disk_total: shape.disk_mib << 20,
    }]))
}
