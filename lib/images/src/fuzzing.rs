//! Entry points for fuzzing. Each accepts arbitrary bytes, and must terminate, not panic, and use
//! memory in proportion to its input.

#[cfg(target_os = "linux")]
mod local;

use std::io;

use bytes::BytesMut;
use towline_proto::frame;
use towline_proto::v1::LayerPart;

use crate::document;
use crate::layer::listing::Listing;
use crate::layer::normalize::{self, Archive, Budget};
use crate::save;
#[cfg(target_os = "linux")]
pub use local::{fuse_request, local_manifest};

/// Limits for one fuzzing iteration, far below the real ones to keep it fast.
const BUDGET: Budget = Budget { bytes: 8 << 20, entries: 10_000 };

/// Parses the input as an index, a manifest and a config.
pub fn oci_document(bytes: &[u8]) {
    let _ = document::index(bytes);
    let _ = document::manifest(bytes);
    let _ = document::config(bytes);
    let _ = crate::referrers::parse(bytes, None, &crate::Digest::of(b""));
    if document::kind(bytes).is_ok_and(|kind| kind == document::Kind::Index) {
        assert!(document::manifest(bytes).is_err(), "an index is never a valid manifest");
    }
}

/// Parses the input as the `manifest.json` of a `docker save` archive.
pub fn docker_manifest(bytes: &[u8]) {
    crate::import::docker::fuzz(bytes);
}

/// Parses the input as a registry's response headers and error body, and as an image reference.
pub fn registry_answer(bytes: &[u8]) {
    if let Ok(header) = std::str::from_utf8(bytes) {
        assert!(crate::registry::challenges(header).len() <= 8, "challenges are bounded");
        let _ = crate::registry::begins_at(header, 5, 10);
        let _ = crate::registry::parse_upload_range(header);
        let _ = crate::registry::is_valid_reference(header);
    }
    assert!(
        crate::registry::error_message(bytes).len() <= 4 * 200 + 3,
        "the quoted message is bounded"
    );
}

/// Parses the input as the frames in which a guest reports changed files.
pub fn layer_stream(bytes: &[u8]) {
    let mut buffer = BytesMut::from(bytes);
    let mut entries = Vec::new();
    while let Ok(Some(frame)) = frame::decode(&mut buffer) {
        entries.extend(frame.decode::<LayerPart>().unwrap_or_default().entries);
    }
    save::entry::fuzz(&entries);
}

fn archive_in_memory(bytes: Vec<u8>) -> Archive<'static> {
    Archive {
        name: "layer".into(),
        diff_id: None,
        open: Box::new(move || Ok(Box::new(io::Cursor::new(bytes.clone())))),
    }
}

/// Normalises the input as a layer archive, and checks that parsing the output gives the same tree.
pub fn layer_archive(bytes: &[u8]) {
    let archives = [archive_in_memory(bytes.to_vec())];
    let empty = Listing::default();
    let Ok(outcome) = normalize::scan(&archives, &empty, &mut BUDGET.clone()) else { return };
    let Ok(written) = normalize::write(&archives, &outcome, Vec::new()) else { return };

    let again = [archive_in_memory(written)];
    let again = normalize::scan(&again, &empty, &mut Budget::default());
    let again = again.expect("our own output is valid");
    assert_eq!(again.dirs.len(), outcome.dirs.len(), "folders");
    assert_eq!(again.inodes.len(), outcome.inodes.len(), "files");
    assert_eq!(again.merged.children(b""), outcome.merged.children(b""), "names");
}
