//! Typed ids. An id is a 16-byte ULID (48 bits of Unix milliseconds, 80 random bits), so ids sort
//! by creation time. Its text form is a type prefix followed by lower-case Crockford base 32.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

const ALPHABET: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";
const TEXT_LEN: usize = 26;

/// A failure to parse an id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdError {
    /// The prefix is missing or belongs to another id type.
    #[error("`{text}` is not an id of this kind: it should start with `{prefix}`")]
    Prefix {
        /// The input.
        text: String,
        /// The expected prefix.
        prefix: &'static str,
    },
    /// The text after the prefix is not 26 characters of Crockford base 32.
    #[error(
        "`{0}` is not an id: 26 characters of 0-9 a-z without i, l, o, u should follow the prefix"
    )]
    Text(String),
    /// The input is not 16 bytes long.
    #[error("an id has 16 bytes, not {0}")]
    Length(usize),
}

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash)]
        pub struct $name([u8; 16]);

        /// Byte order, compared as an integer to avoid a `memcmp` call at every step of a map
        /// lookup.
        impl Ord for $name {
            #[inline]
            fn cmp(&self, other: &Self) -> Ordering {
                u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
            }
        }

        impl PartialOrd for $name {
            #[inline]
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl $name {
            /// The prefix of the text form.
            pub const PREFIX: &'static str = $prefix;

            /// Creates an id from a timestamp and 80 random bits.
            pub fn from_parts(unix_ms: u64, random: [u8; 10]) -> Self {
                let mut bytes = [0; 16];
                bytes[..6].copy_from_slice(&unix_ms.to_be_bytes()[2..]);
                bytes[6..].copy_from_slice(&random);
                Self(bytes)
            }

            /// Creates an id from its 16 bytes.
            pub const fn from_bytes(bytes: [u8; 16]) -> Self {
                Self(bytes)
            }

            /// Returns the creation time in Unix milliseconds.
            pub fn unix_ms(&self) -> u64 {
                self.0[..6].iter().fold(0, |ms, byte| ms << 8 | u64::from(*byte))
            }

            /// Returns the 16 bytes.
            pub const fn as_bytes(&self) -> &[u8; 16] {
                &self.0
            }

            /// Returns the 16 bytes in the form that messages use.
            pub fn to_vec(self) -> Vec<u8> {
                self.0.to_vec()
            }
        }

        impl TryFrom<&[u8]> for $name {
            type Error = IdError;
            fn try_from(bytes: &[u8]) -> Result<Self, IdError> {
                bytes.try_into().map(Self).map_err(|_| IdError::Length(bytes.len()))
            }
        }

        impl FromStr for $name {
            type Err = IdError;
            fn from_str(text: &str) -> Result<Self, IdError> {
                let Some(rest) = text.strip_prefix($prefix) else {
                    return Err(IdError::Prefix { text: text.into(), prefix: $prefix });
                };
                decode(rest).map(Self).ok_or_else(|| IdError::Text(text.into()))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str($prefix)?;
                f.write_str(&encode(&self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

id!(
    /// The id of a run set.
    RunSetId,
    "set_"
);
id!(
    /// The id of a sandbox.
    SandboxId,
    "sbx_"
);
id!(
    /// The id of a node.
    NodeId,
    "node_"
);
id!(
    /// The id of a cluster: one Raft group and its resources.
    ClusterId,
    "cluster_"
);
id!(
    /// The id of a command run in a sandbox.
    ExecId,
    "exec_"
);
id!(
    /// The id of a join token.
    TokenId,
    "token_"
);
id!(
    /// The id of a fork, shared by all clones of the same snapshot.
    ForkId,
    "fork_"
);
id!(
    /// The id of a checkpoint of a sandbox's disks.
    CheckpointId,
    "ckpt_"
);
id!(
    /// The id of a named disk.
    DiskId,
    "disk_"
);
id!(
    /// The id of a share.
    ShareId,
    "share_"
);
id!(
    /// The id of a ticket.
    TicketId,
    "ticket_"
);
id!(
    /// The id of a sync session between a folder and a sandbox.
    SyncSessionId,
    "sync_"
);

fn encode(bytes: &[u8; 16]) -> String {
    let mut value = u128::from_be_bytes(*bytes);
    let mut text = [0u8; TEXT_LEN];
    for digit in text.iter_mut().rev() {
        *digit = ALPHABET[(value & 31) as usize];
        value >>= 5;
    }
    text.iter().map(|&b| char::from(b)).collect()
}

fn decode(text: &str) -> Option<[u8; 16]> {
    // The text has room for 130 bits, so its first digit may use only the lowest three.
    if text.len() != TEXT_LEN || text.as_bytes()[0] > b'7' {
        return None;
    }

    let mut value = 0u128;
    for byte in text.bytes() {
        let digit = ALPHABET.iter().position(|&a| a == byte)?;
        value = (value << 5) | digit as u128;
    }
    Some(value.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn an_id_of_another_kind_is_refused_by_name() {
        let node = NodeId::from_parts(1, [7; 10]).to_string();
        let error = node.parse::<SandboxId>().unwrap_err();
        assert!(error.to_string().contains("should start with `sbx_`"), "{error}");
    }

    #[test]
    fn ids_sort_by_time() {
        assert!(SandboxId::from_parts(1, [255; 10]) < SandboxId::from_parts(2, [0; 10]));
    }

    proptest! {
        #[test]
        fn text_round_trips(bytes: [u8; 16]) {
            let id = SandboxId::from_bytes(bytes);
            prop_assert_eq!(id.to_string().parse::<SandboxId>().unwrap(), id);
        }

        #[test]
        fn no_text_panics(text: String) {
            let _ = text.parse::<SandboxId>();
            let _ = format!("sbx_{text}").parse::<SandboxId>();
        }
    }
}
