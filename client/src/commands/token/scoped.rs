//! The scoped tokens of `tow token`, which every user can manage.

use clap::{ArgGroup, Args};
use towline_proto::ids::TokenId;
use towline_proto::v1;
use towline_sdk::scoped::ScopedTokenOptions;
use towline_sdk::views::{NewTokenView, ScopedTokenView};
use towline_sdk::{Admin, ErrorKind, Reason, human, ids};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::sandbox;

use crate::args::RightsArgs;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::operator::OperatorArgs;

/// The flags that make a token a scoped one.
const FLAGS: [&str; 8] =
    ["scoped", "verbs", "max_sandboxes", "sandbox", "policy", "allow", "secret", "description"];

/// The rights of a scoped token.
#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "Scoped token options")]
#[command(group(
    ArgGroup::new("scope").multiple(true).args(FLAGS).conflicts_with_all(["role", "project", "uses"])
))]
pub(super) struct ScopeArgs {
    /// Create a token for TOWLINE_TOKEN that acts for you within limits; the flags below imply it
    #[arg(long)]
    scoped: bool,
    #[command(flatten)]
    rights: RightsArgs,
}

impl ScopeArgs {
    /// Whether any of the flags was given.
    pub(super) fn is_given(&self) -> bool {
        *self != Self::default()
    }
}

/// Connects as the user, also in an embedded cluster, unless an admin socket or a project is given.
async fn connect(operator: &OperatorArgs, env: &Env) -> anyhow::Result<(Admin, Option<Cluster>)> {
    if operator.admin_socket.is_some() || crate::env::selected_project().is_some() {
        return Ok((operator.connect(env).await?, None));
    }
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    Ok((cluster.admin(), Some(cluster)))
}

pub(super) async fn create(args: super::TokenCreateArgs, env: &Env) -> Outcome {
    let (admin, cluster) = connect(&args.operator, env).await?;
    let mut sandbox_ids = Vec::new();
    for name in &args.scope.rights.sandbox {
        let cluster = cluster
            .as_ref()
            .ok_or_else(|| Failure::usage("--sandbox cannot be used with --admin-socket"))?;
        sandbox_ids.push(sandbox::find(cluster, name).await?.id);
    }

    let options = ScopedTokenOptions {
        scope: args.scope.rights.scope(sandbox_ids, 1),
        // Sending 0 for the default lets a token that is derived from another end with its parent.
        ttl_s: if args.ttl == super::DEFAULT_TTL_S { 0 } else { args.ttl },
        description: args.scope.rights.description.unwrap_or_default(),
        user: args.name,
    };
    if args.ttl == 0 {
        return Err(Failure::usage("--ttl: a token needs a lifetime, such as 2h").into());
    }

    let mut token = admin.create_scoped_token(&options).await?;
    if let Some(cluster) = &cluster {
        token = token.via(&cluster.session().context().endpoint);
    }

    if env.printer.json() {
        let token_id = token.id().to_vec();
        let token = token.to_string();
        env.printer.view(&NewTokenView::from(&v1::CreateTokenResponse { token, token_id }))?;
    } else {
        env.printer.answer(token.to_string())?;
    }
    env.printer.hint("with this token in TOWLINE_TOKEN, tow needs no login");
    Ok(Exit::OK)
}

pub(super) async fn list(operator: &OperatorArgs, env: &Env) -> Outcome {
    let tokens = connect(operator, env).await?.0.list_scoped_tokens().await?;
    let mut tokens = tokens.iter().map(ScopedTokenView::from);
    if env.printer.json() {
        tokens.try_for_each(|token| env.printer.view(&token))?;
        return Ok(Exit::OK);
    }

    let heading = ["ID", "USER", "VERBS", "CREATED", "GIVEN", "POLICY", "EXPIRES", "DESCRIPTION"];
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    rows.extend(tokens.map(|token| {
        vec![
            token.id,
            human::printable(&token.user),
            token.verbs.join(","),
            format!("{}/{}", token.created.len(), token.sandboxes_max),
            token.given.len().to_string(),
            human::printable(&token.policy),
            human::until(token.expires_ms),
            human::printable(&token.description),
        ]
    }));
    env.printer.answer_lines(&human::table(&rows))?;
    Ok(Exit::OK)
}

/// Returns the only id of a token of either kind that begins with `start`.
pub(super) async fn complete_id(
    start: &str,
    operator: &OperatorArgs,
    env: &Env,
) -> anyhow::Result<TokenId> {
    let join_tokens = match operator.connect(env).await?.list_tokens().await {
        // Only operators may list join tokens.
        Err(error) if is_refused(&error, Reason::Forbidden) => Vec::new(),
        listed => listed?,
    };
    let scoped_tokens = connect(operator, env).await?.0.list_scoped_tokens().await?;

    let all = join_tokens.iter().map(|it| &it.id).chain(scoped_tokens.iter().map(|it| &it.id));
    let all = all.filter_map(|id| TokenId::try_from(&id[..]).ok());
    ids::complete(start, all, ToString::to_string)?.ok_or_else(|| {
        let text = format!("there is no token `{}`", human::printable(start));
        Failure::new(text).hint("`tow token ls` and `tow token ls --scoped` list them").into()
    })
}

/// Revokes a token of either kind.
pub(super) async fn revoke(id: TokenId, operator: &OperatorArgs, env: &Env) -> anyhow::Result<()> {
    // The id does not tell the kind. Try it as a join token first, which only operators may revoke.
    let Err(join_error) = operator.connect(env).await?.revoke_token(id).await else {
        return Ok(());
    };
    if !is_refused(&join_error, Reason::NotFound) && !is_refused(&join_error, Reason::Forbidden) {
        return Err(join_error.into());
    }

    match connect(operator, env).await?.0.revoke_scoped_token(id).await {
        // An older control plane has no scoped tokens.
        Err(error) if is_refused(&join_error, Reason::NotFound) && !error.is_retryable() => {
            Err(join_error.into())
        }
        Err(error) if is_refused(&error, Reason::NotFound) => {
            Err(Failure::new(error.to_string()).because(join_error).into())
        }
        result => Ok(result?),
    }
}

fn is_refused(error: &towline_sdk::Error, reason: Reason) -> bool {
    error.kind() == ErrorKind::Refused(reason)
}
