//! `towline_image`.

use std::path::Path;

use tonic::async_trait;
use towline_sdk::admin::{Expect, Object, ResourceName};
use towline_sdk::images::{self, import};
use towline_sdk::{Reason, v1};

use super::{Resource, delete, expectation, get, identified, import_by, put};
use crate::connection::Cluster;
use crate::diagnostic::{Diagnostic, Result};
use crate::operation::Operation;
use crate::schema::{Attribute, Format, Schema, Type};
use crate::value::{Value, object};

const DESCRIPTION: &str = r#"An image name and its content, which comes from exactly one of `source`, `path` and `digest`. The content is fetched when one of them or `triggers` changes, and when someone has pointed the name elsewhere. A tag that moves in the registry is not noticed. Existing sandboxes keep their image.

```hcl
resource "towline_image" "debian" {
  name   = "debian:12"
  source = "registry.example.com/library/debian:12"
}
```

Import a shared name as `NAME`, and a project's as `PROJECT,NAME`: `tofu import towline_image.debian debian:12`. The cluster does not record where content came from, so the next apply fetches a configured `source` or `path` once."#;

const ORIGINS: [&str; 3] = ["source", "path", "digest"];

const REFERENCE: Type = Type::Text(Format {
    accepts: is_reference,
    expected: "an image reference such as `team/web:2`, of up to 512 bytes",
});

pub(super) struct Image;

fn is_reference(text: &str) -> bool {
    (1..=512).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./:@[]".contains(&byte))
        && !text.contains("//")
        && !text.starts_with("sha256:")
        && text != "local"
}

