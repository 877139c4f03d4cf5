//! Tests of the state machine against a model guest, with disconnects at arbitrary points.

use super::*;
use bytes::BytesMut;
use proptest::prelude::*;
use v1::exec_open::How as Wire;

/// A guest that runs `cat`. It stalls when its unacknowledged output fills the window.
#[derive(Default)]
struct Guest {
    accepted: Vec<u8>,
    consumed: usize,
    eof: bool,
    sent: usize,
    /// The offset at which the send window starts.
    from: usize,
    acked: usize,
}

impl Guest {
    fn open(&mut self, open: &v1::ExecOpen) -> Frame {
        let from = match open.how.as_ref().unwrap() {
            Wire::Start(_) => 0,
            Wire::Resume(resume) => usize::try_from(resume.stdout_offset).unwrap(),
        };
        // Output that the client has not consumed still counts against the window.
        let consumed = match open.how.as_ref().unwrap() {
            Wire::Start(_) => 0,
            Wire::Resume(resume) => usize::try_from(resume.stdout_consumed.unwrap()).unwrap(),
        };
        (self.sent, self.from) = (from, consumed.min(from));
        let started = v1::ExecStarted {
            exec_id: open.exec_id.clone(),
            stdin_offset: self.consumed as u64,
            stdout_offset: from as u64,
            ..Default::default()
        };
        Frame::message(FrameKind::Started, &started)
    }

    fn take(&mut self, outgoing: Outgoing) {
        match outgoing {
            Outgoing::Stdin(offset, bytes) => {
                let offset = usize::try_from(offset).unwrap();
                assert!(offset <= self.accepted.len(), "input arrives in order");
                self.accepted.extend(bytes.iter().skip(self.accepted.len() - offset));
            }
            Outgoing::Frame(frame) if frame.is(FrameKind::StdinEof) => self.eof = true,
            Outgoing::Frame(frame) if frame.is(FrameKind::Ack) => {
                let ack: v1::ExecAck = frame.decode().unwrap();
                self.acked = usize::try_from(ack.stdout_offset).unwrap();
                self.from = self.from.max(self.acked);
            }
            Outgoing::Frame(_) => {}
        }
        assert!(self.accepted.len() - self.consumed <= UNACKED_MAX);
        self.consumed = self.accepted.len().min(self.acked + UNACKED_MAX);
    }

    fn next_frame(&mut self, max: usize) -> Option<Frame> {
        self.consumed = self.accepted.len().min(self.acked + UNACKED_MAX);
        let window = (self.from + UNACKED_MAX).min(self.consumed);
        if self.sent < window {
            let end = window.min(self.sent + max);
            let frame =
                Frame::data(FrameKind::Stdout, self.sent as u64, &self.accepted[self.sent..end]);
            self.sent = end;
            return Some(frame);
        }
        (self.eof && self.sent == self.accepted.len()).then(|| {
            let exit = v1::ExecExit { stdout_bytes: self.consumed as u64, ..Default::default() };
            Frame::message(FrameKind::Exit, &exit)
        })
    }

    /// Returns the acknowledgement of the consumed input.
    fn ack(&self) -> Frame {
        let ack = v1::ExecAck { stdin_offset: self.consumed as u64, ..Default::default() };
        Frame::message(FrameKind::Ack, &ack)
    }
}

fn start() -> ExecClient {
    ExecClient::new(vec![1; 16], ExecMode::Start(v1::ExecStart::default()))
}

