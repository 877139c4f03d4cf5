//! Filters the guest's memory out of a QEMU migration stream (`migration/savevm.c` and `ram.c`).
//!
//! Only the stream of a paused guest without migration capabilities is understood: a configuration,
//! the sections of RAM, and then the devices, which are copied unread. Anything else is an error.

use std::io::{self, BufRead, Read, Write};

/// The name of the RAM block with the guest's memory. The others hold firmware.
pub(super) const MEMORY_BLOCK: &str = "microvm.ram";

const PAGE: usize = 4096;
const MAGIC_AND_VERSION: &[u8] = b"QEVM\0\0\0\x03";

const SECTION_START: u8 = 1;
const SECTION_PART: u8 = 2;
const SECTION_END: u8 = 3;
const CONFIGURATION: u8 = 7;
const COMMAND: u8 = 8;
const SECTION_FOOTER: u8 = 0x7e;

/// The number and the length of the command that precedes the last section since QEMU 10.
const SWITCHOVER_START: [u8; 4] = [0, 11, 0, 0];

/// The flags in the low bits of a RAM record's offset.
const FLAGS: u64 = 0xfff;
const ZERO_PAGE: u64 = 0x2;
const TOTAL_SIZE: u64 = 0x4;
const DATA_PAGE: u64 = 0x8;
const END_OF_SECTION: u64 = 0x10;
const SAME_BLOCK: u64 = 0x20;

/// Copies a stream without the zero pages of the guest's memory, which a restore need not clear.
/// `keep` gets each other page with its offset, and returns whether it stays in the stream. Returns
/// the size of the memory, which may be at most `memory_max`.
pub(super) fn filter(
    from: impl BufRead,
    to: impl Write,
    memory_max: u64,
    mut keep: impl FnMut(u64, &[u8]) -> io::Result<bool>,
) -> io::Result<u64> {
    let mut stream = Filter { from, to, block: Vec::new(), memory: 0, next: 0 };
    expect(stream.copy::<8>()? == MAGIC_AND_VERSION, "header")?;
    expect(stream.copy()? == [CONFIGURATION], "first section")?;
    let machine_len = u32::from_be_bytes(stream.copy()?);
    io::copy(&mut (&mut stream.from).take(machine_len.into()), &mut stream.to)?;

    expect(stream.copy()? == [SECTION_START], "second section")?;
    let section: [u8; 4] = stream.copy()?;
    expect(stream.copy_name()? == b"ram", "second section")?;
    let _instance_and_version: [u8; 8] = stream.copy()?;
    stream.block_sizes()?;
    if stream.memory > memory_max {
        return Err(io::Error::other(format!("the memory exceeds {} GiB", memory_max >> 30)));
    }

    // The memory comes in one or more sections, each with a footer that repeats its id.
    let mut kind = SECTION_START;
    loop {
        stream.pages(&mut keep)?;
        expect(stream.copy()? == [SECTION_FOOTER] && stream.copy()? == section, "footer")?;
        if kind == SECTION_END {
            break;
        }
        [kind] = stream.copy()?;
        if kind == COMMAND {
            expect(stream.copy()? == SWITCHOVER_START, "command")?;
            [kind] = stream.copy()?;
        }
        expect(matches!(kind, SECTION_PART | SECTION_END) && stream.copy()? == section, "section")?;
    }

    // The state of the devices follows.
    io::copy(&mut stream.from, &mut stream.to)?;
    stream.to.flush()?;
    Ok(stream.memory)
}

struct Filter<R, W> {
    from: R,
    to: W,
    /// The block of the last page.
    block: Vec<u8>,
    /// The size of the guest's memory.
    memory: u64,
    /// The offset after the last page of that memory.
    next: u64,
}

impl<R: BufRead, W: Write> Filter<R, W> {
    fn block_sizes(&mut self) -> io::Result<()> {
        let record = u64::from_be_bytes(self.copy()?);
        expect(record & FLAGS == TOTAL_SIZE, "list of RAM blocks")?;
        let mut remaining_bytes = record & !FLAGS;
        while remaining_bytes > 0 {
            let name = self.copy_name()?;
            let size = u64::from_be_bytes(self.copy()?);
            expect(size <= remaining_bytes, "size of a RAM block")?;
            remaining_bytes -= size;
            if name == MEMORY_BLOCK.as_bytes() {
                self.memory = size;
            }
        }
        expect(self.memory > 0, "list of RAM blocks")
    }

    /// Handles the records of one section. Each that stays names its block.
    fn pages(&mut self, keep: &mut impl FnMut(u64, &[u8]) -> io::Result<bool>) -> io::Result<()> {
        let mut buffer = [0; PAGE];
        loop {
            let record = u64::from_be_bytes(self.read()?);
            let offset = record & !FLAGS;
            let kind = record & FLAGS & !SAME_BLOCK;
            if kind == END_OF_SECTION {
                return self.to.write_all(&record.to_be_bytes());
            }
            expect(matches!(kind, ZERO_PAGE | DATA_PAGE), "RAM record")?;

            if record & SAME_BLOCK == 0 {
                self.block = self.read_name()?;
            }
            let page = &mut buffer[..if kind == DATA_PAGE { PAGE } else { 1 }];
            self.from.read_exact(page)?;

            if self.block == MEMORY_BLOCK.as_bytes() {
                // A page that was sent twice could have become zero.
                expect((self.next..self.memory).contains(&offset), "order of pages")?;
                self.next = offset + PAGE as u64;
                expect(kind == DATA_PAGE || *page == [0], "fill byte")?;
                if kind == ZERO_PAGE || !keep(offset, page)? {
                    continue;
                }
            }

            // The record that named the block may have been dropped, so each one names it again.
            self.to.write_all(&(offset | kind).to_be_bytes())?;
            write_name(&mut self.to, &self.block)?;
            self.to.write_all(page)?;
        }
    }

