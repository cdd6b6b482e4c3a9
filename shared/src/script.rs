//! Scripts: SQL texts of any length, such as dumps and migrations. The engine and `d3bctl` read them by the same rules.

mod control;
mod reader;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::BlobReference;
pub use control::{Nesting, NestingChange, ScriptControl, ScriptSetting};
pub use reader::{ScriptError, ScriptReader, ScriptStatement};

/// The longest script that stands in the log itself, in bytes.
pub const INLINE_BYTES_MAX: u64 = 1 << 20;

/// Clients and replicas wait for a script as if it ran at this speed.
pub const BYTES_PER_SECOND_MIN: u64 = 128 << 10;

/// How long to wait for a script of `size` bytes, unless the user says otherwise.
pub fn timeout(size: u64) -> Duration {
    Duration::from_secs(60 + size / BYTES_PER_SECOND_MIN)
}

/// Where the text of a script is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScriptText {
    /// In the entry.
    Inline(Vec<u8>),
    /// In the blob stores.
    Blob(BlobReference),
}

impl ScriptText {
    /// The length in bytes.
    pub fn size(&self) -> u64 {
        match self {
            ScriptText::Inline(bytes) => bytes.len() as u64,
            ScriptText::Blob(blob) => blob.size,
        }
    }
}
