//! Commands, the payload of log entries.
//!
//! The replica that receives a request encodes the command once. The log stores those bytes, and every replica decodes
//! them.

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

pub use super::database::Kind;
use crate::operation::entry::WriteLimits;
use crate::{Author, Counters, DatabaseName, Digest, IdempotencyKey, KeyedOperation, Operation, ReplicaId};

/// The version byte at the start of every encoded command.
const VERSION: u8 = 1;

/// Initial capacity of the encoding buffer.
const INITIAL_CAPACITY: usize = 256;

/// Prefix of the idempotency keys that replicas generate for operations that have none.
pub const GENERATED_KEY_PREFIX: &str = "d3bd-";

/// An operation and the request it came from.
#[derive(Debug, Clone, PartialEq)]
pub struct Command {
    /// The request that proposed the command.
    pub origin: Origin,
    /// The sender, or `None` for operations initiated by a replica.
    pub author: Option<Author>,
    /// If set, duplicates are detected by this number, and nothing is stored under the idempotency key.
    pub serial: Option<Serial>,
    /// The client connection's counters before this operation.
    pub counters: Counters,
    /// The operation's limits, or `None` for the defaults.
    pub limits: Option<WriteLimits>,
    /// The operation with its idempotency key.
    pub keyed: KeyedOperation,
}

/// A sequence number for a write without a client-supplied idempotency key. The receiving replica may submit the write
/// several times, always with the same number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Serial {
    /// Per-process sequence number, starting at 1.
    pub number: u64,
    /// The process will never resend a write with a lower number.
    pub oldest: u64,
}

/// Identifies a client request on the receiving replica. Unique within a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ticket(pub u64);

/// Identifies a request, so that the receiving replica can respond once the command is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Origin {
    /// The replica that received the request.
    pub replica: ReplicaId,
    /// Distinguishes the replica's processes across restarts.
    pub incarnation: u64,
    /// The number of the request within that process.
    pub ticket: Ticket,
}

impl Origin {
    /// Generates an idempotency key for an operation that has none. The key has no timestamp: the replica's clock may
    /// be off by hours, and the cluster rejects keys dated later than log time.
    pub fn key(&self) -> IdempotencyKey {
        // Hot path: every replica builds a key for every write, and `format!` is ten times slower.
        let mut key = String::with_capacity(64);
        key.push_str(GENERATED_KEY_PREFIX);
        key.push_str(itoa::Buffer::new().format(self.replica.0));
        for (number, digits_min) in [(self.incarnation, 16), (self.ticket.0, 1)] {
            let digits = (u64::BITS - number.leading_zeros()).div_ceil(4).max(digits_min) as usize;
            key.push('-');
            key.push_str(&HEXLOWER.encode_mut_str(&number.to_be_bytes(), &mut [0; 16])[16 - digits..]);
        }
        IdempotencyKey::new(key).expect("digits and dashes are printable ASCII")
    }
}

/// An error decoding a command or a restore manifest. All replicas reject such an entry identically.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input is empty.
    #[error("the data is empty")]
    Empty,
    /// A newer version of d3b encoded the input.
    #[error("this version of d3b cannot read format version {0}")]
    Version(u8),
    /// The bytes after the version cannot be decoded.
    #[error("malformed data: {0}")]
    Malformed(crate::EncodingError),
    /// The command has a [`Serial`], which only plain SQL may have.
    #[error("the command has a serial number but is not plain SQL")]
    Serial,
    /// The value is followed by trailing bytes.
    #[error("{0} trailing bytes after the data")]
    Trailing(usize),
}

/// How the cluster detects duplicates of a command.
#[derive(Serialize, Deserialize)]
enum Deduplication {
    /// By idempotency key and request digest.
    Key(IdempotencyKey, Digest),
    Serial(Serial),
}

/// The fields that precede the operation in an encoded command. The first is [`earliest_ms`].
type CommandHead = (u64, Option<WriteLimits>, Deduplication, Counters, Option<Author>, Origin);

