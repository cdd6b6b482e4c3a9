//! Validates untrusted database files (uploads and backups) before they are served.
//!
//! See the [SQLite file format](https://www.sqlite.org/fileformat2.html).

mod latin1;
mod notices;
mod schema_table;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use d3b::sql::message::{Finding, is_about_shadow_trigger};
use d3b::sql::quoted_name;
use d3b::{Code, DatabaseId, Rejection, Slot};
use d3b_sqlite::checksum;
use d3b_sqlite::connection::{check_schema_loads, open_immutable, open_unfinished};
use d3b_sqlite::error::{OperationError, has_code, is_full, message, split_error, sqlite_error};
use d3b_sqlite::indexes::{self, IndexDefinition};
use d3b_sqlite::limits::Failure;
use d3b_sqlite::metered::{self, Metered};
use d3b_sqlite::{missing, records, text};
use rusqlite::{Connection, ErrorCode};

use crate::database::fingerprint::Fingerprint;
use crate::database::storage::integrity::{self, Cause};
use crate::error::{DatabaseError, FailureKind};
use crate::reader::{CancelToken, STEPS_PER_CALL};
use crate::{catalogue, database};

const MAGIC: &[u8; 16] = b"SQLite format 3\0";

/// Error limit for `PRAGMA integrity_check`. Effectively unlimited, because any number of findings may be harmless.
const FINDINGS_MAX: i32 = i32::MAX;

/// Size of the SQLite database header.
const HEADER_BYTES: usize = 100;

/// The file format version of Turso's MVCC mode, which keeps commits in a log of its own.
const TURSO_MVCC: u8 = 0xff;

const RELOAD: &str = "dump the file with sqlite3, and load the dump";

/// Offsets of the schema format number in the header.
const SCHEMA_FORMAT: std::ops::Range<usize> = 44..48;

/// Checks that a file is a complete, intact SQLite database that can be served. Does not modify the file or create
/// sidecar files next to it. Any leftover WAL is ignored. Returns [notices] for the client.
///
/// The replica that receives an upload runs this before proposing the entry. It can be slow for large files, and stops
/// early when `token` is cancelled. The check includes a trial installation in a copy at `scratch`, which the caller
/// deletes. It must find every reason to reject the file, because the entry replaces the old database unconditionally.
///
/// # Errors
///
/// Returns [`CheckError::Rejected`] if the file cannot be served, [`CheckError::TimedOut`] if the check times out or is
/// cancelled, and another variant on a local failure.
pub fn check_upload(path: &Path, scratch: &Path, token: &CancelToken) -> Result<CheckedUpload, CheckError> {
    check_header(path)?;
    io::copy(&mut File::open(path)?, &mut File::create(scratch)?)?;
    checksum::seal_unverified(scratch)?;
    let opened = admit(scratch, FileKind::Upload(token)).and_then(|it| Ok((it, open_unfinished(scratch)?)));
    // The connection keeps the checksum file open.
    std::fs::remove_file(checksum::path(scratch))?;
    let (findings, (mut copy, _)) = opened?;
    // The installation may commit before it has added a page, and automatic vacuuming then checks the last one.
    copy.execute_batch("BEGIN IMMEDIATE; COMMIT")?;
    let mut notices = findings.notices;
    notices.extend(fit_indexes(&mut copy, &findings.differing_indexes, token)?);
    // The integrity check excuses indexes that it cannot verify. Scrubs and snapshots do not, so the file must pass their check too.
    if !findings.differing_indexes.is_empty()
        && let Some(message) = records::check_pages(&copy)?
    {
        let rejection = not_a_database(format!("an index is corrupt: {message}"));
        return Err(rejection.with_hint("run REINDEX in the file's application, then upload it again").into());
    }
    records::check_indexes(&copy, || token.is_cancelled())?;
    database::create_tables(&copy, DatabaseId::catalogue(), Slot::ZERO, Fingerprint::default())?;
    // This reads every record, and can find corruption that the integrity check does not.
    let size = database::size::measure(&copy)?.total().unsigned_abs();
    let find =
        |copy: &Metered<'_>| notices::find(copy, findings.contents, &findings.mistyped, || !token.is_cancelled());
    notices.extend(metered::run(&mut copy, token.probe(), find)?);
    Ok(CheckedUpload { notices: notices::limit(notices), size })
}

