//! `tow ls`: the sandboxes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use tokio_stream::StreamExt as _;
use towline_proto::v1::{self, watch_event::Event};
use towline_rpc::status::RpcError;
use towline_sdk::human;
use towline_sdk::sandboxes::AsOf;

use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::output::json;
use crate::sandbox;

/// Arguments of `tow ls`.
#[derive(Debug, Args)]
pub struct LsArgs {
    /// Print an object per sandbox
    #[arg(long)]
    pub json: bool,
    /// Print names only
    #[arg(short = 'n', long)]
    pub names: bool,
    /// Go on, and print each sandbox again when something about it changes
    #[arg(short = 'w', long, conflicts_with = "names")]
    pub watch: bool,
    /// Print what one member of the control plane knows, which may be old; needs no majority of them
    #[arg(long, conflicts_with = "watch")]
    pub stale: bool,
}

const HEADING: [&str; 7] = ["NAME", "STATUS", "IMAGE", "CPUS", "MEMORY", "AGE", "FOLDER"];
/// Column of the age, which changes by itself.
const AGE: usize = 5;
/// Of the columns of `--watch`, which cannot know what is still to come.
const WIDTHS: [usize; 7] = [20, 10, 12, 4, 8, 4, 0];
/// The control plane says something at least every five seconds.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// How often a cut stream is taken up again, each after a pause.
const CUTS_MAX: u32 = 60;
const CUT_PAUSE: Duration = Duration::from_millis(500);

/// Characters of a reason in the list; `tow inspect` shows all of it.
const REASON_SHOWN: usize = 40;

pub(super) async fn run(args: LsArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    if args.watch {
        return watch(&cluster, env).await;
    }
    let (all, as_of) = match args.stale {
        true => cluster.list_sandboxes_stale().await.map(|(all, as_of)| (all, Some(as_of)))?,
        false => (cluster.list_sandboxes(None).await?, None),
    };
    if let Some(as_of) = as_of {
        match env.printer.json() || args.names {
            // Each line of the answer is a sandbox.
            true => env.printer.note(may_be_old(as_of)),
            false => env.printer.answer(may_be_old(as_of))?,
        }
    }
    if env.printer.json() {
        all.iter().try_for_each(|sandbox| env.printer.object(&object(sandbox, as_of)))?;
    } else if args.names {
        all.iter().try_for_each(|one| env.printer.answer(sandbox::name(one)))?;
    } else {
        let mut rows = vec![HEADING.map(str::to_owned).to_vec()];
        rows.extend(all.iter().map(row));
        human::table(&rows).iter().try_for_each(|line| env.printer.answer(line))?;
    }
    Ok(Exit::OK)
}

fn may_be_old(as_of: AsOf) -> String {
    let when = match human::age(as_of.unix_ms) {
        age if age.is_empty() => String::new(),
        age => format!("{age} ago, "),
    };
    format!("as of {when}revision {}: there may be newer changes", as_of.revision)
}

fn object(sandbox: &v1::Sandbox, as_of: Option<AsOf>) -> serde_json::Value {
    let mut object = json::sandbox(sandbox);
    if let Some(AsOf { revision, unix_ms }) = as_of {
        let unix_ms = (unix_ms != 0).then_some(unix_ms);
        object["as_of"] = serde_json::json!({ "revision": revision, "unix_ms": unix_ms });
    }
    object
}

/// Prints what there is, then what changes, until it is interrupted. A stream that is cut is taken up
/// where it was.
async fn watch(cluster: &Cluster, env: &Env) -> Outcome {
    let (mut seen, mut shown) = (Seen::default(), BTreeMap::new());
    let mut cuts = 0;
    while cuts <= CUTS_MAX {
        let error = match cluster.watch_all(seen.revision).await {
            Err(error) if !error.may_retry() => return Err(cluster.explain(error)),
            Err(error) => error,
            Ok(mut events) => loop {
                match tokio::time::timeout(SILENCE_MAX, events.next()).await {
                    Err(_) | Ok(None) => break RpcError::Unreachable("it fell silent".into()),
                    Ok(Some(Err(status))) => break status.into(),
                    Ok(Some(Ok(event))) => {
                        cuts = 0;
                        let news = seen.take(event);
                        news.iter().try_for_each(|news| show(news, &mut shown, env))?;
                    }
                }
            },
        };
        tracing::debug!(%error, revision = seen.revision, "watching again");
        cuts += 1;
        tokio::time::sleep(CUT_PAUSE).await;
    }
    Err(Failure::new("the control plane could not be watched any more").hint("`tow status`").into())
}

/// What was printed last of each sandbox, by id.
#[derive(Debug, Default)]
struct Seen {
    revision: u64,
    all: BTreeMap<Vec<u8>, v1::Sandbox>,
    /// Those that a whole list has not named yet.
    unnamed: Option<BTreeSet<Vec<u8>>>,
}

#[derive(Debug, PartialEq)]
enum News {
    Changed(Box<v1::Sandbox>),
    Removed(Box<v1::Sandbox>),
}

