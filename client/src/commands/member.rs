//! `tow member`: the members of the control plane.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use towline_proto::v1::{self, MemberChange, MemberRole, TokenRole};
use towline_sdk::human;
use towline_sdk::session::{RpcClient, new_key};

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::operator::{Operator, OperatorArgs};
use crate::parse;

/// Bound on a change of the group: a member that lacks much of the log takes its time.
const CHANGE_MAX: Duration = Duration::from_secs(120);
/// Between two looks at the group.
const LOOK: Duration = Duration::from_millis(200);

/// Verbs of `tow member`.
#[derive(Debug, Subcommand)]
pub enum MemberVerb {
    /// List members: who leads, who answers, who has caught up
    Ls(MemberLsArgs),
    /// Make a token with which a new member joins, and print it, once
    Add(MemberAddArgs),
    /// Give a member that only learns a vote
    Promote(MemberNameArgs),
    /// Take a member out of the group
    Remove(MemberNameArgs),
    /// Let this member lead
    Transfer(MemberNameArgs),
}

/// Arguments of `tow member ls`.
#[derive(Debug, Args)]
pub struct MemberLsArgs {
    /// Print an object per member
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    operator: OperatorArgs,
}

/// Arguments of `tow member add`.
#[derive(Debug, Args)]
pub struct MemberAddArgs {
    /// The `member_name` in its configuration
    #[arg(value_name = "NAME")]
    pub name: String,
    /// How long the token may be used
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse::timeout_s)]
    pub ttl: u64,
    #[command(flatten)]
    operator: OperatorArgs,
}

/// Arguments of `tow member promote`, `remove` and `transfer`.
#[derive(Debug, Args)]
pub struct MemberNameArgs {
    /// The member, as `tow member ls` names it
    #[arg(value_name = "NAME")]
    pub name: String,
    #[command(flatten)]
    operator: OperatorArgs,
}

impl MemberVerb {
    pub(crate) fn json(&self) -> bool {
        matches!(self, Self::Ls(MemberLsArgs { json: true, .. }))
    }
}

pub(super) async fn run(verb: MemberVerb, env: &Env) -> Outcome {
    match verb {
        MemberVerb::Ls(args) => list(&args, env).await,
        MemberVerb::Add(args) => add(args, env).await,
        MemberVerb::Promote(args) => change(args, env, MemberChange::Promote).await,
        MemberVerb::Remove(args) => change(args, env, MemberChange::Remove).await,
        MemberVerb::Transfer(args) => change(args, env, MemberChange::Lead).await,
    }
}

async fn members(operator: &Operator) -> anyhow::Result<Vec<v1::Member>> {
    let call =
        |mut client: RpcClient| async move { client.list_members(v1::ListMembersRequest {}).await };
    Ok(operator.call(call).await?.members)
}

async fn list(args: &MemberLsArgs, env: &Env) -> Outcome {
    let members = members(&Operator::open(env, &args.operator).await?).await?;
    if env.printer.json() {
        members.iter().try_for_each(|member| env.printer.object(&object(member)))?;
        return Ok(Exit::OK);
    }
    let mut rows = vec![["NAME", "ADDRESS", "ROLE", "STATE"].map(str::to_owned).to_vec()];
    rows.extend(members.iter().map(|member| {
        let record = member.record.clone().unwrap_or_default();
        vec![record.name, record.address, role(member.role()).to_owned(), state(member)]
    }));
    human::table(&rows).iter().try_for_each(|line| env.printer.answer(line))?;
    Ok(Exit::OK)
}

fn object(member: &v1::Member) -> serde_json::Value {
    let record = member.record.clone().unwrap_or_default();
    json!({
        "schema": "towline.member/1",
        "id": record.id,
        "name": record.name,
        "address": record.address,
        "role": role(member.role()),
        "wanted": role(record.wanted()),
        "leads": member.leads,
        "answers": member.answers,
        "behind": member.behind,
    })
}

fn role(role: MemberRole) -> &'static str {
    match role {
        MemberRole::Voter => "voter",
        MemberRole::Learner => "learner",
        MemberRole::Removed => "removed",
        MemberRole::Unspecified => "unknown",
    }
}

fn state(member: &v1::Member) -> String {
    let wanted = member.record.as_ref().map_or(MemberRole::Unspecified, |record| record.wanted());
    match (member.leads, member.answers) {
        (true, _) => "leads".into(),
        (false, false) => "does not answer".into(),
        _ if wanted == MemberRole::Removed => "is being removed".into(),
        _ if member.behind > 0 => format!("{} entries behind", member.behind),
        _ => "up to date".into(),
    }
}

async fn add(args: MemberAddArgs, env: &Env) -> Outcome {
    let operator = Operator::open(env, &args.operator).await?;
    let known = members(&operator).await?;
    let request = v1::CreateTokenRequest {
        idempotency_key: new_key(),
        role: TokenRole::Member.into(),
        project: String::new(),
        ttl_s: args.ttl,
        uses_max: 1,
        name: args.name.clone(),
    };
    let made = super::token::make(&operator, request).await?;
    let addresses = known.into_iter().filter_map(|member| member.record);
    let addresses: Vec<String> =
        addresses.map(|record| format!("\"{}\"", record.address)).collect();
    env.printer.hint(format!(
        "write it to a file on the new machine, and in its control-plane.toml: \
         member_name = \"{}\", join = [{}], token_file = \"…\"",
        args.name,
        addresses.join(", ")
    ));
    env.printer.hint(
        "set `join` on the first member too: without it, a start with an empty disk founds a second \
         cluster",
    );
    env.printer.answer(made.token)?;
    Ok(Exit::OK)
}

async fn change(args: MemberNameArgs, env: &Env, change: MemberChange) -> Outcome {
    let operator = Operator::open(env, &args.operator).await?;
    let request = v1::ChangeMemberRequest {
        idempotency_key: new_key(),
        name: args.name.clone(),
        change: change.into(),
    };
    let call = |mut client: RpcClient| {
        let request = request.clone();
        async move { client.change_member(request).await }
    };
    operator.call(call).await?;
    let progress = env.printer.progress(format!("waiting for the group to change: {}", args.name));
    let done = tokio::time::timeout(CHANGE_MAX, async {
        loop {
            let members = members(&operator).await?;
            let found = members.iter().find(|member| {
                member.record.as_ref().is_some_and(|record| record.name == args.name)
            });
            let done = match change {
                MemberChange::Lead => found.is_some_and(|member| member.leads),
                MemberChange::Remove => found.is_none(),
                _ => found.is_some_and(|member| member.role() == MemberRole::Voter),
            };
            if done {
                return anyhow::Ok(());
            }
            tokio::time::sleep(LOOK).await;
        }
    });
    let result = done.await;
    drop(progress);
    result.map_err(|_| {
        Failure::new(format!(
            "the group is not there yet after {} s; it goes on by itself",
            CHANGE_MAX.as_secs()
        ))
        .hint("`tow member ls` says what it waits for")
    })??;
    Ok(Exit::OK)
}
