//! Identifiers. The constructors validate, so a value of one of these types is always well formed.

pub(crate) mod digest;
pub(crate) mod hex;
pub mod position;

use std::fmt;
use std::str::FromStr;
use std::sync::LazyLock;

use derive_more::{Display, FromStr};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

use crate::error::InvalidId;
use crate::ids::digest::Digest;
use crate::ids::hex::hex_id;

const NAME_CHARS_MAX: usize = 64;
const FILE_ID_BYTES_MAX: usize = 255;
const KEY_CHARS_MAX: usize = 128;

/// An index into the replicated log. The first entry has slot 1; 0 means "before every entry".
#[derive(Debug, Display, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Slot(pub u64);

impl Slot {
    /// The slot before the first entry.
    pub const ZERO: Slot = Slot(0);

    /// The slot after this one.
    #[must_use]
    pub fn next(self) -> Slot {
        Slot(self.0 + 1)
    }

    /// The preceding slot, saturating at [`Slot::ZERO`].
    #[must_use]
    pub fn previous(self) -> Slot {
        Slot(self.0.saturating_sub(1))
    }
}

/// A slot plus the offset of its database. JavaScript represents it exactly.
#[derive(Debug, Display, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position(pub u64);

/// The difference between a database's positions and its slots. Zero unless it was restored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PositionOffset(pub u64);

impl PositionOffset {
    /// The offset for a restore at this log time. It exceeds all earlier positions if no cluster averaged a million slots
    /// per second.
    #[must_use]
    pub fn restored_at(time_ms: u64) -> PositionOffset {
        PositionOffset(time_ms.saturating_mul(1_000))
    }

    /// Converts a slot to a position.
    #[must_use]
    pub fn position(self, slot: Slot) -> Position {
        Position(slot.0.saturating_add(self.0))
    }

    /// Converts a position to a slot. A position before the offset becomes [`Slot::ZERO`].
    #[must_use]
    pub fn slot(self, position: Position) -> Slot {
        Slot(position.0.saturating_sub(self.0))
    }
}

/// A replica's ID within its cluster, starting at 1. IDs are never reused.
#[derive(Debug, Display, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ReplicaId(pub u32);

impl ReplicaId {
    /// The ID of a replica with an empty disk until the cluster assigns one.
    pub const UNASSIGNED: ReplicaId = ReplicaId(0);
}

impl FromStr for ReplicaId {
    type Err = InvalidId;

    fn from_str(text: &str) -> Result<Self, InvalidId> {
        match text.parse::<u32>() {
            Ok(id) if id > 0 => Ok(ReplicaId(id)),
            _ => Err(InvalidId { what: "replica ID", reason: format!("must be a positive integer, not {text:?}") }),
        }
    }
}

hex_id! {
    /// Generated once, when a cluster is formed. Replicas reject frames and files with a different cluster ID.
    ClusterId, 16, "cluster ID"
}

hex_id! {
    /// Generated when a data directory is formatted. A replica that returns with a different disk ID must not vote,
    /// because it has lost the promises stored on the old disk.
    DiskId, 16, "disk ID"
}

impl DiskId {
    /// Prefix of a read replica's disk ID. The role travels with the ID, so no restart or request can change it.
    const READER: &[u8] = b"reader";

    /// Converts this ID into a read replica's disk ID.
    #[must_use]
    pub fn for_reader(mut self) -> DiskId {
        self.0[..Self::READER.len()].copy_from_slice(Self::READER);
        self
    }

    /// Returns true if the disk was formatted for a read replica, which follows the log but never votes.
    #[must_use]
    pub fn is_for_reader(self) -> bool {
        self.0.starts_with(Self::READER)
    }
}

/// A database's internal ID, used on disk and between replicas. See [`DatabaseId::derive`].
#[derive(Debug, Display, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, FromStr)]
#[serde(transparent)]
pub struct DatabaseId(pub Digest);

/// A write looks up its database about twenty times. Half of a SHA-256 digest is distinct enough, and much cheaper to hash.
impl std::hash::Hash for DatabaseId {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        state.write(&self.0.0[..16]);
    }
}

impl DatabaseId {
    /// Marks an ID whose last eight bytes are a position offset. The offset travels with the ID, so it is known wherever
    /// the database is: in snapshots, repairs and sinks.
    const HAS_OFFSET: [u8; 8] = *b"position";

    /// Embeds a position offset, see [`crate::position`].
    #[must_use]
    pub fn with_offset(mut self, offset: PositionOffset) -> DatabaseId {
        if offset.0 > 0 {
            self.0.0[16..24].copy_from_slice(&Self::HAS_OFFSET);
            self.0.0[24..].copy_from_slice(&offset.0.to_be_bytes());
        }
        self
    }

