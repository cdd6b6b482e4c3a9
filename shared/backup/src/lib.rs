//! Backups: the single-file archive format, and continuous backup to an S3 bucket or a directory.
//!
//! * [`archive`] reads and writes single-file backups.
//! * [`store`] provides object storage, and [`cipher`] encrypts the objects.
//! * [`repository`] defines the object layout and explains why concurrent uploaders are safe.
//! * [`shipper`] uploads the log. [`retention`] repairs lost objects, takes snapshots and deletes expired data.
//! * [`restore`] plans and reads a point-in-time recovery.
//! * [`media`] defines the object layout for media files stored in a bucket.
//!
//! All calls are blocking. Only [`store`] uses clocks, files or sockets for backup data, so the simulator can run the
//! same code.

pub mod archive;
pub mod cipher;
pub mod media;
pub mod repository;
pub mod restore;
pub mod retention;
pub mod shipper;
pub mod store;
