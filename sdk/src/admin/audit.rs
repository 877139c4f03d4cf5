//! The audit log.

use towline_proto::v1;

use crate::rpc::call;
use crate::session::new_key;
use crate::{Admin, Result};

impl Admin {
    /// Returns one page of the audit log. A user gets only their own actions, and those on their
    /// sandboxes.
    pub async fn list_audit(
        &self,
        mut request: v1::ListAuditRequest,
    ) -> Result<v1::ListAuditResponse> {
        if request.project.is_empty() {
            request.project = self.selection.field();
        }
        call!(self.control_plane(), list_audit, request).await
    }

    /// Like [`Self::list_audit`], but reads pages until `request.limit` entries are found. A limit of
    /// 0 finds all.
    pub async fn find_audit(
        &self,
        mut request: v1::ListAuditRequest,
    ) -> Result<v1::ListAuditResponse> {
        let wanted = request.limit;
        let mut response = self.list_audit(request.clone()).await?;

        // Only the first response's checkpoint is returned, so later pages need none.
        request.checkpoint = false;
        while response.next_sequence != 0 {
            let count = u32::try_from(response.entries.len()).unwrap_or(u32::MAX);
            if wanted != 0 && count >= wanted {
                break;
            }

            request.limit = wanted.saturating_sub(count);
            if request.newest_first {
                request.before_sequence = response.next_sequence;
            } else {
                request.after_sequence = response.next_sequence;
            }

            let page = self.list_audit(request.clone()).await?;
            response.entries.extend(page.entries);
            response.next_sequence = page.next_sequence;
        }
        Ok(response)
    }

    /// Enables the audit log, or changes its limits. A limit of 0 is left unchanged.
    pub async fn configure_audit(&self, settings: v1::AuditSettings) -> Result<()> {
        let request =
            v1::ConfigureAuditRequest { idempotency_key: new_key(), settings: Some(settings) };
        call!(self.control_plane(), configure_audit, request).await.map(drop)
    }
}