    /// Returns the difference between the database's positions and its slots.
    #[must_use]
    pub fn offset(self) -> PositionOffset {
        let offset = self.0.0.last_chunk().filter(|_| self.0.0[16..24] == Self::HAS_OFFSET);
        PositionOffset(offset.map_or(0, |bytes| u64::from_be_bytes(*bytes)))
    }

    /// Returns the catalogue's ID, which is the same in every cluster.
    pub fn catalogue() -> DatabaseId {
        static CATALOGUE: LazyLock<DatabaseId> = LazyLock::new(|| DatabaseId::derive(&DatabaseName::catalogue(), ""));
        *CATALOGUE
    }

    /// Derives a new database's ID as the SHA-256 of a domain tag, the name and `unique`.
    ///
    /// `unique` identifies the creating request: its idempotency key, or the client-chosen file ID in the original API.
    /// A database that is dropped and recreated therefore has a new ID.
    pub fn derive(name: &DatabaseName, unique: &str) -> DatabaseId {
        DatabaseId(Digest::of(format!("d3b database id v1\0{name}\0{unique}").as_bytes()))
    }
}

/// Every string identifier appears in URLs. Clients remove dot segments even if they are percent-encoded
/// ([RFC 3986](https://www.rfc-editor.org/rfc/rfc3986#section-5.2.4)), so a request would reach another resource.
fn check_path_segment(text: &str) -> Result<(), String> {
    match text {
        "" => Err("must not be empty".to_owned()),
        "." | ".." => Err(format!("must not be {text:?}, which cannot be part of a URL")),
        _ => Ok(()),
    }
}