fn is_digest(text: &str) -> bool {
    let Some(hex) = text.strip_prefix("sha256:") else { return false };
    hex.len() == 64 && hex.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[async_trait(?Send)]
impl Resource for Image {
    fn schema(&self) -> Schema {
        let digest = Format { accepts: is_digest, expected: "`sha256:` and 64 hexadecimal digits" };
        let attributes = [
            Attribute::required("name", REFERENCE, "The name that sandboxes use.").replaces(),
            Attribute::optional(
                "project",
                Type::NAME,
                "The project that owns the name. Without it all projects share the name, which \
                 only an operator can arrange.",
            )
            .replaces(),
            Attribute::optional("source", REFERENCE, "An image in a registry, which a node pulls."),
            Attribute::optional(
                "path",
                Type::NON_EMPTY,
                "An OCI image layout on this machine, as a directory or a tar archive.",
            ),
            Attribute::optional(
                "digest",
                Type::Text(digest),
                "The manifest digest. Set it to give an image in the cluster another name.",
            )
            .or_computed()
            .volatile(),
            Attribute::optional("triggers", Type::Map, "Values whose change fetches it again."),
            Attribute::optional("insecure", Type::Bool, "Whether `source` may use plain HTTP.")
                .or(false)
                .local(),
            Attribute::optional("registry_username", Type::NON_EMPTY, "The user for `source`.")
                .local(),
            Attribute::optional("registry_password_wo", Type::NON_EMPTY, "That user's password.")
                .write_only(),
            Attribute::computed("bytes", Type::COUNT, "The compressed size.").volatile(),
        ];

        let schema = Schema::new("towline_image", DESCRIPTION, attributes).with_rules(check);
        super::with_common_attributes(schema)
    }

    fn import(&self, id: &str) -> Result<Value> {
        let Some((project, name)) = id.split_once(',') else {
            return import_by(&self.schema(), "name", id);
        };
        import_by(&self.schema(), "project", project)?;
        let mut state = import_by(&self.schema(), "name", name)?;
        state.set("project", project);
        Ok(state)
    }

    async fn read(&self, op: &Operation<'_>, state: &Value) -> Result<Option<Value>> {
        let Some(image) = get(op, &key(state)).await? else { return Ok(None) };
        let mut observed = observe(&image);
        if observed.get("digest") != state.get("digest") {
            // The content is no longer what the configured origin gave.
            observed.set("source", Value::Null);
            observed.set("path", Value::Null);
        }
        Ok(Some(observed))
    }

    async fn create(&self, op: &Operation<'_>, planned: &Value, config: &Value) -> Result<Value> {
        Ok(observe(&put(op, &key(planned), fetch(op, config).await?, Expect::Absent).await?))
    }

    async fn update(
        &self,
        op: &Operation<'_>,
        prior: &Value,
        _: &Value,
        config: &Value,
    ) -> Result<Value> {
        Ok(observe(&put(op, &key(prior), fetch(op, config).await?, expectation(prior)).await?))
    }

    async fn delete(&self, op: &Operation<'_>, prior: &Value) -> Result<()> {
        delete::<v1::ImageSpec>(op, &key(prior)).await
    }
}

fn check(config: &Value) -> Option<Diagnostic> {
    let one_origin = "Set exactly one of `source`, `path` and `digest`.";
    if let Some(second) = ORIGINS.into_iter().filter(|name| config.has(name)).nth(1) {
        return Some(Diagnostic::invalid(second, one_origin));
    }
    if ORIGINS.iter().all(|name| config.get(name).is_null()) {
        return Some(Diagnostic::error("Image without content", one_origin));
    }
    if config.text("path") == "-" {
        return Some(Diagnostic::invalid("path", "A provider cannot read standard input."));
    }

    let user = "registry_username";
    let password = "registry_password_wo";
    for (given, other) in [(user, password), (password, user)] {
        if config.has(given) && config.get(other).is_null() {
            return Some(Diagnostic::invalid(given, format!("`{given}` needs `{other}`.")));
        }
    }
    None
}

fn key(image: &Value) -> ResourceName {
    ResourceName::in_project(image.text("project"), image.text("name"))
}

fn observe(Object { name, project, version, spec, status }: &Object<v1::ImageSpec>) -> Value {
    let id = if project.is_empty() { name.clone() } else { format!("{project},{name}") };
    identified(object! { digest: spec.digest.as_str(), bytes: status.bytes }, &id, *version)
}

/// Gets the content into a node's image store.
async fn fetch(op: &Operation<'_>, config: &Value) -> Result<v1::ImageSpec> {
    if config.has("digest") {
        return find(op, config.text("digest")).await;
    }

    loop {
        let nodes = op.call(async |cluster| cluster.client.list_nodes().await).await?;
        if nodes.iter().any(|node| node.state() == v1::NodeState::Ready) {
            break;
        }
        op.pause("the cluster has no ready node to store the image").await?;
    }

    let origin = if config.has("path") { "path" } else { "source" };
    let stored = op.call(async |cluster| transfer(cluster, config, op).await).await;
    let v1::ImageImported { digest, bytes, .. } = stored.map_err(|error| error.at(origin))?;
    Ok(v1::ImageSpec { digest, bytes })
}

async fn transfer(
    cluster: &Cluster,
    config: &Value,
    op: &Operation<'_>,
) -> towline_sdk::Result<v1::ImageImported> {
    let store = cluster.client.connect_image_store(None).await?;
    if config.has("path") {
        let layout = import::Source::open(Path::new(config.text("path")))?;
        return import::run(&store, config.text("name"), layout, op).await;
    }

    let credentials = if config.has("registry_username") {
        Some(v1::RegistryCredentials {
            username: config.text("registry_username").into(),
            password: config.text("registry_password_wo").into(),
            ..Default::default()
        })
    } else {
        None
    };
    let reference = config.text("source").into();
    let insecure = config.flag("insecure");
    images::pull(&store, v1::ImagePullOpen { reference, credentials, insecure }, op).await
}

/// Looks up a digest among the named images. The API lets an operator name any digest, even one that
/// no node has.
async fn find(op: &Operation<'_>, digest: &str) -> Result<v1::ImageSpec> {
    let images = match op.call(async |cluster| cluster.admin.list_images().await).await {
        Err(error) if error.is(Reason::Forbidden) => {
            op.call(async |cluster| cluster.client.list_images().await).await?
        }
        images => images?,
    };
    let image = images.into_iter().find(|image| image.digest == digest).ok_or_else(|| {
        let detail = "No image in the cluster has this digest. Use `source` or `path` to add it.";
        Diagnostic::invalid("digest", detail)
    })?;
    Ok(v1::ImageSpec { digest: image.digest, bytes: image.bytes })
}
