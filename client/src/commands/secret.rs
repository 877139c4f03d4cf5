//! `tow secret`: manages the credentials that nodes add to a sandbox's requests.

mod value;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use towline_policy::{Pattern, SecretError, SecretHeader};
use towline_proto::v1;
use towline_sdk::admin::{Expect, Object};
use towline_sdk::human;
use towline_sdk::views::SecretView;
use towline_workspace::cluster::{Start, project_admin};

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// Arguments of `tow secret`.
#[derive(Debug, Args)]
pub struct SecretArgs {
    /// Print one JSON object per secret
    #[arg(long, global = true)]
    pub json: bool,
    #[command(subcommand)]
    verb: SecretVerb,
}

#[derive(Debug, Subcommand)]
enum SecretVerb {
    /// Create or rotate a secret, reading its value from a prompt or standard input
    Set(SetArgs),
    /// List secrets, without their values
    Ls,
    /// Remove a secret, which also revokes it in running sandboxes
    Rm {
        /// Name of the secret
        #[arg(value_name = "NAME")]
        name: String,
    },
}

#[derive(Debug, Args)]
struct SetArgs {
    /// Name of the secret, and of the variable that holds its placeholder
    #[arg(value_name = "NAME")]
    name: String,
    /// Host that may receive the value, with an optional port (repeatable) [default: the secret's
    /// current hosts and header]
    #[arg(long, value_name = "HOST", value_parser = towline_policy::secret_host)]
    host: Vec<Pattern>,
    /// Set this header on every request to the hosts, as in 'Authorization: Bearer {}'
    #[arg(long, value_name = "TEMPLATE")]
    header: Option<String>,
    /// The value is an AWS key, with which the node signs requests: ACCESS_KEY_ID:SECRET_ACCESS_KEY,
    /// optionally followed by :SESSION_TOKEN
    #[arg(long, conflicts_with = "header")]
    aws: bool,
    /// Read the value from a file
    #[arg(long, value_name = "FILE")]
    from_file: Option<PathBuf>,
    /// Read the value from the output of a shell command, run once on this machine
    #[arg(long, value_name = "COMMAND", conflicts_with = "from_file")]
    from_command: Option<OsString>,
    /// Further arguments, which clap's own error would repeat.
    #[arg(hide = true, value_parser = |_: &str| Ok::<u8, !>(0))]
    misplaced: Vec<u8>,
}

pub(super) async fn run(args: SecretArgs, env: &Env) -> Outcome {
    match args.verb {
        SecretVerb::Set(args) => set(args, env).await?,
        SecretVerb::Ls => list(env).await?,
        SecretVerb::Rm { name } => remove(&name, env).await?,
    }
    Ok(Exit::OK)
}

fn invalid(error: SecretError) -> Failure {
    Failure::usage(error.to_string())
}

async fn set(args: SetArgs, env: &Env) -> anyhow::Result<()> {
    if !args.misplaced.is_empty() || args.name.contains('=') {
        let text = "a secret's value cannot be an argument, which other users of this machine see";
        let hint = "type it at the prompt, or use a pipe, `--from-file` or `--from-command`";
        return Err(Failure::usage(text).hint(hint).into());
    }

    let name = &args.name;
    towline_policy::check_secret_name(name).map_err(invalid)?;
    if let Some(header) = args.header.as_ref().filter(|header| !header.is_empty()) {
        SecretHeader::parse(header).map_err(invalid)?;
    }

    let admin = project_admin(env, Start::Always).await?;
    let mut spec = match args.host.as_slice() {
        [] => admin.get::<v1::SecretSpec>(name).await?.map(|it| it.spec).ok_or_else(|| {
            Failure::usage("a new secret needs the hosts that may receive it")
                .hint("`tow secret set NAME --host api.example.com`")
        })?,
        hosts => v1::SecretSpec {
            hosts: hosts.iter().map(Pattern::to_string).collect(),
            ..Default::default()
        },
    };
    spec.header = args.header.unwrap_or(spec.header);
    if args.aws {
        towline_policy::AWS_KEY_HEADER.clone_into(&mut spec.header);
    }
    towline_policy::check_secret(name, &spec).map_err(invalid)?;

    // Ask for the value last, so that nobody types it only to learn that a flag is wrong.
    spec.value = value::read(name, args.from_file.as_deref(), args.from_command.as_deref()).await?;
    towline_policy::check_secret(name, &spec).map_err(invalid)?;
    let stored = admin.put(name, spec, Expect::Any).await?;
    print(&stored, env)?;
    if stored.status.sandboxes == 0 {
        env.printer.hint(format!("`tow run --secret {name}` gives a sandbox its placeholder"));
    }
    Ok(())
}

fn print(secret: &Object<v1::SecretSpec>, env: &Env) -> std::io::Result<()> {
    env.printer.result(&SecretView::from(secret), human::printable(&secret.name))
}

async fn list(env: &Env) -> anyhow::Result<()> {
    let all = project_admin(env, Start::UnlessDown).await?.list::<v1::SecretSpec>().await?;
    if env.printer.json() {
        return Ok(all.iter().try_for_each(|secret| print(secret, env))?);
    }

    let mut rows = vec![["NAME", "HOSTS", "HEADER", "SANDBOXES", "AGE"].map(String::from).to_vec()];
    rows.extend(all.into_iter().map(|Object { name, spec, status, .. }| {
        let header = if spec.header.is_empty() { "-".into() } else { spec.header };
        let age = human::age(status.updated_ms);
        vec![name, spec.hosts.join(", "), header, status.sandboxes.to_string(), age]
    }));
    Ok(env.printer.answer_lines(&human::table(&rows))?)
}

async fn remove(name: &str, env: &Env) -> anyhow::Result<()> {
    towline_policy::check_secret_name(name).map_err(invalid)?;
    let admin = project_admin(env, Start::UnlessDown).await?;
    let secret = admin.get::<v1::SecretSpec>(name).await?.ok_or_else(|| {
        Failure::new(format!("there is no secret `{name}`")).hint("`tow secret ls` lists them")
    })?;
    admin.delete::<v1::SecretSpec>(name, Expect::Any).await?;
    Ok(print(&secret, env)?)
}