/// The result of [`check_upload`].
#[derive(Debug, Default)]
pub struct CheckedUpload {
    /// What will not work as it did in the file's application.
    pub notices: Vec<String>,
    /// The logical size in bytes, which quotas limit.
    pub size: u64,
}

/// What the integrity check found in a file that can be served nevertheless.
#[derive(Default)]
struct Findings {
    /// Computed indexes whose entries differ from those that d3b computes.
    differing_indexes: BTreeSet<String>,
    /// The first finding with [`Cause::Contents`].
    contents: Option<String>,
    /// Each `table.column` that has values of another type.
    mistyped: BTreeSet<String>,
    notices: Vec<String>,
}

/// Rebuilds the computed indexes as every replica will. Returns a notice for each index that this changes.
fn fit_indexes(
    copy: &mut Connection,
    differing: &BTreeSet<String>,
    token: &CancelToken,
) -> Result<Vec<String>, CheckError> {
    let mut name = String::new();
    let fitted = metered::run(copy, token.probe(), |copy| {
        let mut notices = Vec::new();
        for index in indexes::computed(copy)? {
            name.clone_from(&index.name);
            notices.extend(fit_index(copy, &index, differing.contains(&name))?);
        }
        Ok(notices)
    });
    split_error(fitted)?.map_err(|Rejection { detail: cause, .. }| {
        let detail = format!("index {name} cannot be rebuilt with d3b's SQL functions: {cause}");
        not_a_database(detail).with_hint("drop the index, or correct the rows that it rejects").into()
    })
}

fn fit_index(copy: &Metered<'_>, index: &IndexDefinition, differs: bool) -> rusqlite::Result<Option<String>> {
    let name = &index.name;
    // The integrity check does not detect surplus entries in a partial index.
    let sql = "SELECT ncell FROM temp.dbstat('main', 1) WHERE name = ?";
    let entries = || copy.query_row(sql, [name], |row| row.get::<_, i64>(0));
    let before = entries()?;
    if index.resume(copy)? {
        return Ok(Some(format!("index {name} was suspended by a download, and has been restored")));
    }
    let has_changed = index.rebuild(copy)? && (differs || entries()? != before);
    if has_changed && index.is_vector() {
        let change = "its searches are exact and scan the table; libsql's *_shadow tables are unused";
        return Ok(Some(format!("vector index {name} was converted: {change}")));
    }
    Ok(has_changed.then(|| {
        format!(
            "index {name} was rebuilt and its entries changed, so lookups and UNIQUE checks may now give other \
             results: the file's application computes it differently, for example with ICU's lower() or another \
             SQLite version"
        )
    }))
}

/// Adapts and rechecks the copy of an uploaded file at apply time. [`check_upload`] has already accepted these bytes, so only
/// the schema is checked, because d3b's internal tables are added to the same file.
///
/// # Errors
///
/// See [`CheckError`].
pub(crate) fn check_admitted(path: &Path) -> Result<(), CheckError> {
    admit(path, FileKind::Admitted).map(drop)
}

/// Removes the irregularities that SQLite tolerates from the sealed copy of an upload, and checks it.
fn admit(copy: &Path, kind: FileKind<'_>) -> Result<Findings, CheckError> {
    let header = check_verified_header(copy)?;
    // SQLite ignores bytes after the last page. The checksums already cover the padding.
    let file = checksum::VerifiedFile::open(copy)?;
    let padded = file.size().next_multiple_of(file.page_bytes() as u64);
    if padded > file.size() {
        File::options().write(true).open(copy)?.set_len(padded)?;
    }
    drop(file);
    check_definitions(copy, kind, &header)?;
    // Nothing else may walk or change the b-trees before they are known to be trees.
    if let FileKind::Upload(token) = kind {
        let check = |connection: &mut _| Ok(metered::run(connection, token.probe(), |it| records::check_pages(it))?);
        if let Some(finding) = with_connection(copy, kind, check)?.filter(|it| Cause::of(it) == Cause::Structure) {
            return Err(not_a_database(format!("the database is corrupt: {finding}")).into());
        }
    }
    let converted = latin1::convert_schema(copy)?;
    if !converted.is_empty() {
        check_definitions(copy, kind, &header)?;
    }
    let mut findings = check(copy, kind)?;
    let notice = |name| format!("the definition of {name} was not valid UTF-8, and has been converted from Latin-1");
    findings.notices.extend(converted.iter().map(notice));
    Ok(findings)
}

