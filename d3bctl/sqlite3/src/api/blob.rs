//! [Incremental BLOB I/O](https://www.sqlite.org/c3ref/blob_open.html). A handle reads its whole value once, and each write is
//! an `UPDATE`.

use std::cell::{Cell, RefCell};
use std::ffi::c_int;
use std::ptr::null_mut;
use std::sync::Arc;

use d3b::functions::CallValue;
use d3b::sql::quoted_name;
use d3b::{Reason, Value, sql};
use libsqlite3_sys as ffi;

use super::handles::{Db, Handle, Locked, Shared, Stmt, Text, export, lookup, register, unregister};
use super::statement::{finalize, prepare, store};
use crate::dispatch;
use crate::error::{Error, Result};
use crate::local::prepared::string;

type BlobHandle = *mut ffi::sqlite3_blob;

pub(super) struct Blob {
    db: Db,
    /// An unused statement, which keeps the connection open as a real handle does.
    pin: Stmt,
    /// Quoted names.
    table: String,
    column: String,
    is_writable: bool,
    rowid: Cell<i64>,
    bytes: RefCell<Vec<u8>>,
}

impl Handle for BlobHandle {
    type State = (Arc<Shared<Blob>>, Locked);

    fn state(self) -> Option<Self::State> {
        let blob = lookup::<_, Blob>(self)?;
        let db = blob.0.db.state()?;
        Some((blob, db))
    }
}

export! {
    fn sqlite3_blob_open(
        handle: Db, schema: Text, table: Text, column: Text, rowid: i64, is_writable: c_int, out: *mut BlobHandle
    ) -> c_int = |db, _| {
        let opened = Blob::open(&db, &string(schema), &string(table), &string(column), rowid, is_writable != 0);
        store(out, *opened.as_ref().unwrap_or(&null_mut()));
        db.report(opened.map(drop))
    };
    fn sqlite3_blob_reopen(handle: BlobHandle, rowid: i64) -> c_int = |(blob, db), _| db.report(blob.0.load(&db, rowid));
    fn sqlite3_blob_bytes(handle: BlobHandle) -> c_int = |(blob, _db), _| blob.0.bytes.borrow().len() as c_int;
    fn sqlite3_blob_read(handle: BlobHandle, out: *mut u8, length: c_int, offset: c_int) -> c_int = |(blob, db), _| {
        let copy = |range: std::ops::Range<usize>| out.copy_from(blob.0.bytes.borrow()[range.clone()].as_ptr(), range.len());
        db.report(blob.0.range(offset, length).map(copy))
    };
    fn sqlite3_blob_write(handle: BlobHandle, data: *const u8, length: c_int, offset: c_int) -> c_int = |(blob, db), _| {
        let write = |range: std::ops::Range<usize>| blob.0.write(&db, range.start, std::slice::from_raw_parts(data, range.len()));
        db.report(blob.0.range(offset, length).and_then(write))
    };
    fn sqlite3_blob_close(handle: BlobHandle) -> c_int = |(blob, db), _| {
        unregister(handle);
        drop(db);
        blob.0.pin.state().into_iter().for_each(finalize);
        ffi::SQLITE_OK
    };
}

impl Blob {
    fn open(db: &Locked, schema: &str, name: &str, column: &str, rowid: i64, is_writable: bool) -> Result<BlobHandle> {
        if is_writable {
            db.check_writable()?;
            // SQLite bypasses triggers here, which an UPDATE cannot do.
            let name = sql::quoted_text(name);
            let triggers =
                format!("SELECT 1 FROM sqlite_master WHERE type = 'trigger' AND tbl_name = {name} COLLATE NOCASE");
            if !db.query(&triggers)?.is_empty() {
                return Err(Error::unsupported("sqlite3_blob_write on a table with triggers"));
            }
        }
        let mut blob = Blob {
            db: db.schema.handle(),
            pin: null_mut(),
            table: format!("{}.{}", quoted_name(if schema.is_empty() { "main" } else { schema }), quoted_name(name)),
            column: quoted_name(column),
            is_writable,
            rowid: Cell::new(rowid),
            bytes: RefCell::default(),
        };
        blob.load(db, rowid)?;
        blob.pin = prepare(db, b"SELECT 1", Some(0))?.0;
        let blob = Arc::new(Shared(blob));
        let handle = Arc::as_ptr(&blob).cast_mut().cast();
        register(handle, blob);
        Ok(handle)
    }

    fn load(&self, db: &Locked, rowid: i64) -> Result<()> {
        let Blob { table, column, .. } = self;
        self.bytes.take();
        // SQLite would take the unqualified name of a missing column for a string.
        let query =
            format!("SELECT typeof(t.{column}), CAST(t.{column} AS BLOB) FROM {table} t WHERE _rowid_ = {rowid}");
        let rows = db.query(&query).map_err(|error| match error.reason() {
            Some(Reason::NoSuchColumn) => Error::new(error.code, format!("no such column: {column}")),
            _ => error,
        });
        let message = match rows?.pop().as_deref_mut() {
            Some([Value::Text(kind), Value::Blob(bytes)]) if kind == "blob" || kind == "text" => {
                self.bytes.replace(std::mem::take(bytes));
                self.rowid.set(rowid);
                return Ok(());
            }
            Some([Value::Text(kind), _]) => format!("cannot open value of type {kind}"),
            _ => format!("no such rowid: {rowid}"),
        };
        Err(Error::new(ffi::SQLITE_ERROR, message))
    }

    fn range(&self, offset: c_int, length: c_int) -> Result<std::ops::Range<usize>> {
        match (usize::try_from(offset), usize::try_from(length)) {
            (Ok(offset), Ok(length)) if offset + length <= self.bytes.borrow().len() => Ok(offset..offset + length),
            _ => Err(Error::new(ffi::SQLITE_ERROR, "SQL logic error")),
        }
    }

    fn write(&self, db: &Locked, offset: usize, data: &[u8]) -> Result<()> {
        if !self.is_writable {
            return Err(Error::readonly());
        }
        let Blob { table, column, .. } = self;
        let old = format!("CAST({column} AS BLOB)");
        let new = format!("substr({old}, 1, ?1) || ?2 || substr({old}, ?1 + length(?2) + 1)");
        let update = format!(
            "UPDATE {table} SET {column} = iif(typeof({column}) = 'text', {new}, CAST({new} AS BLOB)) \
             WHERE _rowid_ = ?3 AND length({old}) = ?4"
        );
        let length = Value::Integer(self.bytes.borrow().len() as i64);
        let args =
            [Value::Integer(offset as i64), Value::Blob(data.to_vec()), Value::Integer(self.rowid.get()), length];
        dispatch::execute(db, &update.into(), &args.map(CallValue))?;
        if db.stream.changes().0 == 0 {
            return Err(Error::new(ffi::SQLITE_ABORT, "query aborted"));
        }
        self.bytes.borrow_mut()[offset..][..data.len()].copy_from_slice(data);
        Ok(())
    }
}
