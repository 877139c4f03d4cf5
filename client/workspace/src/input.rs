//! Reads a short text from a file or from standard input, as editors and shells save it.

use std::io::{self, Read};
use std::path::Path;

use towline_proto::text;
use towline_sdk::{human, small_file};

/// Room for a byte order mark and line endings.
const SLACK: usize = 16;

/// Reads a file, or standard input for `-`. A text far over `max` bytes is refused without reading
/// it all; the caller checks the exact limit.
pub fn read(path: &Path, max: usize) -> io::Result<String> {
    if path == Path::new("-") {
        return read_from(io::stdin().lock(), max);
    }
    match small_file::read(path, encoded_max(max)) {
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => Err(too_large(max)),
        bytes => Ok(text::decode(&bytes?)?),
    }
}

/// Like [`read`], for a stream.
pub fn read_from(reader: impl Read, max: usize) -> io::Result<String> {
    let mut bytes = Vec::new();
    let mut limited = reader.take(encoded_max(max) + 1);
    limited.read_to_end(&mut bytes)?;
    if limited.limit() == 0 { Err(too_large(max)) } else { Ok(text::decode(&bytes)?) }
}

/// UTF-16 takes two bytes for each ASCII character.
fn encoded_max(max: usize) -> u64 {
    (2 * max + SLACK) as u64
}

fn too_large(max: usize) -> io::Error {
    let text = format!("it is larger than the limit of {}", human::bytes(max as u64));
    io::Error::new(io::ErrorKind::FileTooLarge, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf_16_is_decoded_and_endless_input_is_refused() {
        assert_eq!(read_from(&b"\xff\xfea\0b\0\r\0\n\0"[..], 2).unwrap(), "ab\n");
        for error in [read_from(io::repeat(b'a'), 1024), read(Path::new("/dev/zero"), 1024)] {
            assert_eq!(error.unwrap_err().to_string(), "it is larger than the limit of 1 KiB");
        }
    }
}
