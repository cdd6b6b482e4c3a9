//! The replica's interface. It uses the types of the `d3b` crate and hides ballots, SQLite and sockets.
//!
//! Each service holds only what it uses, and imports only from those below it in this table. `start::services` connects them.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `admission` | Fair shares for new requests |
//! | `requests` | Listing and ending the work in progress |
//! | `cluster` | Status, membership, relaying, maintenance and metrics |
//! | `catalogue` | Databases, quotas and sinks |
//! | `transactions` | Interactive transactions |
//! | `queries` | Statements outside a transaction |
//! | `writes` | Proposing an operation and waiting for its outcome |
//! | `files` | Uploads and media files |
//! | `log` | Browsing the log |
//! | `reads` | Consistency levels, and running reads on the engine |
//! | `limiter` | The rate and concurrency limits of databases |
//! | `driver` | Requests to the driver, and its status |
//! | `request` | The client, options and errors of a request |

pub(crate) mod admission;
pub(crate) mod catalogue;
pub(crate) mod cluster;
pub(crate) mod driver;
pub(crate) mod files;
pub(crate) mod limiter;
pub(crate) mod log;
pub(crate) mod queries;
pub(crate) mod reads;
pub(crate) mod request;
pub(crate) mod requests;
pub(crate) mod transactions;
pub(crate) mod writes;
