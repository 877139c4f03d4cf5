//! `tow access`: manages the roles of users, and the access of users and nodes.

use clap::{Args, Subcommand};
use towline_proto::v1::{self, TokenRole};
use towline_sdk::admin::{Expect, Object};
use towline_sdk::views::AccessView;
use towline_sdk::{Admin, human};
use towline_workspace::user;

pub use crate::args::UserRole;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::operator::OperatorArgs;
use crate::output::lines::{describe_left_behind, holding_lines};

/// Subcommands of `tow access`.
#[derive(Debug, Subcommand)]
pub enum AccessVerb {
    /// List enrolled and revoked users and nodes, with their roles
    Ls(AccessLsArgs),
    /// Revoke a user's or node's access immediately, on all machines
    Revoke(AccessRevokeArgs),
    /// Change a user's role immediately, on all machines
    SetRole(AccessSetRoleArgs),
    /// Remove a user who owns no sandboxes, and revoke their access
    Rm(AccessRmArgs),
    /// Hand a user's sandboxes and run sets to another member of their project
    Transfer(AccessTransferArgs),
}

/// Arguments of `tow access set-role`.
#[derive(Debug, Args)]
pub struct AccessSetRoleArgs {
    /// Name of the user, as shown by `tow access ls`
    #[arg(value_name = "USER")]
    pub name: String,
    /// The new role
    #[arg(value_enum)]
    pub role: UserRole,
    #[command(flatten)]
    operator: OperatorArgs,
}

/// Arguments of `tow access rm`.
#[derive(Debug, Args)]
pub struct AccessRmArgs {
    /// Name of the user, as shown by `tow access ls`
    #[arg(value_name = "USER")]
    pub name: String,
    #[command(flatten)]
    operator: OperatorArgs,
}

/// Arguments of `tow access transfer`.
#[derive(Debug, Args)]
pub struct AccessTransferArgs {
    /// The current owner
    #[arg(value_name = "FROM")]
    pub from: String,
    /// The new owner
    #[arg(value_name = "TO")]
    pub to: String,
    /// Sandboxes and run sets to hand over; defaults to all in the new owner's project
    #[arg(value_name = "NAME")]
    pub names: Vec<String>,
    #[command(flatten)]
    operator: OperatorArgs,
}

/// Arguments of `tow access ls`.
#[derive(Debug, Args)]
pub struct AccessLsArgs {
    /// Print one JSON object per user or node
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    operator: OperatorArgs,
}

/// Arguments of `tow access revoke`.
#[derive(Debug, Args)]
pub struct AccessRevokeArgs {
    /// Name of the user or node, as shown by `tow access ls`
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Revoke a node instead of a user
    #[arg(long)]
    pub node: bool,
    /// Allow revoking your own name or an unknown name
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    operator: OperatorArgs,
}

impl AccessVerb {
    pub(crate) fn json(&self) -> bool {
        matches!(self, Self::Ls(AccessLsArgs { json: true, .. }))
    }
}

pub(super) async fn run(verb: AccessVerb, env: &Env) -> Outcome {
    match verb {
        AccessVerb::Ls(args) => list(&args, env).await,
        AccessVerb::Revoke(args) => revoke(args, env).await,
        AccessVerb::SetRole(args) => set_role(&args, env).await,
        AccessVerb::Rm(args) => remove(&args, env).await,
        AccessVerb::Transfer(args) => transfer(&args, env).await,
    }
}

async fn list(args: &AccessLsArgs, env: &Env) -> Outcome {
    let admin = args.operator.connect(env).await?;
    let all = admin.list_access().await?;
    if env.printer.json() {
        all.iter().try_for_each(|access| env.printer.view(&AccessView::from(access)))?;
    } else {
        env.printer.answer_lines(&table(&all))?;
    }
    Ok(Exit::OK)
}

async fn revoke(args: AccessRevokeArgs, env: &Env) -> Outcome {
    let admin = args.operator.connect(env).await?;
    if !args.node && !args.force && is_embedded_owner(&admin, &args.operator, &args.name) {
        return Err(Failure::new("cannot revoke your own access: `tow run` would stop working")
            .hint("use --force to revoke it anyway")
            .into());
    }

    let role = if args.node { TokenRole::Node } else { TokenRole::User };
    admin.revoke_access(role, &args.name, args.force).await?;

    if !args.node {
        // A user who has revoked themselves can no longer list anything.
        let holdings = admin.holdings(&args.name).await.unwrap_or_default();
        describe_left_behind(&args.name, &holdings, &env.printer);
    }
    env.printer.hint("`tow token ls` lists the join tokens that are still valid");
    Ok(Exit::OK)
}

