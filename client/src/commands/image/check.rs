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
        let run = move || {
            let copy = copy;
            check::check(&copy.image, &copy.layers, &copy.files)
        };
        unpacked::compute("checking the image".into(), env, run).await
    });
    let mut found = trial::interruptible(work).await?;
    found.retain(|finding| !args.ignore.iter().any(|id| id == finding.id));
    if env.printer.json() {
        for Finding { id, path, detail } in &found {
            let schema = "towline.image_finding/1";
            env.printer
                .object(&json!({"schema": schema, "id": id, "path": path, "detail": detail}))?;
        }
    } else if found.is_empty() {
        env.printer.answer("no findings")?;
    } else {
        human::table(&rows(&found)).iter().try_for_each(|line| env.printer.answer(line))?;
        env.printer.hint("`tow image harden` removes the files that a test does not use");
    }
    Ok(if found.is_empty() { Exit::OK } else { Exit::NO })
}

fn rows(found: &[Finding]) -> Vec<Vec<String>> {
    let mut rows = vec![["ID", "PATH", "DETAIL"].map(str::to_owned).to_vec()];
    for group in found.chunk_by(|a, b| a.id == b.id) {
        let row = |it: &Finding| vec![it.id.into(), human::excerpt(&it.path), it.detail.clone()];
        rows.extend(group.iter().take(ROWS_MAX).map(row));
        if group.len() > ROWS_MAX {
            let more = format!("and {} more", group.len() - ROWS_MAX);
            rows.push(vec![group[0].id.into(), more, "`--json` lists all".into()]);
        }
    }
    rows
}
