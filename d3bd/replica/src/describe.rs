//! Describes entries of the Paxos log for people.

use std::collections::HashMap;
use std::fmt::Write as _;

use d3b::access::NewToken;
use d3b::api::{LogEntryInfo, LogPage};
use d3b::command::{self, Command};
use d3b::json::{self, Integers, NonJsonValues, Style};
use d3b::script::{ScriptReader, ScriptText};
use d3b::{
    AccessChange, Arguments, CatalogueChange, Code, DatabaseName, InsertMode, MediaChange, Operation, Problem, Rights,
    Slot, Statement,
};
use d3b_engine::reader::Readers;
use d3b_paxos::types::{Configuration, Payload, Record};

use crate::log::{LogError, LogReader};
use d3b::time::rfc3339;
use d3b_driver::DriverStatus;

/// How many bytes of records are read from the log at once.
const READ_BYTES: usize = 4 << 20;
/// How many records are read for one page at most. With a filter, a page may end there before it is full.
const SCANNED_MAX: u64 = 100_000;
/// How many records are read at once when the log is searched backwards for the newest entries.
const WINDOW: u64 = 16;
/// About how many bytes of SQL a page holds at most.
const PAGE_BYTES: usize = 8 << 20;

/// Where a page of the log begins or ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageAnchor {
    /// The first entries from this slot on.
    From(Slot),
    /// The last entries before this slot.
    Before(Slot),
    /// The last entries of the log.
    Newest,
}

/// Which entries a page of the log has.
pub struct LogQuery<'s> {
    pub range: PageAnchor,
    /// The largest number of entries.
    pub limit: u64,
    /// Entries with an earlier log time are left out, in milliseconds since 1970.
    pub since_ms: u64,
    /// Selects entries, and may change how they are shown.
    pub select: &'s (dyn Fn(&mut LogEntryInfo) -> bool + Sync),
}

/// Returns entries in the order of their slots.
///
/// # Errors
/// `slot-compacted` if the range begins below the log base, `internal` if the log cannot be read.
pub fn page(
    log: &LogReader,
    readers: &Readers,
    status: &DriverStatus,
    query: &LogQuery<'_>,
) -> Result<LogPage, Problem> {
    let base = log.base();
    let mut page = LogPage { entries: Vec::new(), base: base.0, commit: status.commit.0, next: None };
    match query.range {
        PageAnchor::Newest => search_backwards(log, readers, status, log.last(), query, &mut page)?,
        PageAnchor::Before(slot) => {
            search_backwards(log, readers, status, slot.previous().min(log.last()), query, &mut page)?;
        }
        PageAnchor::From(from) if from < base => return Err(compacted(from, base)),
        PageAnchor::From(from) => {
            let mut next = from;
            let end = Slot(next.0.saturating_add(SCANNED_MAX)).min(log.last());
            let mut room = PageRoom::new(query.limit);
            'page: while next <= end {
                let records = read(log, next, end)?;
                let Some(read_to) = records.last().map(|record| record.slot) else { break };
                for entry in query.matching(&records, readers, status) {
                    if !room.take(&entry) {
                        next = Slot(entry.slot);
                        break 'page;
                    }
                    page.entries.push(entry);
                }
                next = read_to.next();
            }
            page.next = (next <= log.last()).then_some(next.0);
        }
    }
    Ok(page)
}

impl LogQuery<'_> {
    fn matching<'a>(
        &'a self,
        records: &'a [Record],
        readers: &'a Readers,
        status: &'a DriverStatus,
    ) -> impl DoubleEndedIterator<Item = LogEntryInfo> + 'a {
        let mut created = HashMap::new();
        records.iter().filter(|record| record.entry.stamp.time_ms >= self.since_ms).filter_map(move |record| {
            let mut entry = describe_record(record);
            entry.gone = is_gone(&entry, readers, status, &mut created);
            (self.select)(&mut entry).then(|| complete(entry, record, readers, status))
        })
    }
}

/// Whether the database of an entry was dropped or replaced since. `created` caches the slots that created databases.
fn is_gone(
    entry: &LogEntryInfo,
    readers: &Readers,
    status: &DriverStatus,
    created: &mut HashMap<String, Option<Slot>>,
) -> bool {
    let Some(db) = entry.db.as_ref().filter(|db| *db != DatabaseName::CATALOGUE) else { return false };
    if !created.contains_key(db) {
        // If the catalogue cannot be read, no client is shown what may belong to others.
        created.insert(db.clone(), readers.describe().created(db).ok().flatten());
    }
    Slot(entry.slot) <= status.applied && created[db].is_none_or(|created| Slot(entry.slot) < created)
}

