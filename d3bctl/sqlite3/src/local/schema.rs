//! The in-memory database behind a linked connection's handle. It has the cluster's schema and no rows.
//!
//! The copy is only a cache. If it is out of date, a statement either fails to prepare, which refreshes it, or is corrected
//! by the cluster when it runs.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::ffi::{c_char, c_int, c_uint, c_void};
use std::ptr::null_mut;

use d3b::sql::{self, Sql, StatementInfo, TokenKind, TransactionControl, quoted_name, quoted_text};
use d3b::{Digest, Value};
use libsqlite3_sys as ffi;

use super::library::{find, real};
use super::prepared::{Prepared, allocate};
use crate::error::{Error, Result};

pub(crate) type Authorizer =
    unsafe extern "C" fn(*mut c_void, c_int, *const c_char, *const c_char, *const c_char, *const c_char) -> c_int;

/// The [opcodes](https://sqlite.org/opcode.html) of an `INSERT` that cannot fail, skip its row or return one.
const PLAIN_OPCODES: &str = "\
    Affinity Blob Close Copy Goto IdxInsert Init Insert Int64 IntCopy Integer MakeRecord NewRowid Noop Null OpenWrite Real \
    RealAffinity ReleaseReg SCopy SoftNull String8 TableLock Transaction Variable";

/// A row of [`SchemaCopy::objects_query`].
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct SchemaObject {
    /// `main` or `temp`.
    schema: String,
    kind: String,
    name: String,
    sql: String,
}

impl SchemaObject {
    pub fn from_row(row: Vec<Value>) -> Option<SchemaObject> {
        let mut texts = row.into_iter().map(|value| if let Value::Text(text) = value { Some(text) } else { None });
        Some(SchemaObject { schema: texts.next()??, kind: texts.next()??, name: texts.next()??, sql: texts.next()?? })
    }

    /// SQLite stores the definition of a temporary object without `TEMP`. An index follows its table.
    fn definition(&self) -> String {
        let needs_keyword = self.schema == "temp" && self.kind != "index";
        if needs_keyword { self.sql.replacen("CREATE", "CREATE TEMP", 1) } else { self.sql.clone() }
    }
}

/// A serialized copy. Loading it costs as much as opening a file, whereas creating its objects takes quadratic time.
pub(crate) struct SchemaImage {
    bytes: Vec<u8>,
    /// The cluster's objects, in its order.
    objects: Vec<SchemaObject>,
    digest: Digest,
    /// Whether all of them could be created. Another connection may have the functions or modules for the rest.
    is_complete: bool,
    called: HashSet<String>,
}

impl SchemaImage {
    #[cfg(test)]
    pub fn empty() -> SchemaImage {
        let digest = Digest::of(b"");
        SchemaImage { bytes: Vec::new(), objects: Vec::new(), digest, is_complete: true, called: HashSet::new() }
    }

    /// Whether it has the schema for which [`SchemaCopy::digest_query`] has returned these rows.
    pub fn is_current(&self, rows: &[Vec<Value>]) -> bool {
        rows == [[Value::Blob(self.digest.0.to_vec())]]
    }
}

pub(crate) struct SchemaCopy {
    db: *mut ffi::sqlite3,
    /// Whether it has yet to get its first schema.
    is_blank: Cell<bool>,
    /// Whether it must be refreshed before the next statement is prepared.
    pub is_stale: Cell<bool>,
    /// Whether it has changes that the open transaction may still roll back.
    is_provisional: Cell<bool>,
    /// Whether the connection has ever created a temporary object.
    has_temporary: Cell<bool>,
    /// The functions that views, triggers, indexes and constraints may call.
    called: RefCell<HashSet<String>>,
    authorizer: Cell<Option<(Authorizer, *mut c_void)>>,
    /// Whether the library is preparing its own SQL, which the program's authorizer must not see.
    is_internal: Cell<bool>,
    /// Whether the authorizer has returned `SQLITE_IGNORE`.
    has_ignored: Cell<bool>,
}

