//! `tow login`: enrolls in a cluster with a join token or by single sign-on, and makes it the current
//! context.

use std::io::{BufRead as _, IsTerminal as _, Read as _};
use std::path::PathBuf;

use clap::Args;
use towline_proto::remedy::Remedy;
use towline_rpc::enroll::EnrollError;
use towline_sdk::login::{self, JoinToken, SignOnCode};
use towline_sdk::{ErrorKind, Reason};
use towline_workspace::hints::advice;
use towline_workspace::user;

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// Maximum number of bytes read for a token.
const TOKEN_BYTES_MAX: u64 = 4096;

/// Arguments of `tow login`.
#[derive(Debug, Args)]
pub struct LoginArgs {
    /// Address of one or more control plane members
    #[arg(value_name = "HOST:PORT", required_unless_present = "sso")]
    pub members: Vec<String>,
    /// Sign on in a browser, at this address of the cluster's web console
    #[arg(long, value_name = "URL", value_parser = console_url, conflicts_with_all = ["token_file", "user"])]
    pub sso: Option<String>,
    /// Read the join token or operator secret from this file instead of stdin
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Name of the new context [default: the first member's host name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// User name in the cluster [default: your local user name]
    #[arg(long, value_name = "USER")]
    pub user: Option<String>,
}

pub(super) async fn run(args: LoginArgs, env: &Env) -> Outcome {
    let console = args.sso.as_deref().and_then(|url| Some(url.split_once("://")?.1));
    let name = args.name.clone();
    let name = name.unwrap_or_else(|| host_of(console.unwrap_or_else(|| &args.members[0])));
    login::check_context_name(&name)
        .map_err(|error| Failure::usage(error.to_string()).hint("choose a name with --name"))?;

    let user = match &args.sso {
        Some(url) => sign_on(url, &name, &args, env).await?,
        None => {
            let token = read_token(&args, env)?;
            let user = args.user.unwrap_or_else(user::identity_name);
            let login = Box::pin(login::login(&name, &args.members, &token, &user));
            login.await.map_err(|error| with_hint(error, &user))?
        }
    };

    env.printer.hint(format!("logged in as `{user}`; this is now the current context"));
    env.printer.answer(name)?;
    Ok(Exit::OK)
}

/// Sends the user to the identity provider, and enrolls with the code from the last page.
async fn sign_on(url: &str, context: &str, args: &LoginArgs, env: &Env) -> anyhow::Result<String> {
    let start = format!("{url}/auth/oidc/start?client=tow");
    env.printer.note(format!("sign on at {start}"));
    if let Err(error) = crate::browser::open(&start).await {
        env.printer.hint(format!("{error}: open the address on any machine"));
    }

    let retry_hint = format!("run `tow login --sso {url}` again, and copy the whole code");
    let code = SignOnCode::decode(&read_secret("code from the browser", args, env)?)
        .ok_or_else(|| Failure::new("this is not the code of a sign-on").hint(&retry_hint))?;

    let members = if args.members.is_empty() { &code.members } else { &args.members };
    login::login(context, members, &code.token, &code.user).await.map_err(|error| {
        match error.kind() {
            ErrorKind::Refused(Reason::NotLoggedIn) => {
                Failure::new("the code was used already, or is older than five minutes")
                    .hint(retry_hint)
                    .into()
            }
            _ => error.into(),
        }
    })
}

/// Parses the console's address, and returns its origin.
fn console_url(text: &str) -> Result<String, &'static str> {
    let (scheme, rest) = text.split_once("://").unwrap_or(("https", text));
    let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let is_plain =
        host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:[]".contains(&byte));
    if matches!(scheme, "https" | "http") && !host.is_empty() && is_plain {
        Ok(format!("{scheme}://{host}"))
    } else {
        Err("expected a URL such as https://towline.example.com")
    }
}

/// Derives a context name from `host:port`, such as `cp1` from `cp1.corp:7420`.
fn host_of(endpoint: &str) -> String {
    let host = endpoint.rsplit_once(':').map_or(endpoint, |(host, _)| host);
    let is_address = host.parse::<std::net::IpAddr>().is_ok() || host.starts_with('[');
    if is_address {
        host.trim_matches(['[', ']']).replace(':', "-")
    } else {
        host.split('.').next().unwrap_or(host).to_owned()
    }
}

fn read_secret(kind: &str, args: &LoginArgs, env: &Env) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let stdin = std::io::stdin();
    let read = match &args.token_file {
        Some(path) => std::fs::File::open(path)
            .and_then(|file| file.take(TOKEN_BYTES_MAX).read_to_end(&mut bytes)),
        None if stdin.is_terminal() => {
            env.printer.note(format!("paste the {kind}, then press Enter"));
            stdin.lock().take(TOKEN_BYTES_MAX).read_until(b'\n', &mut bytes)
        }
        None => stdin.lock().take(TOKEN_BYTES_MAX).read_to_end(&mut bytes),
    };
    read.and_then(|_| Ok(towline_proto::text::decode(&bytes)?))
        .map_err(|error| Failure::new(format!("could not read the {kind}")).because(error).into())
}

fn read_token(args: &LoginArgs, env: &Env) -> anyhow::Result<JoinToken> {
    read_secret("join token", args, env)?.parse().map_err(|error: EnrollError| {
        Failure::new(error.to_string())
            .hint("an operator can create one with `tow token create`")
            .into()
    })
}

/// Adds a hint for a failed login. Enrollment errors carry no remedy from the control plane.
fn with_hint(error: towline_sdk::Error, user: &str) -> anyhow::Error {
    let hint = match error.kind() {
        ErrorKind::Refused(Reason::NotLoggedIn | Reason::FailedPrecondition) => {
            advice(&Remedy::CreateUserToken { user: user.into() })
        }
        ErrorKind::Unreachable => "a token is valid for one cluster only; check the address".into(),
        _ => return error.into(),
    };
    Failure::new(error.to_string()).hint(hint).because(error).into()
}

#[cfg(test)]
mod tests {
    use super::host_of;

    #[test]
    fn the_context_is_named_after_the_host() {
        assert_eq!(host_of("cp1.corp:7420"), "cp1");
        assert_eq!(host_of("10.1.2.3:7420"), "10.1.2.3");
        assert_eq!(host_of("[fd00::7]:7420"), "fd00--7");
    }
}
