//! Descriptions that several commands print.

use towline_proto::ids::ExecId;
use towline_proto::v1;
use towline_sdk::admin::Holding;
use towline_sdk::human;

use super::{Printer, events, json, time};

/// Formats a running command as one line.
pub(crate) fn exec_line(exec: &v1::ExecInfo) -> String {
    let argv: Vec<String> =
        exec.argv.iter().map(|word| human::printable(&json::bytes(word))).collect();
    let runs = match human::age(exec.started_unix_ms) {
        age if age.is_empty() => "runs".into(),
        age => format!("runs for {age}"),
    };
    let detached = if exec.detached { " (detached)" } else { "" };
    let id = ExecId::try_from(&exec.exec_id[..]).map(|id| format!(", {id}")).unwrap_or_default();
    format!("{runs}: {}{detached}{id}", argv.join(" "))
}

/// Describes a node's drivers, and flags emulation, which is not a security boundary.
pub(crate) fn drivers(node: &v1::Node) -> String {
    let descriptions = node.drivers.iter().map(|driver| match driver.accel.as_str() {
        "tcg" => format!("{} emulated (not a security boundary)", driver.name),
        "" | "none" => driver.name.clone(),
        accel => format!("{} {accel}", driver.name),
    });
    human::printable(&descriptions.collect::<Vec<_>>().join(", "))
}

/// Describes the removed disk, as a suffix for `removed NAME`.
pub(crate) fn disk_note(sandbox: &v1::Sandbox, freed: Option<u64>) -> String {
    // Nothing is freed if the disk is retained for a day, or was already lost.
    if freed == Some(0) {
        return String::new();
    }
    if let Some(freed) = freed {
        return format!(" and its disk ({} freed)", human::bytes(freed));
    }
    let disk = sandbox.spec.as_ref().and_then(|spec| spec.shape).unwrap_or_default().disk_mib;
    format!(" and its disk (up to {})", human::mib(disk))
}

pub(crate) fn print_entry(printer: &Printer, entry: &v1::FeedEntry) -> anyhow::Result<()> {
    if printer.json() {
        return Ok(printer.object(&events::entry(entry))?);
    }
    let line = format!("{} {}", time::local(entry.unix_ms), events::line(entry));
    Ok(printer.answer(line)?)
}

/// Lists what a user can no longer use after leaving a project, and says what to do with it.
pub(crate) fn describe_left_behind(user: &str, holdings: &[Holding], printer: &Printer) {
    if holdings.is_empty() {
        return;
    }
    let user = human::printable(user);
    printer.warning(format!(
        "what `{user}` leaves behind keeps its files, but has no network or secrets, and starts no \
         commands or attempts:{}\n`tow access transfer {user} USER` hands it to another member",
        holding_lines(holdings)
    ));
}

/// Returns each holding on a new line.
pub(crate) fn holding_lines(holdings: &[Holding]) -> String {
    holdings.iter().map(|holding| format!("\n  {holding}")).collect::<Vec<_>>().concat()
}

/// Formats a count with its noun, such as `1 file` or `2 files`.
pub(crate) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