impl Seen {
    /// Gives what is new to who reads it.
    fn take(&mut self, event: v1::WatchEvent) -> Vec<News> {
        match event.event {
            Some(Event::Everything(_)) => {
                self.unnamed = Some(self.all.keys().cloned().collect());
                Vec::new()
            }
            Some(Event::Changed(sandbox)) => {
                if let Some(unnamed) = &mut self.unnamed {
                    unnamed.remove(&sandbox.id);
                }
                let before = self.all.insert(sandbox.id.clone(), sandbox.clone());
                let is_news = before.as_ref() != Some(&sandbox);
                is_news.then(|| News::Changed(Box::new(sandbox))).into_iter().collect()
            }
            Some(Event::Removed(id)) => self.remove([id]),
            Some(Event::Bookmark(revision)) => {
                self.revision = revision;
                let unnamed = self.unnamed.take().unwrap_or_default();
                self.remove(unnamed)
            }
            None => Vec::new(),
        }
    }

    fn remove(&mut self, ids: impl IntoIterator<Item = Vec<u8>>) -> Vec<News> {
        let gone = ids.into_iter().filter_map(|id| self.all.remove(&id));
        gone.map(|sandbox| News::Removed(Box::new(sandbox))).collect()
    }
}

/// Prints an object for each change, or a line where a person sees a difference to the last one.
fn show(news: &News, shown: &mut BTreeMap<Vec<u8>, Vec<String>>, env: &Env) -> anyhow::Result<()> {
    let (sandbox, removed) = match news {
        News::Changed(sandbox) => (sandbox, false),
        News::Removed(sandbox) => (sandbox, true),
    };
    if env.printer.json() {
        let mut object = json::sandbox(sandbox);
        object["removed"] = removed.into();
        return Ok(env.printer.object(&object)?);
    }
    let mut row = row(sandbox);
    if removed {
        "removed".clone_into(&mut row[1]);
    }
    let lasting: Vec<String> = [&row[..AGE], &row[AGE + 1..]].concat();
    if shown.insert(sandbox.id.clone(), lasting.clone()) == Some(lasting) {
        return Ok(());
    }
    let cells = row.iter().zip(WIDTHS);
    let cells = cells.map(|(cell, width)| format!("{:width$}", human::printable(cell)));
    Ok(env.printer.answer(cells.collect::<Vec<_>>().join("  ").trim_end())?)
}

/// `stopped (timeout 2h)`: the phase, and why, where that was not what was asked for.
fn status(one: &v1::Sandbox) -> String {
    let (phase, reason) = (json::phase(one), sandbox::reason(one));
    let ended = matches!(sandbox::phase(one), v1::Phase::Stopped | v1::Phase::Failed);
    match reason.as_str() {
        "" | "stopped" => phase,
        reason if ended => format!("{phase} ({})", human::shortened(reason, REASON_SHOWN)),
        _ => phase,
    }
}

fn row(one: &v1::Sandbox) -> Vec<String> {
    let spec = one.spec.clone().unwrap_or_default();
    let shape = spec.shape.unwrap_or_default();
    vec![
        sandbox::name(one),
        status(one),
        json::image(&spec),
        shape.cpus.to_string(),
        human::mib(shape.memory_mib),
        human::age(one.created_ms),
        spec.folder.map(|folder| json::bytes(&folder.path)).unwrap_or_default(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sandbox(n: u8, revision: u64) -> v1::Sandbox {
        v1::Sandbox { id: vec![n; 16], revision, ..Default::default() }
    }

    #[test]
    fn what_may_be_old_says_so() {
        let as_of = AsOf { revision: 812, unix_ms: 1 };
        let text = may_be_old(as_of);
        assert!(text.contains(" d ago, revision 812"), "{text}");
        let unsaid = may_be_old(AsOf { unix_ms: 0, ..as_of });
        assert_eq!(unsaid, "as of revision 812: there may be newer changes");
        let told = object(&sandbox(1, 5), Some(as_of));
        assert_eq!(told["as_of"], serde_json::json!({ "revision": 812, "unix_ms": 1 }));
        assert!(object(&sandbox(1, 5), None).get("as_of").is_none());
    }

    #[test]
    fn a_watch_that_was_cut_tells_nothing_twice_and_misses_no_end() {
        let mut seen = Seen::default();
        let mut take = |event| seen.take(v1::WatchEvent { event: Some(event) });
        assert!(take(Event::Everything(true)).is_empty());
        assert_eq!(take(Event::Changed(sandbox(1, 1))).len(), 1);
        assert_eq!(take(Event::Changed(sandbox(2, 1))).len(), 1);
        assert!(take(Event::Bookmark(1)).is_empty());
        assert!(take(Event::Removed(vec![9; 16])).is_empty(), "it was never shown");
        // Cut for so long that only everything can be told.
        take(Event::Everything(true));
        assert!(take(Event::Changed(sandbox(1, 1))).is_empty(), "it is as it was");
        assert_eq!(take(Event::Bookmark(7)), [News::Removed(Box::new(sandbox(2, 1)))]);
        assert_eq!(seen.revision, 7);
    }
}
