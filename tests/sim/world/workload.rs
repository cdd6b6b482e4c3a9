//! The operations of simulated clients. Each works on a register, which is a row, a media file or a database, so that
//! one checker can check them all.

use d3b::{
    Arguments, BlobReference, CatalogueChange, DatabaseName, Digest, Expectation, FileId, InsertMode, MediaChange,
    Operation, Statement, Value,
};

use crate::linearizability::RegisterAction;

/// The database of rows and media.
pub const DATABASE: &str = "kv";
/// The database that clients upload and delete.
pub const TEMPORARY: &str = "temporary";
/// How many accounts there are.
pub const ACCOUNTS: u64 = 4;
/// What each account holds at first.
pub const AMOUNT: u64 = 100;
/// The tables of [`DATABASE`]. Their defaults and triggers use time and random numbers, which would differ between
/// replicas if the engine did not make them deterministic.
pub const SCHEMA: [&str; 8] = [
    "CREATE TABLE kv(k INTEGER PRIMARY KEY, v INTEGER NOT NULL, at DEFAULT CURRENT_TIMESTAMP, dice DEFAULT (random()))",
    "CREATE TABLE done(token INTEGER, at DEFAULT (strftime('%s %f', 'now')), noise DEFAULT (hex(randomblob(4))))",
    "CREATE TABLE seen(k INTEGER, old, new, dice)",
    "CREATE TRIGGER look AFTER UPDATE ON kv BEGIN INSERT INTO seen VALUES(new.k, old.v, new.v, random()); END",
    "CREATE INDEX done_by_noise ON done(noise)",
    "CREATE TABLE account(id INTEGER PRIMARY KEY, amount INTEGER NOT NULL, version INTEGER NOT NULL)",
    "INSERT INTO account VALUES(0, 100, 0), (1, 100, 0), (2, 100, 0), (3, 100, 0)",
    "CREATE TABLE transferred(token INTEGER PRIMARY KEY, at DEFAULT (strftime('%s %f', 'now')), dice DEFAULT (random()))",
];
/// Stores the token of a request, so that a request which takes effect twice is found.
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
/// Stores the token of a transfer. Unlike the rowid of [`TOKEN`], the answer does not depend on other requests.
pub const TRANSFERRED: &str = "INSERT INTO transferred(token) VALUES(?1)";

/// Kills the processes of the replica whose id is the argument, or of all replicas if it is 0.
pub const POISON: &str = "INSERT INTO done(token) SELECT poison(?1)";

/// Something that has a value or none, and that clients write and read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Register {
    /// A row of `kv`.
    Row(u64),
    /// A media file.
    File(u64),
    /// The database [`TEMPORARY`]. Its value is its owner.
    Database,
    /// All accounts. A write is a transfer between some of them.
    Accounts,
    /// Not a register, but a step of creating [`DATABASE`].
    SetUp(usize),
}

/// The name of a media file.
///
/// # Panics
/// Never: the name is well formed.
#[must_use]
pub fn file_id(file: u64) -> FileId {
    FileId::new(format!("file/{file}.jpg")).expect("a file id that is well formed")
}

/// The name of a database.
///
/// # Panics
/// When the name is not valid.
#[must_use]
pub fn name(text: &str) -> DatabaseName {
    DatabaseName::new(text).expect("a name that is well formed")
}

/// The bytes of a media file that has a value.
#[must_use]
pub fn contents(value: u64) -> [u8; 8] {
    value.to_le_bytes()
}

/// The blob of a media file that has a value.
#[must_use]
pub fn blob(value: u64) -> BlobReference {
    BlobReference { digest: Digest::of(&contents(value)), size: 8 }
}

/// A number as an SQL value.
pub(super) fn integer(value: u64) -> Value {
    Value::Integer(i64::try_from(value).expect("values are small"))
}

/// A statement with positional arguments.
#[must_use]
pub fn statement(sql: &str, arguments: &[u64], expect: Option<Expectation>) -> Statement {
    let arguments = Arguments::Positional(arguments.iter().copied().map(integer).collect());
    Statement { sql: sql.to_owned(), arguments, expect }
}

/// The operation that carries out an action and stores its token. If `files` is set, an uploaded database carries a
/// file.
///
/// # Panics
/// For reads, and for what a register cannot do.
#[must_use]
pub fn operation(register: Register, action: RegisterAction, token: u64, files: bool) -> Operation {
    let done = statement(TOKEN, &[token], None);
    let sql =
        |statements, media| Operation::Sql { db: name(DATABASE), statements, deferred_foreign_keys: false, media };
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
        (Register::Database, RegisterAction::Write(value)) => Operation::Catalogue(CatalogueChange::Upload {
            name: name(TEMPORARY),
            owner: value.to_string(),
            file_id: FileId::new(format!("image {value}")).expect("a file id that is well formed"),
            blob: files.then(|| blob(value)),
            mode: InsertMode::Replace,
        }),
        (Register::Database, RegisterAction::Delete) => {
            Operation::Catalogue(CatalogueChange::Delete { name: name(TEMPORARY), discard_keys: false })
        }
        (Register::SetUp(step), RegisterAction::Write(_)) => set_up(step),
        (Register::Accounts, _)
        | (Register::File(_) | Register::Database | Register::SetUp(_), RegisterAction::Swap { .. })
        | (Register::SetUp(_), RegisterAction::Delete)
        | (_, RegisterAction::Read) => panic!("{action:?} is no operation on {register:?}"),
    }
}

/// An operation that kills the processes that apply it. See [`POISON`].
#[must_use]
pub fn poison(victim: u64) -> Operation {
    let statements = vec![statement(POISON, &[victim], None)];
    Operation::Sql { db: name(DATABASE), statements, deferred_foreign_keys: false, media: None }
}

/// A step of creating [`DATABASE`] with its tables. The last one is only for the real engine.
fn set_up(step: usize) -> Operation {
    if step == 2 {
        return Operation::KeepChanges { db: name(DATABASE), keep: true };
    }
    if step == 1 {
        return Operation::Sql {
            db: name(DATABASE),
            statements: SCHEMA.iter().map(|sql| statement(sql, &[], None)).collect(),
            deferred_foreign_keys: false,
            media: None,
        };
    }
    Operation::Catalogue(CatalogueChange::Upload {
        name: name(DATABASE),
        owner: "1".to_owned(),
        file_id: FileId::new("kv").expect("a file id that is well formed"),
        blob: None,
        mode: InsertMode::Replace,
    })
}
