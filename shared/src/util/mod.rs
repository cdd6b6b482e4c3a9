//! Small helpers that know nothing about replication.

pub mod backoff;
pub mod effort;
pub(crate) mod encoding;
pub mod fair_share;
pub mod fs;
pub mod pools;
pub(crate) mod random;
pub(crate) mod splitmix;
pub mod sync;
pub(crate) mod test_override;
pub(crate) mod text;
pub mod thread;
pub mod time;
