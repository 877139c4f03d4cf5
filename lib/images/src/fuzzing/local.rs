//! The entry points of the local image.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use crate::local::manifest::{Identity, Kind, NewEntry, Writer};
use crate::local::{Manifest, Server};

/// Passes the input as a FUSE request to a server of a small image, and checks the reply's length.
pub fn fuse_request(bytes: &[u8]) {
    let Ok(root) = rustix::fs::open(
        c"/proc/self",
        rustix::fs::OFlags::PATH | rustix::fs::OFlags::DIRECTORY,
        rustix::fs::Mode::empty(),
    ) else {
        return;
    };
    let server = small_server(root);
    if let Some(reply) = server.handle(bytes) {
        let len = u32::from_le_bytes([reply[0], reply[1], reply[2], reply[3]]);
        assert_eq!(len as usize, reply.len(), "the reply's length field is correct");
        let limit = if server.is_immediate(bytes) { 4096 } else { crate::local::READ_MAX };
        assert!(reply.len() <= limit + 16, "the reply's size is bounded");
    }
}

/// Parses the input as a local image's manifest and, if it is valid, looks up its entries.
pub fn local_manifest(bytes: &[u8]) {
    let Ok(manifest) = Manifest::parse(bytes) else { return };
    for index in 0..manifest.count().min(1000) {
        let path = manifest.path(index);
        let _ = manifest.find(&path);
    }
}

fn small_server(root: OwnedFd) -> Server {
    // Each row has the kind, the parent, `first`, `number`, the name, the link target and the size.
    let entries = [
        (Kind::Folder, 0, 1, 3, "", "", 0),
        (Kind::Folder, 0, 4, 1, "a", "", 0),
        (Kind::File, 0, 2, 1, "b", "", 100),
        (Kind::Symlink, 0, 0, 1, "c", "a/d", 0),
        (Kind::File, 1, 4, 1, "d", "", u64::MAX),
    ];

    let mut writer = Writer::default();
    for (kind, parent, first, number, name, target, size) in entries {
        let identity = Identity { inode: 1, size, ..Identity::default() };
        let entry = NewEntry {
            kind,
            permissions: 0o755,
            uid: 0,
            gid: 0,
            identity,
            parent,
            first,
            number,
            name: name.as_bytes(),
            target: target.as_bytes(),
        };
        writer.push(&entry).expect("a small image fits");
    }

    let bytes = writer.finish().expect("a small image fits");
    let manifest = Manifest::parse(bytes).expect("our own output is valid");
    Server::new(Arc::new(manifest), root)
}
