//! Runs user SQL in an operation: single statements, interactive transactions, and the statements that need special care.

pub(crate) mod alter_column;
pub(crate) mod rowids;
pub(crate) mod shadow_tables;
pub(crate) mod statement;
pub(crate) mod temporary;
pub(crate) mod transaction;
pub(crate) mod vacuum;