/// The room that is left on a page, in entries and in bytes. The first entry always fits, however large it is.
struct PageRoom {
    entries: u64,
    bytes: usize,
    empty: bool,
}

impl PageRoom {
    fn new(entries: u64) -> PageRoom {
        PageRoom { entries, bytes: PAGE_BYTES, empty: true }
    }

    fn take(&mut self, entry: &LogEntryInfo) -> bool {
        let arguments: usize = entry.args.iter().map(|args| args.to_string().len()).sum();
        let bytes = 512 + arguments + entry.sql.iter().map(|sql| sql.len() + 3).sum::<usize>();
        if self.entries == 0 || (bytes > self.bytes && !self.empty) {
            return false;
        }
        self.empty = false;
        self.entries -= 1;
        self.bytes = self.bytes.saturating_sub(bytes);
        true
    }
}

/// Finds the last entries up to a slot: reads the log backwards in windows of [`WINDOW`] records.
fn search_backwards(
    log: &LogReader,
    readers: &Readers,
    status: &DriverStatus,
    last: Slot,
    query: &LogQuery<'_>,
    page: &mut LogPage,
) -> Result<(), Problem> {
    let oldest = Slot(last.0.saturating_sub(SCANNED_MAX)).max(log.base());
    let mut end = last;
    let mut room = PageRoom::new(query.limit);
    // Log time rises along the log.
    let mut is_late = true;
    'walk: while is_late && end >= oldest && end > Slot::ZERO && room.entries > 0 {
        let start = Slot((end.0 + 1).saturating_sub(WINDOW)).max(oldest);
        let mut window = Vec::new();
        let mut next = start;
        while next <= end {
            let records = match read(log, next, end) {
                // The log was cut in the meantime, so there are no older entries.
                Err(problem) if problem.code == Code::SlotCompacted => break 'walk,
                read => read?,
            };
            let Some(read_to) = records.last().map(|record| record.slot) else { break };
            window.extend(records);
            next = read_to.next();
        }
        for entry in query.matching(&window, readers, status).rev() {
            if !room.take(&entry) {
                end = Slot(entry.slot);
                break 'walk;
            }
            page.entries.push(entry);
        }
        is_late = window.first().is_none_or(|record| record.entry.stamp.time_ms >= query.since_ms);
        end = start.previous();
    }
    page.entries.reverse();
    page.next = (is_late && end >= log.base() && end > Slot::ZERO).then(|| end.next().0);
    Ok(())
}

fn read(log: &LogReader, from: Slot, upto: Slot) -> Result<Vec<Record>, Problem> {
    log.records(from, upto, READ_BYTES).map_err(|error| match error {
        LogError::Compacted { slot, base } => compacted(slot, base),
        error => Problem::new(Code::Internal, error.to_string()),
    })
}

/// Returns one entry.
///
/// # Errors
/// `not-found` above the last slot, `slot-compacted` below the log base.
pub fn entry(log: &LogReader, readers: &Readers, status: &DriverStatus, slot: Slot) -> Result<LogEntryInfo, Problem> {
    if slot < log.base() {
        return Err(compacted(slot, log.base()));
    }
    match read(log, slot, slot)?.first() {
        Some(record) => {
            let mut entry = describe_record(record);
            entry.gone = is_gone(&entry, readers, status, &mut HashMap::new());
            Ok(complete(entry, record, readers, status))
        }
        None => {
            let detail = format!("the log has no slot {slot} yet; its last one is {}", log.last());
            Err(Problem::new(Code::NotFound, detail))
        }
    }
}

fn compacted(slot: Slot, base: Slot) -> Problem {
    if slot == Slot::ZERO {
        return Problem::new(Code::BadRequest, "slots are counted from 1");
    }
    Problem::new(Code::SlotCompacted, format!("slot {slot} was cut; the log begins at slot {base}"))
}

/// Adds the state of a record on this replica to its description, and its outcome if this replica has applied it.
fn complete(mut entry: LogEntryInfo, record: &Record, readers: &Readers, status: &DriverStatus) -> LogEntryInfo {
    entry.state = state(record.slot, status).to_owned();
    if record.slot <= status.applied
        && let Payload::Command(bytes) = &record.entry.payload
        && let Ok(command) = command::decode(bytes)
        && let Ok(Some((code, fingerprint))) =
            readers.describe().outcome_at(&command.keyed.operation.database(), record.slot)
    {
        entry.outcome = Some(code);
        entry.fingerprint = Some(fingerprint.to_string());
    }
    entry
}

