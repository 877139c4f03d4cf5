//! Port forwarding in both directions, including under load and across kills of the daemon and the
//! node agent; forwarding of the git identity and ssh agent; and `tow cp`.
#![allow(clippy::unwrap_used, reason = "helpers of tests: a panic is the failure")]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use sha2::{Digest, Sha256};
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::http::{SERVER, get};
use towline_end_to_end::run::wait_for;
use towline_end_to_end::{Cluster, or_skip, skipped};

fn port_of(object: &serde_json::Value) -> u16 {
    let port = object["ports"][0]["host_port"].as_u64().unwrap_or_else(|| panic!("{object}"));
    u16::try_from(port).unwrap()
}

#[test]
fn published_port_survives_node_agent_and_daemon_restarts() {
    let cluster = or_skip!(Cluster::up_without_vms());
    let folder = cluster.folder("web");
    let big: Vec<u8> = (0..3_000_000u32).flat_map(u32::to_le_bytes).collect();
    std::fs::write(folder.join("big"), &big).unwrap();
    std::fs::write(folder.join("hello"), "hello").unwrap();
    let args = ["run", "-d", "--json", "-p", "8080", "--"];
    let started = cluster.tow_in(&folder, args.into_iter().chain(SERVER));
    let started = started.finish(BOOT).ok().out();
    let started: serde_json::Value = serde_json::from_str(&started).unwrap();
    let port = port_of(&started);
    let name = started["name"].as_str().unwrap().to_owned();

    // The port stays published on both loopback addresses after `tow` has exited.
    let v4 = format!("127.0.0.1:{port}");
    let hello = || get(&v4, "/hello").filter(|body| body == b"hello");
    wait_for("the server in the sandbox", BOOT, hello);
    if std::net::TcpListener::bind("[::1]:0").is_ok() {
        assert_eq!(get(&format!("[::1]:{port}"), "/hello").unwrap(), b"hello");
    }

    // `tow ports` names the listening process.
    let ports = cluster.json(["ports", "--json", &name]);
    let ours = ports.iter().find(|port| port["port"] == 8080).unwrap();
    assert_eq!(ours["listening"][0]["process"], "python3", "{ours}");
    assert_eq!(ours["published"][0]["host_port"], port, "{ours}");

    // 500 concurrent requests.
    let requests: Vec<_> = (0..500)
        .map(|_| {
            let address = v4.clone();
            std::thread::spawn(move || get(&address, "/hello"))
        })
        .collect();
    let answered = requests.into_iter().filter_map(|request| request.join().unwrap());
    assert_eq!(answered.filter(|body| body == b"hello").count(), 500);

    // A slow transfer survives kills of the node agent.
    let mut stream = TcpStream::connect(&v4).unwrap();
    stream.set_read_timeout(Some(BOOT)).unwrap();
    write!(stream, "GET /big HTTP/1.0\r\n\r\n").unwrap();
    let mut answer = Vec::new();
    let mut piece = vec![0; 64 << 10];
    let mut kills = 0;
    loop {
        let len = stream.read(&mut piece).unwrap();
        if len == 0 {
            break;
        }
        answer.extend_from_slice(&piece[..len]);
        if kills < 2 && answer.len() > (kills + 1) * big.len() / 4 {
            kills += 1;
            cluster.process(&["towline-node-agent", "--config"]).kill();
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    let body = answer.windows(4).position(|w| w == b"\r\n\r\n").unwrap() + 4;
    assert_eq!(kills, 2);
    assert_eq!(Sha256::digest(&answer[body..]), Sha256::digest(&big));

    // After the daemon is killed, the next `tow` that needs it republishes the same port.
    cluster.process(&["tow", "daemon"]).kill();
    wait_for("the port to be free", SHORT, || TcpStream::connect(&v4).is_err().then_some(()));
    let ports = cluster.json(["ports", "--json", &name]);
    assert_eq!(
        ports.iter().find(|p| p["port"] == 8080).unwrap()["published"][0]["host_port"],
        port
    );
    wait_for("the server again", SHORT, hello);

    // A stopped sandbox keeps its port; a removed one does not.
    cluster.tow(["stop", &name]).finish(BOOT).ok();
    let ports = cluster.json(["ports", "--json", &name]);
    assert_eq!(ports[0]["published"][0]["host_port"], port);
    cluster.tow(["rm", &name]).finish(BOOT).ok();
    wait_for("the port to be free", SHORT, || TcpStream::connect(&v4).is_err().then_some(()));
}

/// Three TCP echo servers, on IPv4 loopback, IPv6 loopback and a free port, and a UDP echo server
/// on the second one's port.
const LOOPBACKS: &str = "
import asyncio, resource
most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
async def answer(reader, writer):
    while line := await reader.readline():
        writer.write(b'echo: ' + line)
        await writer.drain()
    writer.close()
class Datagrams(asyncio.DatagramProtocol):
    def connection_made(self, transport):
        self.transport = transport
    def datagram_received(self, said, peer):
        self.transport.sendto(b'echo: ' + said, peer)
async def main():
    loop = asyncio.get_running_loop()
    await loop.create_datagram_endpoint(Datagrams, local_addr=('::1', 8082))
    for at in [('127.0.0.1', 8081), ('::1', 8082), ('127.0.0.1', 0)]:
        server = await asyncio.start_server(answer, *at, backlog=4096)
        print(server.sockets[0].getsockname()[1], flush=True)
    await asyncio.Event().wait()
asyncio.run(main())
";
/// The number of concurrent connections through one published port.
const CONNECTIONS: usize = 2000;
/// The memory that an open connection may cost the daemon or the node agent, in KiB.
const CONNECTION_KIB_MAX: u64 = 64;

/// Returns the memory that a process has allocated and touched, in KiB. This leaves out its code.
fn anonymous_kib(pid: impl std::fmt::Display) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let size = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    size.trim().trim_end_matches(" kB").parse().unwrap()
}

#[test]
fn loopback_servers_are_reachable_with_thousands_of_connections() {
    let cluster = or_skip!(Cluster::up_without_vms());
    let folder = cluster.folder("loopbacks");
    let run = ["run", "-d", "--", "python3", "-c", LOOPBACKS];
    let name = cluster.tow_in(&folder, run).finish(BOOT).ok().out();
    let ports = wait_for("the servers", BOOT, || {
        let output = cluster.tow(["logs", &name]).finish(SHORT).ok().out();
        let ports: Vec<u16> = output.lines().filter_map(|line| line.parse().ok()).collect();
        (ports.len() == 3).then_some(ports)
    });
    let ask = |port: u16, text: &str| {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream.set_read_timeout(Some(BOOT)).unwrap();
        writeln!(stream, "{text}").unwrap();
        stream
    };
    let read_response = |stream: &TcpStream| {
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line).unwrap();
        line
    };
    let publish = |port: &u16| {
        let published = cluster.json(["ports", "--json", "--publish", &port.to_string(), &name]);
        let ours = published.iter().find(|one| one["port"] == *port).unwrap();
        u16::try_from(ours["published"][0]["host_port"].as_u64().unwrap()).unwrap()
    };
    let here: Vec<u16> = ports.iter().map(publish).collect();
    for port in &here {
        assert_eq!(read_response(&ask(*port, "hello")), "echo: hello\n");
    }
    let published = cluster.json(["ports", "--json", "--publish", "8082/udp", &name]);
    let ours = published.iter().find(|one| one["protocol"] == "udp").unwrap();
    let port = u16::try_from(ours["published"][0]["host_port"].as_u64().unwrap()).unwrap();
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    let mut output = [0; 100];
    // A datagram may be lost.
    let len = wait_for("an answer to a datagram", BOOT, || {
        socket.send_to(b"hello", ("127.0.0.1", port)).unwrap();
        socket.recv(&mut output).ok()
    });
    assert_eq!(&output[..len], b"echo: hello");

    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let most = rustix::process::Rlimit { current: limit.maximum, ..limit };
    rustix::process::setrlimit(rustix::process::Resource::Nofile, most).unwrap();
    let programs = [&["tow", "daemon"][..], &["towline-node-agent", "--config"]];
    let pids = programs.map(|words| cluster.process(words).pid);
    let before_kib = pids.map(anonymous_kib);

    // The server keeps a connection open after its answer. Once all have answered, all are therefore
    // open from end to end, however the programs were scheduled.
    let all: Vec<TcpStream> = (0..CONNECTIONS).map(|n| ask(here[0], &n.to_string())).collect();
    for (number, stream) in all.iter().enumerate() {
        assert_eq!(read_response(stream), format!("echo: {number}\n"));
    }
    for ((words, pid), before_kib) in programs.into_iter().zip(pids).zip(before_kib) {
        let each_kib = anonymous_kib(pid).saturating_sub(before_kib) / CONNECTIONS as u64;
        assert!(each_kib <= CONNECTION_KIB_MAX, "{words:?} needs {each_kib} KiB for each");
    }

    for stream in &all {
        stream.shutdown(Shutdown::Write).unwrap();
    }
    for stream in &all {
        assert_eq!(read_response(stream), "");
    }
}

