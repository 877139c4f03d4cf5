//! Pause, resume, snapshot and clone: the behaviour that `tow fork` needs from snapshot-capable
//! drivers and from the guest agent.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use towline_node_agent::vm::guest_link::GuestLink;
use towline_node_agent::vm::seal::Key;
use towline_node_agent::vm::{Hypervisor, disks};
use towline_proto::frame::FrameKind;
use towline_proto::v1::{
    Became, Become, ExecStarted, Freeze, Frozen, GuestCommand, GuestEvent, Thaw,
    guest_command::Command, guest_event::Event,
};

use super::guest::{
    BOOT_TIMEOUT, Guest, SECRET, VmGuard, cloud_hypervisor, frame, layer, message, process, qemu,
    run_async, spec, start, vm_dir, wait_for_exit,
};
use crate::form::short_or_long;

/// Prints values that must differ between any two guests, one per line.
const UNIQUE_VALUES: &str = "cat /proc/sys/kernel/random/uuid /etc/machine-id /etc/hostname; uname -n; \
                    head -c 1048576 /dev/urandom | sha256sum";

#[test]
fn qemu_clones_get_distinct_identities() {
    run_async(async {
        let Some(driver) = qemu().await else { return };
        check_fork(&driver).await;
    });
}

#[test]
fn cloud_hypervisor_clones_get_distinct_identities() {
    run_async(async {
        let Some(driver) = cloud_hypervisor().await else { return };
        check_fork(&driver).await;
    });
}

#[test]
fn process_driver_pauses_and_resumes_but_cannot_fork() {
    run_async(async {
        let Some(driver) = process() else { return };
        let (_guard, dir) = vm_dir();
        let Some(mut guest) = Guest::boot(&driver, &dir).await else { return };
        check_pause(&guest).await;
        guest = check_reconnect_while_paused(guest).await;
        assert_eq!(driver.fits(), None);
        assert!(driver.save(&guest.vm, &dir.join("saved")).await.is_err());
        let Event::Frozen(response) = request(&mut guest, freeze()).await else {
            panic!("unexpected event")
        };
        assert!(response.error.unwrap().message.contains("kernel"));
    });
}

/// Checks that pause and resume are idempotent and lose no input.
async fn check_pause(guest: &Guest) {
    let (mut reader, mut writer) = guest.open(start(&["cat"])).await;
    let _started: ExecStarted = message(&mut reader, FrameKind::Started).await;
    guest.vm.pause().await.unwrap();
    guest.vm.pause().await.unwrap();
    writer.send_data(FrameKind::Stdin, 0, b"input sent while paused.\n").await.unwrap();
    let silent = tokio::time::timeout(Duration::from_millis(300), reader.next()).await;
    assert!(silent.is_err(), "output from a paused guest: {silent:?}");
    guest.vm.resume().await.unwrap();
    assert!(!guest.vm.resume().await.unwrap(), "the VM was already running");
    writer.send_data(FrameKind::StdinEof, 25, &[]).await.unwrap();
    let out = wait_for_exit(&mut reader, &mut writer).await;
    assert_eq!(out.stdout, "input sent while paused.\n", "{out:?}");
}

/// Drops the guest link while the guest is paused with pending output, as a node agent crash would.
/// The next node agent resumes and reconnects, in either order.
async fn check_reconnect_while_paused(mut guest: Guest) -> Guest {
    for round in 0..short_or_long(2, 4) {
        let (mut reader, _writer) = guest.open(start(&["seq", "100000"])).await;
        let _started: ExecStarted = message(&mut reader, FrameKind::Started).await;
        guest.vm.pause().await.unwrap();
        let Guest { capabilities, vm, link, next_key } = guest;
        drop((link, reader, _writer));
        if round % 2 == 0 {
            vm.open_link_ahead().await;
        }
        vm.resume().await.unwrap();
        // Output written now is lost, and must not block the next session.
        tokio::time::sleep(Duration::from_millis(200)).await;
        let link = GuestLink::connect(&vm, SECRET, BOOT_TIMEOUT).await;
        let link = link.unwrap_or_else(|error| panic!("round {round}: {error}"));
        guest = Guest { capabilities, vm, link, next_key };
        assert_eq!(guest.run(&["sh", "-c", "exit 7"]).await.code, 7);
    }
    guest
}

fn freeze() -> Command {
    Command::Freeze(Freeze { fork_id: vec![4; 16] })
}