impl SchemaCopy {
    /// # Safety
    ///
    /// `db` must be an empty in-memory database of the real SQLite. It must stay open while the copy is used.
    pub unsafe fn new(db: *mut ffi::sqlite3) -> SchemaCopy {
        // SAFETY: guaranteed by the caller.
        unsafe { create_function(db, c"d3b_raise", 2, raise) };
        SchemaCopy {
            db,
            is_blank: Cell::new(true),
            is_stale: Cell::new(true),
            is_provisional: Cell::new(false),
            has_temporary: Cell::new(false),
            called: RefCell::default(),
            authorizer: Cell::new(None),
            is_internal: Cell::new(false),
            has_ignored: Cell::new(false),
        }
    }

    pub fn handle(&self) -> *mut ffi::sqlite3 {
        self.db
    }

    /// Runs `work` without the program's authorizer and limits.
    fn internally<T>(&self, work: impl FnOnce() -> T) -> T {
        // SAFETY: the connection is open. SQLite caps the new value, and returns the old one.
        let set_limit = |id: c_int, value: c_int| unsafe { real!(sqlite3_limit(self.db, id, value)) };
        let was_internal = self.is_internal.replace(true);
        let limits: Vec<_> = (0..=ffi::SQLITE_LIMIT_TRIGGER_DEPTH).map(|id| set_limit(id, c_int::MAX)).collect();
        let result = work();
        for (id, value) in (0..).zip(limits) {
            set_limit(id, value);
        }
        self.is_internal.set(was_internal);
        result
    }

    /// Prepares one of the program's statements, and returns its length in bytes too.
    pub fn prepare_for_program(&self, text: &[u8], flags: c_uint, is_autocommit: bool) -> Result<(Prepared, usize)> {
        self.has_ignored.set(false);
        // Some PRAGMAs fail or have no effect if they are prepared in a transaction. Only SQLite knows yet what the statement is.
        let is_in_transaction = !is_autocommit && self.execute("BEGIN").is_ok();
        // SAFETY: the connection is not freed while it has statements.
        let prepared = unsafe { Prepared::new(self.db, text, flags) };
        if is_in_transaction {
            self.execute("COMMIT")?;
        }
        let prepared = prepared?;
        if self.has_ignored.get() { Err(Error::unsupported("SQLITE_IGNORE from an authorizer")) } else { Ok(prepared) }
    }

    /// Prepares one of the library's own statements.
    pub fn prepare(&self, sql: &str) -> Result<Prepared> {
        // SAFETY: the connection is open.
        self.internally(|| unsafe { Prepared::new(self.db, sql.as_bytes(), 0) }).map(|(prepared, _)| prepared)
    }

    /// Runs one of the library's own statements.
    pub fn execute(&self, sql: &str) -> Result<()> {
        self.internally(|| self.prepare(sql)?.step().map(drop))
    }

    /// Runs a statement that changes the copy.
    fn write(&self, sql: &str) -> Result<()> {
        match self.execute(sql) {
            // Most PRAGMAs take effect when the program prepares them. Undoing one expires all of its statements.
            Err(error) if error.code == ffi::SQLITE_READONLY => {
                self.execute("PRAGMA query_only=0")?;
                self.execute(sql)
            }
            outcome => outcome,
        }
    }

    /// Stores a result where `sqlite3_errmsg` and similar functions find it, and returns its result code.
    pub fn report(&self, result: Result<()>) -> c_int {
        let Err(Error { code, message, .. }) = result else {
            // SAFETY: the connection is open. Executing nothing clears the error.
            unsafe { real!(sqlite3_exec(self.db, c"".as_ptr(), None, null_mut(), null_mut())) };
            return ffi::SQLITE_OK;
        };
        // Before 3.51, only a failing statement can set an error. Its result code also respects
        // `sqlite3_extended_result_codes`.
        let raised = self.prepare("SELECT d3b_raise(?, ?)").and_then(|raise| {
            self.internally(|| raise.start(&[Value::Integer(code.into()), Value::Text(message)]))?;
            // SAFETY: the statement is valid.
            Ok(self.internally(|| unsafe { real!(sqlite3_step(raise.handle())) }))
        });
        raised.ok().filter(|raised| *raised == code).unwrap_or(code & 0xff)
    }

