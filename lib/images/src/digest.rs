//! SHA-256 digests in OCI syntax (`sha256:<64 hex digits>`), validated once on input.

use std::fmt;
use std::io::{self, Read, Write};
use std::str::FromStr;

// On a processor without SHA instructions, ring still uses vector instructions.
use ring::digest::{Context, SHA256};

/// A SHA-256 digest. It displays as `sha256:…`; file names use [`Digest::hex`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest([u8; 32]);

/// A digest was not `sha256:` and 64 lower-case hexadecimal digits.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a digest: expected `sha256:` and 64 lower-case hexadecimal digits")]
pub struct BadDigest(String);

impl BadDigest {
    /// Quotes the start of the rejected text, which can have any length.
    fn new(text: &str) -> Self {
        Self(text.chars().take(80).collect())
    }
}

impl Digest {
    /// Returns the digest of some bytes.
    pub fn of(bytes: &[u8]) -> Digest {
        Self::from_ring(ring::digest::digest(&SHA256, bytes))
    }

    fn from_ring(digest: ring::digest::Digest) -> Digest {
        Digest(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    /// Returns the 64 hexadecimal digits without the prefix.
    pub fn hex(&self) -> String {
        hex::encode(self.0)
    }

    /// Parses 64 hexadecimal digits, as in the file names of an image layout.
    pub fn from_hex(hex: &str) -> Result<Digest, BadDigest> {
        if hex.len() != 64 || !hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')) {
            return Err(BadDigest::new(hex));
        }

        let mut bytes = [0; 32];
        for (byte, pair) in bytes.iter_mut().zip(hex.as_bytes().chunks(2)) {
            let pair = std::str::from_utf8(pair).map_err(|_| BadDigest::new(hex))?;
            *byte = u8::from_str_radix(pair, 16).map_err(|_| BadDigest::new(hex))?;
        }
        Ok(Digest(bytes))
    }
}

impl FromStr for Digest {
    type Err = BadDigest;

    fn from_str(text: &str) -> Result<Digest, BadDigest> {
        let hex = text.strip_prefix("sha256:").ok_or_else(|| BadDigest::new(text))?;
        Digest::from_hex(hex).map_err(|_| BadDigest::new(text))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", self.hex())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Wraps a reader or writer, and hashes and counts the bytes that pass through.
pub(crate) struct Hashing<T> {
    inner: T,
    hasher: Context,
    bytes: u64,
}

impl<T> Hashing<T> {
    pub(crate) fn new(inner: T) -> Hashing<T> {
        Hashing { inner, hasher: Context::new(&SHA256), bytes: 0 }
    }

    /// Returns the wrapped reader or writer.
    pub(crate) fn inner(&self) -> &T {
        &self.inner
    }

    /// Returns the number of bytes so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the digest of the bytes so far.
    pub(crate) fn digest(&self) -> Digest {
        Digest::from_ring(self.hasher.clone().finish())
    }

    /// Returns the wrapped reader or writer, the digest and the byte count.
    pub(crate) fn finish(self) -> (T, Digest, u64) {
        (self.inner, Digest::from_ring(self.hasher.finish()), self.bytes)
    }
}

impl<T: Read> Read for Hashing<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..n]);
        self.bytes += n as u64;
        Ok(n)
    }
}

impl<T: Write> Write for Hashing<T> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let n = self.inner.write(buffer)?;
        self.hasher.update(&buffer[..n]);
        self.bytes += n as u64;
        Ok(n)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn display_and_parse_round_trip() {
        let digest = Digest::of(b"");
        let text = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        assert_eq!(digest.to_string(), text);
        assert_eq!(text.parse::<Digest>().unwrap(), digest);
    }

    #[test]
    fn rejects_malformed_digests() {
        for bad in ["", "sha256:", "sha512:00", "sha256:../../etc/passwd", "e3b0c442"] {
            assert!(bad.parse::<Digest>().is_err(), "{bad}");
        }
        let upper = "sha256:E3B0C44298FC1C149AFBF4C8996FB92427AE41E4649B934CA495991B7852B855";
        assert!(upper.parse::<Digest>().is_err());
    }
}