/// Checks that the schema is as SQLite writes it, and that an upload's loads within the limits of a schema change.
fn check_definitions(copy: &Path, kind: FileKind<'_>, header: &[u8; HEADER_BYTES]) -> Result<(), CheckError> {
    if let FileKind::Upload(token) = kind {
        as_read(token, || Ok(check_schema_loads(copy, false)?))?;
    }
    let irregular = with_connection(copy, kind, |connection| {
        database::size::check_schema(0, database::size::measure_schema(connection)?)
            .map_err(|it| Rejection { code: Code::NotADatabase, ..it })?;
        // SQLite tolerates other numbers until a schema change replaces them, which can reverse the order of existing indexes.
        let has_format = match header[SCHEMA_FORMAT] {
            [0, 0, 0, 0] => !connection.prepare("SELECT 1 FROM sqlite_schema WHERE rootpage > 0")?.exists([])?,
            [0, 0, 0, format] => format <= 4,
            _ => false,
        };
        if !has_format {
            return Ok(Some("the header has no valid schema format number".to_owned()));
        }
        Ok(schema_table::find_irregular(connection)?)
    })?;
    if let Some(problem) = irregular {
        return Err(not_a_database(problem).with_hint(format!("SQLite does not write such a schema; {RELOAD}")).into());
    }
    Ok(())
}

/// Checks a database file from a backup, which includes d3b's internal tables.
///
/// # Errors
///
/// See [`CheckError`]. Also fails if the file belongs to a different database.
pub(crate) fn check_copy(path: &Path, id: DatabaseId) -> Result<(), CheckError> {
    check(path, if id == DatabaseId::catalogue() { FileKind::Catalogue } else { FileKind::Copy(id) }).map(drop)
}

/// Decides how much of a file is checked, and which internal tables it must have.
#[derive(Clone, Copy)]
enum FileKind<'t> {
    /// All pages, rows and indexes, until the token is cancelled. The other checks always run to completion.
    Upload(&'t CancelToken),
    /// An upload at apply time: only the schema.
    Admitted,
    /// A database from a backup: only the schema, with its internal tables.
    Copy(DatabaseId),
    /// The catalogue from a backup: all pages and rows. It has only internal tables.
    Catalogue,
}

