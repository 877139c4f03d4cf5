//! Networking of a real sandbox against a fake node: socket errors, DNS, and data in both
//! directions over the real guest link.

use std::sync::{Arc, Mutex};

use sha2::{Digest, Sha256};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use towline_node_agent::vm::Hypervisor;
use towline_proto::frame::FrameKind;
use towline_proto::v1::egress_open::Target;
use towline_proto::v1::{
    EgressOpen, EgressOpened, EgressProtocol, LookupAnswer, StreamError, StreamErrorCode,
    StreamOpen, stream_open::Kind,
};
use towline_streams::{FrameReader, FrameWriter, Incoming, MuxDriver, MuxRecv, MuxSend};

use crate::conformance::guest::{Guest, cloud_hypervisor, process, qemu, run_async, vm_dir};
use crate::form::short_or_long;

/// Returns the number of lines that the guest sends: about 3 MB, or 50 MB in the long form.
fn lines() -> u32 {
    short_or_long(450_000, 6_500_000)
}

type EgressLog = Arc<Mutex<Vec<EgressOpen>>>;

#[test]
fn qemu_egress_goes_only_through_the_node() {
    run_async(async {
        let Some(driver) = qemu().await else { return };
        check_network(&driver).await;
    });
}

#[test]
fn cloud_hypervisor_egress_goes_only_through_the_node() {
    run_async(async {
        let Some(driver) = cloud_hypervisor().await else { return };
        check_network(&driver).await;
    });
}

#[test]
fn process_driver_egress_goes_only_through_the_node() {
    run_async(async {
        let Some(driver) = process() else { return };
        check_network(&driver).await;
    });
}

async fn check_network(driver: &dyn Hypervisor) {
    let (_guard, dir) = vm_dir();
    let Some(mut guest) = Guest::boot(driver, &dir).await else { return };
    let log = serve(&mut guest);
    guest.check_device().await;
    guest.check_socket_errors(&log).await;
    guest.check_dns(&log).await;
    guest.check_bulk_transfer().await;
    guest.check_many_connections().await;
}

impl Guest {
    async fn check_device(&self) {
        let out =
            self.run(&["cat", "/etc/resolv.conf", "/proc/net/dev", "/proc/net/if_inet6"]).await;
        assert!(out.stdout.starts_with("nameserver 198.18.0.2\n"), "{out:?}");
        assert!(out.stdout.contains("tow0:") && out.stdout.contains("lo:"), "{out:?}");
        assert!(!out.stdout.contains("fe80"), "no link-local address is assigned: {out:?}");
    }

    async fn check_socket_errors(&self, log: &EgressLog) {
        for (port, text) in
            [(1, "Connection refused"), (2, "Connection refused"), (3, "No route to host")]
        {
            for address in ["203.0.113.9", "2001:db8::9"] {
                let script = format!("exec 3<>/dev/tcp/{address}/{port}");
                let out = self.run(&["bash", "-c", &script]).await;
                assert!(out.code != 0 && out.stderr.contains(text), "{script}: {out:?}");
            }
        }
        assert_eq!(log.lock().unwrap().len(), 6);
        // `read` would take one byte of the datagram and lose the rest.
        let script = "exec 3<>/dev/udp/203.0.113.9/7; echo ping >&3; head -n 1 <&3";
        let out = self.run(&["bash", "-c", script]).await;
        assert_eq!(out.stdout, "ping\n", "{out:?}");
    }

    async fn check_dns(&self, log: &EgressLog) {
        let script = "exec 3<>/dev/tcp/web.test/7; echo hello >&3; read -t 60 line <&3; echo $line";
        let out = self.run(&["bash", "-c", script]).await;
        assert_eq!(out.stdout, "hello\n", "{out:?}");
        let target = log.lock().unwrap().last().unwrap().target.clone();
        assert_eq!(target, Some(Target::Name("web.test".into())));
        let out = self.run(&["bash", "-c", "exec 3<>/dev/tcp/missing.test/7"]).await;
        assert!(out.stderr.contains("not known"), "{out:?}");
        // A hand-written DNS query over TCP. The response has its id and the name's address.
        let script = r#"
            socket(S, 2, 1, 6) or die; connect(S, pack("SnC4x8", 2, 53, 198, 18, 0, 2)) or die $!;
            my $q = pack("n6", 4711, 256, 1, 0, 0, 0) . "\3web\4test\0" . pack("n2", 1, 1);
            syswrite(S, pack("n", length $q) . $q); my $a = "";
            while (length($a) < 2 || length($a) < 2 + unpack("n", $a)) { sysread(S, $a, 4096, length $a) or die }
            print unpack("n", substr($a, 2)), " ", join(".", unpack("C4", substr($a, -4))), "\n";
        "#;
        let out = self.run(&["perl", "-e", script]).await;
        assert_eq!(out.stdout, "4711 198.18.1.0\n", "{out:?}");
    }