fn state(slot: Slot, status: &DriverStatus) -> &'static str {
    if slot <= status.applied {
        "applied"
    } else if slot <= status.commit {
        "chosen"
    } else {
        "accepted"
    }
}

/// What a command does, as SQL or in words.
#[must_use]
pub fn command_text(bytes: &[u8]) -> String {
    let mut entry = LogEntryInfo::default();
    if let Ok(command) = command::decode(bytes) {
        describe_command(&command, &mut entry);
    }
    entry.sql.extend(entry.change);
    entry.sql.join("; ")
}

/// Describes a record without its state and outcome.
#[must_use]
pub fn describe_record(record: &Record) -> LogEntryInfo {
    let mut entry = LogEntryInfo {
        slot: record.slot.0,
        ballot: record.ballot.to_string(),
        state: "accepted".to_owned(),
        kind: "noop".to_owned(),
        time: rfc3339(record.entry.stamp.time_ms),
        ..LogEntryInfo::default()
    };
    match &record.entry.payload {
        Payload::Noop => {}
        Payload::Command(bytes) => match command::decode(bytes) {
            Ok(command) => describe_command(&command, &mut entry),
            Err(error) => {
                entry.kind = "sql".to_owned();
                entry.change = Some(format!("not readable: {error}"));
            }
        },
        Payload::Configuration(configuration) => {
            entry.kind = "configuration".to_owned();
            entry.change = Some(describe_configuration(configuration));
        }
    }
    entry
}

/// For example "epoch 3: replicas 1, 2, 4; learning 5; SQLite 3.54.1; execution version 1".
fn describe_configuration(configuration: &Configuration) -> String {
    let join = |votes: bool| {
        let members = configuration.members.iter().filter(|(_, member)| member.votes == votes);
        members.map(|(id, _)| id.to_string()).collect::<Vec<_>>().join(", ")
    };
    let learners = join(false);
    let learning = if learners.is_empty() { String::new() } else { format!("; learning {learners}") };
    let Configuration { epoch, execution, .. } = configuration;
    let voided = configuration.voided.slots().map(|slot| slot.to_string()).collect::<Vec<_>>().join(", ");
    let voiding = if voided.is_empty() { String::new() } else { format!("; voided slots {voided}") };
    format!(
        "epoch {}: replicas {}{learning}; SQLite {}; execution version {execution}{voiding}",
        epoch.0,
        join(true),
        configuration.sqlite.release
    )
}

fn describe_command(command: &Command, entry: &mut LogEntryInfo) {
    entry.key = command.serial.is_none().then(|| command.keyed.key.as_str().to_owned());
    if let Some(author) = &command.author {
        entry.account = author.identity.name();
        entry.address = author.address.map(|address| address.to_string());
    }
    match &command.keyed.operation {
        Operation::Sql { db, statements, media, .. } => {
            entry.kind = "sql".to_owned();
            entry.db = Some(db.as_str().to_owned());
            set_statements(entry, statements.iter());
            entry.change = media.as_ref().map(media_words);
        }
        Operation::Transaction(transaction) => {
            entry.kind = "transaction".to_owned();
            entry.db = Some(transaction.db.as_str().to_owned());
            set_statements(entry, transaction.steps.iter().map(|step| &step.statement));
        }
        Operation::Script { db, text } => {
            entry.kind = "script".to_owned();
            entry.db = Some(db.as_str().to_owned());
            match text {
                ScriptText::Inline(bytes) => {
                    entry.sql.extend(ScriptReader::new(&bytes[..]).map_while(|it| Some(it.ok()?.sql)))
                }
                ScriptText::Blob(blob) => {
                    entry.change = Some(format!("run a script of {} bytes with SHA-256 {}", blob.size, blob.digest))
                }
            }
        }
        Operation::KeepChanges { db, keep } => {
            entry.kind = "changes".to_owned();
            entry.db = Some(db.as_str().to_owned());
            entry.change = Some(if *keep { "keep the changes of rows" } else { "drop the changes of rows" }.to_owned());
        }
        Operation::Access(change) => {
            entry.kind = "access".to_owned();
            entry.db = Some(DatabaseName::CATALOGUE.to_owned());
            entry.change = Some(access_words(change));
        }
        Operation::Catalogue(change) => {
            entry.kind = "catalogue".to_owned();
            let (db, words) = catalogue_words(change);
            entry.db = Some(db);
            entry.change = Some(words);
            if let CatalogueChange::RawUpload { statement, .. } | CatalogueChange::RawDelete { statement, .. } = change
            {
                set_statements(entry, std::iter::once(statement));
            }
        }
    }
}