#[test]
fn listening_ports_are_published_automatically_unless_disabled() {
    let cluster = or_skip!(Cluster::up_without_vms());
    let folder = cluster.folder("appears");
    std::fs::write(folder.join("hello"), "hello").unwrap();
    let free = || {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.local_addr().unwrap().port()
    };
    let serve = |options: &[&str], port: u16| {
        let port = port.to_string();
        let server = ["--", "python3", "-m", "http.server", &port];
        cluster.tow_in(&folder, ["run"].iter().chain(options).chain(&server))
    };
    let hello = |port: u16| get(&format!("127.0.0.1:{port}"), "/hello");
    let end = |server: towline_end_to_end::Running| {
        let pid = rustix::process::Pid::from_raw(server.pid()).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        server.finish(BOOT)
    };
    let wanted = free();
    let unwanted = free();
    let server = serve(&[], wanted);
    let quiet = serve(&["--no-auto-publish"], unwanted);
    wait_for("the port to appear", BOOT, || hello(wanted).filter(|body| body == b"hello"));
    // Both commands run in one sandbox, so the first also publishes the second one's port.
    wait_for("the other one", BOOT, || hello(unwanted).filter(|body| body == b"hello"));
    end(server);
    wait_for("both ports to close with the command that published them", SHORT, || {
        let gone = |port| TcpStream::connect(("127.0.0.1", port)).is_err();
        (gone(wanted) && gone(unwanted)).then_some(())
    });
    end(quiet);

    let holder = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = holder.local_addr().unwrap().port();
    let server = serve(&[], taken);
    let ports = || {
        let all = cluster.json(["ports", "--json"]);
        u16::try_from(all.first()?["published"][0]["host_port"].as_u64()?).ok()
    };
    let port = wait_for("the port to appear elsewhere", BOOT, ports);
    wait_for("the server", BOOT, || hello(port).filter(|body| body == b"hello"));
    let output = end(server).err();
    assert!(output.contains(&taken.to_string()), "{output}");
}

