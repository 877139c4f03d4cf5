//! The guest link's sans-IO multiplexer: many streams with credit-based flow control over one byte
//! pipe.
//!
//! A [`Mux`] is one session, and [`preamble`] finds the start of a session in the pipe.
//! `towline-streams` adds the IO. Invariant: for any input, memory is bounded by the stream windows
//! and the stream limit, and nothing panics.

pub mod preamble;
mod stream;
pub mod terms;
mod wire;

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};

use crate::limits::GUEST_STREAMS_MAX;
use stream::Stream;
use terms::{Terms, WINDOW_MIN};
use wire::{Kind, Parsed, Parser};

pub use wire::HEADER_LEN;

/// Name of the virtio-serial port that carries the guest link.
pub const PORT_NAME: &str = "dev.towline.link";
/// The guest agent's port when the guest link uses vsock.
pub const VSOCK_PORT: u32 = 1024;
/// This build's receive window per stream. Each end announces its own in its [`terms`].
pub const WINDOW: u32 = 512 << 10;
/// Longest DATA payload in version 1. With its header, it fills one write to a virtio-serial port.
pub const PIECE_MAX: usize = (32 << 10) - HEADER_LEN;
/// Size of a stream's send buffer. The writer blocks when it is full.
pub const SEND_BUFFER_MAX: usize = 128 << 10;
/// A node's initial receive window for a stream opened by the guest. It grows as the stream is
/// read, up to the full window, drawing on [`EXTRA_MAX`].
pub const FIRST_WINDOW: u32 = WINDOW_MIN;
/// Total credit that a node grants one guest beyond the initial windows.
pub const EXTRA_MAX: u32 = 32 << 20;
/// Limit on concurrent streams opened by a guest: control, file system, and one per workload
/// connection. With the initial windows and the extra credit, it limits a hostile guest to 48 MiB
/// of the node's memory.
pub const GUEST_OPENED_MAX: usize = 1024;
/// Limit on queued refusals. A peer that causes more without reading is disconnected.
const REFUSALS_MAX: usize = 1024;
/// Smallest space left in a batch that is worth a DATA frame.
const PIECE_MIN: usize = 512;

/// One frame in this many goes to the lowest priority that has data.
const LOWEST_PRIORITY_INTERVAL: u32 = 8;

/// Reset code: the peer dropped its half before finishing.
pub const CODE_CANCELLED: u32 = 1;
/// Reset code: too many streams.
pub const CODE_REFUSED: u32 = 2;

/// The side of the link. The host opens even stream ids and the guest odd ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The node.
    Host,
    /// The guest agent.
    Guest,
}

/// The send priority of a stream. Earlier variants are sent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Priority {
    /// Control of the guest.
    Control = 0,
    /// Terminals and commands.
    Interactive = 1,
    /// File system requests that a process is blocked on.
    Demand = 2,
    /// Bulk transfers.
    Bulk = 3,
}

const PRIORITIES: usize = 4;

impl Priority {
    fn from_wire(value: u8) -> Option<Self> {
        Some(match value {
            0 => Self::Control,
            1 => Self::Interactive,
            2 => Self::Demand,
            3 => Self::Bulk,
            _ => return None,
        })
    }
}

/// A stream's id, never reused within a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(u32);

impl StreamId {
    fn is_opened_by_guest(self) -> bool {
        self.0 & 1 == 1
    }
}

/// A fatal error of a session, or a failure to open a stream.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MuxError {
    /// The frame's kind is unknown, or its length is invalid for the kind.
    #[error("invalid frame on the guest link: kind {kind} with {len} bytes")]
    BadFrame {
        /// The frame's kind.
        kind: u8,
        /// The announced length.
        len: usize,
    },
    /// A frame for a stream that was never opened, or an invalid OPEN.
    #[error("the guest link carried a frame of kind {kind} for stream {id}, which is not open")]
    BadStream {
        /// The frame's kind.
        kind: u8,
        /// The stream id.
        id: u32,
    },
    /// The peer sent more data than its credit allows.
    #[error("the peer exceeded its credit on stream {id} by {over} bytes")]
    CreditExceeded {
        /// The stream id.
        id: u32,
        /// The excess in bytes.
        over: u32,
    },
    /// The peer granted more credit than its window.
    #[error("the peer gave stream {id} more credit than a window")]
    CreditOverflow {
        /// The stream id.
        id: u32,
    },
    /// The peer opens streams faster than refusals can be sent.
    #[error("the peer keeps opening streams over the limit")]
    TooManyRefusals,
    /// This end has too many streams open, or has used all ids.
    #[error(
        "no more streams can be opened on this guest link (at most {GUEST_STREAMS_MAX} at once)"
    )]
    NoMoreStreams,
}

