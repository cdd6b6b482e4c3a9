//! SQL support shared by the commands: bind parameters, streamed results, schema lookups and error locations.

pub(crate) mod arguments;
pub(crate) mod location;
pub(crate) mod results;
pub(crate) mod tables;
