//! The inotify events that a program watching the folder gets from a synced edit.

use std::fs;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};

use super::support::{Pair, read, write};

fn watch(directory: &Path) -> OwnedFd {
    let fd = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).unwrap();
    let events = WatchFlags::MOVE | WatchFlags::CREATE | WatchFlags::DELETE;
    inotify::add_watch(&fd, directory, events).unwrap();
    fd
}

fn events(watch: &OwnedFd, name: &str) -> Vec<ReadFlags> {
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut reader = Reader::new(watch, &mut buffer);
    let mut events = Vec::new();
    while let Ok(event) = reader.next() {
        if event.file_name().is_some_and(|file| file.to_bytes() == name.as_bytes()) {
            events.push(event.events());
        }
    }
    events
}

#[tokio::test(flavor = "multi_thread")]
async fn a_synced_edit_ends_in_moved_to() {
    let pair = Pair::new();
    write(&pair.laptop().join("page"), "first");
    pair.push().await;
    for (from, to) in [(pair.laptop(), pair.guest()), (pair.guest(), pair.laptop())] {
        let watch = watch(to);
        let text = format!("edited in {}", from.display());
        write(&from.join("page"), &text);
        pair.pull().await;
        assert_eq!(read(&to.join("page")), text);
        assert_eq!(events(&watch, "page").last(), Some(&ReadFlags::MOVED_TO));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_change_causes_no_event() {
    let pair = Pair::new();
    let names = ["edited", "removed"];
    names.iter().for_each(|name| write(&pair.laptop().join(name), "first"));
    pair.push().await;
    let open = |name| fs::File::options().append(true).open(pair.guest().join(name)).unwrap();
    let _writers = names.map(open);
    let watches = names.map(|_| watch(pair.guest()));
    write(&pair.laptop().join("edited"), "second");
    fs::remove_file(pair.laptop().join("removed")).unwrap();
    assert_eq!(pair.push().await.unsettled.len(), 2);
    for (watch, name) in watches.iter().zip(names) {
        assert_eq!(events(watch, name), [], "{name}");
    }
}
