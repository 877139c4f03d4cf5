//! The sensors of a guest with its own kernel: eBPF programs that report processes, changed files
//! and sockets. They read arguments and paths before the process continues, so nothing is missed
//! however briefly it lives, and they never block it.
//!
//! The programs are assembled at boot from the kernel's own type information, so they need no
//! compiler and fit any kernel that has it. They live in the guest's memory, and so in its templates
//! and forks.

mod assembler;
mod btf;
mod builder;
mod programs;
pub(super) mod record;
mod system;

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use btf::Btf;
use builder::Builder;
use programs::{Hook, PROGRAMS};
use record::Record;
use system::Ring;

const BTF_PATH: &str = "/sys/kernel/btf/vmlinux";
/// The size of the buffer between the kernel and the guest agent.
const RING_BYTES: u32 = 2 << 20;

/// The attached programs and their buffer.
#[derive(Debug)]
pub(super) struct Sensors {
    ring: Ring,
    /// One counter of the records that found the buffer full.
    lost: OwnedFd,
    lost_before: u64,
    _links: Vec<OwnedFd>,
}

impl Sensors {
    /// Attaches all programs, or none.
    pub(super) fn attach() -> io::Result<Self> {
        let bytes = std::fs::read(BTF_PATH).map_err(|error| with_context(BTF_PATH, &error))?;
        let btf = Btf::parse(&bytes).ok_or_else(|| io::Error::other("its BTF is malformed"))?;

        let ring = Ring::new(RING_BYTES)?;
        let lost = system::counter()?;
        let types = system::function_types()?;

        let mut links = Vec::new();
        for program @ (_, name, _) in PROGRAMS {
            let link = attach_program(program, &btf, &ring, lost.as_fd(), types.as_fd());
            links.push(link.map_err(|error| with_context(name, &error))?);
        }

        Ok(Self { ring, lost, lost_before: 0, _links: links })
    }

    /// Passes the waiting records to `take`, and returns how many were lost since the last call.
    pub(super) fn drain(&mut self, mut take: impl FnMut(Record<'_>)) -> u64 {
        self.ring.drain(|bytes| Record::parse(bytes).into_iter().for_each(&mut take));
        let lost = system::read_counter(self.lost.as_fd()).unwrap_or(self.lost_before);
        lost.saturating_sub(std::mem::replace(&mut self.lost_before, lost))
    }
}

/// Assembles one program and attaches it. It stays attached until the returned descriptor is closed.
fn attach_program(
    (hook, name, write): (Hook, &str, programs::Write),
    btf: &Btf<'_>,
    ring: &Ring,
    lost: BorrowedFd<'_>,
    types: BorrowedFd<'_>,
) -> io::Result<OwnedFd> {
    // One program can interrupt another, so each has its own space for a record.
    let scratch = system::scratch(record::BYTES_MAX)?;
    let function = if hook == Hook::Tracepoint { None } else { Some(btf.function(name)?) };

    let arguments = function.map_or(0, |function| function.arguments);
    let mut builder = Builder::new(btf, [ring.as_fd(), lost, scratch.as_fd()], arguments);
    write(&mut builder)?;

    let id = function.map_or(0, |function| function.id);
    system::attach(&builder.finish()?, types, hook, name, id)
}

fn with_context(what: &str, error: &io::Error) -> io::Error {
    io::Error::other(format!("{what}: {error}"))
}

impl AsFd for Sensors {
    /// Returns a descriptor that is readable while records wait.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.ring.as_fd()
    }
}