/// Sends a message to each port and prints the response or the error.
const CLIENT: &str = "
import socket, sys
for port in sys.argv[1:]:
    try:
        with socket.create_connection(('localhost', int(port))) as service:
            service.sendall(b'hello')
            service.shutdown(socket.SHUT_WR)
            print('heard', service.makefile().read())
    except ConnectionError as error:
        print(type(error).__name__)
";

/// Opens more connections than the tunnel carries at once, and counts the correct responses.
const MANY_CLIENTS: &str = "
import socket
crowd = [socket.create_connection(('127.0.0.1', 15432), 60) for _ in range(600)]
for number, one in enumerate(crowd):
    one.sendall(b'%d' % number)
    one.shutdown(socket.SHUT_WR)
print(sum(one.makefile().read() == f'echo: {number}' for number, one in enumerate(crowd)))
";

#[test]
fn reverse_tcp_forward_lasts_as_long_as_its_command() {
    let cluster = or_skip!(Cluster::up_without_vms());
    let folder = cluster.folder("reverse");
    let service = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let here = service.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for stream in service.incoming() {
            let mut stream = stream.unwrap();
            let mut output = String::new();
            std::thread::spawn(move || {
                // A connection that only probes the service sends nothing.
                stream.read_to_string(&mut output).unwrap();
                let _ = write!(stream, "echo: {output}");
            });
        }
    });
    let closed_port = {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.local_addr().unwrap().port()
    };
    let port = format!("{here}:15432");
    let none = format!("{closed_port}:15433");
    let ask = ["--", "python3", "-c", CLIENT, "15432", "15433", "15434"];
    let run = ["run", "--reverse", &port, "--reverse", &none];
    let done = cluster.tow_in(&folder, run.iter().chain(&ask)).finish(BOOT).ok();
    let heard: Vec<String> = done.out().lines().map(str::to_owned).collect();
    assert_eq!(heard[0], "heard echo: hello");
    assert!(["heard ", "heard", "ConnectionResetError", "BrokenPipeError"].contains(&&*heard[1]));
    assert_eq!(heard[2], "ConnectionRefusedError");
    assert!(done.err().contains(&closed_port.to_string()), "{}", done.err());
    let crowd = ["run", "--reverse", &port, "--", "python3", "-c", MANY_CLIENTS];
    assert_eq!(cluster.tow_in(&folder, crowd).finish(BOOT).ok().out(), "600");

    let without = cluster.tow_in(&folder, ["run"].iter().chain(&ask)).finish(BOOT).ok();
    assert_eq!(without.out().lines().next(), Some("ConnectionRefusedError"));
    let taken = "import socket, subprocess, time; s = socket.create_server(('127.0.0.1', 15432)); \
                 print('taken', flush=True); time.sleep(600)";
    let holder = cluster.tow_in(&folder, ["run", "-d", "--", "python3", "-c", taken]);
    let name = holder.finish(BOOT).ok().out();
    wait_for("the port to be taken", BOOT, || {
        (cluster.tow(["logs", &name]).finish(SHORT).ok().out() == "taken").then_some(())
    });
    let refused = cluster.tow_in(&folder, run.iter().chain(&ask)).finish(BOOT).expect(125);
    assert!(refused.err().contains("15432"), "{}", refused.err());
}

