//! Terminates one TCP connection of the workload in a dedicated `smoltcp` stack. Sans-IO: the
//! caller supplies packets and the time.
//!
//! With one stack per connection, looked up by 4-tuple, the cost per packet is constant. A shared
//! stack would iterate over all sockets.

use std::task::{Context, Poll};
use std::time::Duration;

use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{Checksum, Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::tcp::{RecvError, Socket, SocketBuffer, State};
use smoltcp::time::Instant;
use smoltcp::wire::{HardwareAddress, IpCidr, IpListenEndpoint};

use super::packet::{FlowKey, PACKET_MAX};

/// A sink for outgoing packets.
pub(super) trait Outgoing {
    /// Sends one packet of `len` bytes, which `fill` writes.
    fn packet(&mut self, len: usize, fill: &mut dyn FnMut(&mut [u8]));
}

/// One TCP connection.
pub(super) struct Connection {
    interface: Interface,
    sockets: SocketSet<'static>,
    socket: SocketHandle,
    /// Time of the last segment from the workload.
    last_received: Duration,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("state", &self.state()).finish_non_exhaustive()
    }
}

/// The connection was reset or aborted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Aborted;

impl Connection {
    /// Accepts the SYN in `opening`. `seed` must be random, `buffer` is the buffer size per
    /// direction, and `now` is monotonic time.
    pub(super) fn accept(
        key: &FlowKey,
        opening: &[u8],
        seed: u64,
        buffer: usize,
        now: Duration,
        out: &mut dyn Outgoing,
    ) -> Self {
        let mut config = Config::new(HardwareAddress::Ip);
        config.random_seed = seed;
        let mut pipe = Pipe { incoming: None, out };
        let mut interface = Interface::new(config, &mut pipe, instant(now));
        interface.update_ip_addrs(|addresses| {
            let whole = if key.target.is_ipv4() { 32 } else { 128 };
            let _ = addresses.push(IpCidr::new(key.target.into(), whole));
        });

        let mut socket =
            Socket::new(SocketBuffer::new(vec![0; buffer]), SocketBuffer::new(vec![0; buffer]));
        // Data arrives in large chunks and latency is negligible, so Nagle's algorithm and delayed
        // ACKs gain nothing.
        socket.set_nagle_enabled(false);
        socket.set_ack_delay(None);

        let endpoint = IpListenEndpoint { addr: Some(key.target.into()), port: key.target_port };
        // `listen` fails only for port 0, which the packet parser rejects.
        let _ = socket.listen(endpoint);

        let mut sockets = SocketSet::new(Vec::with_capacity(1));
        let socket = sockets.add(socket);
        let mut connection = Self { interface, sockets, socket, last_received: now };
        connection.receive(opening, now, out);
        connection
    }

    /// Handles a packet from the workload.
    pub(super) fn receive(&mut self, packet: &[u8], now: Duration, out: &mut dyn Outgoing) {
        self.last_received = now;
        self.run(Some(packet), now, out);
    }

    /// Sends any segments that are due.
    pub(super) fn poll(&mut self, now: Duration, out: &mut dyn Outgoing) {
        self.run(None, now, out);
    }

    fn run(&mut self, incoming: Option<&[u8]>, now: Duration, out: &mut dyn Outgoing) {
        let mut pipe = Pipe { incoming, out };
        self.interface.poll(instant(now), &mut pipe, &mut self.sockets);
    }

    /// Returns the time until the next timer fires, or `None` if none is set.
    pub(super) fn due(&mut self, now: Duration) -> Option<Duration> {
        let delay = self.interface.poll_delay(instant(now), &self.sockets)?;
        Some(Duration::from_micros(delay.total_micros()))
    }

    /// Passes received bytes to `take`, which returns how many it consumed. `Ok(0)` means end of
    /// stream. Call `poll` afterwards to update the window.
    pub(super) fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        mut take: impl FnMut(&mut Context<'_>, &[u8]) -> Poll<usize>,
    ) -> Poll<Result<usize, Aborted>> {
        let socket = self.sockets.get_mut::<Socket<'_>>(self.socket);
        let outcome = socket.recv(|bytes| {
            if bytes.is_empty() {
                return (0, None);
            }
            match take(cx, bytes) {
                Poll::Ready(len) => (len, Some(Poll::Ready(Ok(len)))),
                Poll::Pending => (0, Some(Poll::Pending)),
            }
        });

        match outcome {
            Ok(Some(result)) => result,
            Ok(None) => {
                socket.register_recv_waker(cx.waker());
                Poll::Pending
            }
            Err(RecvError::Finished) => Poll::Ready(Ok(0)),
            // The handshake is not complete yet.
            Err(RecvError::InvalidState) if socket.state() == State::SynReceived => {
                socket.register_recv_waker(cx.waker());
                Poll::Pending
            }
            Err(RecvError::InvalidState) => Poll::Ready(Err(Aborted)),
        }
    }

