use proptest::prelude::*;

use super::*;

/// One end and its local socket's input and output.
struct End {
    state: Durable,
    input: Vec<u8>,
    sent: usize,
    output: Vec<u8>,
    saw_eof: bool,
}

impl End {
    fn new(input: Vec<u8>) -> Self {
        Self { state: Durable::default(), input, sent: 0, output: Vec::new(), saw_eof: false }
    }

    fn read(&mut self, max: usize) {
        let len = max.min(self.state.room()).min(self.input.len() - self.sent);
        self.state.on_read(Bytes::copy_from_slice(&self.input[self.sent..self.sent + len]));
        self.sent += len;
        if self.sent == self.input.len() {
            self.state.on_read_end();
        }
    }

    fn write(&mut self, max: usize) {
        match self.state.next_write() {
            Some(Write::Bytes(bytes)) => {
                let len = max.min(bytes.len());
                self.output.extend_from_slice(&bytes[..len]);
                self.state.written(len);
            }
            Some(Write::End) => {
                assert!(!self.saw_eof, "EOF is delivered once");
                self.saw_eof = true;
                self.state.end_written();
            }
            Some(Write::Reset) => panic!("unexpected reset"),
            None => {}
        }
    }
}

/// Both ends and the frames in flight.
struct Pair {
    ends: [End; 2],
    wire: [VecDeque<Frame>; 2],
}

impl Pair {
    fn attach(&mut self) {
        let received = [0, 1].map(|end| self.ends[end].state.received_offset());
        self.ends[0].state.attach(received[1]).unwrap();
        self.ends[1].state.attach(received[0]).unwrap();
    }

    fn cut(&mut self) {
        for end in 0..2 {
            self.ends[end].state.detach();
            self.wire[end].clear();
        }
        self.attach();
    }

    fn send(&mut self, from: usize) {
        if let Some(outgoing) = self.ends[from].state.next_outgoing() {
            self.wire[from].push_back(outgoing.to_frame());
        }
    }

    fn deliver(&mut self, from: usize) {
        if let Some(frame) = self.wire[from].pop_front() {
            self.ends[1 - from].state.on_frame(&frame).unwrap();
        }
    }

    fn step(&mut self, (what, end, size): (u8, usize, usize)) {
        match what {
            0 | 1 => self.ends[end].read(size),
            2 | 3 => self.ends[end].write(size),
            4..=6 => self.send(end),
            7..=9 => self.deliver(end),
            10 => self.ends[end].state.set_low_memory(size % 2 == 0),
            _ => self.cut(),
        }
        for end in &self.ends {
            assert!(end.state.held() <= 2 * TCP_WINDOW + TCP_FIRST_WINDOW, "memory is bounded");
        }
    }

    fn finish(&mut self) {
        // Bounded: every round makes progress until the transfer is complete.
        for _ in 0..10_000 {
            for end in 0..2 {
                self.ends[end].read(DATA_CHUNK_MAX);
                self.ends[end].write(DATA_CHUNK_MAX);
                self.send(end);
                self.deliver(end);
            }
            if self.ends.iter().all(|end| end.state.is_complete()) {
                return;
            }
        }
        panic!("the connection stalled");
    }
}

