//! `towline_audit_retention`.

use std::time::Duration;

use tonic::async_trait;
use towline_sdk::{Error, ErrorKind, Reason, v1};

use super::{Resource, invalid_import};
use crate::diagnostic::Result;
use crate::operation::Operation;
use crate::schema::{Attribute, Schema, Type};
use crate::value::{Value, object};

const DESCRIPTION: &str = r#"The limits of the cluster's audit log. Declare it once in a cluster. Creating it enables the log, or replaces the limits that the log has.

**Lowering a limit drops the entries beyond it at once**, so export them first. Destroying the resource leaves the log and its limits as they are.

```hcl
resource "towline_audit_retention" "cluster" {
  retention   = "365d"
  max_entries = 500000
}
```

Import it as `*`: `tofu import towline_audit_retention.cluster '*'`."#;

const ID: &str = "*";
const DAY_S: u64 = 24 * 3600;

pub(super) struct AuditRetention;

#[async_trait(?Send)]
impl Resource for AuditRetention {
    fn schema(&self) -> Schema {
        let age = Type::Duration(DAY_S, 3650 * DAY_S);
        let count = Type::Integer(1000, 1_000_000);
        let attributes = [
            Attribute::required("retention", age, "The age at which an entry is dropped."),
            Attribute::optional("max_entries", count, "The most entries to keep.").or_computed(),
            Attribute::computed("id", Type::STRING, "The id for `import`."),
            Attribute::timeouts(),
        ];
        Schema::new("towline_audit_retention", DESCRIPTION, attributes)
    }

    fn claims_name(&self) -> bool {
        false
    }

    fn import(&self, id: &str) -> Result<Value> {
        if id == ID { Ok(object! { id: ID }) } else { Err(invalid_import(id, "`*`")) }
    }

    async fn read(&self, op: &Operation<'_>, _: &Value) -> Result<Option<Value>> {
        Ok(current(op).await?.map(|settings| {
            let retention = Duration::from_secs(settings.retention_s);
            object! { id: ID, retention: retention, max_entries: settings.entries_max }
        }))
    }

    async fn create(&self, op: &Operation<'_>, planned: &Value, _: &Value) -> Result<Value> {
        op.write(async |cluster| cluster.admin.configure_audit(settings(planned)).await).await?;
        Ok(self.read(op, planned).await?.into())
    }

    async fn update(
        &self,
        op: &Operation<'_>,
        prior: &Value,
        planned: &Value,
        config: &Value,
    ) -> Result<Value> {
        if current(op).await? != Some(settings(prior)) {
            let message = "The audit log has other limits than the plan has shown.";
            return Err(Error::new(ErrorKind::Refused(Reason::Conflict), message).into());
        }
        self.create(op, planned, config).await
    }

    async fn delete(&self, op: &Operation<'_>, _: &Value) -> Result<()> {
        op.connect().await
    }
}

/// Returns the limits, or `None` if the log is not enabled.
async fn current(op: &Operation<'_>) -> Result<Option<v1::AuditSettings>> {
    let request = v1::ListAuditRequest { limit: 1, ..Default::default() };
    let page = op.call(async |cluster| cluster.admin.list_audit(request.clone()).await).await?;
    Ok(page.status.and_then(|status| status.settings))
}

fn settings(state: &Value) -> v1::AuditSettings {
    v1::AuditSettings {
        retention_s: state.seconds("retention"),
        entries_max: state.number("max_entries").unwrap_or_default(),
    }
}
