//! `tow quota`: what the sandboxes of a project may have together.

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use towline_proto::v1::{self, Amounts};
use towline_sdk::human;
use towline_sdk::session::{RpcClient, new_key};

use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::operator::{Operator, OperatorArgs};
use crate::parse;

/// Verbs of `tow quota`.
#[derive(Debug, Subcommand)]
pub enum QuotaVerb {
    /// Say what your project has and may have; an operator sees all projects
    Ls(QuotaLsArgs),
    /// Bound what the sandboxes of a project have together; what is not named stays
    Set(QuotaSetArgs),
}

/// Arguments of `tow quota ls`.
#[derive(Debug, Args)]
pub struct QuotaLsArgs {
    /// Print an object per project
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `tow quota set`.
#[derive(Debug, Args)]
pub struct QuotaSetArgs {
    /// The project, as `tow quota ls` names it
    #[arg(value_name = "PROJECT")]
    pub project: String,
    /// Most sandboxes, or `none` for no bound
    #[arg(long, value_name = "N", value_parser = parse::count_or_none)]
    pub sandboxes: Option<u64>,
    /// Most CPUs of sandboxes that run
    #[arg(long, value_name = "N", value_parser = parse::count_or_none)]
    pub cpus: Option<u64>,
    /// Most memory of sandboxes that run, for example 64g
    #[arg(long, value_name = "SIZE", value_parser = parse::size_or_none)]
    pub memory: Option<u64>,
    /// Most disk of all sandboxes and images
    #[arg(long, value_name = "SIZE", value_parser = parse::size_or_none)]
    pub disk: Option<u64>,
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
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let call = |mut client: RpcClient| async move {
        client.list_projects(v1::ListProjectsRequest {}).await
    };
    let projects = cluster.call(call).await?.projects;
    match env.printer.json() {
        true => projects.iter().try_for_each(|project| env.printer.object(&object(project)))?,
        false => table(&projects).iter().try_for_each(|line| env.printer.answer(line))?,
    }
    Ok(Exit::OK)
}

async fn set(args: QuotaSetArgs, env: &Env) -> Outcome {
    let quota = Amounts {
        sandboxes: args.sandboxes,
        cpus: args.cpus,
        memory_mib: args.memory,
        disk_mib: args.disk,
        gpus_milli: None,
    };
    if quota == Amounts::default() {
        let text = "say what is bounded: --sandboxes, --cpus, --memory or --disk";
        return Err(Failure::usage(text).into());
    }
    let operator = Operator::open(env, &args.operator).await?;
    let (idempotency_key, project) = (new_key(), args.project);
    let request = v1::SetQuotaRequest { idempotency_key, project, quota: Some(quota) };
    let call = |mut client: RpcClient| {
        let request = request.clone();
        async move { client.set_quota(request).await }
    };
    let project = operator.call(call).await?;
    table(&[project]).iter().try_for_each(|line| env.printer.answer(line))?;
    Ok(Exit::OK)
}

fn object(project: &v1::Project) -> Value {
    let amounts = |of: Amounts| {
        json!({
            "sandboxes": of.sandboxes, "cpus": of.cpus, "memory_mib": of.memory_mib,
            "disk_mib": of.disk_mib, "gpus_milli": of.gpus_milli,
        })
    };
    json!({
        "schema": "towline.project/1",
        "name": project.name,
        "used": amounts(project.used.unwrap_or_default()),
        "quota": amounts(project.quota.unwrap_or_default()),
    })
}

fn table(projects: &[v1::Project]) -> Vec<String> {
    let heading = ["PROJECT", "SANDBOXES", "CPUS", "MEMORY", "DISK"];
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    let of = |used: Option<u64>, most: Option<u64>, say: fn(u64) -> String| {
        let used = say(used.unwrap_or(0));
        most.map_or_else(|| used.clone(), |most| format!("{used} of {}", say(most)))
    };
    rows.extend(projects.iter().map(|project| {
        let (used, quota) = (project.used.unwrap_or_default(), project.quota.unwrap_or_default());
        let number = |number: u64| number.to_string();
        vec![
            project.name.clone(),
            of(used.sandboxes, quota.sandboxes, number),
            of(used.cpus, quota.cpus, number),
            of(used.memory_mib, quota.memory_mib, human::mib),
            of(used.disk_mib, quota.disk_mib, human::mib),
        ]
    }));
    human::table(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_used_stands_beside_what_may_be() {
        let used = Amounts {
            sandboxes: Some(3),
            cpus: Some(12),
            memory_mib: Some(6 << 10),
            disk_mib: Some(60 << 10),
            gpus_milli: Some(0),
        };
        let quota = Amounts { cpus: Some(16), disk_mib: Some(1 << 20), ..Amounts::default() };
        let project = v1::Project { name: "web".into(), quota: Some(quota), used: Some(used) };
        insta::assert_snapshot!(table(std::slice::from_ref(&project)).join("\n"), @r"
        PROJECT  SANDBOXES  CPUS      MEMORY  DISK
        web      3          12 of 16  6 GiB   60 GiB of 1 TiB
        ");
        let object = object(&project);
        assert_eq!(
            (&object["quota"]["cpus"], &object["quota"]["memory_mib"]),
            (&16.into(), &Value::Null)
        );
    }
}