    /// Lets `fill` write bytes for the workload and returns their count. Call `poll` afterwards to
    /// send them.
    pub(super) fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        mut fill: impl FnMut(&mut Context<'_>, &mut [u8]) -> Poll<usize>,
    ) -> Poll<Result<usize, Aborted>> {
        let socket = self.sockets.get_mut::<Socket<'_>>(self.socket);
        // No data can be sent before the handshake is complete.
        if socket.state() == State::SynReceived {
            socket.register_send_waker(cx.waker());
            return Poll::Pending;
        }

        // The inner `None` means that the buffer is full, so `fill` has not registered a waker.
        let outcome = socket.send(|room| {
            if room.is_empty() {
                return (0, None);
            }
            match fill(cx, room) {
                Poll::Ready(len) => (len, Some(Poll::Ready(Ok(len)))),
                Poll::Pending => (0, Some(Poll::Pending)),
            }
        });

        match outcome {
            Ok(Some(result)) => result,
            Ok(None) => {
                socket.register_send_waker(cx.waker());
                Poll::Pending
            }
            Err(_) => Poll::Ready(Err(Aborted)),
        }
    }

    /// Closes the sending half.
    pub(super) fn finish(&mut self) {
        self.sockets.get_mut::<Socket<'_>>(self.socket).close();
    }

    /// Aborts the connection. The next `poll` sends a reset.
    pub(super) fn abort(&mut self) {
        self.sockets.get_mut::<Socket<'_>>(self.socket).abort();
    }

    /// Waits until the connection is closed: the workload has acknowledged everything or has reset
    /// it. A late segment then gets a harmless reset.
    pub(super) fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_closed() {
            return Poll::Ready(());
        }
        let socket = self.sockets.get_mut::<Socket<'_>>(self.socket);
        socket.register_recv_waker(cx.waker());
        socket.register_send_waker(cx.waker());
        Poll::Pending
    }

    /// Returns whether the connection is closed.
    pub(super) fn is_closed(&self) -> bool {
        matches!(self.state(), State::Closed | State::TimeWait)
    }

    /// Returns how long the workload has been silent while an acknowledgement is outstanding, or
    /// zero if none is.
    pub(super) fn unacked_for(&self, now: Duration) -> Duration {
        let socket = self.sockets.get::<Socket<'_>>(self.socket);
        let closing = matches!(
            socket.state(),
            State::SynReceived | State::FinWait1 | State::Closing | State::LastAck
        );
        if closing || socket.send_queue() > 0 {
            now.saturating_sub(self.last_received)
        } else {
            Duration::ZERO
        }
    }

    fn state(&self) -> State {
        self.sockets.get::<Socket<'_>>(self.socket).state()
    }
}

fn instant(now: Duration) -> Instant {
    Instant::from_micros(i64::try_from(now.as_micros()).unwrap_or(i64::MAX))
}

/// A `smoltcp` device with at most one incoming packet.
struct Pipe<'a> {
    incoming: Option<&'a [u8]>,
    out: &'a mut dyn Outgoing,
}

struct Incoming<'a>(&'a [u8]);

struct Packet<'a>(&'a mut dyn Outgoing);

impl Device for Pipe<'_> {
    type RxToken<'a>
        = Incoming<'a>
    where
        Self: 'a;
    type TxToken<'a>
        = Packet<'a>
    where
        Self: 'a;

    fn receive(&mut self, _: Instant) -> Option<(Incoming<'_>, Packet<'_>)> {
        Some((Incoming(self.incoming.take()?), Packet(self.out)))
    }

    fn transmit(&mut self, _: Instant) -> Option<Packet<'_>> {
        Some(Packet(self.out))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = PACKET_MAX;
        // Skip receive checksums: packets come from this kernel's memory, not from a wire.
        capabilities.checksum.ipv4 = Checksum::Tx;
        capabilities.checksum.tcp = Checksum::Tx;
        capabilities
    }
}

impl RxToken for Incoming<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, f: F) -> R {
        f(self.0)
    }
}

impl TxToken for Packet<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, f: F) -> R {
        let mut f = Some(f);
        let mut result = None;
        self.0.packet(len, &mut |bytes| result = f.take().map(|f| f(bytes)));
        result.expect("`Outgoing::packet` calls `fill` once")
    }
}
