//! Conformance suite for all drivers, with the real guest agent. Each guest gets an ext4 disk and
//! either a squashfs layer or the host's root over FUSE, runs commands, and must survive them.
//!
//! A driver's capabilities select the checks; a skipped check names the missing capability. A new
//! driver only needs a test function here.

#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "a panic in a helper fails the test")]

mod crash;
mod fork;
mod guest;
mod helper;
mod hostile;
mod limits;
mod local_image;
mod net;
mod warm;

use std::time::Duration;

use towline_node_agent::vm::guest_link::GuestLink;
use towline_node_agent::vm::{Hypervisor, VmSpec};
use towline_proto::frame::FrameKind;
use towline_proto::v1::{
    ExecOpen, ExecSignal, ExecStart, ExecStarted, GuestCommand, GuestConfigure, GuestEvent,
    PingOpen, Shutdown, StreamErrorCode, Terminal, exec_open::How, guest_command, guest_event,
    stream_open::Kind,
};

use guest::{
    BOOT_TIMEOUT, Guest, SECRET, cloud_hypervisor, frame, message, process, qemu, read_until,
    run_async, start, vm_dir, wait_for_exit,
};

#[test]
fn qemu_conforms() {
    run_async(async {
        let Some(driver) = qemu().await else { return };
        conforms(&driver, Checks::All).await;
    });
}

#[test]
fn cloud_hypervisor_conforms() {
    run_async(async {
        let Some(driver) = cloud_hypervisor().await else { return };
        conforms(&driver, Checks::All).await;
    });
}

#[test]
fn process_driver_conforms() {
    run_async(async {
        let Some(driver) = process() else { return };
        conforms(&driver, Checks::All).await;
    });
}

/// Under emulation, the kernel boots on one CPU and the guest agent starts the others.
#[test]
fn commands_can_use_every_cpu_of_a_qemu_guest() {
    run_async(async {
        let Some(driver) = qemu().await else { return };
        let (_guard, dir) = vm_dir();
        let Some(layer) = guest::layer(&dir) else { return };
        let spec = VmSpec { cpus: 3, ..guest::spec(&dir, vec![layer]) };
        let mut guest = Guest::hello(&driver, driver.boot(&spec).await.unwrap()).await;
        let configure = GuestConfigure { layers: 1, ..guest::configuration() };
        guest.link.configure(&guest.vm, &configure, BOOT_TIMEOUT).await.unwrap();

        let out = guest.run(&["cat", "/sys/devices/system/cpu/online", "/proc/self/status"]).await;

        assert!(out.stdout.starts_with("0-2\n"), "{out:?}");
        assert!(out.stdout.contains("Cpus_allowed_list:\t0-2\n"), "{out:?}");
    });
}

/// The part of the suite to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Checks {
    All,
    /// Only the checks that depend on how the VMM was started.
    Lifecycle,
}

pub(crate) async fn conforms(driver: &dyn Hypervisor, checks: Checks) {
    let (_guard, dir) = vm_dir();
    let Some(mut guest) = Guest::boot(driver, &dir).await else { return };
    guest.check_host_side();
    guest.check_commands().await;
    if checks == Checks::All {
        guest.check_terminal().await;
        guest.check_isolation().await;
        guest.check_hostile_root().await;
        guest.check_fork_bomb().await;
        guest.check_out_of_memory().await;
        guest.check_full_disk().await;
    }
    guest = guest.check_adoption(driver).await;
    if checks == Checks::All {
        guest.check_reboot_inside().await;
    }
    guest.check_shutdown().await;
    assert!(driver.adopt(&dir).unwrap().is_none(), "an exited VM cannot be adopted");
    let again = Guest::boot(driver, &dir).await.expect("the second boot succeeds");
    let kept = again.run(&["cat", "/kept"]).await;
    assert_eq!(kept.stdout, "kept\n", "{kept:?}");
    again.check_kill(driver, &dir).await;
}

impl Guest {
    async fn check_commands(&self) {
        let (mut pong, _writer) = self.open_stream(Kind::Ping(PingOpen { guest: true })).await;
        assert!(frame(&mut pong).await.is(FrameKind::Pong));
        let out = self.run(&["sh", "-c", "echo $FROM_IMAGE $HOME; id -u; id -g; uname -n; cat /etc/hostname /etc/machine-id; echo err >&2; exit 3"]).await;
        let wanted =
            format!("yes /home/ann\n1000\n1000\nfirst-light\nfirst-light\n{}\n", "ab".repeat(16));
        assert_eq!(
            (out.code, out.stdout.as_str(), out.stderr.as_str()),
            (3, wanted.as_str(), "err\n")
        );
        let out = self.run(&["sh", "-c", "pwd; touch here && ls; stat -c %u:%g . /home/ann"]).await;
        assert_eq!(out.stdout, "/home/ann/project\nhere\n1000:1000\n1000:1000\n", "{out:?}");
        let out = self.run(&["sh", "-c", "kill -SEGV $$"]).await;
        assert_eq!(out.code, 128 + 11);
        let refused = self.run(&["no-such-command"]).await.refused.unwrap();
        assert_eq!(refused.code(), StreamErrorCode::CommandNotFound);
        let refused = self.run(&["/etc/hostname"]).await.refused.unwrap();
        assert_eq!(refused.code(), StreamErrorCode::CannotExecute, "{refused:?}");
        let out = self.run_as_root("echo kept > /kept; id -u").await;
        assert_eq!(out.stdout, "0\n", "{out:?}");
    }

