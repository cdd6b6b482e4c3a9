//! The client side of a [Hrana](https://github.com/tursodatabase/libsql/blob/main/docs/HRANA_3_SPEC.md) stream, with d3b's
//! extensions.

pub(crate) mod cluster;
mod heartbeat;
pub(crate) mod inserts;
pub(crate) mod rows;
mod spool;
pub(crate) mod stream;

use nix::sys::signal::{SigSet, SigmaskHow};

/// Starts a thread that leaves all signals to the program's threads.
fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    // The thread inherits this mask.
    let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
    let spawned = d3b::thread::Builder::new(name).spawn(work);
    mask.thread_set_mask()?;
    spawned.map(drop)
}
