//! Continuous backups in an S3 bucket or a directory.
//!
//! * [`store`] reaches the bucket, and [`cipher`] encrypts what goes there.
//! * [`repository`] names the objects of one cluster, and says why two uploaders do no harm.
//! * [`shipper`] uploads the log. [`keeper`] mends what the store has lost, takes snapshots, and deletes what is too old.
//! * [`restore`] finds and reads what a moment needs.
//! * [`media`] names the objects of media files that live in a bucket.
//!
//! All calls block. Apart from [`store`], nothing here has a clock, a file or a socket, so the simulator runs the same code.

pub mod archive;
pub mod cipher;
pub mod keeper;
pub mod media;
pub mod planted;
pub mod repository;
pub mod restore;
pub mod shipper;
pub mod store;
