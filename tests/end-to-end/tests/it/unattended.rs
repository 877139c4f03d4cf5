//! Clusters that start from static configuration: key rotation under load, replaced nodes, and
//! drains on shutdown and on a spot notice.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;
use towline_end_to_end::busybox::{Busybox, create};
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::run::{StopOnDrop, wait_for};
use towline_end_to_end::{Fleet, or_skip};
use towline_test_support::is_offline;

/// Prints numbered lines until `/stop` exists.
const COUNT: &str =
    "i=0; until [ -e /stop ]; do echo $i; : > /started; i=$((i+1)); sleep 0.2; done";
/// Pause between commands of the background load.
const LOAD_INTERVAL: Duration = Duration::from_millis(300);

fn start(members: &[&str], nodes: &[(&str, &str)]) -> Result<Fleet, String> {
    let busybox = Busybox::find()?;
    let fleet = Fleet::unattended(members, nodes)?;
    busybox.import(&fleet.laptop);
    Ok(fleet)
}

#[test]
fn keys_are_rotated_while_a_sandbox_is_in_use() {
    if !is_offline() {
        return;
    }
    let fleet = or_skip!(start(&["m1", "m2", "m3"], &[("n1", "")]));
    let laptop = &fleet.laptop;
    let tow = |arguments: &[&str]| laptop.tow(arguments).finish(BOOT);
    fleet.log_in_with_secret("idle").ok();
    tow(&["context", "use", "ops"]).ok();
    create(laptop, "work", &[]).unwrap();
    let exec = |script: &str| laptop.tow(["exec", "--no-sync", "work", "--", "sh", "-c", script]);
    let counter = exec(COUNT);
    wait_for("the command to start", SHORT, || {
        (exec("test -e /started").finish(SHORT).code == 0).then_some(())
    });
    let keys =
        |arguments: &[&str]| laptop.json([&["keys"], arguments, &["--json"]].concat()).remove(0);
    let before = keys(&["status"]);

    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let over = StopOnDrop(&over);
        scope.spawn(|| {
            while !over.0.load(Ordering::Relaxed) {
                assert_eq!(exec("echo alive").finish(SHORT).ok().out(), "alive");
                std::thread::sleep(LOAD_INTERVAL);
            }
        });
        let rotated = keys(&["rotate"]);
        assert_eq!(
            [&rotated["phase"], &rotated["ca_sha256"][0]],
            [&json!("rotated"), &before["ca_sha256"][0]]
        );
        tow(&["keys", "rotate"]).expect(1);
        assert!(tow(&["keys", "retire"]).expect(1).err().contains("log in again"));
        let retired = keys(&["retire", "--force"]);
        for key in ["ca_sha256", "ticket_key_ids"] {
            assert_eq!(retired[key], json!([rotated[key][1]]));
            assert_ne!(retired[key], before[key]);
        }
        over.0.store(true, Ordering::Relaxed);
    });
    exec(": > /stop").finish(SHORT).ok();
    let lines = counter.finish(SHORT).ok().out();
    assert!(lines.lines().count() > 2);
    assert!(lines.lines().zip(0..).all(|(line, number)| line == number.to_string()), "{lines}");

    // Servers start with the new keys, and the daemon opens a new link with them.
    for member in ["m1", "m2", "m3"] {
        fleet.kill(member);
        fleet.start_member(member);
    }
    fleet.kill("n1");
    fleet.start_node_agent("n1");
    create(laptop, "later", &[]).unwrap();
    exec("true").finish(BOOT).ok();
    // A login that missed the whole rotation needs only the secret.
    fleet.log_in_with_secret("idle").ok();
    assert_eq!(keys(&["status"])["generation"], 4);
}

