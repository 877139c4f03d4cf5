//! The bpf(2) system call, and the reading side of a ring buffer.
#![expect(unsafe_code, reason = "bpf and the memory that it shares have no safe form")]

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::ptr;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::atomic::{AtomicU32, AtomicUsize};

use super::assembler::Program;
use super::programs::Hook;

const MAP_CREATE: i32 = 0;
const MAP_LOOKUP: i32 = 1;
const PROGRAM_LOAD: i32 = 5;
const TRACEPOINT_OPEN: i32 = 17;
const BTF_LOAD: i32 = 18;
const ARRAY: u32 = 2;
const ARRAY_PER_CPU: u32 = 6;
const RING_BUFFER: u32 = 27;
/// The kernel lets only programs with a licence that is compatible with its own read its memory.
const LICENCE: &std::ffi::CStr = c"Dual BSD/GPL";

const PAGE: usize = 4096;
/// The length of the header before each record in a ring, and the flags in its first word.
const RING_HEADER: usize = 8;
const BUSY: u32 = 1 << 31;
const DISCARDED: u32 = 1 << 30;

/// `union bpf_attr`, with fields given by their offsets.
struct Attributes([u8; 128]);

impl Attributes {
    fn new(small: &[(usize, u32)], large: &[(usize, usize)]) -> Self {
        let mut bytes = [0; 128];
        for (at, value) in small {
            bytes[*at..at + 4].copy_from_slice(&value.to_ne_bytes());
        }
        for (at, value) in large {
            bytes[*at..at + 8].copy_from_slice(&value.to_ne_bytes());
        }
        Self(bytes)
    }

    /// # Safety
    /// The addresses in the attributes must be valid for the command.
    unsafe fn call(mut self, command: i32) -> io::Result<RawFd> {
        // SAFETY: the attributes are valid for their length, and the caller vouches for the rest.
        let result =
            unsafe { libc::syscall(libc::SYS_bpf, command, self.0.as_mut_ptr(), self.0.len()) };
        RawFd::try_from(result).ok().filter(|it| *it >= 0).ok_or_else(io::Error::last_os_error)
    }

    /// # Safety
    /// As for `call`, and the command must return a new descriptor.
    unsafe fn open(self, command: i32) -> io::Result<OwnedFd> {
        // SAFETY: guaranteed by the caller.
        unsafe { Ok(OwnedFd::from_raw_fd(self.call(command)?)) }
    }
}

fn map(kind: u32, key_len: u32, value_len: u32, entries: u32) -> io::Result<OwnedFd> {
    let fields = [(0, kind), (4, key_len), (8, value_len), (12, entries)];
    // SAFETY: there are no addresses.
    unsafe { Attributes::new(&fields, &[]).open(MAP_CREATE) }
}

/// Creates an array with one value of this size for each CPU.
pub(super) fn scratch(bytes: u32) -> io::Result<OwnedFd> {
    map(ARRAY_PER_CPU, 4, bytes, 1)
}

/// Creates an array with one number of 64 bits.
pub(super) fn counter() -> io::Result<OwnedFd> {
    map(ARRAY, 4, 8, 1)
}

/// Reads a map that [`counter`] created.
pub(super) fn read_counter(counter: BorrowedFd<'_>) -> io::Result<u64> {
    let key = 0_u32;
    let mut value = 0_u64;
    let addresses = [(8, &raw const key as usize), (16, &raw mut value as usize)];
    let attributes = Attributes::new(&[(0, counter.as_raw_fd().cast_unsigned())], &addresses);
    // SAFETY: the key and the value have the map's sizes.
    unsafe { attributes.call(MAP_LOOKUP) }?;
    Ok(value)
}

/// Loads the type information that a program with several functions needs.
pub(super) fn function_types() -> io::Result<OwnedFd> {
    let bytes = super::btf::one_function();
    let len = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    // SAFETY: the bytes are valid for that length.
    unsafe { Attributes::new(&[(16, len)], &[(0, bytes.as_ptr() as usize)]).open(BTF_LOAD) }
}

