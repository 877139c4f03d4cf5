//! Fuzz targets for every parser of untrusted input. `tests/fuzz` drives them with libFuzzer, and
//! `make test` replays the checked-in corpus. A target fails by panicking.

mod policies;

use std::collections::BTreeMap;
use std::process::Command;

use bytes::{Bytes, BytesMut};
use towline_attest::{Bundle, Verdict};
use towline_filesync::copy::incremental::{self, Channel};
use towline_filesync::copy::{Destination, unpack};
use towline_filesync::restrictions::Restrictions;
use towline_filesync::tree::Root;
use towline_node_helper::policy::{Table, Vmm};
use towline_node_helper::protocol::{Malformed, Request};
use towline_proto::command_log::CommandLog;
use towline_proto::durable::Durable;
use towline_proto::frame;
use towline_proto::limits::{LOG_MAX, TCP_FIRST_WINDOW};
use towline_proto::mux::preamble::{HostScan, Marker};
use towline_proto::mux::terms::Terms;
use towline_proto::mux::{End, Mux, Read, WINDOW};
use towline_proto::v1;

pub use policies::{connection_openings, policy_decisions, policy_documents};

/// A fuzz target.
pub type Target = fn(&[u8]);

macro_rules! targets {
    ($($target:ident)*) => { &[$((stringify!($target), $target)),*] };
}

/// Every target, with the name of its directory in `corpus`.
pub const TARGETS: &[(&str, Target)] = targets! {
    connection_openings copy_archives copy_steps dns_questions docker_documents dockerfiles egress
    elf_files envd_requests frames fuse_requests guest_messages helper_requests initial_uploads
    layer_archives layer_streams log_frames oci_documents otlp_requests policy_decisions
    policy_documents registry_answers sync_frames tcp_frames workload_packets
};

/// Fuzzes the frame decoder and every message type that a frame can hold.
pub fn frames(bytes: &[u8]) {
    let mut buffer = BytesMut::from(bytes);
    while let Ok(Some(frame)) = frame::decode(&mut buffer) {
        let (offset, data) = frame.split_data().unwrap_or_default();
        assert!(data.len() <= frame.body.len(), "{offset}");
        drop(frame.decode::<v1::StreamOpen>());
        drop(frame.decode::<v1::StreamError>());
        drop(frame.decode::<v1::DaemonRequest>());
        drop(frame.decode::<v1::DaemonAnswer>());
        drop(frame.decode::<v1::ExecStarted>());
        drop(frame.decode::<v1::ExecExit>());
        drop(frame.decode::<v1::ExecList>());
        drop(frame.decode::<v1::DiffPart>());
        drop(frame.decode::<v1::DiffDone>());
        drop(frame.decode::<v1::SaveOpen>());
        drop(frame.decode::<v1::Saved>());
        drop(frame.decode::<v1::SaveSecrets>());
        drop(frame.decode::<v1::LayerPart>());
        drop(frame.decode::<v1::LayerDone>());
        drop(frame.decode::<v1::LocalContent>());
        drop(frame.decode::<v1::SignedTicket>());
    }
}

/// Fuzzes a guest's side of the guest link: the preamble reply, the multiplexer and the control
/// stream.
pub fn guest_messages(bytes: &[u8]) {
    preamble_reply(bytes);
    let mut mux = Mux::new(End::Host, Terms::new(WINDOW));
    for chunk in bytes.chunks(61) {
        if mux.receive(Bytes::copy_from_slice(chunk)).is_err() {
            break;
        }
        let mut out = BytesMut::new();
        mux.transmit(&mut out, 64 << 10);
        while let Some((stream, _)) = mux.accept() {
            let mut into = [0; 512];
            while let Ok(Read::Data(read)) = mux.read(stream, &mut into) {
                assert!(read <= into.len());
            }
        }
    }
    towline_node_agent::guest::fuzz_control(bytes);
}

/// Fuzzes the preamble reply. A guest knows the marker and nonce, and chooses its own terms.
fn preamble_reply(bytes: &[u8]) {
    let mut scan = HostScan::new(&[Marker::BOOT], b"nonce of fuzzing");
    let mut mux = Mux::new(End::Host, Terms::new(WINDOW));
    let Ok(stream) = mux.open(towline_proto::mux::Priority::Bulk) else { return };
    for chunk in bytes.chunks(61) {
        let Ok(session) = scan.push(Bytes::copy_from_slice(chunk)) else { return };
        if let Some(terms) = scan.terms() {
            mux.agree(terms);
        }
        if mux.receive(session).is_err() {
            return;
        }
        let _full_or_ended = mux.write(stream, chunk);
        mux.transmit(&mut BytesMut::new(), 64 << 10);
    }
}

