//! `tow token`: manages the join tokens with which users and nodes enroll, and scoped tokens.

mod scoped;

use clap::{Args, Subcommand, ValueEnum};
use towline_proto::ids::TokenId;
use towline_proto::v1::TokenRole;
use towline_sdk::admin::TokenOptions;
use towline_sdk::views::{NewTokenView, TokenView, token_role};
use towline_sdk::{Admin, human};
use towline_workspace::parse;

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::operator::OperatorArgs;
use crate::output::lines::describe_left_behind;

/// The default of `--ttl`.
const DEFAULT_TTL_S: u64 = 3600;

/// Subcommands of `tow token`.
#[derive(Debug, Subcommand)]
pub enum TokenVerb {
    /// Create a join token, or a scoped token for an agent or CI; it is printed only once
    Create(TokenCreateArgs),
    /// List valid join tokens, or scoped tokens
    Ls(TokenLsArgs),
    /// Revoke a token; users and nodes that enrolled with a join token keep their access
    Revoke(TokenRevokeArgs),
}

/// The role that a token grants.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Role {
    /// A user who runs sandboxes
    User,
    /// A machine that runs sandboxes
    Node,
    /// An administrator of the cluster
    Operator,
}

/// Arguments of `tow token create`.
#[derive(Debug, Args)]
pub struct TokenCreateArgs {
    /// Role to grant (`tow member add` creates tokens for members)
    #[arg(long, value_enum, default_value = "user")]
    pub role: Role,
    /// Restrict the token to this user or node name; a scoped token acts for this user
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    pub name: String,
    /// Project of enrolled users; defaults to the current project of the user in --name, else
    /// `default`
    #[arg(long, value_name = "PROJECT", default_value = "", hide_default_value = true)]
    pub project: String,
    /// Maximum number of uses
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub uses: u32,
    /// Lifetime of the token
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse::timeout_s)]
    pub ttl: u64,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    operator: OperatorArgs,
    #[command(flatten)]
    scope: scoped::ScopeArgs,
}

/// Arguments of `tow token ls`.
#[derive(Debug, Args)]
pub struct TokenLsArgs {
    /// List scoped tokens instead
    #[arg(long)]
    scoped: bool,
    /// Print one JSON object per token
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    operator: OperatorArgs,
}

/// Arguments of `tow token revoke`.
#[derive(Debug, Args)]
pub struct TokenRevokeArgs {
    /// The token, or its ID (the part after `tow1.`)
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
        TokenVerb::Create(args) if args.scope.is_given() => scoped::create(args, env).await,
        TokenVerb::Create(args) => create(args, env).await,
        TokenVerb::Ls(args) if args.scoped => scoped::list(&args.operator, env).await,
        TokenVerb::Ls(args) => list(&args, env).await,
        TokenVerb::Revoke(args) => revoke(args, env).await,
    }
}

async fn create(args: TokenCreateArgs, env: &Env) -> Outcome {
    let admin = args.operator.connect(env).await?;
    let role = match args.role {
        Role::User => TokenRole::User,
        Role::Node => TokenRole::Node,
        Role::Operator => TokenRole::Operator,
    };

    let current = match args.role {
        Role::User | Role::Operator => project_of(&admin, &args.name).await?,
        Role::Node => None,
    };
    // Members of an older version do not look up the current project themselves.
    let project = match &current {
        Some(current) if args.project.is_empty() => current.clone(),
        _ => args.project,
    };
    let options = TokenOptions { role, name: args.name, project, ttl_s: args.ttl, uses: args.uses };

    let left_behind = match &current {
        Some(current) if *current != options.project && role == TokenRole::User => {
            admin.left_behind(&options.name, &options.project).await?
        }
        _ => Vec::new(),
    };

    let response = admin.create_token(&options).await?;
    if let Some(current) = current {
        describe_effect(&options, &current, env);
        describe_left_behind(&options.name, &left_behind, &env.printer);
    }
    env.printer.result(&NewTokenView::from(&response), &response.token)?;
    Ok(Exit::OK)
}

/// Returns the project of a user who is already enrolled.
async fn project_of(admin: &Admin, name: &str) -> anyhow::Result<Option<String>> {
    if name.is_empty() {
        return Ok(None);
    }
    let all = admin.list_access().await?;
    let user = all.into_iter().find(|it| it.role() == TokenRole::User && it.name == name);
    Ok(user.map(|user| user.project).filter(|project| !project.is_empty()))
}

/// Prints the effect of a token on a user who is already enrolled in project `current`.
fn describe_effect(token: &TokenOptions, current: &str, env: &Env) {
    let [name, from, to] = [token.name.as_str(), current, &token.project].map(human::printable);
    let role = format!(
        "the machine that uses this token gets role `{}`, and other machines keep their roles",
        token_role(token.role)
    );
    if token.project == current {
        env.printer.note(format!("`{name}` stays in project `{from}`; {role}"));
    } else {
        env.printer.warning(format!("`{name}` will move from project `{from}` to `{to}`; {role}"));
    }
}

async fn list(args: &TokenLsArgs, env: &Env) -> Outcome {
    let admin = args.operator.connect(env).await?;
    let tokens: Vec<_> = admin.list_tokens().await?.iter().map(TokenView::from).collect();
    if env.printer.json() {
        tokens.iter().try_for_each(|token| env.printer.view(token))?;
        return Ok(Exit::OK);
    }

    let heading = ["ID", "ROLE", "NAME", "PROJECT", "USES", "EXPIRES"];
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    rows.extend(tokens.iter().map(|token| {
        vec![
            token.id.clone().unwrap_or_default(),
            token.role.to_owned(),
            if token.name.is_empty() { "any".to_owned() } else { token.name.clone() },
            token.project.clone(),
            token.uses_left.to_string(),
            human::until(token.expires_ms),
        ]
    }));
    env.printer.answer_lines(&human::table(&rows))?;
    Ok(Exit::OK)
}

async fn revoke(args: TokenRevokeArgs, env: &Env) -> Outcome {
    let id = args.id.strip_prefix("tow1.").unwrap_or(&args.id);
    let id = id.split('.').next().unwrap_or_default();
    let id: TokenId = if towline_sdk::ids::is_shortened(id, TokenId::PREFIX) {
        scoped::complete_id(id, &args.operator, env).await?
    } else {
        id.parse().map_err(|_| Failure::usage("expected a token or its ID (`token_…`)"))?
    };
    scoped::revoke(id, &args.operator, env).await?;
    Ok(Exit::OK)
}
