//! The VMM enforces disk I/O limits on both booted and restored guests.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use serde_json::{Value, json};
use towline_node_agent::vm::qemu::Qemu;
use towline_node_agent::vm::{DiskLimits, Hypervisor};

use crate::conformance::guest::{
    BOOT_TIMEOUT, Guest, cloud_hypervisor_in, config, layer, run_async, vm_dir,
};
use crate::conformance::warm::{SHAPE, configure};

const LIMITS: DiskLimits = DiskLimits { mib_s: Some(64), iops: Some(5000) };

#[test]
fn vm_disks_share_their_limits() {
    run_async(async {
        let cache = tempfile::tempdir().unwrap();
        let Some(mut config) = config() else { return };
        cache.path().clone_into(&mut config.cache_dir);
        config.disk_limits = LIMITS;
        let driver = Qemu::new(config).await.unwrap();
        check_shared_limits(&driver, |dir| {
            let mut orders = connect(&dir.join("qmp.sock"));
            let ask = b"{\"execute\": \"qmp_capabilities\"} {\"execute\": \"query-block\"}\n";
            orders.write_all(ask).unwrap();
            // Skip the greeting and the response to the first command.
            let response = BufReader::new(orders).lines().map(Result::unwrap);
            let response = response.filter(|line| line.contains("\"return\"")).nth(1).unwrap();
            let response: Value = serde_json::from_str(&response).unwrap();
            let disks = response["return"].as_array().unwrap().iter().map(|disk| &disk["inserted"]);
            // Ignore the placeholders for unused disk slots.
            let real = disks.filter(|disk| disk["drv"] == "raw");
            let limits = |disk: &Value| {
                assert_eq!((&disk["bps"], &disk["iops"]), (&json!(64 << 20), &json!(5000)));
                disk["group"].as_str().unwrap().to_owned()
            };
            real.filter(|disk| disk["image"]["virtual-size"] != 0).map(limits).collect()
        })
        .await;
    });
}

#[test]
fn cloud_hypervisor_disks_share_their_limits() {
    run_async(async {
        let cache = tempfile::tempdir().unwrap();
        let Some(driver) = cloud_hypervisor_in(Some(cache.path()), LIMITS).await else { return };
        check_shared_limits(&driver, |dir| {
            let mut api = connect(&dir.join("api.sock"));
            api.write_all(b"GET /api/v1/vm.info HTTP/1.1\r\nHost: vmm\r\n\r\n").unwrap();
            let mut answer = BufReader::new(api);
            let mut len = 0;
            loop {
                let mut line = String::new();
                answer.read_line(&mut line).unwrap();
                let line = line.to_ascii_lowercase();
                if let Some(value) = line.strip_prefix("content-length:") {
                    len = value.trim().parse().unwrap();
                }
                if line.trim().is_empty() {
                    break;
                }
            }
            let mut body = vec![0; len];
            answer.read_exact(&mut body).unwrap();
            let response: Value = serde_json::from_slice(&body).unwrap();
            let limits = &response["config"]["rate_limit_groups"][0]["rate_limiter_config"];
            assert_eq!(limits["bandwidth"]["size"], 64 << 20, "{response}");
            assert_eq!(limits["ops"]["size"], 5000);
            let disks = response["config"]["disks"].as_array().unwrap().iter();
            disks.map(|disk| disk["rate_limit_group"].as_str().unwrap().to_owned()).collect()
        })
        .await;
    });
}

/// Connects with a read timeout, because a VMM socket that already has a client never answers.
fn connect(socket: &Path) -> UnixStream {
    let socket = UnixStream::connect(socket).unwrap();
    socket.set_read_timeout(Some(BOOT_TIMEOUT)).unwrap();
    socket
}

/// Checks that all disks share one throttle group. `groups` queries the VMM in a directory for each
/// disk's group.
async fn check_shared_limits(driver: &dyn Hypervisor, groups: impl Fn(&Path) -> Vec<String>) {
    let dirs = [vm_dir(), vm_dir()];
    let [(_, first), (_, second)] = &dirs;
    let check = async |guest: &Guest| {
        let read = guest.run_as_root("cat /usr/bin/* > /dev/null; echo read").await;
        assert_eq!(read.stdout, "read\n", "{read:?}");
        let groups = groups(guest.vm.dir());
        // The writable disk, one layer, and the kernel modules disk if the host could build it.
        assert_eq!(groups, vec!["disks"; groups.len()]);
        assert!(groups.len() >= 2, "{groups:?}");
    };
    let Some(booted) = Guest::boot(driver, first).await else { return };
    check(&booted).await;
    driver.make_template(SHAPE).await.unwrap();
    let layers = vec![layer(second).unwrap()];
    let mut restored = Guest::restore_only(driver, second, layers).await;
    configure(&mut restored, 1).await;
    check(&restored).await;
}