/// Fuzzes the helper with a sequence of requests from a compromised node agent. Every accepted
/// request must be a known operation, on an allowed program, within limits.
pub fn helper_requests(bytes: &[u8]) {
    let mut table = Table::new(vec!["/usr/bin/vmm".into()], (1000, 2), BTreeMap::new(), None);
    for (now, packet) in (1..).zip(bytes.split(|&byte| byte == b'\n')) {
        // Supply as many descriptors as the request declares.
        let request = Request::parse(packet, 0).or_else(|error| match error {
            Malformed::Descriptors { wanted, .. } => Request::parse(packet, wanted),
            other => Err(other),
        });

        match request {
            Ok(Request::Spawn(spawn)) => {
                let Ok(uid) = table.admit(&spawn, now) else { continue };
                assert!((1000..1002).contains(&uid) && spawn.program == "/usr/bin/vmm");
                assert!(spawn.files.iter().all(|given| given.path.starts_with('/')));
                assert!(spawn.files.iter().all(|given| !given.path.contains("/../")));
                assert!(table.iter().all(|(name, vmm)| vmm.uid != uid && *name != spawn.name));
                let bound = spawn.bound.then_some(now % 2);
                table.started(spawn.name, Vmm { pid: 2, uid, bound });
            }
            Ok(Request::End { name, .. }) => {
                if table.get(&name).is_ok() {
                    table.ended(&name);
                }
            }
            Ok(Request::Lease { until_ns }) => {
                let renewed = table.renew(until_ns, now);
                assert!(renewed.is_err() || table.expired(now).is_empty());
            }
            Ok(Request::List { .. }) => assert!(table.iter().count() <= 2),
            Ok(Request::Bind { device, .. }) => {
                assert!(
                    device.as_str().bytes().all(|b| b.is_ascii_hexdigit() || b":.".contains(&b))
                );
            }
            Ok(Request::Release { .. } | Request::Devices {}) => {}
            Err(error) => assert!(error.to_string().len() < 2048),
        }
    }
}

/// Fuzzes the index, manifest and config of an OCI image layout, and its attestations.
pub fn oci_documents(bytes: &[u8]) {
    for bundle in [Bundle::parse(bytes), Bundle::parse_envelope(bytes)].into_iter().flatten() {
        assert!(!matches!(towline_attest::check(&bundle, "sha256:00", &[]), Verdict::Valid(_)));
        drop(bundle.predicate());
    }
    drop(Bundle::parse_simple_signing(bytes, "AA=="));
    towline_images::fuzzing::oci_document(bytes);
}

/// Fuzzes a registry's challenges, error bodies and ranges, and image references.
pub fn registry_answers(bytes: &[u8]) {
    towline_images::fuzzing::registry_answer(bytes);
}

/// Fuzzes the `manifest.json` of a `docker save` archive, and the client's Docker configuration.
pub fn docker_documents(bytes: &[u8]) {
    towline_images::fuzzing::docker_manifest(bytes);
    let Ok(config) = towline_workspace::registry_login::Config::parse(bytes) else { return };
    for (registry, repository) in [("docker.io", "library/x"), ("quay.io", "team/x"), ("", "")] {
        drop(config.stored(registry, repository));
        let helper = config.helper(registry);
        assert!(
            helper.is_none_or(|program| !program.contains('/')),
            "a helper's name has no slash"
        );
    }
}

/// Fuzzes the normalisation of a layer's tar archive.
pub fn layer_archives(bytes: &[u8]) {
    towline_images::fuzzing::layer_archive(bytes);
}

/// Fuzzes the file entries that a guest sends for `tow save`.
pub fn layer_streams(bytes: &[u8]) {
    towline_images::fuzzing::layer_stream(bytes);
}

/// Fuzzes a guest's FUSE requests to the local image, and the manifest that a restarted node agent
/// reads.
pub fn fuse_requests(bytes: &[u8]) {
    towline_images::fuzzing::fuse_request(bytes);
    towline_images::fuzzing::local_manifest(bytes);
}

/// Fuzzes a guest's egress requests, and the feed file that records them.
pub fn egress(bytes: &[u8]) {
    towline_node_agent::egress::fuzz(bytes);
    towline_node_agent::feed::fuzz_file(bytes);
}

/// Fuzzes the file sync messages from a guest.
pub fn sync_frames(bytes: &[u8]) {
    towline_filesync::wire::fuzz(bytes);
}

/// Fuzzes a forwarded connection's frames, from either end.
pub fn tcp_frames(bytes: &[u8]) {
    let mut state = Durable::default();
    if state.attach(0).is_err() {
        return;
    }
    state.on_read(Bytes::from_static(b"ours"));
    let mut buffer = BytesMut::from(bytes);
    while let Ok(Some(frame)) = frame::decode(&mut buffer) {
        if let Ok(v1::TcpConnected { received_offset }) = frame.decode() {
            drop(state.attach(received_offset));
        }
        drop(state.on_frame(&frame));
        assert!(state.held() <= TCP_FIRST_WINDOW + 4, "buffered data stays within the window");
        while state.next_outgoing().is_some() {}
    }
}

