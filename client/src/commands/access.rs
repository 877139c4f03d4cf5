//! `tow access`: who may use the cluster, and how to shut somebody out.

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use towline_proto::v1::{self, TokenRole};
use towline_sdk::human;
use towline_sdk::session::{RpcClient, new_key};

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::operator::{Operator, OperatorArgs};
use crate::user;

/// Verbs of `tow access`.
#[derive(Debug, Subcommand)]
pub enum AccessVerb {
    /// List who was let in by a join token, and who was shut out
    Ls(AccessLsArgs),
    /// Shut a person or a node out, at once and on whatever machine
    Revoke(AccessRevokeArgs),
}

/// Arguments of `tow access ls`.
#[derive(Debug, Args)]
pub struct AccessLsArgs {
    /// Print an object for each
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    operator: OperatorArgs,
}

/// Arguments of `tow access revoke`.
#[derive(Debug, Args)]
pub struct AccessRevokeArgs {
    /// Who, as `tow access ls` names them
    #[arg(value_name = "NAME")]
    pub name: String,
    /// It is a node, not a person
    #[arg(long)]
    pub node: bool,
    /// Also yourself, or a name that is not known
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
    }
}

async fn list(args: &AccessLsArgs, env: &Env) -> Outcome {
    let operator = Operator::open(env, &args.operator).await?;
    let call =
        |mut client: RpcClient| async move { client.list_access(v1::ListAccessRequest {}).await };
    let all = operator.call(call).await?.access;
    match env.printer.json() {
        true => all.iter().try_for_each(|access| env.printer.object(&object(access)))?,
        false => table(&all).iter().try_for_each(|line| env.printer.answer(line))?,
    }
    Ok(Exit::OK)
}

async fn revoke(args: AccessRevokeArgs, env: &Env) -> Outcome {
    let operator = Operator::open(env, &args.operator).await?;
    // An embedded cluster is asked over its admin socket, which does not say whose laptop this is.
    let embedded = matches!(operator, Operator::Socket(_)) && args.operator.admin_socket.is_none();
    if embedded && !args.node && !args.force && args.name == user::identity_name() {
        return Err(Failure::new("that is you: `tow run` would be refused here")
            .hint("--force does it all the same")
            .into());
    }
    let role = if args.node { TokenRole::Node } else { TokenRole::User };
    let request = v1::RevokeAccessRequest {
        idempotency_key: new_key(),
        role: role.into(),
        name: args.name,
        force: args.force,
    };
    let call = |mut client: RpcClient| {
        let request = request.clone();
        async move { client.revoke_access(request).await }
    };
    operator.call(call).await?;
    env.printer.hint("`tow token ls` shows which join tokens could still let somebody in");
    Ok(Exit::OK)
}

fn object(access: &v1::Access) -> Value {
    let time = |ms: u64| (ms != 0).then_some(ms);
    json!({
        "schema": "towline.access/1",
        "kind": kind(access.role()),
        "name": access.name,
        "project": access.project,
        "since_ms": time(access.since_ms),
        "revoked_ms": time(access.revoked_ms),
    })
}

fn table(all: &[v1::Access]) -> Vec<String> {
    let ago = |ms: u64| match ms {
        0 => "-".to_owned(),
        ms => format!("{} ago", human::age(ms)),
    };
    let heading = ["NAME", "KIND", "PROJECT", "LET IN", "SHUT OUT"];
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    rows.extend(all.iter().map(|access| {
        let project = if access.project.is_empty() { "-" } else { access.project.as_str() };
        vec![
            access.name.clone(),
            kind(access.role()).to_owned(),
            project.to_owned(),
            ago(access.since_ms),
            ago(access.revoked_ms),
        ]
    }));
    human::table(&rows)
}

fn kind(role: TokenRole) -> &'static str {
    match role {
        TokenRole::User | TokenRole::Operator => "person",
        TokenRole::Node => "node",
        TokenRole::Member => "member",
        TokenRole::Unspecified => "unknown",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_was_shut_out_is_told_apart() {
        let of = |name: &str, revoked_ms| {
            let (role, name) = (TokenRole::User.into(), name.to_owned());
            v1::Access { role, name, revoked_ms, ..Default::default() }
        };
        let all = [of("ada", 0), of("eve", 5)];
        let lines = table(&all);
        assert!(lines[1].ends_with('-') && lines[2].ends_with("ago"), "{lines:?}");
        let told = all.map(|access| object(&access)["revoked_ms"].clone());
        assert_eq!(told, [Value::Null, 5.into()]);
    }
}