/// Loads a program and attaches it to the tracepoint `name`, or to the function with this id. It
/// stays attached until the returned descriptor is closed.
pub(super) fn attach(
    program: &Program,
    types: BorrowedFd<'_>,
    hook: Hook,
    name: &str,
    id: u32,
) -> io::Result<OwnedFd> {
    // The kernel's program type and attach type.
    let (kind, point) = match hook {
        Hook::Tracepoint => (17, 0),
        Hook::Entry => (26, 24),
        Hook::Return => (26, 25),
    };

    let mut functions = Vec::new();
    for position in &program.functions {
        functions.push([small(*position)?, super::btf::ONE_FUNCTION]);
    }

    let fields = [
        (0, kind),
        (4, small(program.code.len())?),
        (68, point),
        (72, types.as_raw_fd().cast_unsigned()),
        (76, small(size_of::<[u32; 2]>())?),
        (88, small(functions.len())?),
        (108, id),
    ];
    let addresses = [
        (8, program.code.as_ptr() as usize),
        (16, LICENCE.as_ptr() as usize),
        (80, functions.as_ptr() as usize),
    ];
    let attributes = Attributes::new(&fields, &addresses);
    // SAFETY: the code and the functions have those lengths, and the licence is a C string.
    let program = unsafe { attributes.open(PROGRAM_LOAD) }?;

    let name = CString::new(name)?;
    let address = if hook == Hook::Tracepoint { name.as_ptr() as usize } else { 0 };
    let attributes = Attributes::new(&[(8, program.as_raw_fd().cast_unsigned())], &[(0, address)]);
    // SAFETY: the name is a C string, or absent.
    unsafe { attributes.open(TRACEPOINT_OPEN) }
}

/// Converts a number for a field of 32 bits.
fn small(number: usize) -> io::Result<u32> {
    u32::try_from(number).map_err(io::Error::other)
}

/// Maps a part of a ring into memory.
fn share(map: &OwnedFd, len: usize, access: i32, offset: usize) -> io::Result<*mut AtomicUsize> {
    let offset = libc::off_t::try_from(offset).map_err(io::Error::other)?;
    // SAFETY: the kernel chooses an unused address.
    match unsafe {
        libc::mmap(ptr::null_mut(), len, access, libc::MAP_SHARED, map.as_raw_fd(), offset)
    } {
        libc::MAP_FAILED => Err(io::Error::last_os_error()),
        address => Ok(address.cast::<AtomicUsize>()),
    }
}

/// A ring buffer that programs write. It stays mapped until the guest agent ends.
#[derive(Debug)]
pub(super) struct Ring {
    map: OwnedFd,
    consumed: &'static AtomicUsize,
    produced: &'static AtomicUsize,
    /// The address of the data, which is mapped twice in a row so that no record wraps around.
    data: usize,
    size: usize,
}

impl Ring {
    /// Creates a ring. Its size must be a power of two.
    pub(super) fn new(bytes: u32) -> io::Result<Self> {
        let map = map(RING_BUFFER, 0, 0, bytes)?;
        let size = bytes as usize;

        // The first page has the reader's position, and the second the writer's. The data follows.
        let consumed = share(&map, PAGE, libc::PROT_READ | libc::PROT_WRITE, 0)?;
        let produced = share(&map, PAGE + 2 * size, libc::PROT_READ, PAGE)?;
        let data = produced as usize + PAGE;

        // SAFETY: each mapping starts with its position, and is never unmapped.
        let (consumed, produced) = unsafe { (&*consumed, &*produced) };
        Ok(Self { map, consumed, produced, data, size })
    }

    /// Passes the records that are complete at the time of the call to `take`.
    pub(super) fn drain(&mut self, mut take: impl FnMut(&[u8])) {
        let mut at = self.consumed.load(Acquire);
        let end = self.produced.load(Acquire);
        while at < end {
            let address = self.data + (at & (self.size - 1));
            // SAFETY: an aligned header lies at each position that the kernel has produced.
            let header = unsafe { &*(address as *const AtomicU32) }.load(Acquire);
            if header & BUSY != 0 {
                return;
            }

            let len = (header & !DISCARDED) as usize;
            if header & DISCARDED == 0 {
                // SAFETY: the kernel leaves a complete record alone until it is consumed.
                take(unsafe {
                    std::slice::from_raw_parts((address + RING_HEADER) as *const u8, len)
                });
            }

            at += (RING_HEADER + len).next_multiple_of(RING_HEADER);
            self.consumed.store(at, Release);
        }
    }
}

impl AsFd for Ring {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.map.as_fd()
    }
}
