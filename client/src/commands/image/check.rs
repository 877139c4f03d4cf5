//! `tow image check`: reports the content that a hardened image should not have.

use clap::Args;
use clap::builder::PossibleValuesParser;
use serde_json::json;
use towline_harden::check::{self, Finding, IDS};
use towline_sdk::human;
use towline_supply_chain::trial;
use towline_supply_chain::unpacked::{self, Unpacked};
use towline_workspace::images::names::connect_and_list;

use crate::env::Env;
use crate::error::{Exit, Outcome};

/// Maximum number of rows for one check. JSON has all findings.
const ROWS_MAX: usize = 20;

/// Arguments of `tow image check`.
#[derive(Debug, Args)]
pub struct CheckArgs {
    /// Name or digest of the image
    pub image: String,
    /// Skip the check with this id (repeatable)
    #[arg(long, value_name = "ID", value_delimiter = ',', value_parser = PossibleValuesParser::new(IDS))]
    pub ignore: Vec<String>,
    /// Print one JSON object per finding
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: CheckArgs, env: &Env) -> Outcome {
    let (cluster, images) = connect_and_list(env).await?;
    let record = unpacked::find(&images, &args.image)?;

    let work = Box::pin(async {
        let copy = Unpacked::read(&cluster, record, env).await?;
        unpacked::compute("checking the image".into(), env, move || {
            // Move the whole copy into the closure, so that none of it is dropped during the check.
            let copy = copy;
            check::check(&copy.image, &copy.layers, &copy.files)
        })
        .await
    });
    let mut findings = trial::interruptible(work).await?;
    findings.retain(|finding| !args.ignore.iter().any(|id| id == finding.id));

    if env.printer.json() {
        for Finding { id, path, detail } in &findings {
            let schema = "towline.image_finding/1";
            env.printer
                .object(&json!({"schema": schema, "id": id, "path": path, "detail": detail}))?;
        }
    } else if findings.is_empty() {
        env.printer.answer("no findings")?;
    } else {
        env.printer.answer_lines(&human::table(&rows(&findings)))?;
        env.printer.hint("`tow image harden` removes the packages that a test does not use");
    }
    Ok(if findings.is_empty() { Exit::OK } else { Exit::NO })
}

fn rows(findings: &[Finding]) -> Vec<Vec<String>> {
    let mut rows = vec![["ID", "PATH", "DETAIL"].map(str::to_owned).to_vec()];
    for group in findings.chunk_by(|a, b| a.id == b.id) {
        for finding in group.iter().take(ROWS_MAX) {
            rows.push(vec![
                finding.id.into(),
                human::excerpt(&finding.path),
                finding.detail.clone(),
            ]);
        }
        if group.len() > ROWS_MAX {
            let more = format!("and {} more", group.len() - ROWS_MAX);
            rows.push(vec![group[0].id.into(), more, "`--json` lists all".into()]);
        }
    }
    rows
}
