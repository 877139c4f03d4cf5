//! Reads the servers' configuration and token files within a size limit, and keeps errors about
//! their content short.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Size limit of a configuration file.
pub const CONFIG_BYTES_MAX: u64 = 1 << 20;
/// Size limit of a file that contains a join token.
pub const TOKEN_BYTES_MAX: u64 = 4 << 10;

const ERROR_LINES_MAX: usize = 8;
const ERROR_LINE_CHARS_MAX: usize = 400;

/// Reads a text file of at most `limit` bytes. Reading stops there, so a device is refused too.
pub fn read(path: &Path, limit: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(limit.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        let message = format!("it is over the limit of {} KiB; check the path", limit >> 10);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(towline_proto::text::decode(&bytes)?)
}

/// Truncates an error message that may quote a line or value of any length.
pub fn shorten(message: &str) -> String {
    message.lines().take(ERROR_LINES_MAX).map(truncate).collect::<Vec<_>>().join("\n")
}

fn truncate(line: &str) -> String {
    match line.char_indices().nth(ERROR_LINE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_file_is_refused_with_the_limit() {
        let error = read(Path::new("/dev/zero"), TOKEN_BYTES_MAX).unwrap_err();
        assert!(error.to_string().contains("limit of 4 KiB"), "{error}");
        assert_eq!(read(Path::new("/dev/null"), 0).unwrap(), "");
    }

    #[test]
    fn a_utf16_file_is_decoded() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), b"\xff\xfea\0=\x001\0\r\0\n\0").unwrap();
        assert_eq!(read(file.path(), TOKEN_BYTES_MAX).unwrap(), "a=1\n");
    }

    #[test]
    fn a_long_line_is_truncated_and_the_cause_after_it_stays() {
        let short = shorten(&format!("line 1\n{}\nexpected `=`", "é".repeat(100_000)));
        assert!(short.len() < 1000 && short.ends_with("…\nexpected `=`"), "{short}");
    }
}
