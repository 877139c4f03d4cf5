//! Keeps a server's granted folders in step with the user's, as `tow run` does around a command.

use std::path::Path;
use std::time::Duration;

use rmcp::model::{CallToolResult, ContentBlock};
use towline_proto::v1;
use towline_sdk::human;
use towline_sdk::user::UserSpec;
use towline_workspace::error::describe;
use towline_workspace::sync::granted::{self, Step};

use super::{InUse, Server};
use crate::catalog;
use crate::gateway::GatewayHost;
use crate::gateway::error::GatewayError;
use crate::gateway::rights::Plan;
use crate::host::HostError;

/// Maximum length in characters of the report on the paths that did not sync.
const REPORT_MAX: usize = 2000;

/// Adapts the spec of a server's sandbox to its folders. Fails if it cannot have them.
pub(super) async fn prepare(
    spec: &mut v1::SandboxSpec,
    server: &str,
    plan: &Plan,
) -> Result<(), HostError> {
    if !plan.missing_folders.is_empty() {
        let folders: Vec<_> =
            plan.missing_folders.iter().map(|name| (name.clone(), "DIR".to_owned())).collect();
        let command = catalog::grant_command(server, &folders);
        return Err(format!("it needs a folder. A person can grant one with `{command}`").into());
    }
    let Some(first) = plan.volumes.first() else { return Ok(()) };
    granted::check(&plan.volumes).map_err(|error| describe(&error))?;

    // A folder needs the disk of an ordinary sandbox, and its files belong to the sandbox's user.
    if let Some(shape) = &mut spec.shape {
        shape.disk_mib = 0;
    }
    let user = plan.entry.user.as_ref().and_then(|user| user.parse::<UserSpec>().ok());
    spec.user = user.map(|user| user.for_sandbox());

    // A server that commits does so in the user's name.
    let folder = first.split(':').next().unwrap_or_default();
    spec.git = towline_sync::git::identity(Path::new(folder)).await;
    Ok(())
}

impl Server {
    /// Syncs the server's folders, if it has any. Returns a message for each path that did not sync.
    pub(super) async fn sync_folders(
        &self,
        host: &impl GatewayHost,
        step: Step,
    ) -> Result<Vec<String>, HostError> {
        let sandbox = self.sandbox.borrow().clone();
        match sandbox {
            Some(sandbox) if !self.plan.volumes.is_empty() => {
                // The box keeps sync out of the future of every call.
                Box::pin(host.sync_folders(&sandbox, &self.plan.volumes, step)).await
            }
            _ => Ok(Vec::new()),
        }
    }

    /// Runs a call, so that it sees the user's latest edits, and its own have arrived when it returns.
    pub(in crate::gateway) async fn with_folders(
        &self,
        host: &impl GatewayHost,
        call: impl Future<Output = Result<CallToolResult, GatewayError>>,
    ) -> Result<CallToolResult, GatewayError> {
        if self.plan.volumes.is_empty() {
            return call.await;
        }

        // An empty request waits until the server has started.
        let _in_use = InUse::new(self);
        self.request(Duration::MAX, async |_| Ok(())).await?;
        let mut problems = self.sync_folders(host, Step::Before).await?;
        let mut result = call.await?;

        // The tool has reported a success, so its caller must learn of a change that did not arrive.
        let later = self.sync_folders(host, Step::After).await;
        let later =
            later.unwrap_or_else(|error| error.to_string().lines().map(Into::into).collect());
        problems.retain(|problem| !later.contains(problem));
        problems.extend(later);

        if !problems.is_empty() {
            let lines = problems.iter().map(|line| human::printable(line)).collect::<Vec<_>>();
            let lines: String = lines.join("\n").chars().take(REPORT_MAX).collect();
            let report = format!("Not everything has synced with the user's folder:\n{lines}");
            result.content.push(ContentBlock::text(report));
        }
        Ok(result)
    }
}