/// Fuzzes the archive that a sandbox sends to `tow cp`. Nothing outside the destination may change.
pub fn copy_archives(bytes: &[u8]) {
    let Ok(outer) = tempfile::tempdir() else { return };
    let inner = outer.path().join("destination");
    let made = std::fs::create_dir(&inner).and_then(|()| {
        std::os::unix::fs::symlink(outer.path(), inner.join("out"))?;
        Root::open(&inner)
    });
    let Ok(root) = made else { return };
    let place = Destination { root, only: None, directory_only: false };
    drop(unpack(bytes, &place, None));
    let beside = std::fs::read_dir(outer.path()).into_iter().flatten().count();
    assert_eq!(beside, 1, "nothing is created outside the destination");
    assert!(!inner.join(".tow-stage").exists(), "the staging directory is removed");
}

/// Fuzzes the messages of an incremental `tow cp` from a sandbox. Nothing outside the destination may
/// change.
pub fn copy_steps(mut bytes: &[u8]) {
    let Ok(outer) = tempfile::tempdir() else { return };
    let inner = outer.path().join("destination");
    let root = std::fs::create_dir(&inner).and_then(|()| {
        std::os::unix::fs::symlink(outer.path(), inner.join("out"))?;
        Root::open(&inner)
    });
    let Ok(root) = root else { return };

    let place = Destination { root, only: None, directory_only: false };
    let mut answers = std::io::sink();
    let channel = Channel::new(&mut bytes, &mut answers);
    drop(incremental::receive(&place, &Restrictions::default(), channel));

    let beside = std::fs::read_dir(outer.path()).into_iter().flatten().count();
    assert_eq!(beside, 1, "nothing is created outside the destination");
}

/// Fuzzes the workload's outbound packets, as the guest agent reads them from its TUN device.
pub fn workload_packets(bytes: &[u8]) {
    towline_guest_agent::net::fuzzing::packets(bytes);
}

/// Fuzzes DNS queries to the sandbox's resolver.
pub fn dns_questions(bytes: &[u8]) {
    towline_guest_agent::net::fuzzing::question(bytes);
}

/// Parses the requests of E2B's SDKs in the guest agent.
pub fn envd_requests(bytes: &[u8]) {
    towline_guest_agent::envd::fuzzing::request(bytes);
}

/// Fuzzes the scan of a Dockerfile for the images and files that it refers to.
pub fn dockerfiles(bytes: &[u8]) {
    towline_workspace::recipe::fuzz_dockerfile(bytes);
    towline_workspace::recipe::migration::plan::fuzz(&String::from_utf8_lossy(bytes));
}

/// Fuzzes the programs and libraries of an image that is hardened or rebased.
pub fn elf_files(bytes: &[u8]) {
    towline_harden::fuzz_elf(bytes);
}

/// Fuzzes the OpenTelemetry requests that a workload sends to its node.
pub fn otlp_requests(bytes: &[u8]) {
    towline_node_agent::feed::fuzz_otlp(bytes);
}

/// Fuzzes a client's initial upload. Whatever it sends, e2fsck must find nothing on the disk.
pub fn initial_uploads(bytes: &[u8]) {
    let disk = tempfile::NamedTempFile::new().expect("a temporary file");
    towline_node_agent::sandbox::fuzz_initial_upload(bytes, disk.path()).expect("a written disk");
    let check = Command::new("/sbin/e2fsck").args(["-n", "-f"]).arg(disk.path()).output();
    let check = check.expect("e2fsck is installed");
    // With `-n`, e2fsck answers "no" to each repair, and some of those leave its status at 0.
    let report = String::from_utf8_lossy(&check.stdout);
    assert!(check.status.success() && !report.contains("? no"), "{report}");
}

/// Fuzzes the parts of a command's log that a guest sends. The node's copy stays within its limit,
/// and a reader who has seen all of it gets nothing more.
pub fn log_frames(bytes: &[u8]) {
    let mut log = CommandLog::default();
    let mut buffer = BytesMut::from(bytes);
    while let Ok(Some(frame)) = frame::decode(&mut buffer) {
        let Ok(part) = frame.decode::<v1::LogPart>() else { continue };
        log.apply(&part);
        let whole = log.after(&part.exec_id, 0);
        assert_eq!((whole.end(), log.end()), (part.end(), part.end()));
        assert!(whole.records.iter().map(|record| record.data.len()).sum::<usize>() <= LOG_MAX);
        assert!(log.after(&part.exec_id, whole.end()).records.is_empty());
    }
}
