//! Fixed-length binary identifiers.

use crate::InvalidId;

/// Declares an `$n`-byte identifier, encoded as hexadecimal in text and JSON and as raw bytes in binary formats.
macro_rules! hex_id {
    ($(#[$doc:meta])* $name:ident, $n:literal, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug)]
        #[debug("{self}")]
        pub struct $name(pub [u8; $n]);

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(data_encoding::HEXLOWER.encode_mut_str(&self.0, &mut [0; 2 * $n]))
            }
        }

        impl std::str::FromStr for $name {
            type Err = $crate::InvalidId;

            fn from_str(text: &str) -> Result<Self, $crate::InvalidId> {
                $crate::ids::hex::parse_hex::<$n>($what, text).map($name)
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() {
                    serializer.collect_str(self)
                } else {
                    self.0.serialize(serializer)
                }
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if deserializer.is_human_readable() {
                    String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
                } else {
                    <[u8; $n]>::deserialize(deserializer).map($name)
                }
            }
        }
    };
}
pub(crate) use hex_id;

/// Parses exactly `N` bytes of case-insensitive hexadecimal.
pub(crate) fn parse_hex<const N: usize>(what: &'static str, text: &str) -> Result<[u8; N], InvalidId> {
    let invalid = || InvalidId { what, reason: format!("must be {} hexadecimal digits, not {text:?}", 2 * N) };
    let bytes = data_encoding::HEXLOWER_PERMISSIVE.decode(text.as_bytes()).map_err(|_| invalid())?;
    bytes.try_into().map_err(|_| invalid())
}
