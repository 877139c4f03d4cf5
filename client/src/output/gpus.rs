//! The GPU cells of tables. A table has a GPU column only if one of its rows has GPUs.

use std::collections::BTreeSet;

use towline_proto::v1;
use towline_sdk::gpus::{self, WHOLE, amount};
use towline_sdk::human;
use towline_sdk::views::GpuUsageView;

/// Inserts a column at index `at`, unless all of its cells are `None`. `rows` starts with the
/// heading row.
pub(crate) fn insert_column(
    rows: &mut [Vec<String>],
    at: usize,
    heading: &str,
    cells: impl IntoIterator<Item = Option<String>>,
) {
    let cells: Vec<_> = cells.into_iter().collect();
    if cells.iter().any(Option::is_some) {
        let cells = cells.into_iter().map(|cell| cell.unwrap_or_else(|| "-".into()));
        for (row, cell) in rows.iter_mut().zip(std::iter::once(heading.into()).chain(cells)) {
            row.insert(at, cell);
        }
    }
}

/// Returns a sandbox's request in the syntax of `--gpus`.
pub(crate) fn of_sandbox(sandbox: &v1::Sandbox) -> Option<String> {
    Some(gpus::format(Some(sandbox.spec.as_ref()?.gpus.as_ref()?)))
}

/// Summarises a node's GPUs: `1 of 2 H100 free, 1 unhealthy`.
pub(crate) fn of_node(node: &v1::Node) -> Option<String> {
    let present: Vec<_> = node.gpus.iter().filter(|gpu| !gpu.gone).collect();
    let models: BTreeSet<&str> = present.iter().map(|gpu| gpu.model.as_str()).collect();

    let mut parts = Vec::new();
    for model in models {
        let of_model = present.iter().filter(|gpu| gpu.model == model);
        let healthy = of_model.clone().filter(|gpu| gpu.problem.is_empty());
        let free = healthy.map(|gpu| u64::from(WHOLE.saturating_sub(gpu.reserved_milli))).sum();
        parts.push(format!("{} of {} {model} free", amount(free), of_model.count()));
    }

    let unhealthy = present.iter().filter(|gpu| !gpu.problem.is_empty()).count();
    if unhealthy > 0 {
        parts.push(format!("{unhealthy} unhealthy"));
    }
    if parts.is_empty() { None } else { Some(parts.join(", ")) }
}

/// Lists the free GPUs of a pool: `2 H100, 0.5 L4`.
pub(crate) fn of_offer(offer: &v1::Offer) -> Option<String> {
    let parts: Vec<String> =
        offer.gpus.iter().map(|free| format!("{} {}", amount(free.milli), free.model)).collect();
    if parts.is_empty() { None } else { Some(parts.join(", ")) }
}

/// Formats the utilisation and memory, or only whether the GPUs are open if the driver reports
/// neither.
pub(crate) fn of_usage(usage: &GpuUsageView) -> String {
    let busy = match usage.utilization_percent {
        Some(percent) => format!("{percent}%"),
        None if usage.open => "open".into(),
        None => "idle".into(),
    };
    match (usage.memory_bytes, usage.memory_limit_bytes) {
        (Some(used), Some(limit)) => {
            format!("{busy}, {} / {}", human::bytes(used), human::bytes(limit))
        }
        _ => busy,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_column_appears_only_with_gpus() {
        let mut rows =
            [["NAME", "AGE"], ["a", "1"], ["b", "2"]].map(|it| it.map(String::from).to_vec());
        insert_column(&mut rows, 1, "GPUS", [None, None]);
        assert_eq!(rows[0], ["NAME", "AGE"]);
        insert_column(&mut rows, 1, "GPUS", [None, Some("2".into())]);
        assert_eq!(rows, [["NAME", "GPUS", "AGE"], ["a", "-", "1"], ["b", "2", "2"]]);
    }

    #[test]
    fn unhealthy_and_removed_gpus_are_not_free() {
        let gpu = |model: &str, reserved_milli| v1::Gpu {
            model: model.into(),
            reserved_milli,
            ..Default::default()
        };
        let gpus = vec![
            gpu("L4", 250),
            gpu("H100", 0),
            v1::Gpu { problem: "the reset failed".into(), ..gpu("H100", 0) },
            v1::Gpu { gone: true, ..gpu("A10", 1000) },
        ];
        let text = of_node(&v1::Node { gpus, ..Default::default() }).unwrap();
        assert_eq!(text, "1 of 2 H100 free, 0.75 of 1 L4 free, 1 unhealthy");
        assert_eq!(of_node(&v1::Node::default()), None);
    }
}
