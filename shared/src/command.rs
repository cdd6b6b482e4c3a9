//! Commands: what entries of the log carry.
//!
//! The replica that receives a request encodes the command once. The log keeps these bytes, and every replica decodes them.

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use crate::{Author, Counters, DatabaseName, Digest, IdempotencyKey, KeyedOperation, Operation, ReplicaId};

/// The first byte of every encoded command.
const VERSION: u8 = 1;

/// The room with which the buffer of an encoded command begins.
const USUAL_BYTES: usize = 256;

/// The prefix of the keys that replicas make for operations that came without one.
pub const REPLICAS_KEY: &str = "d3bd-";

/// An operation and the request that it came from.
#[derive(Debug, Clone, PartialEq)]
pub struct Command {
    /// The request that proposed the command.
    pub origin: Origin,
    /// Who sent it. `None` for operations of replicas themselves.
    pub author: Option<Author>,
    /// If it is there, the cluster recognizes a repetition by it, and stores nothing under the key.
    pub serial: Option<Serial>,
    /// What the client's connection remembers of earlier operations.
    pub counters: Counters,
    /// The operation with its idempotency key.
    pub keyed: KeyedOperation,
}

/// The number of a write that its client gave no idempotency key. The replica that received the write may send it to the
/// cluster several times, always with the same number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Serial {
    /// Counts such writes of one process, from 1.
    pub number: u64,
    /// The process does not send any write with a lower number again.
    pub oldest: u64,
}

/// Identifies a client's request at the replica that took it. A process never uses one twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ticket(pub u64);

/// Names a request, so that the replica which received it can answer it when the command is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Origin {
    /// The replica that received the request.
    pub replica: ReplicaId,
    /// A number that is different for each process of that replica.
    pub incarnation: u64,
    /// The number of the request within that process.
    pub ticket: Ticket,
}

impl Origin {
    /// The key of an operation that came without one. It has no date, because the replica's clock may be wrong by hours.
    /// The cluster compares dates with log time, and would refuse a key with a date in the future.
    ///
    /// # Panics
    /// Never: the key is well formed.
    pub fn key(&self) -> IdempotencyKey {
        // Every replica makes the key of every write, and `format!` would take ten times as long.
        let mut key = String::with_capacity(64);
        key.push_str(REPLICAS_KEY);
        key.push_str(itoa::Buffer::new().format(self.replica.0));
        for (number, digits_min) in [(self.incarnation, 16), (self.ticket.0, 1)] {
            let digits = (u64::BITS - number.leading_zeros()).div_ceil(4).max(digits_min) as usize;
            key.push('-');
            key.push_str(&HEXLOWER.encode_mut_str(&number.to_be_bytes(), &mut [0; 16])[16 - digits..]);
        }
        IdempotencyKey::new(key).expect("digits and dashes are printable ASCII")
    }
}

/// Why bytes are not a command. Every replica refuses an entry with such bytes in the same way.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// There are no bytes.
    #[error("the command is empty")]
    Empty,
    /// A newer version of d3b encoded the command.
    #[error("the command has version {0}, but this version of d3b reads version {VERSION}")]
    Version(u8),
    /// The bytes after the version cannot be decoded.
    #[error("the command is malformed: {0}")]
    Malformed(postcard::Error),
    /// The command has a [`Serial`], which only plain SQL may have.
    #[error("the command has a serial number, and is no plain SQL")]
    Serial,
    /// There are bytes after the command.
    #[error("there are {0} bytes after the command")]
    Trailing(usize),
}

/// How the cluster recognizes a repetition of a command.
#[derive(Serialize, Deserialize)]
enum Repeated {
    /// By the idempotency key, and the digest of the request.
    Key(IdempotencyKey, Digest),
    Serial(Serial),
}

/// What stands before the operation in an encoded command. It begins with [`earliest_ms`].
type CommandHead = (u64, Repeated, Counters, Option<Author>, Origin);

/// Encodes a command for the log.
pub fn encode(command: &Command) -> Vec<u8> {
    let Command { origin, author, serial, counters, keyed: KeyedOperation { key, request, operation } } = command;
    let earliest_ms = match operation {
        Operation::Transaction(transaction) => transaction.steps.iter().map(|step| step.time_ms).max().unwrap_or(0),
        _ => 0,
    };
    let repeated = serial.map_or_else(|| Repeated::Key(key.clone(), *request), Repeated::Serial);
    let mut bytes = Vec::with_capacity(USUAL_BYTES);
    bytes.push(VERSION);
    postcard::to_io(&(earliest_ms, repeated, counters, author, origin, operation), bytes)
        .expect("a command is made of what postcard can write")
}

