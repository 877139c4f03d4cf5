//! `tow token`: what lets people and machines into the cluster.

use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;
use towline_proto::ids::TokenId;
use towline_proto::v1::{self, TokenRole};
use towline_sdk::human;
use towline_sdk::session::{RpcClient, new_key};

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::operator::{Operator, OperatorArgs};
use crate::parse;

/// Verbs of `tow token`.
#[derive(Debug, Subcommand)]
pub enum TokenVerb {
    /// Make a join token and print it, once
    Create(TokenCreateArgs),
    /// List join tokens that can still be used
    Ls(TokenLsArgs),
    /// Make a join token useless; who came in with it stays
    Revoke(TokenRevokeArgs),
}

/// What a token lets its holder be.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Role {
    /// Somebody with a laptop
    User,
    /// A machine that runs sandboxes
    Node,
    /// Somebody who may change the cluster itself
    Operator,
}

/// Arguments of `tow token create`.
#[derive(Debug, Args)]
pub struct TokenCreateArgs {
    /// What it lets its holder be (`tow member add` makes tokens for members)
    #[arg(long, value_enum, default_value = "user")]
    pub role: Role,
    /// Only this user or node may use it
    #[arg(long, value_name = "NAME", default_value = "")]
    pub name: String,
    /// Project of its users; left out: the current project of the user in --name, else `default`
    #[arg(long, value_name = "PROJECT", default_value = "")]
    pub project: String,
    /// How often it may be used
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub uses: u32,
    /// How long it may be used
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse::timeout_s)]
    pub ttl: u64,
    /// Print an object
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    operator: OperatorArgs,
}

/// Arguments of `tow token ls`.
#[derive(Debug, Args)]
pub struct TokenLsArgs {
    /// Print an object per token
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    operator: OperatorArgs,
}

/// Arguments of `tow token revoke`.
#[derive(Debug, Args)]
pub struct TokenRevokeArgs {
    /// The token, or its id: what follows `tow1.`
    #[arg(value_name = "ID")]
    pub id: String,
    #[command(flatten)]
    operator: OperatorArgs,
}

impl TokenVerb {
    pub(crate) fn json(&self) -> bool {
        match self {
            Self::Create(args) => args.json,
            Self::Ls(args) => args.json,
            Self::Revoke(_) => false,
        }
    }
}

pub(super) async fn run(verb: TokenVerb, env: &Env) -> Outcome {
    match verb {
        TokenVerb::Create(args) => create(args, env).await,
        TokenVerb::Ls(args) => list(&args, env).await,
        TokenVerb::Revoke(args) => revoke(args, env).await,
    }
}

async fn create(args: TokenCreateArgs, env: &Env) -> Outcome {
    let operator = Operator::open(env, &args.operator).await?;
    let role = match args.role {
        Role::User => TokenRole::User,
        Role::Node => TokenRole::Node,
        Role::Operator => TokenRole::Operator,
    };
    let current = match args.role {
        Role::User | Role::Operator => project_of(&operator, &args.name).await?,
        Role::Node => None,
    };
    // Members of an older version do not look up the current project themselves.
    let project = current.clone().filter(|_| args.project.is_empty()).unwrap_or(args.project);
    let request = v1::CreateTokenRequest {
        idempotency_key: new_key(),
        role: role.into(),
        project,
        ttl_s: args.ttl,
        uses_max: args.uses,
        name: args.name,
    };
    let made = make(&operator, request.clone()).await?;
    if let Some(current) = current {
        describe_effect(&request, &current, env);
    }
    if env.printer.json() {
        let id = TokenId::try_from(made.token_id.as_slice()).map(|id| id.to_string());
        let object = json!({"schema": "towline.token/1", "id": id.ok(), "token": made.token});
        env.printer.object(&object)?;
    } else {
        env.printer.answer(&made.token)?;
    }
    Ok(Exit::OK)
}