    /// Installs the program's authorizer. `self` must not move afterwards.
    pub fn set_authorizer(&self, callback: Option<Authorizer>, context: *mut c_void) -> c_int {
        self.authorizer.set(callback.map(|callback| (callback, context)));
        let this = std::ptr::from_ref(self).cast_mut().cast();
        // SAFETY: the copy lives as long as its connection.
        unsafe { real!(sqlite3_set_authorizer(self.db, callback.and(Some(authorize as Authorizer)), this)) }
    }

    pub fn has_authorizer(&self) -> bool {
        self.authorizer.get().is_some()
    }

    /// Whether a schema object may call the function with this lowercase name.
    pub fn calls(&self, function: &str) -> bool {
        self.called.borrow().contains(function)
    }

    /// Lists the objects that [`SchemaCopy::update`] compares.
    pub fn objects_query(&self) -> String {
        let temporary = if self.has_temporary.get() {
            "UNION ALL SELECT 'temp', type, name, sql, tbl_name FROM sqlite_temp_master"
        } else {
            ""
        };
        format!(
            "SELECT * FROM (SELECT 'main' AS owner, type, name, sql, tbl_name FROM main.sqlite_master {temporary}) \
             WHERE sql NOT NULL AND name NOT GLOB 'sqlite_*'"
        )
    }

    /// Hashes the definitions of those objects.
    pub fn digest_query(&self) -> String {
        format!("SELECT sha256(group_concat(sql, ';')) FROM ({})", self.objects_query())
    }

    /// Lists the definitions of a table, with its indexes and triggers.
    pub fn definitions_query(&self, table: &str) -> String {
        let objects = self.objects_query();
        format!(
            "SELECT owner, sql FROM ({objects}) WHERE tbl_name = {} COLLATE NOCASE ORDER BY 1, 2",
            quoted_text(table)
        )
    }

    /// Returns `None` unless an `INSERT` adds exactly one row, whatever its arguments are apart from NULL. Otherwise returns whether
    /// they may be NULL too.
    pub fn check_plain_insert(&self, sql: &Sql) -> Option<bool> {
        let mut accepts_null = true;
        for instruction in self.rows(&format!("EXPLAIN {}", sql.as_str())).ok()? {
            let [_, Value::Text(opcode), code, ..] = &instruction[..] else { return None };
            match opcode.as_str() {
                "HaltIfNull" => accepts_null = false,
                "Halt" if *code == Value::Integer(0) => {}
                _ if PLAIN_OPCODES.split(' ').any(|plain| plain == opcode) => {}
                _ => return None,
            }
        }
        Some(accepts_null)
    }

    /// Runs one of the library's own queries on the copy.
    pub fn rows(&self, sql: &str) -> Result<Vec<Vec<Value>>> {
        self.prepare(sql)?.rows()
    }

    pub fn is_blank(&self) -> bool {
        self.is_blank.get()
    }

    /// Serializes a copy that has just got `objects` as its first schema. Returns `None` if the local SQLite cannot do that.
    pub fn image(&self, objects: Vec<SchemaObject>) -> Option<SchemaImage> {
        find("sqlite3_serialize\0")?;
        let mut size = 0;
        // SAFETY: the connection is open. SQLite returns NULL, or an allocation of `size` bytes.
        let bytes = self.internally(|| unsafe {
            let data = real!(sqlite3_serialize(self.db, c"main".as_ptr(), &raw mut size, 0));
            let bytes = (!data.is_null()).then(|| std::slice::from_raw_parts(data, size as usize).to_vec());
            real!(sqlite3_free(data.cast()));
            bytes
        })?;
        let definitions: Vec<_> = objects.iter().map(|object| object.sql.as_str()).collect();
        let digest = Digest::of(definitions.join(";").as_bytes());
        let is_complete = self.objects().ok()?.len() == objects.len();
        Some(SchemaImage { bytes, objects, digest, is_complete, called: self.called.borrow().clone() })
    }