/// Why a check failed. Only [`CheckError::Rejected`] is determined by the file's contents and may become an entry's
/// outcome.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// The file cannot be served (`not-a-database`). Every replica reaches the same verdict.
    #[error("{}", .0.detail)]
    Rejected(Rejection),
    /// The check timed out or its client disconnected.
    #[error("validation of the uploaded file timed out")]
    TimedOut,
    /// The memory that reads share is in use.
    #[error("not enough memory to validate the uploaded file")]
    Overloaded,
    /// This replica could not read the file.
    #[error("cannot read the uploaded file: {0}")]
    Io(#[from] io::Error),
    /// A local SQLite failure: memory, disk or file descriptors.
    #[error("cannot read the uploaded file: {0}")]
    Sqlite(#[source] rusqlite::Error),
}

impl CheckError {
    /// Converts the error into the response for the uploading client.
    #[must_use]
    pub fn into_rejection(self) -> Rejection {
        let disk_full = || {
            Rejection::new(Code::DiskFull, "not enough disk space to validate the file")
                .with_hint("nothing was changed; free some disk space")
        };
        match self {
            CheckError::Io(error) if d3b::fs::is_disk_full(&error) => disk_full(),
            CheckError::Sqlite(error) if is_full(&error) => disk_full(),
            CheckError::Rejected(rejection) => rejection,
            CheckError::TimedOut => Rejection::new(Code::RequestTimeout, self.to_string())
                .with_hint("nothing was changed; a file with fewer or smaller indexes validates faster"),
            CheckError::Overloaded => Rejection::new(Code::Overloaded, self.to_string())
                .with_hint("nothing was changed; wait for other reads to finish"),
            CheckError::Sqlite(ref error) if FailureKind::of(error) == FailureKind::Unexpected => {
                Rejection::new(Code::Internal, self.to_string())
            }
            CheckError::Io(_) | CheckError::Sqlite(_) => {
                tracing::error!(error = %self, recurring = true, "cannot validate a database file");
                Rejection::new(Code::NotReady, self.to_string()).with_hint("nothing was changed; use another replica")
            }
        }
    }
}

impl From<Rejection> for CheckError {
    fn from(rejection: Rejection) -> CheckError {
        CheckError::Rejected(rejection)
    }
}

impl From<OperationError> for CheckError {
    fn from(error: OperationError) -> CheckError {
        match error {
            OperationError::Rejected(Rejection { detail, .. }) => {
                not_a_database(format!("the rows cannot be checked against the schema: {detail}"))
                    .with_hint("drop the index, generated column or constraint that causes this")
                    .into()
            }
            OperationError::Failed(error) => error.into(),
        }
    }
}

impl From<rusqlite::Error> for CheckError {
    fn from(error: rusqlite::Error) -> CheckError {
        let Some(cause) = sqlite_error(&error) else { return CheckError::Sqlite(error) };
        // Only these codes are determined by the file's contents.
        CheckError::Rejected(match cause.code {
            ErrorCode::DatabaseCorrupt if d3b_sqlite::error::reason(&error) == Some(d3b::Reason::MalformedSchema) => {
                let hint = if message(&error).is_some_and(is_about_shadow_trigger) {
                    "drop the triggers on the virtual table's own tables; sqlite-utils enable-counts adds them, for example"
                } else {
                    "the object uses syntax from a fork or a newer version of SQLite, such as Turso's materialized views, \
                     types and full-text indexes or libsql's RANDOM ROWID: replace it there. Otherwise the file is corrupt"
                };
                not_a_database(format!("SQLite {} cannot parse the schema: {error}", rusqlite::version()))
                    .with_hint(hint)
            }
            ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase => {
                not_a_database(format!("the database is corrupt: {error}"))
            }
            ErrorCode::TooBig => {
                let limit = d3b_sqlite::limits::READ_VALUE_BYTES_MAX >> 20;
                not_a_database(format!("the database contains a value or row of more than {limit} MiB"))
            }
            ErrorCode::Unknown | ErrorCode::TypeMismatch | ErrorCode::ConstraintViolation => {
                not_a_database(format!("the database cannot be served: {error}"))
            }
            ErrorCode::OperationInterrupted => return CheckError::TimedOut,
            _ => return CheckError::Sqlite(error),
        })
    }
}

fn check(path: &Path, kind: FileKind<'_>) -> Result<Findings, CheckError> {
    check_verified_header(path)?;
    with_connection(path, kind, |connection| check_content(connection, kind))
}

/// Runs `check` within the limits of a read.
fn as_read<T>(token: &CancelToken, check: impl FnOnce() -> Result<T, CheckError>) -> Result<T, CheckError> {
    let (checked, report) = token.meter().context().run(check);
    let too_complex = || {
        not_a_database("the schema is too complex: it needs too much memory or time")
            .with_hint("simplify its views, triggers, constraints and generated columns")
    };
    checked.map_err(|error| match (error, report.allocation_failure) {
        (_, Some(Failure::Footprint)) => too_complex().into(),
        (CheckError::Sqlite(error), None) if has_code(&error, ErrorCode::OutOfMemory) => too_complex().into(),
        (_, Some(Failure::Pool)) => CheckError::Overloaded,
        (error, _) => error,
    })
}

/// Opens a file for a check.
fn with_connection<T>(
    path: &Path,
    kind: FileKind<'_>,
    check: impl FnOnce(&mut Connection) -> Result<T, CheckError>,
) -> Result<T, CheckError> {
    let mut connection = open_immutable(path)?;
    let checked = if let FileKind::Upload(token) = kind {
        connection.progress_handler(STEPS_PER_CALL, Some(token.probe()))?;
        as_read(token, || check(&mut connection))
    } else {
        check(&mut connection)
    };
    checksum::check(&connection)?;
    checked
}

fn not_a_database(detail: impl std::fmt::Display) -> Rejection {
    Rejection::new(Code::NotADatabase, detail)
}

/// Like [`check_header`], but local corruption does not become an outcome.
fn check_verified_header(path: &Path) -> Result<[u8; HEADER_BYTES], CheckError> {
    let checked = check_header(path);
    if checked.is_err() && checksum::path(path).exists() && path.metadata()?.len() > 0 {
        let file = checksum::VerifiedFile::open(path)?;
        file.read_pages(&mut vec![0; file.page_bytes()], 0)?;
    }
    checked
}

fn check_header(path: &Path) -> Result<[u8; HEADER_BYTES], CheckError> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    let mut header = [0_u8; HEADER_BYTES];
    match file.read_exact(&mut header) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            return Err(not_a_database(format!("the file is too short to be a SQLite database: {length} bytes")).into());
        }
        read => read?,
    }
    if !header.starts_with(MAGIC) {
        let (cause, hint) = match header {
            [0x37, 0x7f, 0x06, 0x82 | 0x83, ..] => ("it is a WAL file", "checkpoint its database, and upload that"),
            [0x1f, 0x8b, ..] | [b'P', b'K', 3, 4, ..] | [0x28, 0xb5, 0x2f, 0xfd, ..] => {
                ("it is compressed", "extract the database first")
            }
            _ => ("invalid header", "load a text dump as SQL instead; encrypted databases are not supported"),
        };
        return Err(not_a_database(format!("the file is not a SQLite database: {cause}")).with_hint(hint).into());
    }
    if header[19] == d3b::MARKER_FORMAT_VERSION {
        let error = not_a_database("the file is a d3b marker, which holds no data");
        return Err(error.with_hint("download the database that it is linked to, and upload that").into());
    }
    if header[19] == TURSO_MVCC {
        let error = not_a_database("the file is in Turso's MVCC mode, which SQLite cannot read");
        return Err(error.with_hint("run PRAGMA journal_mode=WAL in Turso, then upload the file again").into());
    }
    if header[18] > 2 || header[19] > 2 {
        return Err(not_a_database("unsupported file format version: the file requires a newer SQLite").into());
    }
    let page_size = match u16::from_be_bytes([header[16], header[17]]) {
        1 => 65_536,
        size if size >= 512 && size.is_power_of_two() => u64::from(size),
        size => return Err(not_a_database(format!("invalid page size {size} in the database header")).into()),
    };
    let number = |at: usize| u32::from_be_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    // The page count in the header is valid only if the change counter matches the version-valid-for number.
    let is_valid = number(24) == number(92) && number(28) > 0;
    let pages = if is_valid { u64::from(number(28)) } else { length.div_ceil(page_size) };
    if pages * page_size > length {
        let detail =
            format!("the file is truncated: it has {length} bytes, expected {pages} pages of {page_size} bytes");
        let hint = "to copy a database that is in use, use the .backup command of sqlite3";
        return Err(not_a_database(detail).with_hint(hint).into());
    }
    Ok(header)
}

