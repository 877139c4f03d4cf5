//! `tow login`: joins a cluster with a token and makes it the current one.

use std::io::{IsTerminal as _, Read as _};
use std::path::PathBuf;

use clap::Args;
use towline_rpc::enroll::{self, EnrollError, JoinToken};
use towline_rpc::identity::check_name;
use towline_sdk::config::{self, Config, EMBEDDED};
use towline_sdk::session::store_enrolled;

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::user;

/// Longest text that is read as a token.
const TOKEN_BYTES_MAX: u64 = 4096;

/// Arguments of `tow login`.
#[derive(Debug, Args)]
pub struct LoginArgs {
    /// `host:port` of one or more members of its control plane
    #[arg(value_name = "HOST:PORT", required = true)]
    pub members: Vec<String>,
    /// File with the join token of `tow token create`; left out: read from stdin
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// What to call the cluster here; left out: its host's name
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Who to be there; left out: your name on this machine
    #[arg(long, value_name = "USER")]
    pub user: Option<String>,
}

pub(super) async fn run(args: LoginArgs, env: &Env) -> Outcome {
    let name = args.name.clone().unwrap_or_else(|| host_of(&args.members[0]));
    if check_name(&name).is_err() || name == EMBEDDED {
        return Err(Failure::usage(format!("a cluster cannot be called `{name}` here"))
            .hint("choose a name with --name")
            .into());
    }
    let token = read_token(&args, env)?;
    let user = args.user.unwrap_or_else(user::identity_name);
    let joining = enroll::enroll_at_leader(&args.members, &token, &user);
    let (endpoint, enrolled) = joining.await.map_err(|error| explain(error, &args.members))?;
    let dir = config::login_dir(&name)?;
    let context = store_enrolled(&dir, &endpoint, &enrolled).map_err(|e| {
        Failure::new(format!("could not write below `{}`", dir.display())).because(e)
    })?;
    let mut config = Config::load()?;
    config.context.insert(name.clone(), context);
    config.current = Some(name.clone());
    config.store()?;
    env.printer
        .hint(format!("you are `{}` there; `tow run` uses it now", enrolled.identity.name()));
    env.printer.answer(name)?;
    Ok(Exit::OK)
}

/// The host in `host:port`, as a name may be: `cp1` of `cp1.corp:7420`.
fn host_of(endpoint: &str) -> String {
    let host = endpoint.rsplit_once(':').map_or(endpoint, |(host, _)| host);
    let is_address = host.parse::<std::net::IpAddr>().is_ok() || host.starts_with('[');
    match is_address {
        true => host.trim_matches(['[', ']']).replace(':', "-"),
        false => host.split('.').next().unwrap_or(host).to_owned(),
    }
}

fn read_token(args: &LoginArgs, env: &Env) -> anyhow::Result<JoinToken> {
    let mut text = String::new();
    let read = match &args.token_file {
        Some(path) => std::fs::File::open(path)
            .and_then(|file| file.take(TOKEN_BYTES_MAX).read_to_string(&mut text)),
        None => {
            if std::io::stdin().is_terminal() {
                env.printer.note("paste the join token, then press Enter");
                std::io::stdin().read_line(&mut text)
            } else {
                std::io::stdin().take(TOKEN_BYTES_MAX).read_to_string(&mut text)
            }
        }
    };
    read.map_err(|error| Failure::new("could not read the join token").because(error))?;
    text.parse().map_err(|error: EnrollError| {
        Failure::new(error.to_string()).hint("an operator makes one with `tow token create`").into()
    })
}

fn explain(error: EnrollError, members: &[String]) -> anyhow::Error {
    match error {
        EnrollError::Refused(refused) if !refused.may_retry() => {
            Failure::new(refused.to_string()).into()
        }
        error => Failure::new(format!("could not join the cluster at {}", members.join(", ")))
            .hint("the token is good for one cluster only: is this its address?")
            .because(error)
            .into(),
    }
}

#[cfg(test)]
mod tests {
    use super::host_of;

    #[test]
    fn a_cluster_is_called_as_its_host() {
        assert_eq!(host_of("cp1.corp:7420"), "cp1");
        assert_eq!(host_of("10.1.2.3:7420"), "10.1.2.3");
        assert_eq!(host_of("[fd00::7]:7420"), "fd00--7");
    }
}