    async fn check_terminal(&self) {
        let terminal = Some(Terminal { rows: 33, columns: 77, term: "xterm".into() });
        let request = ExecStart { terminal, ..start(&["sh", "-c", "tty; stty size; cat"]) };
        let (mut reader, mut writer) = self.open(request).await;
        let shown = read_until(&mut reader, "33 77\r\n").await;
        assert!(shown.contains("/dev/pts/0\r\n"), "{shown}");
        writer.send_data(FrameKind::Stdin, 0, b"typed\n").await.unwrap();
        read_until(&mut reader, "typed\r\ntyped\r\n").await;
        writer.send_data(FrameKind::Stdin, 6, b"\x03").await.unwrap();
        let out = wait_for_exit(&mut reader, &mut writer).await;
        assert_eq!(out.code, 130, "ctrl-c interrupts: {out:?}");
    }

    /// Checks that root in the sandbox can neither see the guest agent or its disk, nor kill it.
    async fn check_isolation(&self) {
        let out = self
            .run_as_root("cat /proc/1/comm; kill -9 1; kill -9 -1; ls / /proc/1/root/; cat /proc/mounts; ls /dev")
            .await;
        assert!(out.stdout.starts_with("towline-init\n"), "{out:?}");
        assert!(!out.stdout.contains("spool"), "{out:?}");
        for wanted in ["\nnull\n", "\nfull\n", "/home/ann/project ext4"] {
            assert!(out.stdout.contains(wanted), "{wanted}: {out:?}");
        }
        let out = self.run_as_root("ls -A /run/towline").await;
        assert_eq!(out.stdout, "fork\n", "the guest agent's mounts are hidden: {out:?}");
        let out = self.run_as_root("echo x > /sys/kernel/mm/uevent_seqnum").await;
        assert!(out.stderr.contains("Read-only"), "{out:?}");
    }