fn check_content(connection: &mut Connection, kind: FileKind<'_>) -> Result<Findings, CheckError> {
    let mut findings = Findings::default();
    check_schema(connection, kind)?;
    let id = match kind {
        FileKind::Upload(_) | FileKind::Admitted => None,
        FileKind::Copy(id) => Some(id),
        FileKind::Catalogue => Some(DatabaseId::catalogue()),
    };
    if let Some(id) = id {
        database::read_state(connection, id).map_err(|error| match error {
            DatabaseError::Failed(error) => CheckError::from(error),
            DatabaseError::Io(error) => error.into(),
            DatabaseError::Corrupt(corruption) => not_a_database(corruption.reason).into(),
        })?;
    }
    // Any database that was served must be restorable, even if a virtual table's backing table has since been dropped.
    if matches!(kind, FileKind::Copy(_)) {
        return Ok(findings);
    }
    // This connects modules, and only the check of an upload has limits.
    if matches!(kind, FileKind::Upload(_)) {
        findings.notices = check_virtual_tables(connection)?;
    }
    if let Some(message) = d3b_sqlite::full_text::find_tampering(connection)? {
        return Err(not_a_database(message).with_hint("remove it, or recreate the full-text table").into());
    }
    let found = match kind {
        FileKind::Admitted | FileKind::Copy(_) => None,
        FileKind::Catalogue => {
            metered::run(connection, || false, |it| integrity::find(it, "PRAGMA quick_check(1)", |_| false))?
        }
        FileKind::Upload(token) => {
            // Computed indexes are rebuilt anyway. Indexes with an application-defined collation cannot be verified
            // here.
            let mut ignored: Vec<String> = indexes::computed(connection)?.into_iter().map(|index| index.name).collect();
            ignored.extend(missing::unordered_indexes(connection)?.into_iter().map(|index| index.name));
            let is_expected = |finding: &str| match Finding::of(finding) {
                Finding::Type(column) => {
                    findings.mistyped.insert(column.to_owned());
                    true
                }
                Finding::Index(name) => {
                    let index = ignored.iter().find(|index| *index == name);
                    findings.differing_indexes.extend(index.cloned());
                    index.is_some()
                }
                _ => false,
            };
            let check = format!("PRAGMA integrity_check({FINDINGS_MAX})");
            let found = metered::run(connection, token.probe(), |it| integrity::find(it, &check, is_expected))?;
            if matches!(found, None | Some((Cause::Contents, _))) {
                check_keys(connection, &findings.mistyped)?;
            }
            found
        }
    };
    // A full-text index may lag behind its table, and rows may violate a constraint that was added later.
    let rejection = match found {
        None | Some((Cause::Contents, _)) => {
            findings.contents = found.map(|(_, message)| message);
            return Ok(findings);
        }
        Some((Cause::Unchecked, message)) => {
            not_a_database(format!("the expression of an index or generated column fails for a stored row: {message}"))
                .with_hint("correct the row, or drop the index or column")
        }
        Some((Cause::Unknown, message)) => {
            let warning = integrity::describe(Cause::Unknown, &message);
            not_a_database(format!("the file fails the integrity check: {}", warning.problem)).with_hint(warning.hint)
        }
        Some((Cause::Index, message)) => not_a_database(format!(
            "an index is corrupt, or its application redefines a built-in collation such as NOCASE: {message}"
        ))
        .with_hint("run REINDEX in a current sqlite3 to rebuild the indexes, then upload the file again"),
        Some((Cause::KeyOrder, message)) => not_a_database(format!(
            "a table is corrupt, or its application sorts keys differently, as Turso may or one that redefines a \
             built-in collation such as NOCASE: {message}"
        ))
        .with_hint(RELOAD),
        Some((Cause::Structure, message)) => not_a_database(format!("the database is corrupt: {message}")),
    };
    Err(rejection.into())
}

