//! Image operations that several commands share: pulls, and names in the control plane.

pub(crate) mod names;
pub(crate) mod pull;

use towline_proto::v1;
use towline_sdk::human;

/// Formats the progress of a transfer.
pub(crate) fn describe(doing: &str, name: &str, step: &v1::ImageImportProgress) -> String {
    let (name, stage) = (human::printable(name), human::printable(&step.stage));
    match (step.done, step.total) {
        (0, 0) => format!("{doing} {name}: {stage}"),
        (done, 0) => format!("{doing} {name}: {stage} {}", human::bytes(done)),
        (done, total) => {
            format!("{doing} {name}: {stage} {} of {}", human::bytes(done), human::bytes(total))
        }
    }
}
