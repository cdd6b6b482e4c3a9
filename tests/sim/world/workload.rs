//! Simulated client operations. Rows, media files and databases are all modelled as registers, so that one checker
//! covers them all.

use d3b::{
    Arguments, Batch, BlobReference, CatalogueChange, DatabaseName, DatabaseOperation, Digest, Expectation, FileId,
    InsertMode, MediaChange, Operation, Statement, Value,
};

use super::tenants::TenantRequest;
use d3b_tests::linearizability::RegisterAction;

/// The database that holds the rows and media.
pub const DATABASE: &str = "kv";
/// The database that clients upload and delete.
pub const TEMPORARY: &str = "temporary";
/// Number of bank accounts.
pub const ACCOUNTS: u64 = 4;
/// Initial balance of each account.
pub const AMOUNT: u64 = 100;
/// The schema of [`DATABASE`]. Its defaults and triggers use time and random numbers, which the engine must make
/// deterministic.
pub const SCHEMA: [&str; 8] = [
    "CREATE TABLE kv(k INTEGER PRIMARY KEY, v INTEGER NOT NULL, at DEFAULT CURRENT_TIMESTAMP, dice DEFAULT (random()))",
    "CREATE TABLE done(token INTEGER, at DEFAULT (strftime('%s %f', 'now')), noise DEFAULT (hex(randomblob(4))))",
    "CREATE TABLE seen(k INTEGER, old, new, dice)",
    "CREATE TRIGGER look AFTER UPDATE ON kv BEGIN INSERT INTO seen VALUES(new.k, old.v, new.v, random()); END",
    "CREATE INDEX done_by_noise ON done(noise)",
    "CREATE TABLE account(id INTEGER PRIMARY KEY, amount INTEGER NOT NULL, version INTEGER NOT NULL)",
    "INSERT INTO account VALUES(0, 100, 0), (1, 100, 0), (2, 100, 0), (3, 100, 0)",
    "CREATE TABLE transferred(id INTEGER PRIMARY KEY, token, at DEFAULT (strftime('%s %f', 'now')), dice DEFAULT (random()))",
];
/// Stores a request's token, to detect duplicate execution.
pub const TOKEN: &str = "INSERT INTO done(token) VALUES(?1)";
/// [`RegisterAction::Write`] on a row.
pub const WRITE: &str = "INSERT INTO kv(k, v) VALUES(?1, ?2) ON CONFLICT(k) DO UPDATE SET v = excluded.v";
/// [`RegisterAction::Swap`] on a row.
pub const SWAP: &str = "UPDATE kv SET v = ?3 WHERE k = ?1 AND v = ?2";
/// [`RegisterAction::Delete`] on a row.
pub const DELETE: &str = "DELETE FROM kv WHERE k = ?1";
/// Reads an account.
pub const ACCOUNT: &str = "SELECT amount, version FROM account WHERE id = ?1";
/// Writes an account.
pub const CHANGE: &str = "UPDATE account SET amount = ?2, version = ?3 WHERE id = ?1";
/// Reads the sum of all accounts.
pub const TOTAL: &str = "SELECT sum(amount) FROM account";
/// Stores a transaction's token. If its generated rowid is in use, another transaction's token is lost.
pub const TRANSFERRED: &str = "INSERT OR REPLACE INTO transferred(token) VALUES(?1)";

/// Crashes the replica whose ID is the argument, or every replica if it is 0.
pub const POISON: &str = "INSERT INTO done(token) SELECT poison(?1)";

/// An optional value that clients read and write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Register {
    /// A row of `kv`.
    Row(u64),
    /// A media file.
    File(u64),
    /// The database [`TEMPORARY`]. Its value is its owner.
    Database,
    /// All accounts. A write is a transfer between two of them.
    Accounts,
    /// Not a register: a step in setting up [`DATABASE`].
    SetUp(usize),
    /// Not a register: a write to a tenant, or a catalogue change that concerns one.
    Tenant(TenantRequest),
}

/// The ID of the media file with the given number.
#[must_use]
pub fn file_id(file: u64) -> FileId {
    FileId::new(format!("file/{file}.jpg")).expect("invalid file ID")
}

/// Parses a database name.
///
/// # Panics
///
/// Panics if the name is invalid.
#[must_use]
pub fn name(text: &str) -> DatabaseName {
    DatabaseName::new(text).expect("invalid database name")
}