/// Refuses values of the wrong type in a key or index: they are not where a lookup searches. `mistyped` has each `table.column`
/// with such values. libsql's `ALTER COLUMN` leaves them, and Turso can write them.
fn check_keys(connection: &Connection, mistyped: &BTreeSet<String>) -> Result<(), CheckError> {
    if mistyped.is_empty() {
        return Ok(());
    }
    let sql = "SELECT s.name || '.' || c.name FROM sqlite_schema AS s, temp.pragma_index_list(s.name, 'main') AS i, \
               temp.pragma_index_info(i.name, 'main') AS c WHERE s.type = 'table' AND s.rootpage AND c.name NOT NULL";
    for column in connection.prepare(sql)?.query_map([], |row| row.get::<_, String>(0))? {
        let column = column?;
        if mistyped.contains(&column) {
            let detail = format!("indexed column {column} has values of another type, so lookups would miss rows");
            return Err(not_a_database(detail).with_hint(RELOAD).into());
        }
    }
    Ok(())
}

/// Checks the untrusted schema. It must be valid UTF-8 and must not reference d3b's internal tables, which are added to
/// the same file: otherwise internal statements could fire a user's trigger or foreign key action.
fn check_schema(connection: &Connection, kind: FileKind<'_>) -> Result<(), CheckError> {
    let mut statement = connection.prepare("SELECT name, tbl_name, coalesce(sql, '') FROM sqlite_schema")?;
    let mut rows = statement.query([])?;
    while let Some(row) = rows.next()? {
        let mut texts = [""; 3];
        for (column, text) in texts.iter_mut().enumerate() {
            *text = std::str::from_utf8(row.get_ref(column)?.as_bytes().map_err(rusqlite::Error::from)?)
                .map_err(|_| not_a_database("the schema contains a name that is not valid UTF-8"))?;
        }
        let [name, table, sql] = texts;
        match kind {
            FileKind::Copy(_) if database::is_own(table, sql) => continue,
            FileKind::Upload(_) | FileKind::Admitted | FileKind::Copy(_) => {}
            FileKind::Catalogue if database::is_own(table, sql) || catalogue::is_own(sql) => continue,
            FileKind::Catalogue => {
                return Err(not_a_database(format!("unexpected object {name} in the catalogue")).into());
            }
        }
        if text::is_hidden(name) || text::is_hidden(table) || text::mentions_hidden(sql) {
            let hint =
                "these tables are internal to d3b; download databases from d3b instead of copying its data files";
            let detail = format!("schema object {name} is, or refers to, a table with the reserved prefix sqlite_d3b_");
            return Err(not_a_database(detail).with_hint(hint).into());
        }
    }
    if matches!(kind, FileKind::Catalogue) && !catalogue::has_all_tables(connection)? {
        return Err(not_a_database("a table of the catalogue is missing").into());
    }
    Ok(())
}

