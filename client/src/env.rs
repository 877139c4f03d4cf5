//! The global options and output of one invocation of `tow`.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use futures_util::future::BoxFuture;
use towline_workspace::cluster::Start;
use towline_workspace::frontend::{Frontend, Reporter};

use crate::embedded::{self, Holder, Layout, Unsupported};
use crate::error::{Failure, to_failure};
use crate::output::Printer;
use crate::prompt;
use crate::tunnel::exec::reconnect_timeout;
use crate::tunnel::terminal;

/// The value of `--project`. It is not in [`Env`], whose set of fields is released.
static PROJECT: OnceLock<Option<String>> = OnceLock::new();

/// Sets the project in which this process acts. It cannot change afterwards.
pub(crate) fn select_project(project: Option<&str>) -> anyhow::Result<()> {
    let selected = PROJECT.get_or_init(|| project.map(str::to_owned));
    anyhow::ensure!(
        selected.as_deref() == project,
        "this process already acts in another project: run the command in a new process"
    );
    Ok(())
}

/// Returns the value of `--project`, unless the command reads that flag itself.
pub(crate) fn selected_project() -> Option<&'static str> {
    PROJECT.get()?.as_deref()
}

/// State that every command receives.
#[derive(Debug, Clone)]
pub struct Env {
    /// The destination of results, hints and errors.
    pub printer: Printer,
    /// The value of `--context`.
    pub context: Option<String>,
}

impl Env {
    /// Returns a copy that shows neither progress nor hints.
    pub(crate) fn without_progress(&self) -> Self {
        Self { printer: self.printer.without_progress(), ..self.clone() }
    }
}

impl Frontend for Env {
    fn reporter(&self) -> &dyn Reporter {
        &self.printer
    }

    fn context(&self) -> Option<&str> {
        self.context.as_deref()
    }

    fn project(&self) -> Option<&str> {
        selected_project()
    }

    fn ensure_embedded(
        &self,
        start: Start,
        has_context: bool,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move { ensure_embedded(self, start, has_context).await.map_err(to_failure) })
    }

    fn embedded_admin_socket(&self) -> Result<PathBuf, Failure> {
        Ok(Layout::new().map_err(to_failure)?.admin_socket())
    }

    fn reconnect_timeout(&self) -> Duration {
        reconnect_timeout(terminal::is_interactive())
    }

    fn ask(&self, question: &str) -> Option<bool> {
        if prompt::can_ask() { Some(prompt::ask(question).unwrap_or(false)) } else { None }
    }
}

impl towline_host::Dialog for Env {
    fn logs_steps(&self) -> bool {
        !self.printer.quiet() && !self.printer.json()
    }

    fn can_ask(&self) -> bool {
        prompt::can_ask()
    }

    fn ask_password<'a>(&'a self, label: &'a str) -> BoxFuture<'a, Result<Vec<u8>, Failure>> {
        Box::pin(
            async move { prompt::hidden(label, "nothing was changed").await.map_err(to_failure) },
        )
    }

    fn confirm(&self, question: &str) -> Result<(), Failure> {
        prompt::confirm(question)
    }
}

async fn ensure_embedded(env: &Env, start: Start, has_context: bool) -> anyhow::Result<()> {
    let layout = Layout::new()?;
    // A running supervisor restarts failed children, so calls only need to retry. Without a
    // context, the cluster is still starting for the first time.
    if has_context && Holder::find(&layout.lock())?.is_some() {
        return Ok(());
    }

    if !has_context && let Some(unsupported) = Unsupported::find() {
        let failure = Failure::new(format!("no cluster is configured; {unsupported}"));
        return Err(failure.hint(unsupported.hint()).into());
    }
    if start == Start::UnlessDown {
        if !has_context {
            return Err(Failure::new("no cluster is configured")
                .hint("`tow up --detach` starts one on this machine")
                .into());
        }
        if layout.down_mark().exists() {
            return Err(Failure::new("the embedded cluster is down")
                .hint("`tow up --detach` starts it")
                .into());
        }
    }

    embedded::ensure_started(&layout, &env.printer).await.map(drop)
}
