//! `tow image ls --overdue`: the images with findings past their deadline, and their sandboxes.

use towline_proto::v1;
use towline_sdk::human;
use towline_sdk::views::{ImageTrustView, is_scanned};
use towline_workspace::cluster::{Cluster, Start, operator_admin};
use towline_workspace::images::short;

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// Maximum number of names in a cell or a warning.
const NAMES_MAX: usize = 3;
/// Maximum number of images that get a hint on their worst finding.
const ADVISED_MAX: usize = 10;

pub(super) async fn run(all_projects: bool, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let trust = if all_projects {
        operator_admin(&cluster, env).await?.list_image_trust().await?
    } else {
        cluster.list_image_trust(false, false).await?
    };
    if trust.database.is_none() {
        let message = "the cluster has no vulnerability database, so no image has been scanned";
        return Err(Failure::new(message).hint(super::database::IMPORT_HINT).into());
    }

    let (overdue, others): (Vec<_>, Vec<_>) = trust.images.iter().partition(|it| it.overdue > 0);
    let unknown: Vec<_> = others.into_iter().filter(|image| !is_scanned(image)).collect();
    if env.printer.json() {
        let mut views = overdue.iter().chain(&unknown).map(|image| ImageTrustView::from(*image));
        views.try_for_each(|view| env.printer.view(&view))?;
        return Ok(Exit::OK);
    }

    let mut header = vec!["NAME", "DIGEST", "OVERDUE", "WORST", "PACKAGE", "FIXED IN", "LATE"];
    if all_projects {
        header.push("PROJECT");
    }
    header.push("RUNNING SANDBOXES");
    let mut rows = vec![header.into_iter().map(str::to_owned).collect()];
    rows.extend(overdue.iter().map(|image| row(image, all_projects)));
    env.printer.answer_lines(&human::table(&rows))?;

    // An image without a current scan may be overdue too, so name those as well.
    for (state, text) in [
        (v1::ScanState::Unspecified, "not scanned yet"),
        (v1::ScanState::Stale, "scanned only with a stale database"),
        (v1::ScanState::Failed, "the latest scan failed"),
    ] {
        let images = unknown.iter().filter(|image| image.scan_state() == state);
        let names: Vec<_> = images
            .map(|image| image.names.first().cloned().unwrap_or_else(|| short(&image.digest)))
            .collect();
        if !names.is_empty() {
            env.printer.warning(format!(
                "{text}, so possibly overdue: {}",
                first_names(&names, names.len())
            ));
        }
    }

    if !unknown.is_empty() {
        env.printer.hint("`tow image scan NAME` scans an image, or says why it cannot");
    }
    for image in overdue.iter().take(ADVISED_MAX) {
        let name = image.names.first().cloned().unwrap_or_else(|| short(&image.digest));
        let advice = towline_policy::advise_on_finding(&worst_finding(image));
        env.printer.hint(human::printable(&format!("{name}: {advice}")));
    }
    Ok(Exit::OK)
}

fn worst_finding(image: &v1::ImageTrust) -> v1::ImageFinding {
    image.scan.iter().flat_map(|scan| &scan.findings).next().cloned().unwrap_or_default()
}

fn row(image: &v1::ImageTrust, all_projects: bool) -> Vec<String> {
    let worst = worst_finding(image);
    let severity = towline_policy::severity_name(worst.severity());
    let sandboxes: Vec<_> = image
        .sandboxes
        .iter()
        .map(
            |it| if all_projects { format!("{}/{}", it.project, it.name) } else { it.name.clone() },
        )
        .collect();

    let mut cells = vec![
        if image.names.is_empty() {
            "<none>".into()
        } else {
            first_names(&image.names, image.names.len())
        },
        short(&image.digest),
        image.overdue.to_string(),
        format!("{} ({severity})", human::excerpt(&worst.id)),
        human::excerpt(&format!("{} {}", worst.package, worst.version)),
        if worst.fixed_in.is_empty() { "-".into() } else { human::excerpt(&worst.fixed_in) },
        human::age(worst.due_ms),
    ];
    if all_projects {
        let project = if image.project.is_empty() { "(shared)" } else { &image.project };
        cells.push(human::printable(project));
    }
    cells.push(first_names(&sandboxes, image.running as usize));
    cells
}

/// Lists the first of `total` names, and counts the rest.
fn first_names(names: &[String], total: usize) -> String {
    let shown: Vec<_> = names.iter().take(NAMES_MAX).map(|name| human::printable(name)).collect();
    match (shown.join(", "), total.saturating_sub(shown.len())) {
        (_, 0) if shown.is_empty() => "-".into(),
        (_, more) if shown.is_empty() => format!("{more} of other users"),
        (list, 0) => list,
        (list, more) => format!("{list} and {more} more"),
    }
}