fn started() -> ExecClient {
    let mut client = start();
    let frame = Guest::default().open(&client.open());
    client.on_frame(&frame).unwrap();
    client
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn every_byte_is_delivered_once_across_disconnects(
        input in prop::collection::vec(1usize..1_000_000, 0..20),
        steps in prop::collection::vec((0u8..6, 1usize..400_000), 0..400),
    ) {
        let total: usize = input.iter().sum();
        let mut whole = Vec::from_iter(0..=250u8).repeat(total / 251 + 1);
        whole.truncate(total);
        let mut client = start();
        let mut guest = Guest::default();
        let mut input = VecDeque::from(input);
        let mut read = 0;
        let mut got = BytesMut::new();
        let mut cut = true;
        // Run the random steps, then fault-free steps until the command exits.
        let plain = (0..4000u16).map(|n| ((n % 4) as u8, 400_000));
        for (what, max) in steps.into_iter().chain(plain) {
            if cut {
                let frame = guest.open(&client.open());
                client.on_frame(&frame).unwrap();
                cut = false;
            }
            match what {
                0 => match input.pop_front() {
                    Some(len) if client.input_room() >= len => {
                        client.on_input(whole[read..read + len].to_vec().into());
                        read += len;
                    }
                    Some(len) => input.push_front(len),
                    None => client.on_input_end(),
                },
                1 => {
                    // Drain the queue, as a real driver does.
                    while let Some(out) = client.next_outgoing() { guest.take(out) }
                    client.on_frame(&guest.ack()).unwrap();
                }
                2 | 3 => if let Some(frame) = guest.next_frame(max)
                    && let Event::Output(stream, bytes) = client.on_frame(&frame).unwrap()
                {
                    client.consumed(stream, bytes.len());
                    got.extend_from_slice(&bytes);
                },
                // Disconnect, losing the frames in flight in one direction.
                4 => { while client.next_outgoing().is_some() {} client.broken(); cut = true; }
                _ => { guest.next_frame(max); client.broken(); cut = true; }
            }
            if client.exit().is_some() {
                break;
            }
        }
        prop_assert!(client.exit().is_some(), "the command ends");
        prop_assert!(guest.accepted == whole);
        prop_assert!(got == whole);
    }
}

/// Otherwise a guest whose window is full would stall forever.
#[test]
fn the_last_ack_is_repeated_after_a_resume() {
    let mut client = started();
    let chunk = vec![0; DATA_CHUNK_MAX];
    for offset in (0..UNACKED_MAX).step_by(DATA_CHUNK_MAX) {
        client.on_frame(&Frame::data(FrameKind::Stdout, offset as u64, &chunk)).unwrap();
        client.consumed(Stream::Stdout, DATA_CHUNK_MAX);
    }
    while client.next_outgoing().is_some() {}
    client.broken();
    let all = UNACKED_MAX as u64;
    let started = v1::ExecStarted { stdout_offset: all, ..Default::default() };
    client.on_frame(&Frame::message(FrameKind::Started, &started)).unwrap();
    client.on_input(vec![7; 100].into());
    let Some(Outgoing::Frame(frame)) = client.next_outgoing() else { panic!("a frame, first") };
    let ack: v1::ExecAck = frame.decode().unwrap();
    assert!(frame.is(FrameKind::Ack) && ack.stdout_offset == all, "{ack:?}");
    assert!(matches!(client.next_outgoing(), Some(Outgoing::Stdin(0, _))));
    assert!(client.next_outgoing().is_none(), "once");
}

#[test]
fn unacknowledged_input_is_limited_to_the_window() {
    let mut client = started();
    client.on_input(vec![7; UNACKED_MAX].into());
    assert_eq!(client.input_room(), 0);
    while client.next_outgoing().is_some() {}
    assert_eq!(client.input_room(), 0, "sent is not acknowledged");
    let ack = v1::ExecAck { stdin_offset: 1000, ..Default::default() };
    client.on_frame(&Frame::message(FrameKind::Ack, &ack)).unwrap();
    assert_eq!(client.input_room(), 1000);
}

#[test]
fn a_signal_does_not_wait_behind_input() {
    let mut client = started();
    client.on_input(vec![7; 100].into());
    client.signal(2);
    let Some(Outgoing::Frame(frame)) = client.next_outgoing() else { panic!("a frame") };
    assert!(frame.is(FrameKind::Signal));
}

#[test]
fn protocol_violations_are_errors() {
    type Expected = fn(&ProtocolError) -> bool;
    let cases: [(Frame, Expected); 4] = [
        (Frame::data(FrameKind::Stdout, 1, b"x"), |e| matches!(e, ProtocolError::Gap { .. })),
        (Frame::raw(FrameKind::Stderr, &b"short"[..]), |e| matches!(e, ProtocolError::Frame(_))),
        (
            Frame::message(
                FrameKind::Exit,
                &v1::ExecExit { stdout_bytes: 1, ..Default::default() },
            ),
            |e| matches!(e, ProtocolError::Truncated { .. }),
        ),
        (
            Frame::message(
                FrameKind::Started,
                &v1::ExecStarted { stdin_offset: 9, ..Default::default() },
            ),
            |e| matches!(e, ProtocolError::Stdin { .. }),
        ),
    ];
    for (frame, expected) in cases {
        let error = started().on_frame(&frame).unwrap_err();
        assert!(expected(&error), "{error}");
    }
    let mut client = started();
    let chunk = vec![0; DATA_CHUNK_MAX];
    let error = (0..1000u64)
        .map(|n| Frame::data(FrameKind::Stdout, n * chunk.len() as u64, &chunk))
        .find_map(|frame| client.on_frame(&frame).err());
    assert_eq!(error, Some(ProtocolError::Window));
}