/// Declares a string identifier validated by [`check_path_segment`] and `$check`.
macro_rules! text_id {
    ($(#[$doc:meta])* $name:ident, $what:literal, $check:path) => {
        $(#[$doc])*
        #[derive(Debug, Display, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, JsonSchema)]
        #[serde(transparent)]
        pub struct $name(String);

        impl $name {
            /// Validates and wraps a string.
            ///
            /// # Errors
            ///
            /// Returns the rule that the string violates.
            pub fn new(text: impl Into<String>) -> Result<Self, InvalidId> {
                let text = text.into();
                check_path_segment(&text).and_then(|()| $check(&text)).map_err(|reason| InvalidId { what: $what, reason })?;
                Ok($name(text))
            }

            /// Returns the identifier as a string slice.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = InvalidId;

            fn from_str(text: &str) -> Result<Self, InvalidId> {
                $name::new(text)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                $name::new(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
            }
        }
    };
}

text_id! {
    /// A database name: 1 to 64 characters, without `/` or control characters, and not starting with `.`.
    ///
    /// Names are compared exactly: `Shop` differs from `shop`, and a composed `é` from a decomposed one. Case folding
    /// and normalization would depend on the Unicode version, which may differ between replicas.
    DatabaseName, "database name", check_database_name
}

impl DatabaseName {
    /// The reserved name of the catalogue.
    pub const CATALOGUE: &'static str = "schemas";

    /// Returns [`DatabaseName::CATALOGUE`] as a `DatabaseName`.
    pub fn catalogue() -> DatabaseName {
        DatabaseName(Self::CATALOGUE.to_owned())
    }

    /// Returns the name percent-encoded as a URL path segment.
    pub fn in_path(&self) -> impl fmt::Display + '_ {
        crate::percent_encoded(&self.0)
    }

    /// Whether this is the catalogue.
    pub fn is_catalogue(&self) -> bool {
        self.0 == Self::CATALOGUE
    }
}

fn check_database_name(text: &str) -> Result<(), String> {
    if text.starts_with('.') { Err("must not start with a dot".to_owned()) } else { check_name(text, &['/']) }
}

fn check_name(text: &str, reserved: &[char]) -> Result<(), String> {
    match (text.chars().count(), text.chars().find(|c| reserved.contains(c) || c.is_control())) {
        (length, _) if length > NAME_CHARS_MAX => {
            Err(format!("must have at most {NAME_CHARS_MAX} characters, not {length}"))
        }
        (_, Some(c)) => Err(format!("must not contain {c:?}")),
        (_, None) => Ok(()),
    }
}

text_id! {
    /// A media file's ID within its database: 1 to 255 bytes of UTF-8 without control characters, other than `.` and `..`.
    ///
    /// It is a table key and is never used as a path. On disk, files are named by digest.
    FileId, "file_id", check_file_id
}

fn check_file_id(text: &str) -> Result<(), String> {
    if text.len() > FILE_ID_BYTES_MAX {
        return Err(format!("must have at most {FILE_ID_BYTES_MAX} bytes, not {}", text.len()));
    }
    match text.chars().find(|c| c.is_control()) {
        Some(c) => Err(format!("must not contain control characters such as {c:?}")),
        None => Ok(()),
    }
}

text_id! {
    /// Identifies a write so that it is executed once, however often it is retried: 1 to 128 printable ASCII
    /// characters. A UUIDv7 is recommended.
    IdempotencyKey, "idempotency key", check_idempotency_key
}

impl IdempotencyKey {
    /// Returns the timestamp of a UUIDv7 key ([RFC 9562](https://www.rfc-editor.org/rfc/rfc9562)) in milliseconds since
    /// the Unix epoch, or `None` for other keys.
    pub fn uuid_v7_time_ms(&self) -> Option<u64> {
        let uuid = uuid::Uuid::try_parse(&self.0).ok().filter(|uuid| uuid.get_version_num() == 7)?;
        let bytes = uuid.as_bytes();
        Some(bytes[..6].iter().fold(0, |time, byte| (time << 8) | u64::from(*byte)))
    }
}

fn check_idempotency_key(text: &str) -> Result<(), String> {
    if text.len() > KEY_CHARS_MAX {
        return Err(format!("must have at most {KEY_CHARS_MAX} characters"));
    }
    // No early exit, so that the compiler can vectorize the loop.
    if !text.bytes().fold(true, |all, byte| all & (b' '..=b'~').contains(&byte)) {
        return Err("must contain only printable ASCII characters".to_owned());
    }
    Ok(())
}

text_id! {
    /// An account name: 1 to 64 characters without `:`, `/` or control characters.
    AccountName, "account name", check_account_name
}

fn check_account_name(text: &str) -> Result<(), String> {
    check_name(text, &[':', '/'])
}

/// A build of SQLite, such as `3.55.0+1a2b3c4d`. Builds with different patches are different versions, and have no order.
///
/// The low 32 bits are the release's `SQLITE_VERSION_NUMBER`, and the high 32 bits are a digest of the patched source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SqliteVersion(pub u64);

impl SqliteVersion {
    /// Older than any build of d3b, and assumed for files that do not record a version.
    pub const FIRST: SqliteVersion = SqliteVersion(3_054_001);

    /// Combines an `SQLITE_VERSION_NUMBER` with the digest of a patched source.
    #[must_use]
    pub fn new(number: u32, digest: u32) -> SqliteVersion {
        SqliteVersion(u64::from(digest) << 32 | u64::from(number))
    }
}

impl std::fmt::Display for SqliteVersion {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let number = self.0 & u64::from(u32::MAX);
        write!(formatter, "{}.{}.{}+{:08x}", number / 1_000_000, number / 1_000 % 1_000, number % 1_000, self.0 >> 32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check_name(text: &str, expected: bool) {
        assert_eq!(DatabaseName::new(text).is_ok(), expected, "{text:?}");
    }

    #[test]
    fn database_names() {
        check_name("shop", true);
        check_name("a.b_c-9", true);
        check_name(&"a".repeat(64), true);
        check_name(&"\u{1f600}".repeat(64), true);
        check_name(&"a".repeat(65), false);
        for free in ["a\\b", "a b", "caf\u{e9}", "100%?#&'\"", " "] {
            check_name(free, true);
        }
        for bad in ["", ".hidden", "..", "a/b", "a\n", "a\0", "a\u{7f}", "a\u{85}"] {
            check_name(bad, false);
        }
        assert_ne!(DatabaseName::new("caf\u{e9}"), DatabaseName::new("cafe\u{301}"));
    }

    #[test]
    fn validates_file_ids() {
        assert!(FileId::new("../../etc/passwd").is_ok(), "a file ID is a key, not a path");
        assert!(FileId::new("k\u{e4}tzchen.jpg").is_ok());
        for bad in ["", "a\nb", "a\u{7f}", &"x".repeat(256)] {
            assert!(FileId::new(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn no_identifier_is_a_dot_segment() {
        for dots in [".", ".."] {
            assert!(DatabaseName::new(dots).is_err() && FileId::new(dots).is_err(), "{dots}");
            assert!(AccountName::new(dots).is_err() && IdempotencyKey::new(dots).is_err(), "{dots}");
        }
    }

    #[test]
    fn extracts_uuid_v7_timestamp() {
        let key = IdempotencyKey::new("0199f0c2-0000-7000-8000-000000000000").unwrap();
        assert_eq!(key.uuid_v7_time_ms(), Some(0x0199_f0c2_0000));
        assert_eq!(IdempotencyKey::new("order 17").unwrap().uuid_v7_time_ms(), None);
    }

    #[test]
    fn hexadecimal_round_trip() {
        let id = ClusterId([0xab; 16]);
        assert_eq!(id.to_string().parse::<ClusterId>().unwrap(), id);
        for bad in ["", "ab", "zz".repeat(16).as_str(), "ab".repeat(17).as_str()] {
            assert!(bad.parse::<ClusterId>().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn database_id_depends_on_name_and_request() {
        let shop = DatabaseName::new("shop").unwrap();
        assert_eq!(DatabaseId::derive(&shop, "k1"), DatabaseId::derive(&shop, "k1"));
        assert_ne!(DatabaseId::derive(&shop, "k1"), DatabaseId::derive(&shop, "k2"));
    }
}
