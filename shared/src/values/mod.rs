//! SQL values, and their encodings in JSON and CSV.

pub mod csv;
pub mod functions;
pub mod json;
pub(crate) mod rows;
pub(crate) mod time_zone;
