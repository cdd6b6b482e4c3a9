//! In-memory tests of the Paxos core and the driver.

mod golden;
mod hostile;
mod model;
mod paxos;
