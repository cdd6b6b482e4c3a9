//! Commands that work directly on a data directory: print the log, and recover a lost cluster.

mod log;
mod recover;

pub use log::{OfflineError, print_log};
pub use recover::{Asking, RecoverError, recover};