    /// Gives a blank copy the schema of an image.
    pub fn load(&self, image: &SchemaImage) -> Result<()> {
        let size = image.bytes.len() as i64;
        let flags = ffi::SQLITE_DESERIALIZE_FREEONCLOSE | ffi::SQLITE_DESERIALIZE_RESIZEABLE;
        // SAFETY: the connection is open, and takes ownership of the allocation even if it fails.
        let is_loaded = self.internally(|| unsafe {
            let data: *mut u8 = allocate(&image.bytes);
            !data.is_null()
                && real!(sqlite3_deserialize(self.db, c"main".as_ptr(), data, size, size, flags)) == ffi::SQLITE_OK
        });
        self.called.replace(image.called.clone());
        self.is_blank.set(!is_loaded);
        if !is_loaded || !image.is_complete {
            self.update(&image.objects, false)?;
        }
        self.is_stale.set(false);
        Ok(())
    }

    fn objects(&self) -> Result<Vec<SchemaObject>> {
        Ok(self.rows(&self.objects_query())?.into_iter().filter_map(SchemaObject::from_row).collect())
    }

    /// Makes the copy equal to the cluster's schema. Skips objects that the local SQLite cannot create. Returns whether
    /// they differed.
    pub fn update(&self, current: &[SchemaObject], is_provisional: bool) -> Result<bool> {
        if self.is_blank.replace(false) {
            // Each table and index has a page.
            self.execute("PRAGMA page_size=512")?;
        }
        let wanted: HashSet<_> = current.iter().collect();
        let before = self.objects()?;
        for outdated in before.iter().filter(|object| !wanted.contains(object)) {
            let _ = self.write(&format!("DROP {} {}.{}", outdated.kind, outdated.schema, quoted_name(&outdated.name)));
        }
        // Dropping a table has also dropped its indexes and triggers.
        let present: HashSet<_> = self.objects()?.into_iter().collect();
        let mut missing: Vec<_> =
            current.iter().filter(|it| !present.contains(it) && is_plain_create(&it.sql)).collect();
        // Virtual tables come first, because they create shadow tables.
        missing.sort_by_key(|it| {
            (&it.schema, !it.sql.starts_with("CREATE VIRTUAL "), it.kind != "table", it.kind != "view")
        });
        for object in missing {
            let _ = self.write(&object.definition());
            self.called.borrow_mut().extend(called_functions(&object.sql));
        }
        self.is_stale.set(false);
        self.is_provisional.set(is_provisional);
        Ok(before.iter().collect::<HashSet<_>>() != wanted)
    }

    /// Follows a statement that has succeeded in the cluster. Returns whether it, or the transaction that it has ended, may have
    /// changed the schema.
    pub fn follow(&self, sql: &Sql, is_in_transaction: bool) -> bool {
        let info = sql.info();
        let names_schema = || sql::tokens(sql).any(|it| it.names("sqlite_master") || it.names("sqlite_schema"));
        let is_edit = *info == StatementInfo::Update && names_schema();
        if info.is_ddl() {
            self.has_temporary.set(self.has_temporary.get() || info.creates_temporary());
            if matches!(info, StatementInfo::Create { has_query: true, .. }) || self.write(sql).is_err() {
                self.is_stale.set(true);
            }
            self.called.borrow_mut().extend(called_functions(sql));
            self.is_provisional.set(true);
        } else if is_edit {
            self.is_stale.set(true);
        } else if let Some(TransactionControl::Rollback | TransactionControl::RollbackTo(_)) = info.control() {
            self.follow_rollback();
        }
        let was_provisional = !is_in_transaction && self.is_provisional.replace(false);
        was_provisional || is_edit || info.is_ddl()
    }