fn become_(n: u8) -> Become {
    Become {
        own: None,
        fork_id: vec![4; 16],
        sandbox_id: format!("sbx_{n}"),
        resync_marker: vec![n; 32],
        hostname: format!("copy-{n}"),
        unix_ns: 1_900_000_000_000_000_000,
        entropy: vec![n; 64],
        machine_id: vec![n; 16],
    }
}

async fn command(guest: &mut Guest, command: Command) {
    let command = GuestCommand { command: Some(command) };
    let commands = &mut guest.link.control.commands;
    commands.send_message(FrameKind::Command, &command).await.unwrap();
}

/// Sends a command and waits for its response event.
async fn request(guest: &mut Guest, given: Command) -> Event {
    command(guest, given).await;
    loop {
        let event: GuestEvent = frame(&mut guest.link.control.events).await.decode().unwrap();
        if let Some(event @ (Event::Frozen(_) | Event::Became(_))) = event.event {
            return event;
        }
    }
}

/// Checks a snapshot before it is compacted. Cloud Hypervisor's has a file as long as the memory.
fn check_unused_memory_is_not_written(saved: &Path) {
    if let Ok(memory) = saved.join("memory-ranges").metadata() {
        let written = memory.blocks() * 512;
        assert!(written < memory.len() / 4 * 3, "{written} of {} bytes", memory.len());
    }
}

pub(crate) async fn check_fork(driver: &dyn Hypervisor) {
    assert!(driver.fits().is_some());
    let dirs = [vm_dir(), vm_dir(), vm_dir()];
    let [(_, first), (_, second), (_, third)] = &dirs;
    let Some(original) = Guest::boot(driver, first).await else { return };
    check_pause(&original).await;
    let mut original = check_reconnect_while_paused(original).await;
    original.run_as_root("echo kept > /kept").await;
    // A command that is blocked on input during the snapshot.
    let (mut reader, mut writer) = original.open(start(&["sh", "-c", "read x; echo got $x"])).await;
    let _started: ExecStarted = message(&mut reader, FrameKind::Started).await;

    let frozen = request(&mut original, freeze()).await;
    assert_eq!(frozen, Event::Frozen(Frozen { fork_id: vec![4; 16], error: None }));
    let saved = second.join("saved");
    original.vm.pause().await.unwrap();
    driver.save(&original.vm, &saved).await.unwrap();
    check_unused_memory_is_not_written(&saved);
    for dir in [second, third] {
        disks::replace(&first.join("upper.img"), &dir.join("upper.img")).unwrap();
    }
    assert!(original.vm.resume().await.unwrap(), "the VM stays paused until it is resumed");
    command(&mut original, Command::Thaw(Thaw {})).await;
    writer.send_data(FrameKind::Stdin, 0, b"this\n").await.unwrap();
    assert_eq!(wait_for_exit(&mut reader, &mut writer).await.stdout, "got this\n");

    driver.compact(&saved).await.unwrap();
    driver.share(&saved).await.unwrap();
    let layers = vec![layer(first).unwrap()];
    let (mut one, mut two) = tokio::join!(
        copy(driver, second, &saved, layers.clone(), 1),
        copy(driver, third, &saved, layers.clone(), 2),
    );
    for (copy, n) in [(&mut one, 1), (&mut two, 2)] {
        let refused =
            request(copy, Command::Become(Become { entropy: vec![], ..become_(n) })).await;
        assert!(matches!(refused, Event::Became(Became { error: Some(_), .. })), "{refused:?}");
        let became = request(copy, Command::Become(become_(n))).await;
        assert_eq!(became, Event::Became(Became { fork_id: vec![4; 16], error: None }));
        // A running clone refuses a new identity. (Reusing its current secret would start a
        // session.)
        let again = request(copy, Command::Become(become_(n + 10))).await;
        assert!(matches!(again, Event::Became(Became { error: Some(_), .. })), "{again:?}");
        check_nothing_held_back(copy, n).await;
    }
    let values =
        [unique_values(&original).await, unique_values(&one).await, unique_values(&two).await];
    for (a, b) in [(0, 1), (0, 2), (1, 2)] {
        for (line, other) in values[a].lines().zip(values[b].lines()) {
            assert_ne!(line, other, "{values:?}");
        }
    }
    assert!(values[1].lines().count() == 5 && values[1].contains("copy-1\ncopy-1\n"), "{values:?}");
    // The clones may share memory, but not what either has written since.
    two.run_as_root("echo changed > /kept").await;
    let received = "cat /run/towline/fork /kept; perl -e 'print time'";
    let received = one.run_as_root(received).await.stdout;
    let [fork, kept, now] = received.lines().collect::<Vec<_>>()[..] else { panic!("{received}") };
    assert_eq!((fork, kept), (format!("{} sbx_1", "04".repeat(16)).as_str(), "kept"));
    assert!((1_900_000_000..1_900_000_600).contains(&now.parse::<u64>().unwrap()), "{now}");
    assert_eq!(original.run_as_root("cat /run/towline/fork").await.stdout, "");
    // The clone's next session uses its own secret.
    let Guest { capabilities, vm, link, next_key } = one;
    drop(link);
    let link = GuestLink::connect(&vm, [1; 32], BOOT_TIMEOUT).await.unwrap();
    assert!(link.hello.configured && !link.hello.frozen);
    let one = Guest { capabilities, vm, link, next_key };
    assert_eq!(one.run(&["sh", "-c", "exit 7"]).await.code, 7);
    drop((one, two));
    check_damaged(driver, second, &saved, layers).await;
}