async fn set_role(args: &AccessSetRoleArgs, env: &Env) -> Outcome {
    let admin = args.operator.connect(env).await?;
    let user = find_user(&admin, &args.name).await?;
    let spec = v1::UserSpec { role: TokenRole::from(args.role).into(), ..user.spec };
    admin.put(&args.name, spec, Expect::Version(user.version)).await?;
    Ok(Exit::OK)
}

async fn remove(args: &AccessRmArgs, env: &Env) -> Outcome {
    let admin = args.operator.connect(env).await?;
    if is_embedded_owner(&admin, &args.operator, &args.name) {
        return Err(Failure::new("cannot remove yourself: `tow run` would stop working").into());
    }
    admin.delete::<v1::UserSpec>(&args.name, Expect::Any).await?;
    Ok(Exit::OK)
}

async fn transfer(args: &AccessTransferArgs, env: &Env) -> Outcome {
    let admin = args.operator.connect(env).await?;
    let project = find_user(&admin, &args.to).await?.spec.project;
    let from = human::printable(&args.from);
    let to = human::printable(&args.to);
    let holdings = admin.holdings(&args.from).await?;

    let unknown =
        args.names.iter().find(|name| !holdings.iter().any(|holding| holding.is_named(name)));
    if let Some(name) = unknown {
        let name = human::printable(name);
        return Err(not_owned(format!(
            "`{from}` owns no sandbox or run set `{name}`; a service goes with its sandbox, and an \
             attempt with its run set"
        ))
        .into());
    }

    let (selected, remaining): (Vec<_>, Vec<_>) =
        holdings.into_iter().partition(|holding| match args.names.as_slice() {
            [] => holding.project == project,
            names => names.iter().any(|name| holding.is_named(name)),
        });
    if selected.is_empty() {
        let project = human::printable(&project);
        let text = format!("`{from}` owns nothing in project `{project}`, which `{to}` belongs to");
        return Err(not_owned(text).into());
    }

    for holding in &selected {
        admin.transfer(holding, &args.to).await?;
        env.printer.answer(format!("{holding} now belongs to {to}"))?;
    }
    if !remaining.is_empty() {
        env.printer.note(format!("`{from}` still owns:{}", holding_lines(&remaining)));
    }
    Ok(Exit::OK)
}

fn not_owned(text: String) -> Failure {
    Failure::new(text).hint("`tow ls --all-projects` shows the owners")
}

async fn find_user(admin: &Admin, name: &str) -> anyhow::Result<Object<v1::UserSpec>> {
    admin.get::<v1::UserSpec>(name).await?.ok_or_else(|| {
        Failure::new(format!("there is no user `{}`", human::printable(name)))
            .hint("`tow access ls` lists users; `tow project add-user` creates one")
            .into()
    })
}

/// Returns whether `name` is the caller in an embedded cluster. Its admin socket does not identify
/// the user, so the control plane cannot detect self-revocation.
fn is_embedded_owner(admin: &Admin, operator: &OperatorArgs, name: &str) -> bool {
    admin.is_admin_socket() && operator.admin_socket.is_none() && name == user::identity_name()
}

/// Formats a point in time, of which 0 means never.
fn ago(unix_ms: u64) -> String {
    if unix_ms == 0 { "-".to_owned() } else { format!("{} ago", human::age(unix_ms)) }
}

fn table(all: &[v1::Access]) -> Vec<String> {
    let heading = ["NAME", "KIND", "ROLE", "PROJECT", "ENROLLED", "REVOKED"];
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    rows.extend(all.iter().map(|access| {
        let project = if access.project.is_empty() { "-" } else { access.project.as_str() };
        vec![
            access.name.clone(),
            AccessView::from(access).kind.to_owned(),
            AccessView::from(access).role.to_owned(),
            project.to_owned(),
            ago(access.since_ms),
            ago(access.revoked_ms),
        ]
    }));
    human::table(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revoked_access_shows_its_revocation_time() {
        let of = |name: &str, revoked_ms| {
            let role = TokenRole::User.into();
            let name = name.to_owned();
            v1::Access { role, name, revoked_ms, ..Default::default() }
        };
        let all = [of("ada", 0), of("eve", 5)];
        let lines = table(&all);
        assert!(lines[1].ends_with('-') && lines[2].ends_with("ago"), "{lines:?}");
        assert_eq!(all.map(|access| AccessView::from(&access).revoked_ms), [None, Some(5)]);
    }
}
