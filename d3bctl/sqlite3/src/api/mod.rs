//! The exported functions. Each has the signature and safety requirements of its
//! [counterpart in SQLite](https://www.sqlite.org/c3ref/funclist.html), which justify the `unsafe` code in these modules.

mod backup;
mod blob;
mod connection;
mod forwarded;
mod handles;
mod open;
mod statement;
mod status;
mod unsupported;