fn set_statements<'s>(entry: &mut LogEntryInfo, statements: impl Iterator<Item = &'s Statement>) {
    for statement in statements {
        entry.sql.push(statement.sql.clone());
        entry.args.push(arguments(&statement.arguments));
    }
    if entry.args.iter().all(|args| args.as_array().is_some_and(Vec::is_empty)) {
        entry.args.clear();
    }
}

/// The arguments of a statement in JSON, as a client would send them.
fn arguments(arguments: &Arguments) -> serde_json::Value {
    let style = Style { integers: Integers::Numbers, non_json: NonJsonValues::Tagged };
    let value = |value: &d3b::Value| -> serde_json::Value {
        let mut bytes = Vec::new();
        json::write_value(&mut bytes, &value.as_ref(), style);
        serde_json::from_slice(&bytes).expect("what was just encoded is JSON")
    };
    match arguments {
        Arguments::Positional(values) => values.iter().map(value).collect(),
        Arguments::Named(values) => values.iter().map(|(name, named)| (name.clone(), value(named))).collect(),
    }
}

fn media_words(change: &MediaChange) -> String {
    match change {
        MediaChange::Upload { file_id, blob, .. } => {
            format!("upload media {}, {} bytes, sha256 {}", file_id, blob.size, blob.digest)
        }
        MediaChange::Delete { file_id } => format!("delete media {file_id}"),
    }
}

fn catalogue_words(change: &CatalogueChange) -> (String, String) {
    match change {
        CatalogueChange::Upload { name, blob, mode, .. } => {
            let mut words = match mode {
                InsertMode::Replace => "create or replace database".to_owned(),
                InsertMode::CreateOnly => "create database".to_owned(),
            };
            match blob {
                Some(blob) => {
                    let _ = write!(words, " from a file of {} bytes, sha256 {}", blob.size, blob.digest);
                }
                None => words.push_str(", empty"),
            }
            (name.to_string(), words)
        }
        CatalogueChange::Delete { name } => (name.to_string(), "drop database".to_owned()),
        CatalogueChange::RawUpload { file_id, blob, .. } => {
            let words = format!("create database from {file_id}, {} bytes, sha256 {}", blob.size, blob.digest);
            (DatabaseName::CATALOGUE.to_owned(), words)
        }
        CatalogueChange::RestoreDatabase { name, blob, .. } => {
            (name.to_string(), format!("restore database from a backup of {} bytes", blob.size))
        }
        CatalogueChange::Restore { manifest } => {
            let words = format!("restore a backup, manifest sha256 {}", manifest.digest);
            (DatabaseName::CATALOGUE.to_owned(), words)
        }
        CatalogueChange::RawDelete { file_id, .. } => {
            (DatabaseName::CATALOGUE.to_owned(), format!("drop the database of {file_id}"))
        }
    }
}

fn access_words(change: &AccessChange) -> String {
    match change {
        AccessChange::CreateAccount { name, rights, .. } => format!("create account {name}, {rights}"),
        AccessChange::ChangeAccount { name, password, rights, .. } => {
            let password = password.as_ref().map(|_| "new password".to_owned());
            let changed: Vec<String> = password.into_iter().chain(rights.as_ref().map(Rights::to_string)).collect();
            format!("change account {name}: {}", changed.join(", "))
        }
        AccessChange::DeleteAccount { name } => format!("delete account {name}"),
        AccessChange::CreateToken(NewToken { id, account, is_session: true, .. }) => {
            format!("log {account} in, session {id}")
        }
        AccessChange::CreateToken(NewToken { id, account, .. }) => format!("create token {id} of {account}"),
        AccessChange::DeleteToken { id, account } => format!("delete token {id} of {account}"),
    }
}

/// Converts a divergence between two replicas for the API.
#[must_use]
pub fn divergence(divergence: &d3b_driver::Divergence) -> d3b::api::Divergence {
    d3b::api::Divergence {
        id: divergence.database.to_string(),
        slot: divergence.slot.0,
        here: d3b_engine::Fingerprint(divergence.here).to_string(),
        replica: divergence.replica.0,
        there: d3b_engine::Fingerprint(divergence.there).to_string(),
    }
}