/// Returns fewer than `max` bytes without a pattern. Generating each byte by itself would take most of a
/// test's time.
fn noise(max: usize) -> impl Strategy<Value = Vec<u8>> {
    (0..max, any::<u64>()).prop_map(|(len, mut state)| {
        let next = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            state.to_be_bytes()[0]
        };
        std::iter::repeat_with(next).take(len).collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn no_bytes_are_lost_or_duplicated_across_link_failures(
        forward in noise(300_000),
        back in 0usize..100_000,
        steps in prop::collection::vec((0u8..13, 0usize..2, 1usize..100_000), 0..400),
    ) {
        let back: Vec<u8> = (0..back).map(|i| (i % 251).to_le_bytes()[0]).collect();
        let ends = [End::new(forward.clone()), End::new(back.clone())];
        let mut pair = Pair { ends, wire: [VecDeque::new(), VecDeque::new()] };
        pair.attach();
        for step in steps {
            pair.step(step);
        }
        pair.finish();
        prop_assert!(pair.ends[1].output == forward, "forward");
        prop_assert!(pair.ends[0].output == back, "back");
    }

    #[test]
    fn hostile_frames_neither_panic_nor_exceed_the_window(
        frames in prop::collection::vec(
            (100u8..105, any::<bool>(), any::<u64>(), noise(70_000)),
            0..20,
        ),
    ) {
        let mut state = Durable::default();
        state.attach(0).unwrap();
        state.on_read(Bytes::from_static(b"ours"));
        for (kind, near, offset, bytes) in frames {
            let offset = if near { state.received_offset() } else { offset };
            let mut body = offset.to_le_bytes().to_vec();
            body.extend(bytes);
            let _ = state.on_frame(&Frame { kind, body: body.into() });
            prop_assert!(state.held() <= TCP_FIRST_WINDOW + 4);
            while state.next_outgoing().is_some() {}
        }
    }
}

#[test]
fn a_reset_waits_for_flow_controlled_data() {
    let mut state = Durable::default();
    state.attach(0).unwrap();
    let page = vec![7; TCP_FIRST_WINDOW + 1000];
    state.on_read(page.clone().into());
    state.on_local_reset();
    let mut sent = 0;
    while let Some(Outgoing::Data(offset, bytes)) = state.next_outgoing() {
        assert_eq!(offset, sent);
        sent += bytes.len() as u64;
    }
    assert_eq!(sent, TCP_FIRST_WINDOW as u64);
    assert!(!state.is_reset() && !state.wants_to_send());
    let more = Outgoing::Ack { offset: sent, limit: 2 * sent };
    state.on_frame(&more.to_frame()).unwrap();
    assert!(matches!(state.next_outgoing(), Some(Outgoing::Data(_, rest)) if rest.len() == 1000));
    assert_eq!(state.next_outgoing(), Some(Outgoing::Reset));
}

#[test]
fn a_reset_follows_earlier_data() {
    let mut state = Durable::default();
    state.attach(0).unwrap();
    state.on_read(Bytes::from_static(b"last words"));
    state.on_local_reset();
    assert!(matches!(state.next_outgoing(), Some(Outgoing::Data(0, _))));
    assert_eq!(state.next_outgoing(), Some(Outgoing::Reset));
    assert!(state.is_reset() && state.next_outgoing().is_none());

    let mut peer = Durable::default();
    peer.attach(0).unwrap();
    peer.on_data(0, Bytes::from_static(b"last words")).unwrap();
    peer.on_frame(&Outgoing::Reset.to_frame()).unwrap();
    assert_eq!(peer.next_write(), Some(Write::Bytes(Bytes::from_static(b"last words"))));
    peer.written(10);
    assert_eq!(peer.next_write(), Some(Write::Reset));
}

#[test]
fn the_first_bytes_do_not_wait_for_a_long_frame() {
    let mut state = Durable::default();
    state.attach(0).unwrap();
    state.on_read(vec![7; TCP_FIRST_WINDOW].into());
    let mut pieces = Vec::new();
    while let Some(Outgoing::Data(_, bytes)) = state.next_outgoing() {
        pieces.push(bytes.len() >> 10);
    }
    assert_eq!(pieces, [1, 1, 2, 4, 8, 16, 32]);
}

#[test]
fn early_data_is_resent_until_acknowledged() {
    let mut state = Durable::default();
    state.on_read(Bytes::from_static(b"GET /"));
    assert_eq!(state.first(3), Bytes::from_static(b"GET"));
    assert_eq!(state.first(100), Bytes::from_static(b"GET /"));
    state.on_read(Bytes::from_static(b"x"));
    assert_eq!(state.next_first(100), Some((5, Bytes::from_static(b"x"))));
    assert_eq!(state.next_first(100), None);
    state.attach(3).unwrap();
    assert_eq!(state.next_outgoing(), Some(Outgoing::Data(3, Bytes::from_static(b" /"))));
    assert_eq!(state.next_outgoing(), Some(Outgoing::Data(5, Bytes::from_static(b"x"))));
}

#[test]
fn gaps_and_data_after_eof_are_rejected() {
    let mut state = Durable::default();
    state.on_data(0, Bytes::from_static(b"abc")).unwrap();
    assert!(matches!(state.on_data(4, Bytes::new()), Err(DurableError::Gap { .. })));
    assert!(matches!(state.on_end(2), Err(DurableError::AfterEnd)));
    state.on_end(3).unwrap();
    assert!(matches!(state.on_data(3, Bytes::from_static(b"d")), Err(DurableError::AfterEnd)));
    assert!(matches!(state.attach(1), Err(DurableError::Gone { .. })));
}
