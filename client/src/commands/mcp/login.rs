//! `tow mcp login` and `tow mcp logout`: manage the user's sign-ins to remote servers.

use std::io::{BufRead as _, Read as _};

use anyhow::Context as _;
use clap::Args;
use tokio::sync::mpsc;
use towline_mcp::catalog::CatalogFile;
use towline_mcp::oauth::{self, Answer, Login, SignIns};
use towline_sdk::human;

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// Maximum number of bytes that are read from standard input.
const INPUT_MAX: u64 = 1 << 20;

/// Arguments of `tow mcp login`.
#[derive(Debug, Args)]
pub struct LoginArgs {
    /// Name of the catalog entry [default: list your sign-ins]
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// Print one JSON object per sign-in
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `tow mcp logout`.
#[derive(Debug, Args)]
pub struct LogoutArgs {
    /// Name of the catalog entry
    #[arg(value_name = "NAME")]
    name: String,
}

pub(super) async fn run(args: LoginArgs, env: &Env) -> Outcome {
    let catalog = CatalogFile::of_user()?;
    match args.name {
        Some(name) => sign_in(&catalog, &name, env)
            .await
            .with_context(|| format!("could not sign in to `{}`", human::excerpt(&name)))?,
        None => list(&SignIns::of(&catalog), env)?,
    }
    Ok(Exit::OK)
}

async fn sign_in(catalog: &CatalogFile, name: &str, env: &Env) -> anyhow::Result<()> {
    let progress =
        env.printer.progress(format!("asking `{}` how to sign in", human::excerpt(name)));
    let mut login = Login::begin(catalog, name).await?;
    drop(progress);

    env.printer.note(format!("sign in at {}", login.address()));
    if let Err(error) = crate::browser::open(login.address()).await {
        env.printer.note(format!(
            "{error}, so open the address on any machine. If the last page does not load, paste \
             its address here"
        ));
    }

    let answer = wait_for_answer(&mut login, env).await?;
    let status = login.finish(&answer).await?;
    env.printer.hint(format!(
        "signed in; a sandbox can use this if its policy has `allow = [\"{name}\"]` under `[mcp]`"
    ));
    Ok(env.printer.result(&status, name)?)
}

/// Waits until the browser returns to this machine, or the user pastes where it has ended.
async fn wait_for_answer(login: &mut Login, env: &Env) -> anyhow::Result<Answer> {
    let mut lines = input_lines();
    loop {
        tokio::select! {
            answer = login.returned() => return Ok(answer?),
            Some(line) = lines.recv() => match login.pasted(&line) {
                Ok(answer) => return Ok(answer),
                Err(error) => env.printer.warning(format!("{error}; paste the whole address")),
            },
        }
    }
}

/// Reads standard input on a thread of its own, because the runtime would wait for it at exit.
fn input_lines() -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().take(INPUT_MAX).lines().map_while(Result::ok) {
            if !line.trim().is_empty() && sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    lines
}

fn list(sign_ins: &SignIns, env: &Env) -> anyhow::Result<()> {
    let heading = ["NAME", "STATE", "AGE", "ACCOUNT", "SCOPES", "URL"];
    let mut rows = vec![heading.map(String::from).to_vec()];
    for name in sign_ins.servers()? {
        let status = match sign_ins.status(&name) {
            Ok(Some(status)) => status,
            Ok(None) => continue,
            Err(error) => {
                env.printer.warning(error.to_string());
                continue;
            }
        };
        if env.printer.json() {
            env.printer.view(&status)?;
            continue;
        }

        let scopes = human::excerpt(&status.scopes.join(" "));
        rows.push(vec![
            name,
            if status.expired { "expired" } else { "signed in" }.to_owned(),
            human::age(status.signed_in_ms),
            status.account.unwrap_or_else(|| "-".into()),
            if scopes.is_empty() { "-".into() } else { scopes },
            status.url,
        ]);
    }

    if !env.printer.json() {
        env.printer.answer_lines(&human::table(&rows))?;
    }
    Ok(())
}

pub(super) async fn logout(args: LogoutArgs, env: &Env) -> Outcome {
    if !sign_out(&CatalogFile::of_user()?, &args.name, env).await? {
        let message = format!("you are not signed in to `{}`", human::excerpt(&args.name));
        return Err(Failure::new(message).hint("`tow mcp login` lists your sign-ins").into());
    }
    env.printer.answer(&args.name)?;
    Ok(Exit::OK)
}

/// Removes and revokes the sign-in to a server. Returns whether there was one.
pub(super) async fn sign_out(catalog: &CatalogFile, name: &str, env: &Env) -> anyhow::Result<bool> {
    let Some(signed_out) = oauth::sign_out(&SignIns::of(catalog), name).await? else {
        return Ok(false);
    };
    if let Some(reason) = signed_out.unrevoked {
        env.printer.warning(format!(
            "`{name}`: its tokens were deleted but not revoked, which you can do in your account \
             with its provider: {reason}"
        ));
    }
    Ok(true)
}