/// Serves both clouds' spot notices on loopback. Returns the URL and the switch for the notice.
fn metadata_service() -> (String, Arc<AtomicBool>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let has_notice = Arc::new(AtomicBool::new(false));
    let switch = Arc::clone(&has_notice);
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let has = |line: &str| head.iter().any(|it| it.to_lowercase().starts_with(line));
            let is_aws = has("get /latest/meta-data/spot/instance-action ")
                && has("x-aws-ec2-metadata-token: session");
            let is_google = has("get /computemetadata/v1/instance/preempted ")
                && has("metadata-flavor: google");
            let is_login =
                has("put /latest/api/token ") && has("x-aws-ec2-metadata-token-ttl-seconds:");
            let is_preempted = has_notice.load(Ordering::Relaxed);
            let (status, body) = if is_login {
                (200, "session")
            } else if is_aws && is_preempted {
                (200, r#"{"action": "stop", "time": "2030-01-01T08:22:00Z"}"#)
            } else if is_aws {
                (404, "")
            } else if is_google {
                (200, if is_preempted { "TRUE" } else { "FALSE" })
            } else {
                (401, "")
            };
            let length = body.len();
            let _ = write!(stream, "HTTP/1.1 {status} -\r\nContent-Length: {length}\r\n\r\n{body}");
        }
    });
    (url, switch)
}

#[test]
fn nodes_drain_themselves_and_are_replaced_without_an_operator() {
    if !is_offline() {
        return;
    }
    let (url, has_notice) = metadata_service();
    let spot = |cloud: &str| format!("spot_notice = {cloud:?}\nspot_notice_url = {url:?}");
    let fleet = or_skip!(start(&["m1"], &[("n1", &spot("aws")), ("n2", &spot("google"))]));
    let laptop = &fleet.laptop;
    let tow = |arguments: &[&str]| laptop.tow(arguments).finish(BOOT).ok();
    let is_draining = |node: &str| !fleet.node(node)["drain"].is_null();
    for is_due in [true, false] {
        has_notice.store(is_due, Ordering::Relaxed);
        wait_for("both nodes to follow the notice", SHORT, || {
            (is_draining("n1") == is_due && is_draining("n2") == is_due).then_some(())
        });
    }

    tow(&["node", "cordon", "n2"]);
    create(laptop, "moves", &[]).unwrap();
    tow(&["exec", "--no-sync", "moves", "--", "sh", "-c", ": > /kept"]);
    tow(&["node", "label", "n1", "zone=a"]);
    create(laptop, "stays", &["--node-label", "zone=a"]).unwrap();
    fleet.run_node_command("n2", &["resume"]).expect(1);
    tow(&["node", "uncordon", "n2"]);

    // A restart of the node agent drains nothing.
    let pid = fleet.pid("n1").to_string();
    fleet.signal("n1", Signal::TERM);
    wait_for("the node agent to exit", SHORT, || {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        status.contains("zombie").then_some(())
    });
    fleet.kill("n1");
    fleet.start_node_agent("n1");
    tow(&["exec", "--no-sync", "stays", "--", "sh", "-c", ":"]);
    assert!(!is_draining("n1"));

    fleet.run_node_command("n1", &["drain", "--stop-after", "1"]).ok();
    assert_eq!(laptop.inspect("stays")["phase"], "stopped");
    assert_eq!(laptop.inspect("moves")["node"], fleet.node("n2")["id"]);
    tow(&["start", "moves"]);
    tow(&["exec", "--no-sync", "moves", "--", "sh", "-c", "test -e /kept"]);
    fleet.run_node_command("n1", &["resume"]).ok();
    tow(&["start", "stays"]);

    // A machine with an empty disk takes over the name once the node is unresponsive.
    tow(&["rm", "-f", "stays"]);
    let epoch = fleet.node("n1")["epoch"].as_u64().unwrap();
    fleet.lose_disk("n1");
    fleet.start_node_agent("n1");
    wait_for("the replacement to register", BOOT, || {
        (fleet.node("n1")["epoch"].as_u64() > Some(epoch)).then_some(())
    });

    // A node does not follow the secret into a new cluster, even after its certificate is unusable.
    fleet.lose_disk("m1");
    fleet.start_member("m1");
    fleet.kill("n1");
    let config = laptop.root().join("data/n1.toml");
    let renamed =
        std::fs::read_to_string(&config).unwrap().replace("name = \"n1\"", "name = \"n3\"");
    std::fs::write(&config, renamed).unwrap();
    let refused = fleet.run_node_command("n1", &[]).expect(1).err();
    assert!(refused.contains("new cluster"), "{refused}");
}
