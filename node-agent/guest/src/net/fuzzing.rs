//! Entry points for fuzzing the code that parses workload traffic.

use std::task::{Context, Poll, Waker};
use std::time::Duration;

use towline_proto::v1::{DnsRecord, LookupAnswer};

use super::connection::{Connection, Outgoing};
use super::dns::{self, Parsed};
use super::names::Names;
use super::packet::{self, Content, FlowKey, PACKET_MAX, Unreachable};

/// Validates the packets that a connection emits.
struct Checked(Vec<u8>);

impl Outgoing for Checked {
    fn packet(&mut self, len: usize, fill: &mut dyn FnMut(&mut [u8])) {
        assert!(len <= PACKET_MAX);
        self.0.resize(len, 0);
        fill(&mut self.0);
        assert!(matches!(packet::read(&self.0), Content::Tcp { .. } | Content::Nothing));
    }
}

/// Processes packets that each have a two-byte length prefix. Each is parsed, rejected statelessly,
/// and fed to the connection that the first SYN opened.
pub fn packets(mut bytes: &[u8]) {
    let mut open: Option<(FlowKey, Connection)> = None;
    let mut now = Duration::ZERO;
    while let Some((len, rest)) = bytes.split_first_chunk() {
        let (packet, rest) = rest.split_at(rest.len().min(u16::from_be_bytes(*len).into()));
        bytes = rest;
        now += Duration::from_millis(300);

        for why in [Unreachable::Host, Unreachable::Port, Unreachable::Prohibited] {
            if let Some(reply) = packet::unreachable(packet, why) {
                assert!(reply.len() <= 1280 && matches!(packet::read(&reply), Content::Nothing));
            }
        }

        match packet::read(packet) {
            Content::Tcp { key, segment } => {
                if let Some(reply) = packet::reset(&key, &segment) {
                    let Content::Tcp { segment, .. } = packet::read(&reply) else {
                        panic!("a reset is a segment")
                    };
                    assert!(segment.resets && packet::reset(&key, &segment).is_none());
                }
                take(&mut open, key, segment.opens, packet, now);
            }
            Content::Udp { key, data } => {
                assert!(packet::datagram(&key, data).is_some());
            }
            Content::Prohibited | Content::Nothing => {}
        }
    }
}

fn take(
    open: &mut Option<(FlowKey, Connection)>,
    key: FlowKey,
    opens: bool,
    packet: &[u8],
    now: Duration,
) {
    let mut out = Checked(Vec::new());
    let Some((_, connection)) = open.as_mut().filter(|(other, _)| *other == key) else {
        if opens && open.is_none() {
            *open = Some((key, Connection::accept(&key, packet, 7, 4096, now, &mut out)));
        }
        return;
    };

    connection.receive(packet, now, &mut out);

    // Echo the received bytes. A leading dot closes the connection.
    let mut cx = Context::from_waker(Waker::noop());
    let mut received = Vec::new();
    let _ = connection.poll_receive(&mut cx, |_, bytes| {
        received.extend_from_slice(bytes);
        Poll::Ready(bytes.len())
    });
    if !received.is_empty() {
        let _ = connection.poll_send(&mut cx, |_, room| {
            let len = room.len().min(received.len());
            room[..len].copy_from_slice(&received[..len]);
            Poll::Ready(len)
        });
    }
    if received.first() == Some(&b'.') {
        connection.finish();
    }

    connection.poll(now, &mut out);
    let _ = (connection.due(now), connection.unacked_for(now), connection.is_closed());
}

/// Parses a DNS message and builds its response.
pub fn question(bytes: &[u8]) {
    let mut names = Names::default();
    names.bind("known.example");

    for by_tcp in [false, true] {
        let answer = match dns::read(bytes, by_tcp, &names) {
            Parsed::Node(query) => {
                let record = DnsRecord {
                    record_type: query.record_type.into(),
                    ttl_s: 1,
                    data: vec![7; 90],
                };
                let result = LookupAnswer {
                    response_code: 0,
                    has_ipv4: true,
                    has_ipv6: true,
                    records: vec![record; 60],
                };
                query.answer(&result, &mut names)
            }
            Parsed::Answer(answer) => answer,
            Parsed::Nothing => continue,
        };

        assert!(answer.len() >= 12 && answer[..2] == bytes[..2], "an answer to this question");
        assert!(by_tcp || answer.len() <= bytes.len().max(4096), "it fits a datagram");
    }
}
