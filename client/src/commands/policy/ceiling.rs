//! `tow policy ceiling`: manages the bound on all policies of the cluster or of a project.

use clap::{Args, Subcommand};
use towline_sdk::admin::{CLUSTER_CEILING, CeilingSpec, Expect};
use towline_sdk::human;
use towline_sdk::views::CeilingView;

use super::documents::{FileArgs, print_document};
use crate::env::Env;
use crate::error::Failure;
use crate::operator::OperatorArgs;

#[derive(Debug, Args)]
pub(super) struct CeilingArgs {
    #[command(subcommand)]
    verb: CeilingVerb,
}

#[derive(Debug, Subcommand)]
enum CeilingVerb {
    /// Set a ceiling, in the format of a policy; running sandboxes follow the change
    Set {
        #[command(flatten)]
        file: FileArgs,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Print a ceiling's document
    Show(ScopeArgs),
    /// Remove a ceiling
    Rm(ScopeArgs),
}

#[derive(Debug, Args)]
struct ScopeArgs {
    /// Select this project's ceiling instead of the cluster's
    #[arg(long, value_name = "PROJECT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    project: Option<String>,
    #[command(flatten)]
    operator: OperatorArgs,
}

pub(super) async fn run(args: CeilingArgs, env: &Env) -> anyhow::Result<()> {
    let (scope, new) = match &args.verb {
        CeilingVerb::Set { file, scope } => (scope, Some((file, file.read()?))),
        CeilingVerb::Show(scope) | CeilingVerb::Rm(scope) => (scope, None),
    };
    let name = scope.project.as_deref().unwrap_or(CLUSTER_CEILING);
    let owner = match &scope.project {
        Some(project) => format!("project `{}`", human::excerpt(project)),
        None => "the cluster".into(),
    };

    let admin = scope.operator.connect(env).await?;
    let ceiling = match (new, admin.get::<CeilingSpec>(name).await?) {
        (Some((file, document)), current) => {
            if let Some(current) = current {
                file.review(&current.spec.document, &document, &env.printer)?;
            }
            admin.put(name, CeilingSpec { document }, Expect::Any).await?
        }
        (None, Some(current)) => current,
        (None, None) => {
            if let Some(project) = &scope.project {
                admin.check_project(project).await?;
            }
            let hint = "an operator can set one with `tow policy ceiling set FILE`";
            return Err(Failure::new(format!("{owner} has no ceiling")).hint(hint).into());
        }
    };
    if matches!(args.verb, CeilingVerb::Rm(_)) {
        admin.delete::<CeilingSpec>(name, Expect::Any).await?;
    }

    match args.verb {
        _ if env.printer.json() => env.printer.view(&CeilingView::from(&ceiling))?,
        CeilingVerb::Show(_) => print_document(&ceiling.spec.document, &env.printer)?,
        CeilingVerb::Set { .. } => env.printer.hint(format!("set the ceiling of {owner}")),
        CeilingVerb::Rm(_) => env.printer.hint(format!("removed the ceiling of {owner}")),
    }
    Ok(())
}