/// Decodes what [`encode`] returned.
///
/// # Errors
/// The bytes are something else.
pub fn decode(bytes: &[u8]) -> Result<Command, DecodeError> {
    let (&version, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
    if version != VERSION {
        return Err(DecodeError::Version(version));
    }
    let (((_, repeated, counters, author, origin), operation), rest): ((CommandHead, Operation), _) =
        postcard::take_from_bytes(body).map_err(DecodeError::Malformed)?;
    if !rest.is_empty() {
        return Err(DecodeError::Trailing(rest.len()));
    }
    let (key, request, serial) = match repeated {
        Repeated::Key(key, request) => (key, request, None),
        Repeated::Serial(_) if !matches!(operation, Operation::Sql { media: None, .. }) => {
            return Err(DecodeError::Serial);
        }
        Repeated::Serial(serial) => (origin.key(), Digest([0; 32]), Some(serial)),
    };
    Ok(Command { origin, author, serial, counters, keyed: KeyedOperation { key, request, operation } })
}

/// The number of the variant [`Operation::Script`].
const SCRIPT: u32 = 5;

/// Whether an encoded command is a script. Reads only its beginning.
pub fn is_script(bytes: &[u8]) -> bool {
    let head = postcard::take_from_bytes::<(CommandHead, u32)>(bytes.get(1..).unwrap_or_default());
    matches!(head, Ok(((_, SCRIPT), _)))
}

/// The first statement of an encoded command that has a [`Serial`], and so is plain SQL. Reads only its beginning.
pub fn first_sql(bytes: &[u8]) -> Option<&str> {
    // The variant of the operation, its database, the number of its statements, and the text of the first one.
    match postcard::take_from_bytes::<(CommandHead, (u32, &str, usize, &str))>(bytes.get(1..)?).ok()? {
        (((_, Repeated::Serial(_), ..), (0, _, 1.., sql)), _) => Some(sql),
        _ => None,
    }
}

/// The idempotency key of an encoded command, if it has one, and the database that it writes to. Reads only the beginning
/// of the command. `None` for changes of the catalogue and of accounts, and for bytes that are not a command.
pub fn target(bytes: &[u8]) -> Option<(Option<IdempotencyKey>, DatabaseName)> {
    /// The variants of [`Operation`] that begin with the name of a database.
    const WITH_DATABASE: [u32; 4] = [0, 2, 4, SCRIPT];
    let (_, body) = bytes.split_first().filter(|(version, _)| **version == VERSION)?;
    let (((_, repeated, ..), variant), rest): ((CommandHead, u32), _) = postcard::take_from_bytes(body).ok()?;
    if !WITH_DATABASE.contains(&variant) {
        return None;
    }
    let (db, _) = postcard::take_from_bytes(rest).ok()?;
    match repeated {
        Repeated::Key(key, _) => Some((Some(key), db)),
        Repeated::Serial(_) => Some((None, db)),
    }
}

/// Whether the operation of an encoded command may name a file, or leave one without a reference. Writes with a [`Serial`] are
/// plain SQL and do not, so most commands need not be decoded to know it.
pub fn may_concern_files(bytes: &[u8]) -> bool {
    let head = bytes.get(1..).map(postcard::take_from_bytes::<(u64, Repeated)>);
    !matches!(head, Some(Ok(((_, Repeated::Serial(_)), _))))
}

/// The earliest log time that the entry of an encoded command may have, in milliseconds since 1970: the latest one that the
/// client of a transaction has seen. 0 if every time will do.
pub fn earliest_ms(bytes: &[u8]) -> u64 {
    match bytes.split_first() {
        Some((&VERSION, body)) => postcard::take_from_bytes(body).map_or(0, |(time, _)| time),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Proof;
    use crate::{
        AccessChange, AccountName, AnswerDigest, Arguments, CatalogueChange, DatabaseName, FileId, Identity,
        MediaChange, Shown, Slot, Statement, Transaction, TransactionStep, Value,
    };

    fn command() -> Command {
        Command {
            origin: Origin { replica: ReplicaId(2), incarnation: 7, ticket: Ticket(9) },
            author: None,
            serial: None,
            counters: Counters::default(),
            keyed: KeyedOperation {
                key: IdempotencyKey::new("k1").unwrap(),
                request: Digest::of(b"request"),
                operation: Operation::Sql {
                    db: DatabaseName::new("shop").unwrap(),
                    statements: vec![Statement {
                        sql: "INSERT INTO t VALUES(?, ?)".to_owned(),
                        arguments: Arguments::Positional(vec![Value::Real(0.5), Value::Null]),
                        expect: None,
                    }],
                    deferred_foreign_keys: false,
                    media: None,
                },
            },
        }
    }

    #[test]
    fn a_command_is_decoded_as_it_was_encoded() {
        assert_eq!(decode(&encode(&command())), Ok(command()));
        let identity = Identity::Account(AccountName::new("ada").unwrap());
        let proof = Proof::Token { id: "a1".to_owned(), expires_ms: None };
        let author = Some(Author { identity, address: Some([10, 0, 0, 7].into()), proof, checked_at: Slot(300) });
        let signed = Command { author, ..command() };
        assert_eq!(decode(&encode(&signed)), Ok(signed.clone()));
        let after_insert =
            Command { counters: Counters { last_insert_rowid: -7, changes: 3, total_changes: 4 }, ..signed.clone() };
        assert_eq!(decode(&encode(&after_insert)), Ok(after_insert));
        let serial = Some(Serial { number: 300, oldest: 299 });
        let bytes = encode(&Command { serial, ..signed.clone() });
        assert!(may_concern_files(&encode(&signed)) && !may_concern_files(&bytes));
        assert_eq!((first_sql(&encode(&signed)), first_sql(&bytes)), (None, Some("INSERT INTO t VALUES(?, ?)")));
        let numbered = decode(&bytes).unwrap();
        assert_eq!((numbered.serial, numbered.author), (serial, signed.author));
        assert_eq!(numbered.keyed.operation, signed.keyed.operation);
        assert_eq!(numbered.keyed.key.as_str(), "d3bd-2-0000000000000007-9", "its own key is not in the bytes");
    }

    #[test]
    fn the_target_is_read_without_the_rest() {
        let Operation::Sql { db, statements, .. } = command().keyed.operation else { panic!("it has SQL") };
        let sql = |media| Operation::Sql {
            db: db.clone(),
            statements: statements.clone(),
            deferred_foreign_keys: true,
            media,
        };
        let steps = Vec::new();
        let transaction =
            Transaction { db: db.clone(), began: Slot(7), foreign_keys: true, counters: Counters::default(), steps };
        let operations = [
            (sql(None), true),
            (sql(Some(MediaChange::Delete { file_id: FileId::new("cat").unwrap() })), true),
            (Operation::Transaction(transaction), true),
            (Operation::KeepChanges { db: db.clone(), keep: true }, true),
            (Operation::Script { db: db.clone(), text: crate::script::ScriptText::Inline(Vec::new()) }, true),
            (Operation::Catalogue(CatalogueChange::Delete { name: db.clone(), discard_keys: false }), false),
            (Operation::Access(AccessChange::DeleteAccount { name: AccountName::new("ada").unwrap() }), false),
        ];
        for (operation, has_database) in operations {
            let plain = Command { keyed: KeyedOperation { operation, ..command().keyed }, ..command() };
            let author = Some(Author { identity: Identity::Operator, ..Author::anyone(Some([10, 0, 0, 7].into())) });
            let serial = Some(Serial { number: 300, oldest: 299 });
            let expected = |key: Option<&str>| {
                has_database.then(|| (key.map(|key| IdempotencyKey::new(key).unwrap()), db.clone()))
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
    fn the_entry_of_a_transaction_is_not_earlier_than_its_statements() {
        let step = |time_ms| TransactionStep {
            statement: Statement {
                sql: "SELECT 1".to_owned(),
                arguments: Arguments::Positional(Vec::new()),
                expect: None,
            },
            time_ms,
            seed: 1,
            reads: true,
            shown: Shown::ALL,
            answer: AnswerDigest([0; 16]),
        };
        let db = DatabaseName::new("shop").unwrap();
        let counters = Counters::default();
        let steps = vec![step(7), step(300), step(299)];
        let operation = Operation::Transaction(Transaction { db, began: Slot(7), foreign_keys: true, counters, steps });
        let transaction = Command { keyed: KeyedOperation { operation, ..command().keyed }, ..command() };
        let bytes = encode(&transaction);
        assert_eq!((earliest_ms(&bytes), decode(&bytes)), (300, Ok(transaction)));
        assert_eq!(earliest_ms(&encode(&command())), 0);
    }

    #[test]
    fn garbage_is_an_error_and_never_a_panic() {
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
