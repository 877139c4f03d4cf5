//! Writes the new and overdue findings of an image to the feeds of its sandboxes.

use towline_policy::describe_finding;
use towline_proto::ids::SandboxId;
use towline_proto::v1::ImageEvent;

use crate::feed::Feeds;

pub(super) fn record(feeds: &Feeds, event: &ImageEvent) {
    let sandboxes = event.sandbox_ids.iter().filter_map(|id| SandboxId::try_from(&id[..]).ok());
    let text = describe(event);
    sandboxes.filter_map(|id| feeds.existing(id)).for_each(|feed| feed.note(&text));
}

fn describe(event: &ImageEvent) -> String {
    let state = if event.overdue { "overdue" } else { "new" };
    let worst = event.findings.first().map(describe_finding).unwrap_or_default();
    match event.count {
        1 => format!("the image has 1 {state} vulnerability: {worst}"),
        count => format!("the image has {count} {state} vulnerabilities, such as {worst}"),
    }
}
