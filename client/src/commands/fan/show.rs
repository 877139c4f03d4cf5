//! `tow fan show`: prints a run set once, or follows it to its end.

use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use serde::Serialize;
use towline_proto::ids::RunSetId;
use towline_proto::v1::{self, AttemptState};
use towline_sdk::run_sets;
use towline_sdk::views::RunSetView;
use towline_workspace::cluster::Cluster;
use towline_workspace::review::Interrupted;
use towline_workspace::review::base::of_run_set;
use towline_workspace::run_set::{branches, changes};

use super::table::{self, Summaries, Summary};
use crate::env::Env;
use crate::error::{Exit, Failure};
use crate::output::json;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which an unreachable control plane is polled.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(5 * 60);

#[derive(Serialize)]
struct ShownView<'a> {
    #[serde(flatten)]
    set: RunSetView,
    /// One per attempt whose changes have been read.
    changes: Vec<&'a Summary>,
}

/// Returns the exit code for a set that has ended.
pub(super) fn verdict(set: &v1::RunSet) -> Exit {
    let has_passed = set.attempts.iter().any(|it| it.state() == AttemptState::Passed);
    if has_passed { Exit::OK } else { Exit::NO }
}

/// Returns the set's record after a short pause.
pub(super) async fn next(cluster: &Cluster, set: &v1::RunSet) -> anyhow::Result<v1::RunSet> {
    let id = json::id_text::<RunSetId>(&set.id);
    let began = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match cluster.find_run_set(&id).await {
            Err(error) if error.is_retryable() && began.elapsed() < OUTAGE_TIMEOUT => {}
            Err(error) => return Err(error.into()),
            Ok(Some(set)) => return Ok(set),
            Ok(None) => {
                return Err(
                    Failure::new(format!("run set {} was removed", run_sets::name(set))).into()
                );
            }
        }
    }
}

/// Prints the set, with `follow` once it has ended. Returns its last record.
pub(super) async fn show(
    cluster: &Cluster,
    mut set: v1::RunSet,
    follow: bool,
    env: &Env,
) -> anyhow::Result<v1::RunSet> {
    let is_live = follow && !env.printer.json() && std::io::stdout().is_terminal();
    let mut screen = Screen::default();
    // The live table replaces the progress line.
    let quiet = env.without_progress();
    let reading_env = if is_live { &quiet } else { env };

    let has_base = of_run_set(&set).is_some();
    let mut summaries = Summaries::new();
    let mut tried = BTreeSet::new();
    let mut errors = Vec::new();
    let mut progress = None;
    loop {
        if is_live {
            screen.draw(&table::attempts(&set, &summaries), env)?;
        }

        let is_final = set.state().is_final();

        // Read the changes of one finished attempt in each pass. Reading starts a sandbox, which must
        // not take the place of an attempt that waits. A read that fails while the set runs is
        // repeated after its end.
        let may_read =
            has_base && set.attempts.iter().all(|it| it.state() != AttemptState::Pending);
        let unread = set.attempts.iter().find(|attempt| {
            attempt.state().is_final()
                && !attempt.sandbox_id.is_empty()
                && !summaries.contains_key(&attempt.number)
                && !tried.contains(&(attempt.number, is_final))
        });
        if may_read && let Some(attempt) = unread {
            drop(progress.take());
            tried.insert((attempt.number, is_final));
            match changes::of(cluster, &set, attempt, reading_env).await {
                Ok((_, changes)) => {
                    table::add(&mut summaries, attempt.number, &changes, branches::of(attempt));
                }
                Err(error) if error.find::<Interrupted>().is_some() => return Err(error.into()),
                Err(error) if is_final || !follow => errors.push(error),
                Err(error) => tracing::debug!(%error, "could not read an attempt's changes"),
            }
            if is_final || !follow {
                continue;
            }
        } else if is_final || !follow {
            break;
        }

        progress.get_or_insert_with(|| reading_env.printer.progress("")).set(table::headline(&set));
        set = next(cluster, &set).await?;
    }

    drop(progress);
    screen.clear(env)?;
    if env.printer.json() {
        let changes = summaries.values().collect();
        env.printer.view(&ShownView { set: RunSetView::from(&set), changes })?;
    } else {
        env.printer.answer(table::attempts(&set, &summaries).join("\n"))?;
    }

    errors.iter().for_each(|error| env.printer.warning(format!("{error:#}")));
    if !summaries.is_empty() {
        let name = run_sets::name(&set);
        env.printer.hint(format!(
            "`tow fan diff {name} N` shows an attempt's changes, `tow fan apply {name} N` applies them"
        ));
    }
    Ok(set)
}

/// The lines of the live table that are on the terminal.
#[derive(Default)]
struct Screen(Vec<String>);

impl Screen {
    /// Replaces the lines. They are cut to the terminal's size, so that the cursor can return.
    fn draw(&mut self, lines: &[String], env: &Env) -> std::io::Result<()> {
        let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok();
        let size = size.filter(|it| it.ws_row > 1 && it.ws_col > 1);
        let (rows, columns) = size.map_or((24, 80), |it| (it.ws_row, it.ws_col));
        let visible = lines.iter().take(usize::from(rows) - 1);
        let lines: Vec<_> = visible
            .map(|line| towline_sdk::human::shortened(line, usize::from(columns) - 1))
            .collect();

        if lines != self.0 {
            self.clear(env)?;
            env.printer.answer(lines.join("\n"))?;
            self.0 = lines;
        }
        Ok(())
    }

    fn clear(&mut self, env: &Env) -> std::io::Result<()> {
        match std::mem::take(&mut self.0).len() {
            0 => Ok(()),
            // Erases from the first line on. The line's own newline then returns the cursor there.
            lines => env.printer.answer(format!("\x1b[{lines}F\x1b[J\x1bM")),
        }
    }
}
