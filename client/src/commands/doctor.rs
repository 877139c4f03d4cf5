//! `tow doctor`: checks this machine and suggests fixes.
//!
//! Exits with 1 if a requirement is missing: one of the embedded cluster, unless this machine is only
//! a client. Changes nothing but the cache without `--fix`.

pub(super) mod cluster;
mod embedded_cluster;
mod self_test;

use clap::Args;
use serde::Serialize;
use towline_diagnosis::doctor::{Check, Fix, Grade, check_all, install_advice};

use crate::args::AddedFlags;
use crate::embedded::Layout;
use crate::env::Env;
use crate::error::{Exit, Outcome};
use embedded_cluster::LocalCluster;

/// Arguments of `tow doctor`.
#[derive(Debug, Args)]
#[command(arg = AddedFlags::cluster())]
pub struct DoctorArgs {
    /// Fix the problems that need no extra privileges, and report each change
    #[arg(long)]
    pub fix: bool,
    /// Test this build's system calls instead, in a scratch folder and without a cluster
    #[arg(long, conflicts_with = "fix")]
    pub self_test: bool,
    /// Start no microVM, for a support bundle
    #[arg(long, hide = true)]
    pub no_microvm: bool,
    /// Print one JSON object per check
    #[arg(long)]
    pub json: bool,
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.check/1")]
struct CheckView<'a> {
    name: &'a str,
    grade: Grade,
    found: &'a str,
    todo: &'a str,
    fix: Option<String>,
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.fix/1")]
struct FixView<'a> {
    name: &'a str,
    fixed: bool,
    did: &'a str,
}

pub(super) async fn run(args: DoctorArgs, env: &Env) -> Outcome {
    if args.self_test {
        return self_test::run(&env.printer).await;
    }

    let cluster = LocalCluster { layout: Layout::new()?, printer: env.printer };
    let mut checks = check_with_progress(&cluster, &args).await;
    if args.fix && apply_fixes(&checks, &cluster, env).await? {
        checks = check_with_progress(&cluster, &args).await;
    }

    for check in &checks {
        if env.printer.json() {
            env.printer.view(&view(check))?;
        } else {
            env.printer.answer_lines(&text(check))?;
        }
    }
    if !env.printer.json()
        && let Some(line) = install_advice(&checks)
    {
        env.printer.answer(line)?;
    }

    let fixable = checks.iter().filter(|check| check.fix.is_some()).count();
    if fixable > 0 && !args.fix {
        env.printer.hint(format!("`tow doctor --fix` can fix {fixable} of these"));
    }

    let missing = checks.iter().any(|check| check.grade == Grade::Missing);
    Ok(if missing { Exit::NO } else { Exit::OK })
}

async fn check_with_progress(cluster: &LocalCluster, args: &DoctorArgs) -> Vec<Check> {
    let _progress = cluster.printer.progress("checking this machine");
    check_all(cluster, !args.no_microvm).await
}

/// Applies all available fixes. Returns whether any succeeded.
async fn apply_fixes(checks: &[Check], cluster: &LocalCluster, env: &Env) -> anyhow::Result<bool> {
    let mut has_fixed_any = false;
    for (check, fix) in checks.iter().filter_map(|check| Some((check, check.fix.as_ref()?))) {
        let result = fix.apply(cluster).await;
        has_fixed_any |= result.is_ok();
        let (mark, fixed, text) = match result {
            Ok(text) => ("fixed  ", true, text),
            Err(error) => ("FAILED ", false, format!("{error:#}")),
        };
        env.printer.result(
            &FixView { name: check.name, fixed, did: &text },
            format!("{mark} {}: {text}", check.name),
        )?;
    }
    Ok(has_fixed_any)
}

fn view(check: &Check) -> CheckView<'_> {
    CheckView {
        name: check.name,
        grade: check.grade,
        found: &check.found,
        todo: &check.todo,
        fix: check.fix.as_ref().map(Fix::describe),
    }
}

fn text(check: &Check) -> Vec<String> {
    let mark = match check.grade {
        Grade::Ok => "ok     ",
        Grade::Note => "note   ",
        Grade::Missing => "MISSING",
    };
    let mut lines = vec![format!("{mark} {}: {}", check.name, check.found)];
    if !check.todo.is_empty() {
        lines.push(format!("        {}", check.todo));
    }
    lines
}
