//! Converts CSV and JSON files to INSERT statements, in bounded memory. `d3bctl import` sends them in resumable batches,
//! and d3bd runs them as one script for the web console.
//!
//! A [`Source`] detects the file's format. The first pass over its rows makes a [`Plan`], which finds the columns, their
//! types and any malformed lines before anything is changed. The second pass divides the rows into [`Batch`]es.

mod batch;
mod csv;
mod json;
mod options;
mod plan;
mod rows;
mod source;

pub use batch::{Batch, Grouping, ScriptPart};
pub use options::{FileFormat, ImportOptions};
pub use plan::{Insert, Plan, TableColumn};
pub use rows::{Diagnostic, ROW_BYTES_MAX, Row};
pub use source::Source;
