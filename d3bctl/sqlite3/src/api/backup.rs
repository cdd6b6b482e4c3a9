//! [Backups](https://www.sqlite.org/c3ref/backup_finish.html) and serialization. The real SQLite works on temporary files, which
//! are downloaded from a linked source and uploaded to a linked destination.

use std::cell::Cell;
use std::ffi::{c_int, c_uint};
use std::ptr::null_mut;
use std::sync::Arc;

use d3b::client::Body;
use libsqlite3_sys as ffi;

use super::connection::is_main;
use super::handles::{Db, Handle, Locked, Shared, Stmt, Text, export, lookup, register, unregister};
use super::statement::{finalize, prepare, store};
use crate::error::{Error, Result};
use crate::local::copy::LocalCopy;
use crate::local::library::real;
use crate::local::prepared::{allocate, last_error};

type BackupHandle = *mut ffi::sqlite3_backup;

impl LocalCopy {
    /// Creates a copy that is empty, or current if `is_source`.
    ///
    /// # Safety
    ///
    /// `schema` must be NULL or a C string.
    unsafe fn of(db: &Locked, schema: Text, is_source: bool) -> Result<LocalCopy> {
        // SAFETY: guaranteed by the caller.
        if !unsafe { is_main(schema) } {
            return Err(Error::unsupported("copying a database other than main"));
        }
        if db.stream.has_written() || !is_source && !db.stream.is_autocommit() {
            return Err(Error::d3b(ffi::SQLITE_ERROR, "cannot copy a database during a transaction; commit it first"));
        }
        if is_source {
            // A download has the latest state. Even `BEGIN IMMEDIATE` may have an older one, if it has lost its lock.
            let copy = LocalCopy::download(&db.stream.cluster, false)?;
            db.check_snapshot_is_current().map(|()| copy)
        } else {
            db.check_writable().and_then(|()| LocalCopy::empty())
        }
    }

    fn upload(&self, db: &Locked) -> Result<()> {
        let file = self.file.reopen().map_err(Error::io)?;
        let length = file.metadata().map_err(Error::io)?.len();
        let uploaded = db.stream.cluster.upload(Body::file(file, length));
        db.invalidate_schema();
        uploaded?;
        // The replacement has ended this connection's own stream. This query takes that error, and starts the next stream.
        drop(db.query("SELECT 1"));
        Ok(())
    }
}

pub(super) struct Backup {
    _source: Option<LocalCopy>,
    /// A linked destination, with an unused statement that keeps its connection open.
    destination: Option<(LocalCopy, Stmt)>,
    /// The result of the upload, once it has been made.
    uploaded: Cell<Option<Result<()>>>,
}

impl Handle for BackupHandle {
    type State = Arc<Shared<Backup>>;

    fn state(self) -> Option<Self::State> {
        lookup(self)
    }
}

export! {
    fn sqlite3_backup_init(to: Db, to_schema: Text, from: Db, from_schema: Text) -> BackupHandle = |real| {
        if to == from || to.state().is_none() && from.state().is_none() {
            return real();
        }
        start(to, to_schema, from, from_schema).unwrap_or_else(|error| {
            match to.state() {
                Some(db) => db.report(Err(error)),
                None => crate::local::schema::SchemaCopy::new(to).report(Err(error)),
            };
            null_mut()
        })
    };
    fn sqlite3_backup_step(handle: BackupHandle, pages: c_int) -> c_int = |backup, real| {
        let code = real();
        let Some((copy, pin)) = backup.0.destination.as_ref().filter(|_| code == ffi::SQLITE_DONE) else { return code };
        let Some(it) = pin.state() else { return ffi::SQLITE_MISUSE };
        let uploaded = backup.0.uploaded.take().unwrap_or_else(|| copy.upload(&it.db));
        backup.0.uploaded.set(Some(uploaded.clone()));
        if uploaded.is_ok() { code } else { it.db.report(uploaded) }
    };
    fn sqlite3_backup_finish(handle: BackupHandle) -> c_int = |backup, real| {
        unregister(handle);
        let code = real();
        let Some((copy, it)) = backup.0.destination.as_ref().and_then(|(copy, pin)| Some((copy, pin.state()?))) else {
            return code;
        };
        let outcome = if code == ffi::SQLITE_OK { backup.0.uploaded.take() } else { Some(Err(last_error(copy.db.handle()))) };
        let db = it.db.schema.handle();
        finalize(it);
        db.state().map_or(code, |db| db.report(outcome.unwrap_or(Ok(()))))
    };

    fn sqlite3_serialize(handle: Db, schema: Text, size: *mut i64, flags: c_uint) -> *mut u8 = |db, _| {
        let bytes = LocalCopy::of(&db, schema, true).and_then(|copy| std::fs::read(copy.file.path()).map_err(Error::io));
        store(size, bytes.as_ref().map_or(-1, |bytes| bytes.len() as i64));
        let copy = bytes.as_ref().ok().filter(|_| flags & ffi::SQLITE_SERIALIZE_NOCOPY == 0).map(|bytes| allocate(bytes));
        db.report(bytes.map(drop));
        copy.unwrap_or(null_mut())
    };
}

/// # Safety
///
/// Same as `sqlite3_backup_init`.
unsafe fn start(to: Db, to_schema: Text, from: Db, from_schema: Text) -> Result<BackupHandle> {
    // SAFETY: the caller guarantees that both connections are open and both names are C strings. The local copies that
    // replace them stay open in the registry until the backup is finished.
    unsafe {
        let target = to.state().map(|db| LocalCopy::of(&db, to_schema, false)).transpose()?;
        let source = from.state().map(|db| LocalCopy::of(&db, from_schema, true)).transpose()?;
        let handle_of = |copy: &Option<LocalCopy>, own| copy.as_ref().map_or(own, |copy| copy.db.handle());
        let real_to = handle_of(&target, to);
        let pin = to.state().map(|db| prepare(&db, b"SELECT 1", Some(0))).transpose()?.map(|(pin, _)| pin);
        let handle = real!(sqlite3_backup_init(real_to, to_schema, handle_of(&source, from), from_schema));
        if handle.is_null() {
            pin.and_then(Handle::state).into_iter().for_each(finalize);
            return Err(last_error(real_to));
        }
        let backup = Backup { _source: source, destination: target.zip(pin), uploaded: Cell::new(None) };
        register(handle, Arc::new(Shared(backup)));
        Ok(handle)
    }
}
