//! Schema objects that need special care.
//!
//! [`missing`] and [`indexes`] handle files created by other programs and other SQLite builds. [`full_text`] protects
//! full-text index tables.

pub mod full_text;
pub mod indexes;
pub mod missing;