async fn unique_values(guest: &Guest) -> String {
    let out = guest.run_as_root(UNIQUE_VALUES).await;
    assert_eq!((out.code, out.stderr.as_str()), (0, ""), "{out:?}");
    out.stdout
}

/// Checks that the link does not hold back data ending in a prefix of the secret set in this
/// session.
async fn check_nothing_held_back(copy: &Guest, n: u8) {
    let (mut reader, mut writer) = copy.open(start(&["cat"])).await;
    let _started: ExecStarted = message(&mut reader, FrameKind::Started).await;
    let mut offset = 0;
    for len in 1..32 {
        let response = vec![n; len];
        writer.send_data(FrameKind::Stdin, offset, &response).await.unwrap();
        offset += len as u64;
        let mut echoed = 0;
        while echoed < len {
            let next = tokio::time::timeout(BOOT_TIMEOUT, frame(&mut reader)).await;
            let next = next.unwrap_or_else(|_| panic!("{echoed} of {len} bytes came back"));
            if next.is(FrameKind::Stdout) {
                echoed += next.split_data().unwrap().1.len();
            }
        }
    }
    writer.send_data(FrameKind::StdinEof, offset, &[]).await.unwrap();
    wait_for_exit(&mut reader, &mut writer).await;
}

/// Starts a clone up to its hello. It is still frozen, with the source's identity.
async fn copy(
    driver: &dyn Hypervisor,
    dir: &Path,
    saved: &Path,
    layers: Vec<PathBuf>,
    n: u8,
) -> Guest {
    let vm = VmGuard(driver.start_copy(&spec(dir, layers), saved).await.unwrap());
    let link = GuestLink::connect_copy(&vm, [n; 32], SECRET, BOOT_TIMEOUT).await.unwrap();
    assert!(link.hello.configured && link.hello.frozen);
    let next_key = std::cell::Cell::new(1 << 64);
    Guest { capabilities: driver.capabilities().clone(), vm, link, next_key }
}

/// Checks that a truncated snapshot fails its seal, and that the VMM rejects it and leaves no
/// process.
async fn check_damaged(driver: &dyn Hypervisor, dir: &Path, saved: &Path, layers: Vec<PathBuf>) {
    let key = Key::open(&dir.join("key")).unwrap();
    let name = saved.file_name().unwrap().to_str().unwrap();
    let seal = key.seal(saved.parent().unwrap(), &[name], b"").unwrap();
    let mut files = vec![saved.to_owned()];
    if saved.is_dir() {
        let entries = std::fs::read_dir(saved).unwrap();
        files = entries.map(|entry| entry.unwrap().path()).collect();
    }
    let size = |path: &PathBuf| std::fs::metadata(path).unwrap().len();
    // Truncate the smallest file: the memory file is sparse, so a VMM may not notice its
    // truncation.
    let smallest = files.iter().filter(|it| size(it) > 0).min_by_key(|it| size(it)).unwrap();
    let open = std::fs::OpenOptions::new().write(true).open(smallest).unwrap();
    open.set_len(size(smallest) / 2).unwrap();
    key.check(&seal, saved.parent().unwrap(), &[name], b"").unwrap_err();
    // Reap the clone that was just killed.
    while let Some(vm) = driver.adopt(dir).unwrap() {
        vm.kill().unwrap();
        vm.wait_exit().await;
    }
    driver.start_copy(&spec(dir, layers), saved).await.unwrap_err();
    assert!(driver.adopt(dir).unwrap().is_none());
}