    async fn check_bulk_transfer(&self) {
        let lines = lines();
        // Upload, half-close, and read back the node's digest of the data.
        let script = format!(
            r#"socket(S, 2, 1, 6) or die; connect(S, pack("SnC4x8", 2, 9, 203, 0, 113, 9)) or die $!;
            open(F, "seq 1 {lines} |"); while (sysread(F, my $b, 65536)) {{
                my $o = 0; while ($o < length $b) {{ $o += syswrite(S, $b, length($b) - $o, $o) or die $! }}
            }}
            shutdown(S, 1); while (sysread(S, my $b, 100)) {{ print $b }}"#
        );
        let out = self.run(&["perl", "-e", &script]).await;
        let wanted = format!("{:x?}", Sha256::digest(numbers()));
        assert_eq!(out.stdout, wanted, "{}", out.stderr);
        let out = self.run(&["bash", "-c", "sha256sum < /dev/tcp/2001:db8::9/19"]).await;
        let hex: String =
            Sha256::digest(numbers()).iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(out.stdout, format!("{hex}  -\n"), "{out:?}");
    }

    async fn check_many_connections(&self) {
        let count = 200.min(towline_proto::mux::GUEST_OPENED_MAX - 8);
        let script = format!(
            "for i in $(seq {count}); do exec {{fd}}<>/dev/tcp/203.0.113.9/7 || exit 1; all+=($fd); done
             for fd in ${{all[@]}}; do echo $fd >&$fd; done
             for fd in ${{all[@]}}; do read -t 60 line <&$fd; [ $line = $fd ] || exit 1; done; echo all"
        );
        let out = self.run(&["bash", "-c", &script]).await;
        assert_eq!(out.stdout, "all\n", "{out:?}");
    }
}

/// Serves the guest's streams as a fake node, and records its egress requests.
fn serve(guest: &mut Guest) -> EgressLog {
    let (_, none, _) = MuxDriver::host(tokio::io::duplex(1).0, &[], [0; 16]);
    let mut incoming: Incoming = std::mem::replace(&mut guest.link.incoming, none);
    let log = EgressLog::default();
    let shared_log = Arc::clone(&log);
    tokio::spawn(async move {
        while let Some((send, receive)) = incoming.next().await {
            tokio::spawn(serve_stream(Arc::clone(&shared_log), send, receive));
        }
    });
    log
}

async fn serve_stream(log: EgressLog, send: MuxSend, receive: MuxRecv) {
    let mut reader = FrameReader::new(receive);
    let mut writer = FrameWriter::new(send);
    let open: StreamOpen = reader.next().await.unwrap().unwrap().decode().unwrap();
    match open.kind.unwrap() {
        Kind::Lookup(open) => {
            let response_code = if open.name == "web.test" { 0 } else { 3 };
            let answer = LookupAnswer { response_code, has_ipv4: true, ..LookupAnswer::default() };
            writer.send_message(FrameKind::LookupAnswer, &answer).await.unwrap();
            writer.finish().await.unwrap();
        }
        Kind::Egress(open) => serve_egress(log, open, reader, writer).await,
        other => panic!("a guest opened {other:?}"),
    }
}

async fn serve_egress(
    log: EgressLog,
    open: EgressOpen,
    mut reader: FrameReader<MuxRecv>,
    mut writer: FrameWriter<MuxSend>,
) {
    log.lock().unwrap().push(open.clone());
    let code = match open.port {
        1 => StreamErrorCode::Blocked,
        2 => StreamErrorCode::ConnectionRefused,
        3 => StreamErrorCode::Unreachable,
        _ => StreamErrorCode::Unspecified,
    };
    if code != StreamErrorCode::Unspecified {
        let error = StreamError { code: code.into(), message: String::new() };
        writer.send_message(FrameKind::Error, &error).await.unwrap();
        return writer.finish().await.unwrap();
    }
    writer.send_message(FrameKind::EgressOpened, &EgressOpened {}).await.unwrap();
    if open.protocol() == EgressProtocol::Udp {
        while let Ok(Some(frame)) = reader.next().await {
            assert!(frame.is(FrameKind::EgressDatagram));
            writer.send(&frame).await.unwrap();
        }
        return;
    }
    let mut receive = reader.into_parts().0;
    let mut send = writer.into_inner();
    match open.port {
        7 => drop(tokio::io::copy(&mut receive, &mut send).await),
        9 => {
            let mut digest = Sha256::new();
            let mut buffer = vec![0; 64 << 10];
            loop {
                let len = receive.read(&mut buffer).await.unwrap();
                if len == 0 {
                    break;
                }
                digest.update(&buffer[..len]);
            }
            send.write_all(format!("{:x?}", digest.finalize()).as_bytes()).await.unwrap();
        }
        19 => send.write_all(&numbers()).await.unwrap(),
        other => panic!("no such port: {other}"),
    }
    let _ = send.shutdown().await;
}

/// Returns the output of `seq 1 N` for [`lines`] lines.
fn numbers() -> Vec<u8> {
    (1..=lines()).flat_map(|number| format!("{number}\n").into_bytes()).collect()
}