    pub fn follow_rollback(&self) {
        self.is_stale.set(self.is_stale.get() || self.is_provisional.get());
    }
}

/// Whether a statement is a `CREATE` that runs no query, unlike `CREATE TABLE ... AS`.
fn is_plain_create(sql: &str) -> bool {
    matches!(StatementInfo::of(sql), StatementInfo::Create { has_query: false, .. })
}

/// Returns the lowercase names of the functions that SQL may call, including those behind operators.
pub(crate) fn called_functions(sql: &str) -> HashSet<String> {
    const KEYWORDS: [&str; 7] =
        ["like", "glob", "regexp", "match", "current_date", "current_time", "current_timestamp"];
    let mut names = HashSet::new();
    let mut tokens = sql::significant_tokens(sql).peekable();
    while let Some(token) = tokens.next() {
        let next = tokens.peek().filter(|next| next.kind == TokenKind::Other).map(|next| next.text);
        if next == Some("(") || token.is_any(&KEYWORDS) {
            names.extend(token.name().map(|name| name.to_ascii_lowercase()));
        } else if matches!(token.text, "->" | "->>") {
            names.extend(["->".to_owned(), "->>".to_owned()]);
        }
    }
    names
}

pub(crate) type ScalarFunction = unsafe extern "C" fn(*mut ffi::sqlite3_context, c_int, *mut *mut ffi::sqlite3_value);

/// Registers one of the library's own functions.
///
/// # Safety
///
/// `db` must be a connection of the real SQLite.
pub(crate) unsafe fn create_function(db: *mut ffi::sqlite3, name: &std::ffi::CStr, arity: c_int, body: ScalarFunction) {
    let flags = ffi::SQLITE_UTF8 | ffi::SQLITE_DIRECTONLY;
    // SAFETY: guaranteed by the caller.
    unsafe {
        real!(sqlite3_create_function_v2(db, name.as_ptr(), arity, flags, null_mut(), Some(body), None, None, None))
    };
}

/// `d3b_raise(code, message)`
unsafe extern "C" fn raise(context: *mut ffi::sqlite3_context, _: c_int, arguments: *mut *mut ffi::sqlite3_value) {
    // SAFETY: SQLite passes two arguments.
    unsafe {
        let message = real!(sqlite3_value_text(*arguments.add(1))).cast::<c_char>();
        real!(sqlite3_result_error(context, if message.is_null() { c"".as_ptr() } else { message }, -1));
        real!(sqlite3_result_error_code(context, real!(sqlite3_value_int(*arguments))));
    }
}

unsafe extern "C" fn authorize(
    this: *mut c_void,
    action: c_int,
    first: *const c_char,
    second: *const c_char,
    database: *const c_char,
    trigger: *const c_char,
) -> c_int {
    // SAFETY: `set_authorizer` registered this pointer.
    let copy = unsafe { &*this.cast::<SchemaCopy>() };
    let Some((callback, context)) = copy.authorizer.get().filter(|_| !copy.is_internal.get()) else {
        return ffi::SQLITE_OK;
    };
    // SAFETY: the program registered this callback and context.
    let verdict = unsafe { callback(context, action, first, second, database, trigger) };
    copy.has_ignored.set(copy.has_ignored.get() || verdict == ffi::SQLITE_IGNORE);
    verdict
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_functions_behind_calls_and_operators() {
        let called = called_functions("SELECT \"Slug\" (a), b REGEXP 'f(x)', c->>'$.d' /* g() */ FROM t");
        assert_eq!(called, ["slug", "regexp", "->", "->>"].map(str::to_owned).into());
    }
}
