//! The archive of `tow support-bundle`.
//!
//! `machine.rs` and `cluster.rs` collect its parts, and start no server. `settings.rs` filters
//! configuration by an allow list. All content then passes `redact.rs`, in [`write()`].

pub(crate) mod cluster;
pub(crate) mod machine;
mod redact;
mod settings;

use std::io::{self, Write};
use std::time::Duration;

use anyhow::anyhow;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;
use serde_json::Value;
use towline_sdk::human;

pub(crate) use redact::Redactor;

/// The folder that the archive unpacks to.
const ROOT: &str = "towline-support";
/// Timeout for one request or program.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(10);
/// The size at which a list of objects is cut off.
const OBJECTS_BYTES_MAX: usize = 16 << 20;

/// The content of a file, before its redaction.
enum Content {
    Text {
        text: String,
        truncated: bool,
    },
    /// One JSON document.
    Object(Value),
    /// One JSON object per line.
    Objects(Vec<Value>),
}

/// A file of the bundle, or the reason why it could not be collected.
pub(crate) struct Part {
    name: String,
    content: anyhow::Result<Content>,
}

impl Part {
    fn new(name: impl Into<String>, content: anyhow::Result<Content>) -> Self {
        Self { name: name.into(), content }
    }

    async fn collect(
        name: impl Into<String>,
        source: impl Future<Output = anyhow::Result<Content>>,
    ) -> Self {
        Self::new(name, within_timeout(source).await)
    }
}

async fn within_timeout<T>(source: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let result = tokio::time::timeout(SOURCE_TIMEOUT, source).await;
    result.map_err(|_| anyhow!("no answer within {} s", SOURCE_TIMEOUT.as_secs()))?
}

/// The list of a bundle's files, which it contains as `manifest.json`.
#[derive(Debug, Serialize)]
pub(crate) struct Manifest {
    schema: &'static str,
    created_ms: u64,
    pub(crate) files: Vec<FileEntry>,
    pub(crate) missing: Vec<MissingEntry>,
}

#[derive(Debug, Serialize)]
pub(crate) struct FileEntry {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    pub(crate) truncated: bool,
}

#[derive(Debug, Serialize)]
pub(crate) struct MissingEntry {
    pub(crate) name: String,
    pub(crate) reason: String,
}

/// Redacts the parts, and writes them with their manifest as a gzipped tar archive.
pub(crate) fn write(
    mut parts: Vec<Part>,
    redactor: &Redactor,
    output: impl Write,
) -> io::Result<Manifest> {
    let created_ms = human::now_ms();
    let mut manifest = Manifest {
        schema: "towline.support_bundle/1",
        created_ms,
        files: Vec::new(),
        missing: Vec::new(),
    };
    let mut archive = tar::Builder::new(GzEncoder::new(output, Compression::default()));

    parts.sort_by(|left, right| left.name.cmp(&right.name));
    for Part { name, content } in parts {
        match content.map(|content| render(content, redactor)) {
            Ok((text, truncated)) => {
                append(&mut archive, &name, &text, created_ms)?;
                manifest.files.push(FileEntry { name, bytes: text.len() as u64, truncated });
            }
            Err(error) => {
                let reason = redactor.text(&format!("{error:#}"));
                manifest.missing.push(MissingEntry { name, reason });
            }
        }
    }

    let manifest_text = serde_json::to_string_pretty(&manifest)? + "\n";
    append(&mut archive, "manifest.json", &manifest_text, created_ms)?;
    archive.into_inner()?.finish()?;
    Ok(manifest)
}

/// Adds a file that only its owner can read.
fn append(
    archive: &mut tar::Builder<impl Write>,
    name: &str,
    text: &str,
    created_ms: u64,
) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(text.len() as u64);
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(created_ms / 1000);
    archive.append_data(&mut header, format!("{ROOT}/{name}"), text.as_bytes())
}

/// Returns the redacted text of a file, and whether it is truncated.
fn render(content: Content, redactor: &Redactor) -> (String, bool) {
    match content {
        Content::Text { text, truncated } => (redactor.text(&text), truncated),
        Content::Object(object) => (format!("{:#}\n", redactor.json(object)), false),
        Content::Objects(objects) => {
            let mut text = String::new();
            for object in objects {
                if text.len() >= OBJECTS_BYTES_MAX {
                    return (text, true);
                }
                text += &format!("{}\n", redactor.json(object));
            }
            (text, false)
        }
    }
}