    fn read<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.from.read_exact(&mut bytes).map(|()| bytes)
    }

    fn copy<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let bytes = self.read()?;
        self.to.write_all(&bytes).map(|()| bytes)
    }

    fn read_name(&mut self) -> io::Result<Vec<u8>> {
        let [len] = self.read()?;
        let mut name = vec![0; len.into()];
        self.from.read_exact(&mut name).map(|()| name)
    }

    fn copy_name(&mut self) -> io::Result<Vec<u8>> {
        let name = self.read_name()?;
        write_name(&mut self.to, &name).map(|()| name)
    }
}

fn write_name(to: &mut impl Write, name: &[u8]) -> io::Result<()> {
    to.write_all(&[u8::try_from(name.len()).map_err(io::Error::other)?])?;
    to.write_all(name)
}

fn expect(condition: bool, part: &str) -> io::Result<()> {
    if !condition {
        return Err(io::Error::other(format!("unexpected {part} in QEMU's migration stream")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMORY: u64 = 4 * PAGE as u64;

    fn record(offset: u64, block: Option<&str>, byte: u8) -> Vec<u8> {
        let (kind, len) = if byte == 0 { (ZERO_PAGE, 1) } else { (DATA_PAGE, PAGE) };
        let flags = kind | block.map_or(SAME_BLOCK, |_| 0);
        let mut bytes = ((offset * PAGE as u64) | flags).to_be_bytes().to_vec();
        block.iter().for_each(|name| write_name(&mut bytes, name.as_bytes()).unwrap());
        bytes.extend(vec![byte; len]);
        bytes
    }

    fn stream(records: &[Vec<u8>]) -> Vec<u8> {
        stream_with(b"", records)
    }

    fn stream_with(command: &[u8], records: &[Vec<u8>]) -> Vec<u8> {
        let end = [&END_OF_SECTION.to_be_bytes()[..], b"\x7e\0\0\0\x02"].concat();
        [
            MAGIC_AND_VERSION,
            b"\x07\0\0\0\x07microvm\x01\0\0\0\x02\x03ram\0\0\0\0\0\0\0\x04",
            &((MEMORY + 4096) | TOTAL_SIZE).to_be_bytes(),
            b"\x0bmicrovm.ram",
            &MEMORY.to_be_bytes(),
            b"\x03rom",
            &4096_u64.to_be_bytes(),
            &end,
            command,
            b"\x03\0\0\0\x02",
            &records.concat(),
            &end,
            b"devices",
        ]
        .concat()
    }

    #[test]
    fn pages_of_memory_are_dropped_and_the_rest_stays() {
        let main = Some(MEMORY_BLOCK);
        let rom = record(0, Some("rom"), 0);
        let from =
            stream(&[record(0, main, 0), record(1, None, 1), record(3, None, 3), rom.clone()]);
        let mut to = Vec::new();
        let mut seen = Vec::new();
        let keep = |offset, page: &[u8]| {
            seen.push((offset, page[0]));
            Ok(page[0] == 3)
        };
        assert_eq!(filter(&from[..], &mut to, MEMORY, keep).unwrap(), MEMORY);
        assert_eq!(seen, [(4096, 1), (3 * 4096, 3)]);
        assert_eq!(to, stream(&[record(3, main, 3), rom]));
    }

    #[test]
    fn the_switchover_command_of_qemu_10_stays() {
        let command = b"\x08\0\x0b\0\0";
        let mut to = Vec::new();
        let from = stream_with(command, &[record(0, Some(MEMORY_BLOCK), 1)]);
        filter(&from[..], &mut to, MEMORY, |_, _| Ok(false)).unwrap();
        assert_eq!(to, stream_with(command, &[]));
    }

    #[test]
    fn unexpected_streams_are_refused() {
        let main = Some(MEMORY_BLOCK);
        let whole = stream(&[record(0, main, 1)]);
        for (from, memory_max) in [
            (stream(&[record(4, main, 1)]), MEMORY),
            (stream(&[record(1, main, 1), record(1, None, 0)]), MEMORY),
            (stream(&[0x40_u64.to_be_bytes().to_vec()]), MEMORY),
            (stream_with(b"\x08\0\x01\0\0", &[]), MEMORY),
            (whole[..whole.len() - 100].to_vec(), MEMORY),
            (whole, MEMORY - 1),
        ] {
            assert!(filter(&from[..], io::sink(), memory_max, |_, _| Ok(true)).is_err());
        }
    }
}