#[test]
fn a_resume_carries_the_received_offset_and_reclaims_stdin() {
    let mut client = started();
    client.on_frame(&Frame::data(FrameKind::Stdout, 0, b"hello")).unwrap();
    client.broken();
    let Some(Wire::Resume(resume)) = client.open().how else { panic!("a resume") };
    assert_eq!((resume.stdout_offset, resume.take_stdin), (5, true));
}

#[test]
fn only_the_first_attach_displaces_other_clients() {
    let mut client = ExecClient::new(vec![1; 16], ExecMode::Attach(v1::ExecResume::default()));
    client.identify(7);
    let resume_fields = |client: &ExecClient| {
        let Some(Wire::Resume(resume)) = client.open().how else { panic!("a resume") };
        (resume.client, resume.goes_on)
    };
    assert_eq!(resume_fields(&client), (7, false));
    client.on_frame(&Frame::message(FrameKind::Started, &v1::ExecStarted::default())).unwrap();
    client.broken();
    assert_eq!(resume_fields(&client), (7, true));
}

#[test]
fn exit_is_acknowledged_after_all_output_is_consumed() {
    let mut client = started();
    client.on_frame(&Frame::data(FrameKind::Stdout, 0, b"hi")).unwrap();
    let exit = v1::ExecExit { stdout_bytes: 2, ..Default::default() };
    client.on_frame(&Frame::message(FrameKind::Exit, &exit)).unwrap();
    assert!(client.next_outgoing().is_none());
    client.consumed(Stream::Stdout, 2);
    let Some(Outgoing::Frame(frame)) = client.next_outgoing() else { panic!("a frame") };
    assert!(frame.is(FrameKind::Ack));
    assert!(client.next_outgoing().is_none());
}

#[test]
fn input_after_an_attach_follows_earlier_input() {
    let mut client = ExecClient::new(vec![1; 16], ExecMode::Attach(v1::ExecResume::default()));
    let started = |stdin_offset, stdin_received| {
        let started = v1::ExecStarted { stdin_offset, stdin_received, ..Default::default() };
        Frame::message(FrameKind::Started, &started)
    };
    let is_sent = |client: &mut ExecClient, offset| {
        let mut next = std::iter::from_fn(|| client.next_outgoing());
        let next = next.find(|next| matches!(next, Outgoing::Stdin(..)));
        let is =
            matches!(&next, Some(Outgoing::Stdin(at, bytes)) if *at == offset && bytes == "hi");
        assert!(is, "{next:?}");
    };
    client.on_input("hi".into());
    client.on_frame(&started(3, 10)).unwrap();
    is_sent(&mut client, 10);
    assert_eq!(client.input_room(), UNACKED_MAX - 9, "earlier clients' input counts too");
    client.broken();
    client.on_frame(&started(4, 12)).unwrap();
    is_sent(&mut client, 10);
    let ack = v1::ExecAck { stdin_offset: 12, ..Default::default() };
    client.on_frame(&Frame::message(FrameKind::Ack, &ack)).unwrap();
    assert_eq!(client.input_room(), UNACKED_MAX);
}

#[test]
fn input_is_discarded_if_stdin_was_closed_before_the_attach() {
    let mut client = ExecClient::new(vec![1; 16], ExecMode::Attach(v1::ExecResume::default()));
    client.on_input("hi".into());
    let started =
        v1::ExecStarted { stdin_received: 10, stdin_ended: true, ..v1::ExecStarted::default() };
    client.on_frame(&Frame::message(FrameKind::Started, &started)).unwrap();
    assert_eq!(client.input_room(), UNACKED_MAX);
    client.on_input("more".into());
    let Some(Outgoing::Frame(frame)) = client.next_outgoing() else { panic!("the end") };
    assert!(frame.is(FrameKind::StdinEof) && frame.split_data().unwrap().0 == 10);
    assert!(client.next_outgoing().is_none());
}