/// An abnormal end of one direction of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HalfError {
    /// The sender reset the stream.
    #[error("the other end reset the stream (code {0})")]
    Reset(u32),
    /// The receiver stopped reading.
    #[error("the other end stopped reading the stream (code {0})")]
    Stopped(u32),
    /// The stream no longer exists.
    #[error("the stream is closed")]
    Closed,
}

/// The result of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Read {
    /// This many bytes were read, at least one.
    Data(usize),
    /// No data is available yet.
    Pending,
    /// The sender finished.
    End,
}

/// One session of the guest link.
#[derive(Debug)]
pub struct Mux {
    end: End,
    /// This end's receive window per stream.
    window: u32,
    /// The peer's receive window per stream.
    peer_window: u32,
    parser: Parser,
    /// The stream and remaining length of the DATA frame being received. Without a stream, the
    /// bytes are discarded.
    data: Option<(Option<StreamId>, usize)>,
    streams: BTreeMap<StreamId, Stream>,
    next_id: u32,
    peer_next_id: u32,
    opened_by_peer: usize,
    /// Remaining credit beyond the initial windows.
    extra: u32,
    /// Streams with control frames to send.
    urgent: VecDeque<StreamId>,
    /// Streams with data to send, by priority.
    ready: [VecDeque<StreamId>; PRIORITIES],
    turn: u32,
    refusals: VecDeque<StreamId>,
    accepted: VecDeque<StreamId>,
    changed: VecDeque<StreamId>,
}

impl Mux {
    /// Creates a session with this end's terms. The peer's window is assumed to be the minimum
    /// until [`Mux::agree`].
    pub fn new(end: End, ours: Terms) -> Self {
        let (next_id, peer_next_id) = match end {
            End::Host => (0, 1),
            End::Guest => (1, 0),
        };
        Self {
            end,
            window: ours.window,
            peer_window: WINDOW_MIN,
            parser: Parser::default(),
            data: None,
            streams: BTreeMap::new(),
            next_id,
            peer_next_id,
            opened_by_peer: 0,
            extra: EXTRA_MAX,
            urgent: VecDeque::new(),
            ready: Default::default(),
            turn: 0,
            refusals: VecDeque::new(),
            accepted: VecDeque::new(),
            changed: VecDeque::new(),
        }
    }

    /// Applies the peer's terms, letting writers use its window. The window is raised at most once.
    pub fn agree(&mut self, peer: Terms) {
        let more = peer.window.saturating_sub(self.peer_window);
        if self.peer_window != WINDOW_MIN || more == 0 {
            return;
        }

        self.peer_window = peer.window;
        let ids: Vec<StreamId> = self.streams.keys().copied().collect();
        for id in ids {
            if let Some(stream) = self.streams.get_mut(&id) {
                // A stream opened by the guest gets more credit only as the node reads it.
                let is_granted_by_reads = self.end == End::Guest && id.is_opened_by_guest();
                stream.sending.widen(more, if is_granted_by_reads { 0 } else { more });
            }
            self.mark_ready(id);
        }
    }

    /// Opens a stream. The peer learns of it with the next transmission.
    pub fn open(&mut self, priority: Priority) -> Result<StreamId, MuxError> {
        if self.streams.len() >= GUEST_STREAMS_MAX {
            return Err(MuxError::NoMoreStreams);
        }

        let id = StreamId(self.next_id);
        self.next_id = self.next_id.checked_add(2).ok_or(MuxError::NoMoreStreams)?;
        let mut stream = self.stream(id, priority);
        stream.open_due = true;
        self.streams.insert(id, stream);
        self.mark_urgent(id);
        Ok(id)
    }