    async fn check_fork_bomb(&self) {
        if !self.supports("fork bomb", "process_limit", self.capabilities.process_limit) {
            return;
        }
        let bomb = "bomb() { bomb | bomb & }; bomb; sleep 1000";
        let (mut reader, mut writer) = self.open(start(&["bash", "-c", bomb])).await;
        let _started: ExecStarted = message(&mut reader, FrameKind::Started).await;
        // At the process limit, new commands are refused with `Limit`.
        let refused = loop {
            let out = self.run(&["sh", "-c", "true"]).await;
            if let Some(refused) = out.refused {
                break refused;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        assert_eq!(refused.code(), StreamErrorCode::Limit, "{refused:?}");
        assert!(refused.message.contains("processes"), "{refused:?}");
        let kill = ExecSignal { signal: 9, hang_up: false };
        writer.send_message(FrameKind::Signal, &kill).await.unwrap();
        let out = wait_for_exit(&mut reader, &mut writer).await;
        assert_eq!(out.code, 128 + 9);
        self.eventually_runs().await;
    }

    /// Waits until commands run again. Killed processes take a moment to exit.
    async fn eventually_runs(&self) {
        let runs = async {
            loop {
                let out = self.run(&["sh", "-c", "ls > /dev/null && echo alive"]).await;
                if out.stdout == "alive\n" {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(BOOT_TIMEOUT, runs).await.expect("commands run again");
    }

    async fn check_out_of_memory(&mut self) {
        if !self.supports("out of memory", "memory_limit", self.capabilities.memory_limit) {
            return;
        }
        // A bystander command that must survive.
        let (mut other, mut other_writer) = self.open(start(&["cat"])).await;
        let _started: ExecStarted = message(&mut other, FrameKind::Started).await;
        // One endless line, which `tail` must buffer whole. The shell outlives it.
        let out = self.run(&["sh", "-c", "head -c 1000m /dev/zero | tail; echo $?"]).await;
        assert_eq!((out.code, out.stdout.trim()), (0, "137"), "{out:?}");
        assert!(out.reason.contains("out of memory"), "{out:?}");
        other_writer.send_data(FrameKind::StdinEof, 0, &[]).await.unwrap();
        assert_eq!(wait_for_exit(&mut other, &mut other_writer).await.code, 0);
        self.eventually_runs().await;
        let event = tokio::time::timeout(BOOT_TIMEOUT, self.out_of_memory_event()).await.unwrap();
        assert!(event.contains("out of memory"), "{event}");
    }

    async fn out_of_memory_event(&mut self) -> String {
        loop {
            let frame = self.link.control.events.next().await.unwrap().unwrap();
            let event: GuestEvent = frame.decode().unwrap();
            if let Some(guest_event::Event::OutOfMemory(event)) = event.event {
                return event.message;
            }
        }
    }

    async fn check_full_disk(&self) {
        if !self.supports("full disk", "disk_limit", self.capabilities.disk_limit) {
            return;
        }
        let out = self.run_as_root("cat /dev/zero > /big; echo full; df /").await;
        assert!(out.stderr.contains("No space left"), "{out:?}");
        // A detached command either fails to create its spool or buffers its output in memory.
        let request = ExecStart { detached: true, ..start(&["sh", "-c", "echo spooled"]) };
        let (mut reader, mut writer) = self.open(request).await;
        let out = wait_for_exit(&mut reader, &mut writer).await;
        let no_space = out.refused.as_ref().is_some_and(|e| e.code() == StreamErrorCode::NoSpace);
        assert!(out.stdout == "spooled\n" || no_space, "{out:?}");
        let out = self.run_as_root("rm /big && echo freed > /freed && cat /freed").await;
        assert_eq!(out.stdout, "freed\n", "{out:?}");
    }

    /// Simulates a node agent restart: the VM is adopted, the command keeps running, and its output
    /// resumes at the last offset.
    async fn check_adoption(self, driver: &dyn Hypervisor) -> Self {
        let script = "echo before; read line; echo after $line";
        let (mut reader, _writer) = self.open(start(&["sh", "-c", script])).await;
        let started: ExecStarted = message(&mut reader, FrameKind::Started).await;
        let shown = frame(&mut reader).await.split_data().unwrap().1;
        assert_eq!(&shown[..], b"before\n");
        let Self { capabilities, vm, link, next_key } = self;
        drop(link);
        let vm = vm.adopted(driver);
        let link = GuestLink::connect(&vm, SECRET, BOOT_TIMEOUT).await.unwrap();
        assert!(link.hello.configured);
        let guest = Self { capabilities, vm, link, next_key };
        let resume = towline_proto::v1::ExecResume { stdout_offset: 7, ..Default::default() };
        let open = ExecOpen { exec_id: started.exec_id, how: Some(How::Resume(resume)) };
        let (mut reader, mut writer) = guest.open_stream(Kind::Exec(open)).await;
        writer.send_data(FrameKind::Stdin, 0, b"all\n").await.unwrap();
        let out = wait_for_exit(&mut reader, &mut writer).await;
        assert_eq!((out.code, out.stdout.as_str()), (0, "after all\n"));
        guest
    }

    /// Checks that `reboot` in the pid namespace kills its init, and that the next command gets a
    /// new one.
    async fn check_reboot_inside(&self) {
        let (mut other, mut other_writer) = self.open(start(&["cat"])).await;
        let _started: ExecStarted = message(&mut other, FrameKind::Started).await;
        // reboot(LINUX_REBOOT_CMD_RESTART) on x86-64.
        let script = "syscall(169, 0xfee1dead, 672274793, 0x01234567, 0); sleep 60";
        self.run_as_root(&format!("perl -e '{script}'")).await;
        let ended = wait_for_exit(&mut other, &mut other_writer).await;
        assert_eq!(ended.code, 137, "the whole workload exits with its init: {ended:?}");
        self.eventually_runs().await;
    }

    async fn check_shutdown(mut self) {
        let (mut reader, _writer) = self
            .open(start(&[
                "sh",
                "-c",
                "trap 'echo bye; exit 5' TERM; echo up; while :; do sleep 0.1; done",
            ]))
            .await;
        let _started: ExecStarted = message(&mut reader, FrameKind::Started).await;
        assert!(frame(&mut reader).await.is(FrameKind::Stdout));
        let command = Some(guest_command::Command::Shutdown(Shutdown { grace_ms: 20_000 }));
        let commands = &mut self.link.control.commands;
        commands.send_message(FrameKind::Command, &GuestCommand { command }).await.unwrap();
        let exit = tokio::time::timeout(BOOT_TIMEOUT, self.vm.wait_exit())
            .await
            .expect("the guest powers off");
        // The helper reports the exit status only to the original starter, and this VM was adopted.
        let has_status = !self.is_under_helper() || !exit.status.is_empty();
        assert!(!has_status || exit.status == "exit status: 0", "{exit}");
    }
}