/// The contents of a media file that represents `value`.
#[must_use]
pub fn contents(value: u64) -> [u8; 8] {
    value.to_le_bytes()
}

/// The blob of a media file that represents `value`.
#[must_use]
pub fn blob(value: u64) -> BlobReference {
    BlobReference { digest: Digest::of(&contents(value)), size: 8 }
}

pub(super) fn integer(value: u64) -> Value {
    Value::Integer(i64::try_from(value).expect("value fits in i64"))
}

/// Builds a statement with positional arguments.
#[must_use]
pub fn statement(sql: &str, arguments: &[u64], expect: Option<Expectation>) -> Statement {
    let arguments = Arguments::Positional(arguments.iter().copied().map(integer).collect());
    Statement { arguments, expect, ..Statement::new(sql) }
}

/// Builds the operation that performs `action` and stores its token. If `files` is set, database uploads carry a blob.
///
/// # Panics
///
/// Panics for reads and for actions that the register does not support.
#[must_use]
pub fn operation(register: Register, action: RegisterAction, token: u64, files: bool) -> Operation {
    let done = statement(TOKEN, &[token], None);
    let sql = |statements, media| Batch { statements, media, ..Batch::default() }.on(name(DATABASE));
    let one = Some(Expectation::RowsAffected(1));
    match (register, action) {
        (Register::Row(row), RegisterAction::Write(value)) => {
            sql(vec![done, statement(WRITE, &[row, value], None)], None)
        }
        (Register::Row(row), RegisterAction::Swap { from, to }) => {
            sql(vec![done, statement(SWAP, &[row, from, to], one)], None)
        }
        (Register::Row(row), RegisterAction::Delete) => sql(vec![done, statement(DELETE, &[row], one)], None),
        (Register::File(file), RegisterAction::Write(value)) => {
            let media_type = "image/jpeg".to_owned();
            let upload = MediaChange::Upload { file_id: file_id(file), blob: blob(value), media_type };
            sql(vec![done], Some(upload))
        }
        (Register::File(file), RegisterAction::Delete) => {
            sql(vec![done], Some(MediaChange::Delete { file_id: file_id(file) }))
        }
        (Register::Database, RegisterAction::Write(value)) => Operation::from(CatalogueChange::Upload {
            name: name(TEMPORARY),
            owner: value.to_string(),
            file_id: FileId::new(format!("image {value}")).expect("invalid file ID"),
            blob: files.then(|| blob(value)),
            mode: InsertMode::Replace,
        }),
        (Register::Database, RegisterAction::Delete) => {
            Operation::from(CatalogueChange::Delete { name: name(TEMPORARY), discard_keys: false })
        }
        (Register::SetUp(step), RegisterAction::Write(_)) => set_up(step),
        (Register::Accounts | Register::Tenant(_), _)
        | (Register::File(_) | Register::Database | Register::SetUp(_), RegisterAction::Swap { .. })
        | (Register::SetUp(_), RegisterAction::Delete)
        | (_, RegisterAction::Read) => panic!("{register:?} does not support {action:?}"),
    }
}

/// Builds a rowid reservation for [`TRANSFERRED`].
#[must_use]
pub fn reservation(count: u32, gap: u32) -> Operation {
    DatabaseOperation::ReserveRowids { table: "transferred".to_owned(), count, gap }.on(name(DATABASE))
}

/// Builds a poison operation. See [`POISON`].
#[must_use]
pub fn poison(victim: u64) -> Operation {
    let statements = vec![statement(POISON, &[victim], None)];
    Batch { statements, ..Batch::default() }.on(name(DATABASE))
}

/// One step in setting up [`DATABASE`]. The last step is only used with the real engine.
fn set_up(step: usize) -> Operation {
    if step == 2 {
        return DatabaseOperation::KeepChanges { keep: true }.on(name(DATABASE));
    }
    if step == 1 {
        return Batch { statements: SCHEMA.iter().map(|sql| statement(sql, &[], None)).collect(), ..Batch::default() }
            .on(name(DATABASE));
    }
    Operation::from(CatalogueChange::Upload {
        name: name(DATABASE),
        owner: "1".to_owned(),
        file_id: FileId::new("kv").expect("invalid file ID"),
        blob: None,
        mode: InsertMode::Replace,
    })
}