/// The project of a user who is already enrolled.
async fn project_of(operator: &Operator, name: &str) -> anyhow::Result<Option<String>> {
    if name.is_empty() {
        return Ok(None);
    }
    let call =
        |mut client: RpcClient| async move { client.list_access(v1::ListAccessRequest {}).await };
    let all = operator.call(call).await?.access;
    let user = all.into_iter().find(|it| it.role() == TokenRole::User && it.name == name);
    Ok(user.map(|user| user.project).filter(|project| !project.is_empty()))
}

/// Tells the operator what a token does to a user who is already enrolled in project `current`.
fn describe_effect(token: &v1::CreateTokenRequest, current: &str, env: &Env) {
    let [name, from, to] = [token.name.as_str(), current, &token.project].map(human::printable);
    let role = format!(
        "the machine that uses this token gets role `{}`, and other machines keep their roles",
        role(token.role())
    );
    match token.project == current {
        true => env.printer.note(format!("`{name}` stays in project `{from}`; {role}")),
        false => env
            .printer
            .warning(format!("`{name}` will move from project `{from}` to `{to}`; {role}")),
    }
}

pub(super) async fn make(
    operator: &Operator,
    request: v1::CreateTokenRequest,
) -> anyhow::Result<v1::CreateTokenResponse> {
    let call = |mut client: RpcClient| {
        let request = request.clone();
        async move { client.create_token(request).await }
    };
    operator.call(call).await
}

async fn list(args: &TokenLsArgs, env: &Env) -> Outcome {
    let operator = Operator::open(env, &args.operator).await?;
    let call =
        |mut client: RpcClient| async move { client.list_tokens(v1::ListTokensRequest {}).await };
    let tokens = operator.call(call).await?.tokens;
    if env.printer.json() {
        tokens.iter().try_for_each(|token| env.printer.object(&object(token)))?;
        return Ok(Exit::OK);
    }
    let heading = ["ID", "ROLE", "NAME", "PROJECT", "USES", "EXPIRES"];
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    rows.extend(tokens.iter().map(|token| {
        vec![
            id(token).unwrap_or_default(),
            role(token.role()).to_owned(),
            if token.name.is_empty() { "any".to_owned() } else { token.name.clone() },
            token.project.clone(),
            token.uses_left.to_string(),
            human::until(token.expires_ms),
        ]
    }));
    human::table(&rows).iter().try_for_each(|line| env.printer.answer(line))?;
    Ok(Exit::OK)
}

/// Never the secret: the control plane does not keep it.
fn object(token: &v1::Token) -> serde_json::Value {
    json!({
        "schema": "towline.join_token/1",
        "id": id(token),
        "role": role(token.role()),
        "name": token.name,
        "project": token.project,
        "uses_left": token.uses_left,
        "expires_ms": token.expires_ms,
    })
}

fn id(token: &v1::Token) -> Option<String> {
    TokenId::try_from(token.id.as_slice()).ok().map(|id| id.to_string())
}

fn role(role: TokenRole) -> &'static str {
    match role {
        TokenRole::User => "user",
        TokenRole::Node => "node",
        TokenRole::Operator => "operator",
        TokenRole::Member => "member",
        TokenRole::Unspecified => "unknown",
    }
}

async fn revoke(args: TokenRevokeArgs, env: &Env) -> Outcome {
    let operator = Operator::open(env, &args.operator).await?;
    let id = args.id.strip_prefix("tow1.").unwrap_or(&args.id);
    let id = id.split('.').next().unwrap_or_default();
    let id: TokenId = id
        .parse()
        .map_err(|_| Failure::usage("this is neither a join token nor its id (`token_…`)"))?;
    let request = v1::RevokeTokenRequest { idempotency_key: new_key(), token_id: id.to_vec() };
    let call = |mut client: RpcClient| {
        let request = request.clone();
        async move { client.revoke_token(request).await }
    };
    operator.call(call).await?;
    Ok(Exit::OK)
}
