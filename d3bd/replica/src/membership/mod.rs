//! Replica identity and self-service membership: joining with an empty disk, bootstrapping and leaving.
//!
//! All of it runs over the peer port, so the peer certificate or the cluster key is the only credential. The leader's
//! decisions are in the driver; see [`d3b_driver::JoinRequest`].

mod client;
pub(crate) mod enroll;
pub(crate) mod identity;
mod invitations;
mod protocol;
pub(crate) mod rejoin;
pub(crate) mod server;

pub use client::{Initialized, MembershipClient};
pub use protocol::Description;
pub use rejoin::{Rejoin, known_seeds, request_rejoin};
