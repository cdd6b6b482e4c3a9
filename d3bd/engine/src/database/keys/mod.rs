//! Idempotency keys: the stored outcomes, and how the next database with the same name inherits them.

pub(crate) mod inheritance;
pub(crate) mod requests;
pub(crate) mod space;