    /// Takes the next stream opened by the peer.
    pub fn accept(&mut self) -> Option<(StreamId, Priority)> {
        let id = self.accepted.pop_front()?;
        let priority = self.streams.get(&id).map_or(Priority::Bulk, |stream| stream.priority);
        Some((id, priority))
    }

    /// Returns whether [`Mux::accept`] would yield a stream.
    pub fn has_accepted(&self) -> bool {
        !self.accepted.is_empty()
    }

    /// Takes the next stream that may have become readable, writable or finished.
    pub fn next_changed(&mut self) -> Option<StreamId> {
        let id = self.changed.pop_front()?;
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.in_changed = false;
        }
        Some(id)
    }

    /// Buffers as many bytes as fit and returns their number. Zero means that the writer must wait.
    pub fn write(&mut self, id: StreamId, bytes: &[u8]) -> Result<usize, HalfError> {
        let stream = self.streams.get_mut(&id).ok_or(HalfError::Closed)?;
        let len = stream.sending.push(bytes)?;
        self.mark_ready(id);
        Ok(len)
    }

    /// Ends the sending direction after the buffered data.
    pub fn finish(&mut self, id: StreamId) -> Result<(), HalfError> {
        let stream = self.streams.get_mut(&id).ok_or(HalfError::Closed)?;
        stream.sending.finish()?;
        self.mark_ready(id);
        Ok(())
    }

    /// Returns whether all data and the FIN have been transmitted.
    pub fn is_finished(&self, id: StreamId) -> Result<bool, HalfError> {
        self.streams.get(&id).ok_or(HalfError::Closed)?.sending.is_finished()
    }

    /// Aborts the sending direction. Buffered data is discarded and the peer's reader gets an
    /// error.
    pub fn reset(&mut self, id: StreamId, code: u32) {
        if let Some(stream) = self.streams.get_mut(&id)
            && stream.sending.reset(code)
        {
            self.mark_urgent(id);
        }
    }

    /// Releases the sending half, resetting it if it is unfinished.
    pub fn release_sender(&mut self, id: StreamId) {
        self.reset(id, CODE_CANCELLED);
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.sender_released = true;
        }
        self.remove_if_done(id);
    }

    /// Reads received data.
    pub fn read(&mut self, id: StreamId, into: &mut [u8]) -> Result<Read, HalfError> {
        let stream = self.streams.get_mut(&id).ok_or(HalfError::Closed)?;
        let read = stream.receiving.read(into)?;

        // On a node, a stream that is being read grows its window from the credit that all share.
        if self.end == End::Host {
            self.extra -= stream.receiving.widen(self.extra);
        }
        if stream.receiving.credit_due() {
            self.mark_urgent(id);
        }
        Ok(read)
    }

    /// Releases the receiving half. The peer's writer gets an error unless it has finished.
    pub fn release_receiver(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.receiver_released = true;
        if stream.receiving.stop() {
            self.mark_urgent(id);
        }
        self.remove_if_done(id);
    }

    /// Returns the number of open streams.
    pub fn streams(&self) -> usize {
        self.streams.len()
    }

    /// Returns whether [`Mux::transmit`] would produce output.
    pub fn has_output(&self) -> bool {
        !self.refusals.is_empty()
            || !self.urgent.is_empty()
            || self.ready.iter().any(|queue| !queue.is_empty())
    }

    /// Appends frames until `out` has about `limit` bytes or nothing is left to send.
    pub fn transmit(&mut self, out: &mut BytesMut, limit: usize) {
        while out.len() < limit {
            let Some(id) = self.refusals.pop_front() else { break };
            wire::put_u32(out, id, Kind::Reset, CODE_REFUSED);
            wire::put_u32(out, id, Kind::Stop, CODE_REFUSED);
        }

        // Control frames precede data, so a stream's OPEN is sent before its first DATA.
        while out.len() < limit {
            let Some(id) = self.urgent.pop_front() else { break };
            self.transmit_urgent(id, out);
        }

        while out.is_empty() || limit.saturating_sub(out.len()) >= HEADER_LEN + PIECE_MIN {
            let Some(id) = self.next_ready() else { break };
            self.transmit_ready(id, out, limit);
        }
    }

    /// Takes the next stream that may send data, by priority. Every [`LOWEST_PRIORITY_INTERVAL`]th
    /// turn goes to the lowest priority, to prevent starvation.
    fn next_ready(&mut self) -> Option<StreamId> {
        self.turn = self.turn.wrapping_add(1);
        if self.turn.is_multiple_of(LOWEST_PRIORITY_INTERVAL) {
            self.ready.iter_mut().rev().find_map(VecDeque::pop_front)
        } else {
            self.ready.iter_mut().find_map(VecDeque::pop_front)
        }
    }

    /// Processes received bytes, which may be split at any position.
    pub fn receive(&mut self, mut bytes: Bytes) -> Result<(), MuxError> {
        while !bytes.is_empty() {
            // Continue the body of a DATA or PAD frame before looking for the next header.
            if let Some((target, remaining)) = self.data.take() {
                let piece = bytes.split_to(remaining.min(bytes.len()));
                let remaining = remaining - piece.len();
                if remaining > 0 {
                    self.data = Some((target, remaining));
                }
                if let Some(id) = target {
                    self.receive_data(id, piece);
                }
                continue;
            }

            match self.parser.next(&mut bytes)? {
                Some(parsed) => self.receive_frame(&parsed)?,
                None => break,
            }
        }
        Ok(())
    }

    fn receive_frame(&mut self, frame: &Parsed) -> Result<(), MuxError> {
        let Parsed { id, kind, len, value } = *frame;
        match kind {
            Kind::Pad => {
                self.data = if len > 0 { Some((None, len)) } else { None };
                Ok(())
            }
            Kind::Open => self.receive_open(id, value),
            Kind::Data | Kind::Credit | Kind::Fin | Kind::Reset | Kind::Stop => {
                if self.streams.contains_key(&id) {
                    self.receive_for(id, kind, len, value)
                } else if self.was_open(id) {
                    // The frame was in flight when this end closed the stream.
                    if kind == Kind::Data && len > 0 {
                        self.data = Some((None, len));
                    }
                    Ok(())
                } else {
                    Err(MuxError::BadStream { kind: kind as u8, id: id.0 })
                }
            }
        }
    }

    fn receive_open(&mut self, id: StreamId, value: u32) -> Result<(), MuxError> {
        // The peer must use its ids in order, which lets `was_open` recognise a closed stream.
        let priority = match u8::try_from(value).ok().and_then(Priority::from_wire) {
            Some(priority) if id.0 == self.peer_next_id => priority,
            _ => return Err(MuxError::BadStream { kind: Kind::Open as u8, id: id.0 }),
        };
        self.peer_next_id = self.peer_next_id.checked_add(2).ok_or(MuxError::NoMoreStreams)?;

        // A stream beyond the limit is refused, and the session continues.
        let max = match self.end {
            End::Host => GUEST_OPENED_MAX,
            End::Guest => GUEST_STREAMS_MAX,
        };
        if self.opened_by_peer >= max {
            if self.refusals.len() >= REFUSALS_MAX {
                return Err(MuxError::TooManyRefusals);
            }
            self.refusals.push_back(id);
            return Ok(());
        }

        self.opened_by_peer += 1;
        self.streams.insert(id, self.stream(id, priority));
        self.accepted.push_back(id);
        Ok(())
    }

    fn receive_for(
        &mut self,
        id: StreamId,
        kind: Kind,
        len: usize,
        value: u32,
    ) -> Result<(), MuxError> {
        let Some(stream) = self.streams.get_mut(&id) else { return Ok(()) };
        match kind {
            Kind::Data => {
                stream.receiving.expect(len).map_err(|over| match over {
                    Some(over) => MuxError::CreditExceeded { id: id.0, over },
                    None => MuxError::BadStream { kind: kind as u8, id: id.0 },
                })?;
                if len > 0 {
                    self.data = Some((Some(id), len));
                }
                return Ok(());
            }
            Kind::Credit => {
                if !stream.sending.grant(value) {
                    return Err(MuxError::CreditOverflow { id: id.0 });
                }
                self.mark_ready(id);
                return Ok(());
            }
            Kind::Fin => stream.receiving.finish(),
            Kind::Reset => stream.receiving.reset(value),
            Kind::Stop => {
                if stream.sending.stopped(value) {
                    self.mark_urgent(id);
                }
            }
            Kind::Open | Kind::Pad => return Ok(()),
        }

        // One direction of the stream has ended.
        self.mark_changed(id);
        self.remove_if_done(id);
        Ok(())
    }

    fn receive_data(&mut self, id: StreamId, piece: Bytes) {
        // A node copies, so that a guest cannot pin large buffers with small slices. A guest trusts
        // its node.
        let copy = self.end == End::Host;
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.receiving.push(piece, copy);
            self.mark_changed(id);
        }
    }

    fn transmit_urgent(&mut self, id: StreamId, out: &mut BytesMut) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.in_urgent = false;
        if std::mem::take(&mut stream.open_due) {
            wire::put_u32(out, id, Kind::Open, u32::from(stream.priority as u8));
        }
        if let Some(code) = stream.sending.take_reset() {
            wire::put_u32(out, id, Kind::Reset, code);
        }
        if let Some(code) = stream.receiving.take_stop() {
            wire::put_u32(out, id, Kind::Stop, code);
        }
        if let Some(credit) = stream.receiving.take_credit() {
            wire::put_u32(out, id, Kind::Credit, credit);
        }
        self.remove_if_done(id);
    }

    fn transmit_ready(&mut self, id: StreamId, out: &mut BytesMut, limit: usize) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.in_ready = false;

        let room = limit.saturating_sub(out.len() + HEADER_LEN).clamp(PIECE_MIN, PIECE_MAX);
        let piece = stream.sending.next_piece(room);
        if piece > 0 {
            wire::put_header(out, id, Kind::Data, piece);
            stream.sending.take_piece(piece, out);
        }
        if stream.sending.take_fin() {
            wire::put_header(out, id, Kind::Fin, 0);
        }

        self.mark_ready(id);
        self.mark_changed(id);
        self.remove_if_done(id);
    }

    /// Creates a stream's state. Streams opened by the guest start with a small window towards the
    /// node.
    fn stream(&self, id: StreamId, priority: Priority) -> Stream {
        // Each direction has an initial and a maximum window.
        let mut receive = (self.window, self.window);
        let mut send = (self.peer_window, self.peer_window);
        if id.is_opened_by_guest() {
            match self.end {
                End::Host => receive.0 = self.window.min(FIRST_WINDOW),
                End::Guest => send.0 = self.peer_window.min(FIRST_WINDOW),
            }
        }
        Stream::new(priority, receive, send)
    }

    /// Returns whether either end has opened this id in this session.
    fn was_open(&self, id: StreamId) -> bool {
        id.0 < if self.is_own(id) { self.next_id } else { self.peer_next_id }
    }

    /// Returns whether an id is one of those with which this end opens streams.
    fn is_own(&self, id: StreamId) -> bool {
        (id.0 & 1) == (self.next_id & 1)
    }

    fn mark_urgent(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id)
            && !std::mem::replace(&mut stream.in_urgent, true)
        {
            self.urgent.push_back(id);
        }
    }

    fn mark_ready(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id)
            && stream.sending.is_ready()
            && !std::mem::replace(&mut stream.in_ready, true)
        {
            self.ready[stream.priority as usize].push_back(id);
        }
    }

    fn mark_changed(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id)
            && !std::mem::replace(&mut stream.in_changed, true)
        {
            self.changed.push_back(id);
        }
    }

    fn remove_if_done(&mut self, id: StreamId) {
        if !self.streams.get(&id).is_some_and(Stream::is_done) {
            return;
        }

        // The credit by which the stream's window has grown becomes available to others again.
        let stream = self.streams.remove(&id);
        self.extra += stream.map_or(0, |stream| stream.receiving.extra());
        if !self.is_own(id) {
            self.opened_by_peer -= 1;
        }
    }
}
