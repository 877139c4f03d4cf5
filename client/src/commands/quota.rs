//! `tow quota`: shows and sets the resource limits of projects.

use clap::{Args, Subcommand};
use towline_proto::v1::{self, Amounts};
use towline_sdk::views::ProjectView;
use towline_sdk::{gpus, human};
use towline_workspace::cluster::{Start, project_admin};
use towline_workspace::parse;

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::operator::OperatorArgs;
use crate::output::gpus::insert_column;

/// Subcommands of `tow quota`.
#[derive(Debug, Subcommand)]
pub enum QuotaVerb {
    /// Show your project's usage and quota; operators see all projects
    Ls(QuotaLsArgs),
    /// Set a project's quota; limits that are not given stay unchanged
    Set(QuotaSetArgs),
}

/// Arguments of `tow quota ls`.
#[derive(Debug, Args)]
pub struct QuotaLsArgs {
    /// Print one JSON object per project
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `tow quota set`.
#[derive(Debug, Args)]
pub struct QuotaSetArgs {
    /// Name of the project, as shown by `tow project ls`
    #[arg(value_name = "PROJECT")]
    pub project: String,
    /// Maximum number of sandboxes, or `none` for no limit
    #[arg(long, value_name = "N", value_parser = parse::count_or_none)]
    pub sandboxes: Option<u64>,
    /// Maximum total CPUs of running sandboxes
    #[arg(long, value_name = "N", value_parser = parse::count_or_none)]
    pub cpus: Option<u64>,
    /// Maximum total memory of running sandboxes, for example 64g
    #[arg(short, long, value_name = "SIZE", value_parser = parse::size_or_none)]
    pub memory: Option<u64>,
    /// Maximum total disk space of sandboxes, images, checkpoints and named disks
    #[arg(long, value_name = "SIZE", value_parser = parse::size_or_none)]
    pub disk: Option<u64>,
    /// Maximum total GPUs of running sandboxes, for example 8 or 0.5
    #[arg(long, value_name = "N", value_parser = parse::gpus_milli_or_none)]
    pub gpus: Option<u64>,
    #[command(flatten)]
    operator: OperatorArgs,
}

impl QuotaVerb {
    pub(crate) fn json(&self) -> bool {
        matches!(self, Self::Ls(QuotaLsArgs { json: true }))
    }
}

pub(super) async fn run(verb: QuotaVerb, env: &Env) -> Outcome {
    match verb {
        QuotaVerb::Ls(_) => list(env).await,
        QuotaVerb::Set(args) => set(args, env).await,
    }
}

async fn list(env: &Env) -> Outcome {
    let projects = project_admin(env, Start::UnlessDown).await?.list_projects().await?;
    if env.printer.json() {
        projects.iter().try_for_each(|project| env.printer.view(&ProjectView::from(project)))?;
    } else {
        env.printer.answer_lines(&table(&projects))?;
    }
    Ok(Exit::OK)
}

async fn set(args: QuotaSetArgs, env: &Env) -> Outcome {
    let quota = Amounts {
        sandboxes: args.sandboxes,
        cpus: args.cpus,
        memory_mib: args.memory,
        disk_mib: args.disk,
        gpus_milli: args.gpus,
    };
    if quota == Amounts::default() {
        let text =
            "specify at least one limit: --sandboxes, --cpus, --memory, --disk-size or --gpus";
        return Err(Failure::usage(text).into());
    }

    let admin = args.operator.connect(env).await?;
    let project = admin.set_quota(&args.project, quota).await?;
    env.printer.answer_lines(&table(&[project]))?;
    Ok(Exit::OK)
}

/// Formats an amount, with its limit if there is one.
fn usage(used: Option<u64>, limit: Option<u64>, display: fn(u64) -> String) -> String {
    let used = display(used.unwrap_or(0));
    match limit {
        Some(limit) => format!("{used} of {}", display(limit)),
        None => used,
    }
}

fn table(projects: &[v1::Project]) -> Vec<String> {
    let heading = ["PROJECT", "SANDBOXES", "CPUS", "MEMORY", "DISK"];
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    rows.extend(projects.iter().map(|project| {
        let used = project.used.unwrap_or_default();
        let quota = project.quota.unwrap_or_default();
        vec![
            project.name.clone(),
            usage(used.sandboxes, quota.sandboxes, |count| count.to_string()),
            usage(used.cpus, quota.cpus, |count| count.to_string()),
            usage(used.memory_mib, quota.memory_mib, human::mib),
            usage(used.disk_mib, quota.disk_mib, human::mib),
        ]
    }));

    let cells = projects.iter().map(|project| {
        let used = project.used.and_then(|it| it.gpus_milli).filter(|milli| *milli > 0);
        let limit = project.quota.and_then(|it| it.gpus_milli);
        if used.is_some() || limit.is_some() {
            Some(usage(used, limit, gpus::amount))
        } else {
            None
        }
    });
    insert_column(&mut rows, heading.len(), "GPUS", cells);
    human::table(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_shown_next_to_the_limit() {
        let used = Amounts {
            sandboxes: Some(3),
            cpus: Some(12),
            memory_mib: Some(6 << 10),
            disk_mib: Some(60 << 10),
            gpus_milli: Some(0),
        };
        let quota = Amounts { cpus: Some(16), disk_mib: Some(1 << 20), ..Amounts::default() };
        let project = v1::Project {
            name: "web".into(),
            quota: Some(quota),
            used: Some(used),
            ..Default::default()
        };
        insta::assert_snapshot!(table(std::slice::from_ref(&project)).join("\n"), @r"
        PROJECT  SANDBOXES  CPUS      MEMORY  DISK
        web      3          12 of 16  6 GiB   60 GiB of 1 TiB
        ");
        let quota = Some(Amounts { gpus_milli: Some(2500), ..quota });
        assert!(table(&[v1::Project { quota, ..project.clone() }])[1].ends_with("0 of 2.5"));
        let view = ProjectView::from(&project);
        assert_eq!((view.quota.cpus, view.quota.memory_mib), (Some(16), None));
    }
}