/// Sends the shortest and longest datagrams from both loopback addresses at once.
const UDP_CLIENT: &str = "
import socket
both = [socket.socket(family, socket.SOCK_DGRAM) for family in (socket.AF_INET, socket.AF_INET6)]
for one, host in zip(both, ('127.0.0.1', '::1')):
    one.settimeout(60)
    one.connect((host, 5353))
for size in (0, 1, 65507):
    for one, byte in zip(both, (b'a', b'b')):
        one.send(byte * size)
    print([one.recv(65535) for one in both] == [b'A' * size, b'B' * size])
";

#[test]
fn reverse_udp_forward_answers_each_peer() {
    let cluster = or_skip!(Cluster::up_without_vms());
    let folder = cluster.folder("reverse");
    let service = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = format!("{}:5353/udp", service.local_addr().unwrap().port());
    std::thread::spawn(move || {
        let mut output = vec![0; 65_535];
        while let Ok((len, peer)) = service.recv_from(&mut output) {
            service.send_to(&output[..len].to_ascii_uppercase(), peer).unwrap();
        }
    });
    let ask = |flags: &[&str]| {
        let line = [&["run"], flags, &["--", "python3", "-c", UDP_CLIENT]].concat();
        cluster.tow_in(&folder, line).finish(BOOT)
    };
    assert_eq!(ask(&["--reverse", &port]).ok().out(), "True\nTrue\nTrue");
    let without = ask(&[]).expect(1);
    assert!(without.err().contains("ConnectionRefusedError"), "{}", without.err());
}