/// Encodes a command for the log.
pub fn encode(command: &Command) -> Vec<u8> {
    let Command { origin, author, serial, counters, limits, keyed: KeyedOperation { key, request, operation } } =
        command;
    let earliest_ms = operation.earliest_ms();
    let deduplication = serial.map_or_else(|| Deduplication::Key(key.clone(), *request), Deduplication::Serial);
    let mut bytes = Vec::with_capacity(INITIAL_CAPACITY);
    bytes.push(VERSION);
    postcard::serialize_with_flavor(&(earliest_ms, limits, deduplication, counters, author, origin, operation), bytes)
        .expect("command is serializable")
}

/// Decodes the output of [`encode`].
///
/// # Errors
///
/// Returns a [`DecodeError`] if the bytes are not exactly one valid command of the current version.
pub fn decode(bytes: &[u8]) -> Result<Command, DecodeError> {
    let ((_, limits, deduplication, counters, author, origin), operation): (CommandHead, Operation) =
        decode_versioned(bytes, VERSION)?;
    let (key, request, serial) = match deduplication {
        Deduplication::Key(key, request) => (key, request, None),
        Deduplication::Serial(_) if !operation.may_have_serial() => return Err(DecodeError::Serial),
        Deduplication::Serial(serial) => (origin.key(), Digest([0; 32]), Some(serial)),
    };
    Ok(Command { origin, author, serial, counters, limits, keyed: KeyedOperation { key, request, operation } })
}

/// Decodes a version byte that is followed by exactly one value.
pub(super) fn decode_versioned<'a, T: Deserialize<'a>>(bytes: &'a [u8], supported: u8) -> Result<T, DecodeError> {
    let (&version, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
    if version != supported {
        return Err(DecodeError::Version(version));
    }
    let (value, rest) = postcard::take_from_bytes(body).map_err(|error| DecodeError::Malformed(error.into()))?;
    if rest.is_empty() { Ok(value) } else { Err(DecodeError::Trailing(rest.len())) }
}

/// The start of an encoded [`Operation::Database`]. Other operations fail to decode as this type.
#[derive(Deserialize)]
enum OperationHead {
    Database(DatabaseName, Kind),
}

/// Decodes the first fields of an encoded command.
fn prefix<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    postcard::from_bytes(bytes.strip_prefix(&[VERSION])?).ok()
}

/// What routing needs to know about an [`Operation::Database`].
#[derive(Debug, PartialEq, Eq)]
pub struct Target {
    /// The idempotency key, or `None` if the command has a [`Serial`].
    pub key: Option<IdempotencyKey>,
    /// The database name.
    pub db: DatabaseName,
    /// The kind of operation.
    pub kind: Kind,
}

/// Returns the target of an encoded command, or `None` for an [`Operation::Catalogue`] and for invalid input. Decodes only
/// a prefix.
pub fn target(bytes: &[u8]) -> Option<Target> {
    let ((_, _, deduplication, ..), OperationHead::Database(db, kind)): (CommandHead, _) = prefix(bytes)?;
    match deduplication {
        Deduplication::Key(key, _) => Some(Target { key: Some(key), db, kind }),
        Deduplication::Serial(_) => Some(Target { key: None, db, kind }),
    }
}

/// Returns true if the encoded command has a [`Serial`], as most do. It is then plain SQL, which concerns neither files
/// nor the catalogue. Decodes only a prefix.
pub fn has_serial(bytes: &[u8]) -> bool {
    matches!(prefix::<(u64, Option<WriteLimits>, Deduplication)>(bytes), Some((_, _, Deduplication::Serial(_))))
}

/// Returns the limits of an encoded command. Decodes only a prefix.
pub fn limits(bytes: &[u8]) -> WriteLimits {
    prefix::<(u64, Option<WriteLimits>)>(bytes).and_then(|(_, limits)| limits).unwrap_or(WriteLimits::DEFAULT)
}

