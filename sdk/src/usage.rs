//! The resource usage of running sandboxes, as their nodes measure it.

use towline_proto::v1;

use crate::rpc::call;
use crate::{Admin, Client, Result};

impl Client {
    /// Returns the usage of one sandbox, or of all that the caller may list. A sandbox has a row
    /// from a few seconds after its start, while it runs and its node is connected.
    pub async fn usage(&self, sandbox: Option<&v1::Sandbox>) -> Result<Vec<v1::UsageRow>> {
        self.admin().usage(sandbox).await
    }
}

impl Admin {
    pub(crate) async fn usage(&self, sandbox: Option<&v1::Sandbox>) -> Result<Vec<v1::UsageRow>> {
        let mut rows = Vec::new();
        let mut page = Vec::new();
        loop {
            let sandbox_id = sandbox.map(|it| it.id.clone()).unwrap_or_default();
            let request = v1::ListUsageRequest { page, sandbox_id };
            let response = call!(self.control_plane(), list_usage, request).await?;
            rows.extend(response.rows);
            if response.next_page.is_empty() {
                return Ok(self.selection.filter(rows, |row| &row.project));
            }
            page = response.next_page;
        }
    }
}
