//! `towline_signing_key`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tonic::async_trait;
use towline_sdk::{Reason, v1};

use super::{Resource, import_by};
use crate::connection::Cluster;
use crate::diagnostic::{Diagnostic, Result};
use crate::operation::Operation;
use crate::schema::{Attribute, Schema, Type};
use crate::value::{Value, object};

const DESCRIPTION: &str = r#"The key that signs the attestations of a project's images, or of the shared images. Creating it adopts the current key, or creates the first. The private key never leaves the cluster.

Only a higher `rotation` rotates the key. **Signatures of the previous key are then no longer trusted**, so sign again with `tow image attest --resign`. After `tow key rotate`, the next plan has the new public key. Destroying or replacing the resource leaves the key as it is, and deleting its project deletes it.

```hcl
resource "towline_signing_key" "ml" {
  project  = towline_project.ml.name
  rotation = 1
}
```

Import it by the project's name, or the shared key as `*`: `tofu import towline_signing_key.ml ml`. The first `rotation` after an import is only recorded."#;

const SHARED_ID: &str = "*";
/// The number of bytes in a PEM line of 64 characters.
const PEM_LINE_BYTES: usize = 48;

pub(super) struct SigningKey;

#[async_trait(?Send)]
impl Resource for SigningKey {
    fn schema(&self) -> Schema {
        let project = "Its project. Without it, this is the key of the shared images.";
        let attributes = [
            Attribute::optional("project", Type::NAME, project).replaces(),
            Attribute::optional("rotation", Type::COUNT, "Increase this to rotate the key.")
                .or_computed(),
            Attribute::computed("id", Type::STRING, "The id for `import`."),
            Attribute::status(
                "key_id",
                Type::STRING,
                "The digest of the current public key, as in `tow key ls`.",
            ),
            Attribute::status(
                "public_key_pem",
                Type::STRING,
                "The current public key, for `cosign verify --key`.",
            ),
            Attribute::timeouts(),
        ];
        Schema::new("towline_signing_key", DESCRIPTION, attributes)
    }

    fn claims_name(&self) -> bool {
        false
    }

    fn import(&self, id: &str) -> Result<Value> {
        match id {
            SHARED_ID => Ok(Value::empty_map()),
            project => import_by(&self.schema(), "project", project),
        }
    }

    async fn read(&self, op: &Operation<'_>, state: &Value) -> Result<Option<Value>> {
        let project = Some(state.text("project"));
        match op.call(async |cluster| cluster.admin.signing_keys(project, false).await).await {
            Err(error) if error.is(Reason::NotFound) => Ok(None),
            keys => Ok(observe(&keys?)),
        }
    }

    async fn create(&self, op: &Operation<'_>, planned: &Value, _: &Value) -> Result<Value> {
        let project = Some(planned.text("project"));
        let keys =
            op.write(async |cluster| cluster.admin.signing_keys(project, true).await).await?;
        let mut observed = Value::from(observe(&keys));
        observed.set("rotation", 0u32);
        Ok(observed)
    }

    async fn update(
        &self,
        op: &Operation<'_>,
        prior: &Value,
        planned: &Value,
        _: &Value,
    ) -> Result<Value> {
        let before = prior.number::<u64>("rotation");
        let rotates = before.is_some() && planned.number("rotation") > before;
        if !rotates {
            let detail = "`rotation` is lower than before, or the first after an import. Increase \
                          it to rotate the key.";
            op.warnings.borrow_mut().push(Diagnostic::warning("Key not rotated", detail));
        }

        let project = Some(prior.text("project"));
        // Only the key that the plan has shown is retired, so a repeated attempt rotates once.
        let keys = op.write(async |Cluster { admin, .. }: &Cluster| {
            let keys = admin.signing_keys(project, true).await?;
            if rotates && keys.keys.first().is_some_and(|key| key.id == prior.text("key_id")) {
                return admin.rotate_signing_key(project).await;
            }
            Ok(keys)
        });
        Ok(observe(&keys.await?).into())
    }

    async fn delete(&self, op: &Operation<'_>, _: &Value) -> Result<()> {
        op.connect().await
    }
}

fn observe(keys: &v1::SigningKeys) -> Option<Value> {
    let key = keys.keys.first()?;
    let lines = key.public_der.chunks(PEM_LINE_BYTES).map(|line| STANDARD.encode(line) + "\n");
    let body: String = lines.collect();
    Some(object! {
        id: if keys.project.is_empty() { SHARED_ID } else { &keys.project },
        key_id: key.id.as_str(),
        public_key_pem: format!("-----BEGIN PUBLIC KEY-----\n{body}-----END PUBLIC KEY-----\n"),
    })
}