/// Returns the [`Operation::earliest_ms`] of an encoded command. Decodes only a prefix.
pub fn earliest_ms(bytes: &[u8]) -> u64 {
    prefix(bytes).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operation::access::Proof;
    use crate::{
        AccessChange, AccountName, Arguments, Batch, CatalogueChange, DatabaseName, DatabaseOperation, FileId,
        Identity, MediaChange, ResultDigest, ResultParts, Slot, Statement, Transaction, TransactionStep, Value,
    };

    fn command() -> Command {
        Command {
            origin: Origin { replica: ReplicaId(2), incarnation: 7, ticket: Ticket(9) },
            author: None,
            serial: None,
            counters: Counters::default(),
            limits: None,
            keyed: KeyedOperation {
                key: IdempotencyKey::new("k1").unwrap(),
                request: Digest::of(b"request"),
                operation: Batch {
                    named: Some(crate::Slot(3)),
                    statements: vec![Statement {
                        arguments: Arguments::Positional(vec![Value::Real(0.5), Value::Null]),
                        time_zone: crate::TimeZone::sample(|_| 3_600).ok(),
                        ..Statement::new("INSERT INTO t VALUES(?, ?)")
                    }],
                    ..Batch::default()
                }
                .on(DatabaseName::new("shop").unwrap()),
            },
        }
    }

    #[test]
    fn round_trip() {
        assert_eq!(decode(&encode(&command())), Ok(command()));
        let raised = WriteLimits { steps: 1 << 40, bytes: 1 << 36 };
        let stamped = Command { limits: raised.stamp(), ..command() };
        assert_eq!((limits(&encode(&command())), limits(&encode(&stamped))), (WriteLimits::DEFAULT, raised));
        assert_eq!(decode(&encode(&stamped)), Ok(stamped));
        let identity = Identity::Account(AccountName::new("ada").unwrap());
        let proof = Proof::Token { id: "a1".to_owned(), expires_ms: None };
        let author = Some(Author {
            identity,
            address: Some([10, 0, 0, 7].into()),
            proof,
            checked_at: Slot(300),
            is_exempt: false,
            may_overdraw: false,
            is_latency_bound: false,
        });
        let signed = Command { author, ..command() };
        assert_eq!(decode(&encode(&signed)), Ok(signed.clone()));
        let after_insert =
            Command { counters: Counters { last_insert_rowid: -7, changes: 3, total_changes: 4 }, ..signed.clone() };
        assert_eq!(decode(&encode(&after_insert)), Ok(after_insert));
        let serial = Some(Serial { number: 300, oldest: 299 });
        let bytes = encode(&Command { serial, ..signed.clone() });
        assert!(has_serial(&bytes) && !has_serial(&encode(&signed)));
        let numbered = decode(&bytes).unwrap();
        assert_eq!((numbered.serial, numbered.author), (serial, signed.author));
        assert_eq!(numbered.keyed.operation, signed.keyed.operation);
        assert_eq!(numbered.keyed.key.as_str(), "d3bd-2-0000000000000007-9", "the original key is not encoded");
    }

    #[test]
    fn decodes_target_from_prefix() {
        let Operation::Database(db, sql) = command().keyed.operation else { panic!("expected SQL") };
        let transaction =
            Transaction { began: Slot(7), foreign_keys: true, counters: Counters::default(), steps: Vec::new() };
        let blob = crate::BlobReference { digest: Digest::of(b"large"), size: 5 };
        let media = Some(MediaChange::Delete { file_id: FileId::new("cat").unwrap() });
        let of_database = [
            (sql, Kind::Sql),
            (DatabaseOperation::Sql(Batch { media, ..Batch::default() }), Kind::Sql),
            (DatabaseOperation::Transaction(transaction), Kind::Transaction),
            (DatabaseOperation::Script(crate::script::ScriptText::Inline(Vec::new())), Kind::Script),
            (DatabaseOperation::Large { blob, earliest_ms: 7 }, Kind::Large),
            (DatabaseOperation::KeepChanges { keep: true }, Kind::KeepChanges),
            (DatabaseOperation::Compare, Kind::Compare),
            (DatabaseOperation::ReserveRowids { table: "t".to_owned(), count: 1, gap: 0 }, Kind::ReserveRowids),
            (DatabaseOperation::ChangeSettings(crate::SettingsChange::default()), Kind::ChangeSettings),
        ];
        let of_catalogue = [
            (CatalogueChange::Delete { name: db.clone(), discard_keys: false }.into(), None),
            (AccessChange::DeleteAccount { name: AccountName::new("ada").unwrap() }.into(), None),
        ];
        let of_database = of_database.map(|(operation, kind)| (operation.on(db.clone()), Some(kind)));
        for (operation, kind) in of_database.into_iter().chain(of_catalogue) {
            let plain = Command { keyed: KeyedOperation { operation, ..command().keyed }, ..command() };
            let author = Some(Author { identity: Identity::Operator, ..Author::anyone(Some([10, 0, 0, 7].into())) });
            let serial = Some(Serial { number: 300, oldest: 299 });
            let expected = |key: Option<&str>| {
                kind.map(|kind| Target { key: key.map(|key| IdempotencyKey::new(key).unwrap()), db: db.clone(), kind })
            };
            assert_eq!(target(&encode(&plain)), expected(Some("k1")), "{plain:?}");
            let counters = Counters { last_insert_rowid: 9, ..Counters::default() };
            let signed = Command { author, counters, ..plain.clone() };
            assert_eq!(target(&encode(&signed)), expected(Some("k1")), "{signed:?}");
            let numbered = Command { serial, ..signed };
            assert_eq!(target(&encode(&numbered)), expected(None), "{numbered:?}");
        }
        for end in 0..60 {
            let _ = target(&encode(&command())[..end]);
        }
    }

    #[test]
    fn earliest_time_is_latest_step_time() {
        let step = |time_ms| TransactionStep {
            statement: Statement::new("SELECT 1"),
            time_ms,
            seed: 1,
            reads: true,
            failed: false,
            rowids: Vec::new(),
            shown: ResultParts::ALL,
            result_digest: ResultDigest([0; 16]),
            functions: None,
        };
        let db = DatabaseName::new("shop").unwrap();
        let counters = Counters::default();
        let steps = vec![step(7), step(300), step(299)];
        let operation =
            DatabaseOperation::Transaction(Transaction { began: Slot(7), foreign_keys: true, counters, steps }).on(db);
        let transaction = Command { keyed: KeyedOperation { operation, ..command().keyed }, ..command() };
        let bytes = encode(&transaction);
        assert_eq!((earliest_ms(&bytes), decode(&bytes)), (300, Ok(transaction)));
        assert_eq!(earliest_ms(&encode(&command())), 0);
    }

    #[test]
    fn rejects_garbage_without_panicking() {
        let bytes = encode(&command());
        let numbered = encode(&Command { serial: Some(Serial { number: 1, oldest: 1 }), ..command() });
        for bytes in [&bytes, &numbered] {
            for end in 0..bytes.len() {
                assert!(decode(&bytes[..end]).is_err(), "cut at {end}");
            }
        }
        assert_eq!(decode(&[&numbered[..], b"x"].concat()), Err(DecodeError::Trailing(1)));
        assert_eq!(decode(&[]), Err(DecodeError::Empty));
        assert_eq!(decode(&[9, 1, 2]), Err(DecodeError::Version(9)));
        assert_eq!(decode(&[&bytes[..], b"x"].concat()), Err(DecodeError::Trailing(1)));
        for flip in 0..bytes.len() {
            let mut bytes = bytes.clone();
            bytes[flip] ^= 0xff;
            let _ = decode(&bytes);
        }
        assert!(decode(&[VERSION, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff]).is_err());
    }
}
