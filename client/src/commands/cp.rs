//! `tow cp`: files between this machine and a running sandbox, as `docker cp` has it.

use std::ffi::{OsStr, OsString};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use anyhow::Context as _;
use clap::Args;
use towline_proto::v1::{self, CopyDirection, CopyOpen};
use towline_sdk::files::{self, Totals};
use towline_sdk::human;

use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::output::Progress;
use crate::tunnel::guest::Guest;
use crate::{sandbox, user};

/// Arguments of `tow cp`.
#[derive(Debug, Args)]
pub struct CpArgs {
    /// User whose rights count in the sandbox, instead of the sandbox's: root, UID or UID:GID
    #[arg(short, long, value_name = "USER", value_parser = user::parse_typed)]
    pub user: Option<v1::User>,
    /// What is copied: a path, NAME:PATH, or - for a tar archive on standard input
    #[arg(value_name = "FROM")]
    pub from: OsString,
    /// Where to: a path, NAME:PATH, or - for a tar archive on standard output
    #[arg(value_name = "TO")]
    pub to: OsString,
}

/// One side of a copy.
#[derive(Debug, PartialEq, Eq)]
enum Side {
    Here(Vec<u8>),
    There {
        name: String,
        path: Vec<u8>,
    },
    /// Standard input or output.
    Stdio,
}

/// Reads a side. A colon after a slash, or after `.`, belongs to a path of this machine.
fn side(text: &OsStr) -> Side {
    let bytes = text.as_bytes();
    if bytes == b"-" {
        return Side::Stdio;
    }
    let colon = bytes.iter().position(|&b| b == b':').filter(|&at| at > 0);
    let name = colon.and_then(|at| std::str::from_utf8(&bytes[..at]).ok());
    match (name, colon) {
        (Some(name), Some(at)) if !name.contains('/') && !name.starts_with('.') => {
            let path = bytes[at + 1..].to_vec();
            // As docker: nothing after the colon is the root.
            let path = if path.is_empty() { b"/".to_vec() } else { path };
            Side::There { name: name.to_owned(), path }
        }
        _ => Side::Here(bytes.to_vec()),
    }
}

pub(super) async fn run(args: CpArgs, env: &Env) -> Outcome {
    let (from, to) = (side(&args.from), side(&args.to));
    let name = match (&from, &to) {
        (Side::There { .. }, Side::There { .. }) => {
            let text = "one side of a copy is on this machine: copy here first, then there";
            return Err(Failure::usage(text).into());
        }
        (Side::There { name, .. }, _) | (_, Side::There { name, .. }) => name.clone(),
        _ => {
            let text = "one side of a copy is in a sandbox: NAME:PATH";
            return Err(Failure::usage(text).hint("`tow cp web:/tmp/file .`").into());
        }
    };
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let found = sandbox::find(&cluster, &name).await?;
    sandbox::must_run(&found, "copied from and to")?;
    let guest = Guest::of(env, cluster, &found)?;
    let shown = env.printer.progress("copying");
    let totals = match (from, to) {
        (Side::There { path, .. }, to) => bring(&guest, path, to, args.user, &shown).await?,
        (from, Side::There { path, .. }) => send(&guest, from, path, args.user, &shown).await?,
        _ => unreachable!("one side is in the sandbox"),
    };
    drop(shown);
    if totals.skipped > 0 {
        let text = format!("{} devices, sockets or pipes were left out", totals.skipped);
        env.printer.warning(text);
    }
    env.printer.hint(format!("copied {} files, {}", totals.files, human::bytes(totals.bytes)));
    Ok(Exit::OK)
}

/// From the sandbox.
async fn bring(
    guest: &Guest<'_>,
    path: Vec<u8>,
    to: Side,
    user: Option<v1::User>,
    shown: &Progress,
) -> anyhow::Result<Totals> {
    let from = as_path(&path);
    if let Side::Here(to) = to {
        return Ok(files::download(guest, from, as_path(&to), user, shown).await?);
    }
    let open = files::request(CopyDirection::FromSandbox, from, user);
    Ok(files::receive_archive(guest, open, |archive| Ok(to_stdout(archive)?), shown).await?)
}

/// To the sandbox.
async fn send(
    guest: &Guest<'_>,
    from: Side,
    path: Vec<u8>,
    user: Option<v1::User>,
    shown: &Progress,
) -> anyhow::Result<Totals> {
    let to = as_path(&path);
    if let Side::Here(from) = from {
        return Ok(files::upload(guest, as_path(&from), to, user, shown).await?);
    }
    let open = CopyOpen { must_exist: true, ..files::request(CopyDirection::ToSandbox, to, user) };
    let from_stdin = |archive: &mut files::ArchiveWriter| {
        io::copy(&mut io::stdin().lock(), archive).context("reading standard input")?;
        Ok(Totals::default())
    };
    Ok(files::send_archive(guest, open, from_stdin, shown).await?)
}

fn to_stdout(archive: &mut files::ArchiveReader) -> io::Result<Totals> {
    let mut out = io::stdout().lock();
    io::copy(archive, &mut out)?;
    out.flush()?;
    Ok(Totals::default())
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sides_are_told_apart_as_docker_tells_them() {
        let there = |name: &str, path: &str| Side::There { name: name.into(), path: path.into() };
        let here = |path: &str| Side::Here(path.into());
        let cases = [
            ("web:/tmp/x", there("web", "/tmp/x")),
            ("web:rel/x:y", there("web", "rel/x:y")),
            ("web:", there("web", "/")),
            ("-", Side::Stdio),
            ("./a:b", here("./a:b")),
            ("/a:b", here("/a:b")),
            ("dir/a:b", here("dir/a:b")),
            (":x", here(":x")),
            ("file", here("file")),
        ];
        for (text, wanted) in cases {
            assert_eq!(side(OsStr::new(text)), wanted, "{text}");
        }
    }
}
