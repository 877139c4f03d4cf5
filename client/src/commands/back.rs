//! Around a command: the folder goes in before, and what the command changed comes back after. A
//! failure of that does not hide how it ended.
//!
//! Leaves the work, and for how long it is tried, to `sync.rs`.

use anyhow::Context as _;
use towline_proto::v1;

use crate::env::Env;
use crate::error::Exit;
use crate::folder::ProjectFolder;
use crate::output::Printer;
use crate::signal::Termination;
use crate::sync::{self, Leased};
use crate::tunnel::exec::Ended;
use crate::tunnel::guest::Guest;

/// A sandbox and its folder on this machine, where files are to go in and come back.
pub(super) type Synced<'a> = Option<(&'a v1::Sandbox, &'a ProjectFolder)>;

/// Makes the command see what is in the folder now, and what is edited while the lease lives.
pub(super) async fn bring_in(
    guest: &Guest<'_>,
    synced: Synced<'_>,
    env: &Env,
) -> anyhow::Result<Option<Leased>> {
    match synced {
        Some((found, folder)) => Box::pin(sync::before(guest, found, folder, env)).await.map(Some),
        None => Ok(None),
    }
}

/// Brings back what a command changed that has `ended`, and says how `tow` ends.
pub(super) async fn bring_back(
    guest: &Guest<'_>,
    synced: Synced<'_>,
    ended: Ended,
    env: &Env,
) -> anyhow::Result<Ended> {
    match synced {
        Some((found, folder)) => {
            let work = Box::pin(sync::after(guest, found, folder, env));
            after(ended, work, &env.printer).await
        }
        None => Ok(ended),
    }
}

/// As [`bring_back`], by `work`. A command that may run on is left alone.
pub(super) async fn after(
    ended: Ended,
    work: impl Future<Output = anyhow::Result<bool>>,
    printer: &Printer,
) -> anyhow::Result<Ended> {
    match ended {
        Ended::Exited(_) => {
            let mut signals = Termination::listen().context("listening to signals")?;
            wait(work, &mut signals).await.end(ended, printer)
        }
        Ended::Left | Ended::Signalled(_) | Ended::GaveUp(_) | Ended::OutputClosed => Ok(ended),
    }
}

/// How the way back went.
#[derive(Debug)]
pub(super) enum Back {
    /// All is here that should be.
    Whole,
    /// Some is only in the sandbox, as was said.
    Partly,
    /// The same: a signal ended the waiting.
    Signalled(i32),
    /// The same: it could not be brought.
    Failed(anyhow::Error),
}

/// Waits for `work`, which brings back what a command changed and says whether that is all, or for
/// whoever has had enough of it.
pub(super) async fn wait(
    work: impl Future<Output = anyhow::Result<bool>>,
    signals: &mut Termination,
) -> Back {
    match signals.or(work).await {
        Ok(Ok(true)) => Back::Whole,
        Ok(Ok(false)) => Back::Partly,
        Ok(Err(error)) => Back::Failed(error),
        Err(signal) => Back::Signalled(signal),
    }
}

impl Back {
    /// How `tow` ends after a command that has `ended` so: as that did, unless it went well and we
    /// have failed, or the user waits no longer.
    pub(super) fn end(self, ended: Ended, printer: &Printer) -> anyhow::Result<Ended> {
        match self {
            Self::Whole | Self::Partly => Ok(ended),
            Self::Signalled(signal) => {
                printer.warning(
                    "interrupted while bringing changes back: some are only in the sandbox; \
                     `tow sync` tries again",
                );
                Ok(Ended::Signalled(signal))
            }
            Self::Failed(error) if ended.exit() == Exit::OK => Err(error.context(
                "the command went well, but not all that it changed came back; `tow sync` tries \
                     again",
            )),
            Self::Failed(error) => {
                printer.warning(format!(
                    "not all that the command changed came back: {error:#}; `tow sync` tries again"
                ));
                Ok(ended)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::Signal;

    use super::*;
    use crate::output::Style;

    #[test]
    fn our_failure_hides_no_exit_code_but_that_of_success() {
        let printer = Printer::new(Style::default());
        let exit = |back: Back, code| {
            let how = Some(v1::exit_status::How::Code(code));
            let ended = Ended::Exited(v1::ExitStatus { how, ..Default::default() });
            back.end(ended, &printer).ok().map(|ended| ended.exit().0)
        };
        let failed = || Back::Failed(anyhow::anyhow!("no link"));
        assert_eq!((exit(failed(), 3), exit(failed(), 0)), (Some(3), None));
        assert_eq!((exit(Back::Partly, 3), exit(Back::Whole, 0)), (Some(3), Some(0)));
        assert_eq!(exit(Back::Signalled(Signal::TERM.as_raw()), 0), Some(143));
    }

    #[tokio::test]
    async fn nothing_is_waited_for_after_a_command_that_may_run_on() {
        let printer = Printer::new(Style::default());
        for ended in [Ended::Left, Ended::GaveUp(2), Ended::Signalled(2), Ended::OutputClosed] {
            let code = ended.exit();
            let work = after(ended, async { panic!("files were brought back") }, &printer);
            assert_eq!(work.await.unwrap().exit(), code);
        }
    }
}
