//! The records that the programs write: a header, then bytes that depend on the kind.

/// The offsets of the header's fields.
pub(super) const KIND: i16 = 0;
pub(super) const PID: i16 = 4;
pub(super) const THREAD: i16 = 8;
pub(super) const UID: i16 = 12;
pub(super) const VALUE: i16 = 16;
pub(super) const TIME: i16 = 24;
pub(super) const CGROUP: i16 = 32;
/// The length of the path that a program is writing.
pub(super) const PATH_LEN: i16 = 40;
pub(super) const DATA: i16 = 48;
/// Maximum length of a record's data.
pub(super) const DATA_MAX: i16 = 8192;
pub(super) const BYTES_MAX: u32 = (DATA + DATA_MAX) as u32;

/// The value of a record with a path: whether the path reaches the process's root directory.
pub(crate) const PATH_WHOLE: u8 = 0;
pub(crate) const PATH_TOO_LONG: u8 = 1;
pub(crate) const PATH_UNREACHABLE: u8 = 2;

/// The kind of a record. A path is a list of names from the last to the first, each ending in NUL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The value is the child's pid.
    Fork,
    /// A part of the arguments of the next `Exec`. The value is their full length.
    Arguments,
    /// The working directory of the next `Exec`, or the old path of the next `Rename`.
    Path,
    /// The data is the executable's path.
    Exec,
    /// The value is the status, as wait(2) returns it.
    Exit,
    /// The data is a path.
    Write,
    /// The data is a path. These three take effect only if a `Result` of 0 follows.
    Delete,
    Rename,
    Link,
    /// The value is the result of the thread's latest change.
    Result,
    /// The data is a socket address.
    Connect,
    /// The value is the port.
    Listen,
}

const KINDS: [Kind; 12] = {
    use Kind::*;
    [Fork, Arguments, Path, Exec, Exit, Write, Delete, Rename, Link, Result, Connect, Listen]
};

/// A record. Those of one call of a program have the same thread and time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Record<'a> {
    pub(crate) kind: Kind,
    /// The process's id in the workload's namespace.
    pub(crate) pid: u32,
    /// The thread's id in the guest agent's namespace.
    pub(crate) thread: u32,
    pub(crate) uid: u32,
    pub(crate) value: u64,
    /// The monotonic clock in nanoseconds.
    pub(crate) time_ns: u64,
    pub(crate) cgroup: u64,
    pub(crate) data: &'a [u8],
}

/// Returns the bytes of the header's field at this offset.
fn field<const LEN: usize>(bytes: &[u8], at: i16) -> Option<[u8; LEN]> {
    bytes.get(usize::try_from(at).ok()?..)?.first_chunk().copied()
}

impl<'a> Record<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Self> {
        Some(Self {
            kind: *KINDS.get(u32::from_ne_bytes(field(bytes, KIND)?) as usize)?,
            pid: u32::from_ne_bytes(field(bytes, PID)?),
            thread: u32::from_ne_bytes(field(bytes, THREAD)?),
            uid: u32::from_ne_bytes(field(bytes, UID)?),
            value: u64::from_ne_bytes(field(bytes, VALUE)?),
            time_ns: u64::from_ne_bytes(field(bytes, TIME)?),
            cgroup: u64::from_ne_bytes(field(bytes, CGROUP)?),
            data: bytes.get(usize::try_from(DATA).ok()?..)?,
        })
    }

    /// Returns the record's path. One that is not whole starts with an ellipsis.
    pub(crate) fn path(&self) -> Vec<u8> {
        let start = if self.value == u64::from(PATH_WHOLE) { "" } else { "…" };
        let mut path = start.as_bytes().to_vec();
        for name in self.data.rsplit(|byte| *byte == 0).filter(|name| !name.is_empty()) {
            path.push(b'/');
            path.extend_from_slice(name);
        }
        if path.is_empty() { b"/".to_vec() } else { path }
    }
}