#[test]
fn busy_port_is_reported_and_a_foreground_port_closes_with_its_command() {
    let cluster = or_skip!(Cluster::up_without_vms());
    let folder = cluster.folder("web");
    std::fs::write(folder.join("hello"), "hello").unwrap();
    let holder = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = holder.local_addr().unwrap().port();
    let spec = format!("{taken}:8080");
    let serve = ["run", "-p", &spec, "--"];
    let server = cluster.tow_in(&folder, serve.into_iter().chain(SERVER));
    let ports = || {
        let all = cluster.json(["ports", "--json"]);
        let port = all.first()?["published"][0]["host_port"].as_u64()?;
        u16::try_from(port).ok()
    };
    let port = wait_for("the port to be published", BOOT, ports);
    assert_ne!(port, taken);
    let address = format!("127.0.0.1:{port}");
    let hello = || get(&address, "/hello").filter(|body| body == b"hello");
    wait_for("the server in the sandbox", BOOT, hello);
    let pid = rustix::process::Pid::from_raw(server.pid()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    let done = server.finish(BOOT);
    let output = taken.to_string();
    assert!(done.err().contains(&output), "{}", done.err());
    wait_for("the port to be free", SHORT, || TcpStream::connect(&address).is_err().then_some(()));
}

#[test]
fn git_identity_and_ssh_agent_are_forwarded() {
    let cluster = or_skip!(Cluster::up_without_vms());
    let folder = cluster.folder("commits");
    let git = |args: &[&str]| cluster.command("git", &folder).args(args).output();
    if git(&["init", "--quiet"]).is_err() {
        skipped!("`git` is not installed");
    }
    git(&["config", "user.name", "Ada \"of\" Here"]).unwrap();
    git(&["config", "user.email", "ada@example.org"]).unwrap();
    let script = "cd /tmp && git init -q r && cd r && git commit -q --allow-empty -m x && \
                  git log -1 --format='%an <%ae>'";
    let done = cluster.sh(&folder, script).ok();
    assert_eq!(done.out(), "Ada \"of\" Here <ada@example.org>");

    let forward = ["run", "--forward", "ssh-agent", "--", "ssh-add", "-l"];
    let refused = cluster.tow_in(&folder, forward).finish(BOOT).expect(125);
    assert!(refused.err().contains("SSH_AUTH_SOCK"), "{}", refused.err());

    let socket = cluster.root().join("agent.sock");
    let agent = cluster.command("ssh-agent", &folder).arg("-D").arg("-a").arg(&socket).spawn();
    let Ok(mut agent) = agent else { skipped!("`ssh-agent` is not installed") };
    wait_for("the agent's socket", SHORT, || socket.exists().then_some(()));
    let key = cluster.root().join("key");
    let run = |command: &mut Command| {
        let output = command.env("SSH_AUTH_SOCK", &socket).output().unwrap();
        assert!(output.status.success(), "{command:?}: {output:?}");
    };
    let mut keygen = cluster.command("ssh-keygen", &folder);
    run(keygen.args(["-q", "-t", "ed25519", "-N", "", "-C", "key-of-the-laptop", "-f"]).arg(&key));
    run(cluster.command("ssh-add", &folder).arg("-q").arg(&key));
    let mut command = cluster.tow_command(&folder, forward);
    command.env("SSH_AUTH_SOCK", &socket);
    let listed = towline_end_to_end::Running::start(&mut command, None).finish(BOOT).ok();
    assert!(listed.out().contains("key-of-the-laptop"), "{}", listed.out());
    // The agent was forwarded for that command only.
    let without = cluster.sh(&folder, "echo \"[$SSH_AUTH_SOCK]\"; ls /run/towline | grep -c ^ssh-");
    assert_eq!(without.out(), "[]\n0");
    agent.kill().unwrap();
    agent.wait().unwrap();
}

#[test]
fn cp_copies_both_ways_like_docker() {
    let cluster = or_skip!(Cluster::up_without_vms());
    let folder = cluster.folder("copies");
    let name =
        cluster.tow_in(&folder, ["run", "-d", "--", "sleep", "1000"]).finish(BOOT).ok().out();
    let here = cluster.root().join("work");
    let copy = |from: &str, to: &str| cluster.tow_in(&here, ["cp", from, to]).finish(BOOT);
    std::fs::create_dir_all(here.join("tree/deep")).unwrap();
    let bytes: Vec<u8> = (0..2_000_000u32).flat_map(u32::to_le_bytes).collect();
    std::fs::write(here.join("tree/deep/file"), &bytes).unwrap();
    std::os::unix::fs::symlink("deep/file", here.join("tree/link")).unwrap();

    copy("tree", &format!("{name}:/tmp/there")).ok();
    let owner = cluster.tow(["exec", &name, "--", "stat", "-c", "%U %a", "/tmp/there/deep/file"]);
    let owner = owner.finish(SHORT).ok().out();
    let me = cluster.tow(["exec", &name, "--", "id", "-un"]).finish(SHORT).ok().out();
    assert_eq!(owner, format!("{me} 644"));
    copy(&format!("{name}:/tmp/there"), "back").ok();
    assert_eq!(std::fs::read(here.join("back/deep/file")).unwrap(), bytes);
    assert_eq!(std::fs::read_link(here.join("back/link")).unwrap(), Path::new("deep/file"));
    let archive = copy(&format!("{name}:/tmp/there/deep"), "-").ok().stdout;
    let mut into = cluster.tow_command(&here, ["cp", "-", &format!("{name}:/tmp")]);
    towline_end_to_end::Running::start(&mut into, Some(archive)).finish(BOOT).ok();
    let same = ["exec", &name, "--", "cmp", "/tmp/deep/file", "/tmp/there/deep/file"];
    cluster.tow(same).finish(SHORT).ok();

    let absent = copy(&format!("{name}:/tmp/absent"), "x").expect(1);
    assert!(absent.err().contains("/tmp/absent"), "{}", absent.err());
    cluster.tow(["stop", &name]).finish(BOOT).ok();
    let stopped = copy(".", &format!("{name}:/tmp/there")).expect(1);
    assert!(stopped.err().contains(&format!("tow start {name}")), "{}", stopped.err());
}
