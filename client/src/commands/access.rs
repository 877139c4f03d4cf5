//! `tow access`: manages the roles of users, and the access of users and nodes.

use clap::{Args, Subcommand, ValueEnum};
use towline_proto::v1::{self, TokenRole};
use towline_sdk::admin::Expect;
use towline_sdk::views::AccessView;
use towline_sdk::{Admin, human};

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::operator::OperatorArgs;
use crate::user;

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
}

/// The role of a user.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum UserRole {
    /// Runs their own sandboxes
    User,
    /// Administers the cluster and all sandboxes
    Operator,
}

impl From<UserRole> for TokenRole {
    fn from(role: UserRole) -> Self {
        match role {
            UserRole::User => Self::User,
            UserRole::Operator => Self::Operator,
        }
    }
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
    }
}

async fn list(args: &AccessLsArgs, env: &Env) -> Outcome {
    let admin = args.operator.connect(env).await?;
    let all = admin.list_access().await?;
    match env.printer.json() {
        true => all.iter().try_for_each(|access| env.printer.view(&AccessView::from(access)))?,
        false => table(&all).iter().try_for_each(|line| env.printer.answer(line))?,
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
    env.printer.hint("`tow token ls` lists the join tokens that are still valid");
    Ok(Exit::OK)
}

async fn set_role(args: &AccessSetRoleArgs, env: &Env) -> Outcome {
    let admin = args.operator.connect(env).await?;
    let user = admin.get::<v1::UserSpec>(&args.name).await?.ok_or_else(|| {
        Failure::new(format!("there is no user `{}`", human::printable(&args.name)))
            .hint("`tow access ls` lists users; `tow project add-user` creates one")
    })?;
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

/// Returns whether `name` is the caller in an embedded cluster. Its admin socket does not identify
/// the user, so the control plane cannot detect self-revocation.
fn is_embedded_owner(admin: &Admin, operator: &OperatorArgs, name: &str) -> bool {
    admin.is_admin_socket() && operator.admin_socket.is_none() && name == user::identity_name()
}

fn table(all: &[v1::Access]) -> Vec<String> {
    let ago = |ms: u64| match ms {
        0 => "-".to_owned(),
        ms => format!("{} ago", human::age(ms)),
    };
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
            let (role, name) = (TokenRole::User.into(), name.to_owned());
            v1::Access { role, name, revoked_ms, ..Default::default() }
        };
        let all = [of("ada", 0), of("eve", 5)];
        let lines = table(&all);
        assert!(lines[1].ends_with('-') && lines[2].ends_with("ago"), "{lines:?}");
        assert_eq!(all.map(|access| AccessView::from(&access).revoked_ms), [None, Some(5)]);
    }
}
