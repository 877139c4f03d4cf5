//! Reads the configuration of an image in a node's image store.

use std::io::{self, Read};

use serde::Deserialize;
use towline_proto::v1;

use super::export;
use crate::transport::Transport;
use crate::{Error, Result};

/// Maximum size of a document in bytes.
const DOCUMENT_MAX: u64 = 4 << 20;

/// An entry of the archive's `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    config: String,
}

/// Returns the OCI configuration of the image `digest`, as JSON.
///
/// This reads an export only as far as the configuration, which precedes all larger blobs.
pub async fn read(store: &impl Transport, digest: &str) -> Result<Vec<u8>> {
    let open = v1::ImageExportOpen { digest: digest.to_owned(), ..Default::default() };
    export::consume(store, open, &(), |archive| {
        find(archive).map_err(|error| Error::io("could not read the image's configuration", error))
    })
    .await
}

fn find(archive: impl Read) -> io::Result<Vec<u8>> {
    let mut wanted = None;
    for entry in tar::Archive::new(archive).entries()? {
        let entry = entry?;
        let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let mut content = entry.take(DOCUMENT_MAX);
        if path == "manifest.json" {
            let listed: Vec<Listed> = serde_json::from_reader(content)?;
            wanted = listed.into_iter().next().map(|image| image.config);
        } else if wanted == Some(path) {
            let mut bytes = Vec::new();
            content.read_to_end(&mut bytes)?;
            return Ok(bytes);
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}