/// Rejects corrupt virtual tables. Others that cannot be opened fail when they are used, and can be dropped. Returns a notice
/// for each of them, except those that [`missing::find`] explains.
fn check_virtual_tables(connection: &Connection) -> Result<Vec<String>, CheckError> {
    let sql = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage = 0";
    let tables: Vec<String> =
        connection.prepare(sql)?.query_map([], |row| row.get(0))?.collect::<rusqlite::Result<_>>()?;
    let mut notices = Vec::new();
    for table in tables {
        let sql = format!("SELECT 1 FROM main.{} LIMIT 0", quoted_name(&table));
        let Err(error) = connection.prepare(&sql) else { continue };
        if has_code(&error, ErrorCode::Unknown) {
            let cause = message(&error).filter(|_| missing::of(&error).is_none());
            notices.extend(cause.map(|cause| format!("virtual table {table} cannot be used: {cause}")));
            continue;
        }
        return Err(match CheckError::from(error) {
            CheckError::Rejected(Rejection { detail, .. }) => {
                not_a_database(format!("virtual table {table} cannot be served: {detail}")).into()
            }
            local => local,
        });
    }
    Ok(notices)
}

#[cfg(test)]
mod tests {
    use rusqlite::ffi;

    use super::*;

    fn of(code: std::ffi::c_int) -> CheckError {
        rusqlite::Error::SqliteFailure(ffi::Error::new(code), None).into()
    }

    #[test]
    fn reports_a_full_disk() {
        for error in [of(ffi::SQLITE_FULL), io::Error::from(io::ErrorKind::StorageFull).into()] {
            assert_eq!(error.into_rejection().code, Code::DiskFull);
        }
    }

    #[test]
    fn only_a_failure_of_this_machine_is_retried() {
        let errors = [of(ffi::SQLITE_IOERR), io::Error::other("disk error").into(), of(ffi::SQLITE_MISUSE)];
        assert_eq!(errors.map(|error| error.into_rejection().code), [Code::NotReady, Code::NotReady, Code::Internal]);
    }

    #[test]
    fn rejects_file_only_for_content_errors() {
        for code in [ffi::SQLITE_CORRUPT, ffi::SQLITE_NOTADB, ffi::SQLITE_ERROR, ffi::SQLITE_TOOBIG] {
            assert!(matches!(of(code), CheckError::Rejected(_)), "{code}");
        }
        let local = [ffi::SQLITE_CANTOPEN, ffi::SQLITE_NOMEM, ffi::SQLITE_FULL, ffi::SQLITE_BUSY, ffi::SQLITE_PERM];
        for code in local.into_iter().chain([ffi::SQLITE_IOERR_READ, ffi::SQLITE_READONLY, ffi::SQLITE_PROTOCOL]) {
            assert!(matches!(of(code), CheckError::Sqlite(_)), "{code}");
        }
    }
}
