//! Commands that operate directly on a data directory: printing the log and disaster recovery.

mod log;
mod losses;
mod recover;

pub use log::{OfflineError, print_log};
pub use recover::{Confirmation, RecoverError, recover};
