//! A replacement for `libsqlite3.so.0` that implements [SQLite's C API](https://www.sqlite.org/c3ref/intro.html) on a d3b
//! cluster.
//!
//! Opening a [linked path](d3b::links) creates a *linked* connection. Calls on all other connections go to the real SQLite.
//!
//! The handle of a linked connection is a real in-memory database that holds a copy of the schema. It prepares statements,
//! provides their metadata, stores the last error and runs the program's functions. It never executes the program's
//! statements: those go to the cluster.
//!
//! | Module | Purpose |
//! |---|---|
//! | `api` | The exported functions |
//! | `connection`, `statement` | The state behind linked handles |
//! | `dispatch` | The statements that the cluster cannot run alone, such as `VACUUM INTO` |
//! | `literals` | SQL that is not valid UTF-8 |
//! | `spares` | The sockets and schemas that later connections reuse |
//! | `local` | The real SQLite: loading it, values, the schema copy and user-defined functions |
//! | `remote` | The Hrana stream: retries, transaction replay and result streaming |

#![cfg(all(target_os = "linux", target_env = "gnu", any(target_arch = "x86_64", target_arch = "aarch64")))]

mod api;
mod connection;
mod dispatch;
mod error;
mod literals;
mod local;
mod remote;
mod spares;
mod statement;
