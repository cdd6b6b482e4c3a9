//! Human-readable descriptions of Paxos log entries.

use std::borrow::Cow;

use d3b::access::NewToken;
use d3b::api::log::SHORT_STATEMENTS_MAX;
use d3b::api::{ByteSize, LogEntryInfo};
use d3b::command::{self, Command};
use d3b::json::{self, Integers, NonJsonValues, Style};
use d3b::lineage::RestoreOrigin;
use d3b::script::{ScriptReader, ScriptText};
use d3b::sink::SinkChange;
use d3b::time::rfc3339;
use d3b::{
    AccessChange, Arguments, CatalogueChange, CatalogueOperation, DatabaseOperation, InsertMode, MediaChange,
    Operation, Statement, Value,
};
use d3b_paxos::types::{Configuration, Payload, Record};
use itertools::Itertools as _;

/// Maximum number of arguments per statement in an abbreviated entry.
const SHORT_ARGUMENTS_MAX: usize = 32;
/// Maximum size of each argument in an abbreviated entry, in bytes.
const SHORT_ARGUMENT_BYTES_MAX: usize = 200;

/// Maximum number of a script's statements that a full entry lists. Each takes many times its length in memory.
const SCRIPT_STATEMENTS_MAX: usize = 50_000;

/// Controls the level of detail in an entry's description.
#[derive(Debug, Clone, Default)]
pub struct EntryForm {
    /// Whether to include statements and arguments in full. Otherwise they are abbreviated as described in
    /// [`d3b::api::log`].
    pub is_full: bool,
    pub with_arguments: bool,
    /// Lowercase substring to search for in statements, arguments and the description. Entries that do not match are
    /// omitted. An abbreviated entry with many statements shows only the matching ones.
    pub text: Option<String>,
}

impl EntryForm {
    const FULL: EntryForm = EntryForm { is_full: true, with_arguments: true, text: None };

    fn matches_text(&self, text: &str) -> bool {
        self.text.as_ref().is_none_or(|wanted| text.to_lowercase().contains(wanted))
    }

    fn matches_statement(&self, statement: &Statement) -> bool {
        let in_value = |value: &Value| match value {
            Value::Text(text) => self.matches_text(text),
            other => self.matches_text(&String::from_utf8_lossy(&encoded(other))),
        };
        self.matches_text(&statement.sql)
            || match &statement.arguments {
                Arguments::Positional(values) => values.iter().any(in_value),
                Arguments::Named(values) => {
                    values.iter().any(|(name, value)| self.matches_text(name) || in_value(value))
                }
            }
    }

    /// Describes a record, excluding its state and outcome. Also returns whether it matches [`EntryForm::text`]; if not, the
    /// description has no statements.
    #[must_use]
    pub fn describe(&self, record: &Record) -> (LogEntryInfo, bool) {
        let (mut entry, operation) = split_record(record);
        let is_found = self.text.is_none()
            || entry.change.iter().any(|change| self.matches_text(change))
            || operation.iter().flat_map(all_statements).any(|statement| self.matches_statement(&statement));
        if let Some(operation) = operation.filter(|_| is_found) {
            self.add_statements(&mut entry, &operation);
        }
        (entry, is_found)
    }

    fn add_statements(&self, entry: &mut LogEntryInfo, operation: &Operation) {
        if self.is_full || all_statements(operation).nth(SHORT_STATEMENTS_MAX).is_none() {
            let mut statements = all_statements(operation);
            let count_max = if inline_script(operation).is_some() { SCRIPT_STATEMENTS_MAX } else { usize::MAX };
            for statement in statements.by_ref().take(count_max) {
                if self.is_full {
                    entry.sql.push(statement.sql.to_string());
                } else {
                    entry.add_short(&statement.sql);
                }
                self.add_arguments(entry, &statement.arguments);
            }
            entry.truncated |= statements.next().is_some();
        } else {
            self.count_statements(entry, operation);
        }
        if entry.args.iter().all(|args| args.is_null() || args.as_array().is_some_and(Vec::is_empty)) {
            entry.args.clear();
        }
    }

    /// Groups the matching statements of a long operation.
    fn count_statements(&self, entry: &mut LogEntryInfo, operation: &Operation) {
        let mut total = 0;
        let all = all_statements(operation).inspect(|_| total += 1);
        let mut found = all.filter(|statement| self.matches_statement(statement)).peekable();
        while let Some(first) = found.next() {
            let repeats = std::iter::from_fn(|| found.next_if(|next| next.sql == first.sql)).count();
            entry.count(&first.sql, 1 + repeats as u64);
            if entry.args.len() < entry.sql.len() {
                self.add_arguments(entry, &first.arguments);
            }
        }
        drop(found);
        for (args, _) in entry.args.iter_mut().zip(&entry.counts).filter(|(_, count)| **count > 1) {
            *args = serde_json::Value::Null;
        }
        entry.truncated = true;
        entry.statements = Some(total);
    }

    /// Adds a statement's arguments, in the JSON form that a client would send.
    fn add_arguments(&self, entry: &mut LogEntryInfo, arguments: &Arguments) {
        if !self.with_arguments {
            return;
        }
        let (count_max, bytes_max) =
            if self.is_full { (usize::MAX, usize::MAX) } else { (SHORT_ARGUMENTS_MAX, SHORT_ARGUMENT_BYTES_MAX) };
        let mut is_truncated = false;
        let mut value = |value: &Value| -> serde_json::Value {
            is_truncated |= value.as_ref().size() > bytes_max;
            match value {
                Value::Text(text) => d3b::shortened_bytes(text, bytes_max).into(),
                Value::RawText(bytes) => d3b::shortened_bytes(&String::from_utf8_lossy(bytes), bytes_max).into(),
                Value::Blob(blob) if blob.len() > bytes_max => {
                    format!("(a blob of {})", ByteSize(blob.len() as u64)).into()
                }
                _ => serde_json::from_slice(&encoded(value)).expect("the encoder produces valid JSON"),
            }
        };
        let (count, args) = match arguments {
            Arguments::Positional(values) => (values.len(), values.iter().take(count_max).map(value).collect()),
            Arguments::Named(values) => {
                let named = values.iter().take(count_max);
                let named = named.map(|(name, named)| (d3b::truncate_bytes(name, bytes_max), value(named)));
                (values.len(), named.collect())
            }
        };
        entry.args.push(args);
        entry.truncated |= is_truncated || count > count_max;
    }
}

fn encoded(value: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    let style = Style { integers: Integers::Numbers, non_json: NonJsonValues::Tagged };
    json::write_value(&mut bytes, &value.as_ref(), style);
    bytes
}

/// Describes an operation as SQL or in words, in at most `bytes_max` bytes. The time does not depend on its size.
pub(crate) fn excerpt(operation: &Operation, bytes_max: usize) -> String {
    if let Some(bytes) = inline_script(operation) {
        let start = String::from_utf8_lossy(&bytes[..bytes.len().min(bytes_max)]);
        return d3b::truncate_bytes(&start, bytes_max).to_owned();
    }
    let (kind, change) = describe_operation(operation);
    let mut text = String::new();
    for part in operation.statements().map(|statement| &*statement.sql).chain(change.as_deref()) {
        if text.len() + 2 >= bytes_max {
            break;
        }
        text.push_str(if text.is_empty() { "" } else { "; " });
        text.push_str(d3b::truncate_bytes(part, bytes_max - text.len()));
    }
    if text.is_empty() { d3b::truncate_bytes(kind, bytes_max).to_owned() } else { text }
}

/// Describes a record in full, excluding its state and outcome.
#[must_use]
pub fn describe_record(record: &Record) -> LogEntryInfo {
    EntryForm::FULL.describe(record).0
}

/// Splits a record into its description and its operation.
fn split_record(record: &Record) -> (LogEntryInfo, Option<Operation>) {
    let mut operation = None;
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
            Ok(command) => {
                describe_command(&command, &mut entry);
                operation = Some(command.keyed.operation);
            }
            Err(error) => {
                entry.kind = "sql".to_owned();
                entry.change = Some(format!("cannot decode the command: {error}"));
            }
        },
        Payload::Configuration(configuration) => {
            entry.kind = "configuration".to_owned();
            entry.change = Some(describe_configuration(configuration));
        }
    }
    (entry, operation)
}

/// For example "epoch 3: replicas 1, 2, 4; learning 5; SQLite 3.55.0+1a2b3c4d; execution version 1".
fn describe_configuration(configuration: &Configuration) -> String {
    let join = |votes: bool, reads: bool| {
        let members = configuration.members.iter().filter(|(_, it)| (it.votes, it.is_reader()) == (votes, reads));
        members.map(|(id, _)| id).join(", ")
    };
    let section = |name: &str, list: String| if list.is_empty() { list } else { format!("; {name} {list}") };
    let members = join(true, false) + &section("learning", join(false, false)) + &section("readers", join(false, true));
    let Configuration { epoch, execution, sqlite, voided, slot, .. } = configuration;
    let added = voided.added_in(*slot).join(", ");
    let voided = section("voided slots", added) + &section("held slots", voided.held.iter().join(", "));
    format!("epoch {}: replicas {members}; SQLite {}; execution version {execution}{voided}", epoch.0, sqlite.release)
}

/// Fills in `entry` from a command, except for the statements.
fn describe_command(command: &Command, entry: &mut LogEntryInfo) {
    entry.key = command.serial.is_none().then(|| command.keyed.key.as_str().to_owned());
    if let Some(author) = &command.author {
        entry.account = author.identity.name();
        entry.address = author.address.map(|address| address.to_string());
    }
    entry.db = Some(command.keyed.operation.subject().to_string());
    let operation = &command.keyed.operation;
    let (kind, change) = describe_operation(operation);
    entry.kind = kind.to_owned();
    entry.change = change;
}

fn inline_script(operation: &Operation) -> Option<&[u8]> {
    match operation {
        Operation::Database(_, DatabaseOperation::Script(ScriptText::Inline(bytes))) => Some(bytes),
        _ => None,
    }
}

/// The statements of an operation. Those of a script are parsed one at a time.
fn all_statements(operation: &Operation) -> impl Iterator<Item = Cow<'_, Statement>> {
    let parsed = inline_script(operation).into_iter().flat_map(ScriptReader::new);
    let parsed = parsed.map_while(|it| Some(Cow::Owned(Statement::new(it.ok()?.sql))));
    operation.statements().map(Cow::Borrowed).chain(parsed)
}

/// Returns the kind of an operation, and what it does besides running its statements.
fn describe_operation(operation: &Operation) -> (&'static str, Option<String>) {
    match operation {
        Operation::Database(_, operation) => describe_database_operation(operation),
        Operation::Catalogue(operation) => describe_catalogue_operation(operation),
    }
}

fn describe_database_operation(operation: &DatabaseOperation) -> (&'static str, Option<String>) {
    use DatabaseOperation as D;
    match operation {
        D::Sql(batch) => ("sql", batch.media.as_ref().map(describe_media_change)),
        D::Transaction(_) => ("transaction", None),
        D::Script(ScriptText::Inline(_)) => ("script", None),
        D::Script(ScriptText::Blob(blob)) => {
            ("script", Some(format!("run a script of {} bytes with SHA-256 {}", blob.size, blob.digest)))
        }
        D::Large { blob, .. } => {
            ("sql", Some(format!("run {} bytes of statements and arguments with SHA-256 {}", blob.size, blob.digest)))
        }
        D::KeepChanges { keep: true } => ("changes", Some("enable change data capture".to_owned())),
        D::KeepChanges { keep: false } => ("changes", Some("disable change data capture".to_owned())),
        D::ReserveRowids { table, count, .. } => ("rowids", Some(format!("reserve {count} rowids in table {table}"))),
        D::ChangeSettings(d3b::SettingsChange { begin_concurrent, time_zone }) => {
            let mode = begin_concurrent.map(|concurrent| if concurrent { "concurrent" } else { "deferred" });
            let zone = time_zone.as_ref().map(|zone| zone.as_ref().map_or("none", |zone| &zone.name));
            let changes = [("default transaction mode", mode), ("time zone", zone)].into_iter();
            let mut changes = changes.filter_map(|(name, value)| Some(format!("set the {name} to {}", value?)));
            ("settings", Some(changes.join(", and ")))
        }
        D::Compare => ("compare", Some("compare contents across replicas".to_owned())),
    }
}

fn describe_catalogue_operation(operation: &CatalogueOperation) -> (&'static str, Option<String>) {
    use CatalogueOperation as C;
    match operation {
        C::Databases(change) => ("catalogue", Some(describe_catalogue_change(change))),
        C::Restore { manifest } => {
            ("catalogue", Some(format!("restore a backup, manifest sha256 {}", manifest.digest)))
        }
        C::Access(change) => ("access", Some(describe_access_change(change))),
        C::Refusal { rejection, .. } => ("refusal", Some(rejection.code.to_string())),
        C::Sink(change) => ("sink", Some(describe_sink_change(change))),
    }
}

/// Omits the target, because even its URL may be secret.
fn describe_sink_change(change: &SinkChange) -> String {
    match change {
        SinkChange::Add { db, .. } => format!("add a sink to {db}"),
        SinkChange::Remove { id } => format!("remove sink {id}"),
        SinkChange::Pause { id, is_paused } => format!("{} sink {id}", if *is_paused { "pause" } else { "resume" }),
        SinkChange::Report(reports) => match reports.first_key_value() {
            Some((id, progress)) if reports.len() == 1 => format!("sink {id} resumes at slot {}", progress.next),
            _ => format!("record the progress of {} sinks", reports.len()),
        },
    }
}

fn describe_media_change(change: &MediaChange) -> String {
    match change {
        MediaChange::Upload { file_id, blob, .. } => {
            format!("upload media {}, {} bytes, sha256 {}", file_id, blob.size, blob.digest)
        }
        MediaChange::Delete { file_id } => format!("delete media {file_id}"),
    }
}

fn describe_catalogue_change(change: &CatalogueChange) -> String {
    match change {
        CatalogueChange::Upload { blob, mode, .. } => {
            let verb = if *mode == InsertMode::Replace { "create or replace" } else { "create" };
            match blob {
                Some(blob) => format!("{verb} database from a file of {} bytes, sha256 {}", blob.size, blob.digest),
                None => format!("{verb} database, empty"),
            }
        }
        CatalogueChange::Delete { .. } => "drop database".to_owned(),
        CatalogueChange::RawUpload { file_id, blob, .. } => {
            format!("create database from {file_id}, {} bytes, sha256 {}", blob.size, blob.digest)
        }
        CatalogueChange::RestoreDatabase { blob, origin, .. } => match **origin {
            RestoreOrigin::Backup => format!("restore database from a backup of {} bytes", blob.size),
            RestoreOrigin::Branch(_) => format!("create a branch of {} bytes", blob.size),
            RestoreOrigin::Reset(..) => format!("replace database with a branch of {} bytes", blob.size),
            RestoreOrigin::Rollback(_) => format!("roll back database to a copy of {} bytes", blob.size),
        },
        CatalogueChange::Rename { to, replaces: true, .. } => format!("rename database to {to}, replacing it"),
        CatalogueChange::Rename { to, .. } => format!("rename database to {to}"),
        CatalogueChange::RawDelete { file_id, .. } => format!("drop the database of {file_id}"),
    }
}

fn describe_access_change(change: &AccessChange) -> String {
    match change {
        AccessChange::CreateAccount { name, rights, .. } => format!("create account {name}, {rights}"),
        AccessChange::ChangeAccount { name, password, rights, .. } => {
            let password = password.as_ref().map(|_| "new password".to_owned());
            let rights = (!rights.is_empty()).then(|| rights.to_string());
            format!("change account {name}: {}", password.into_iter().chain(rights).join(", "))
        }
        AccessChange::DeleteAccount { name } => format!("delete account {name}"),
        AccessChange::CreateToken(NewToken { id, account, is_session: true, .. }) => {
            format!("log {account} in, session {id}")
        }
        AccessChange::CreateToken(NewToken { id, account, .. }) => format!("create token {id} of {account}"),
        AccessChange::DeleteToken { id } => format!("delete token {id}"),
        AccessChange::RevokeTenantTokens { db } => format!("revoke the tenant tokens of {db}"),
        AccessChange::SetLimits { db, settings } => {
            let subject = db.as_ref().map_or("the default limits".to_owned(), |db| format!("the limits of {db}"));
            let settings: Vec<_> = settings.iter().map(|(kind, it)| format!("{kind} {}", kind.describe(*it))).collect();
            format!("set {subject}: {}", settings.join(", "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excerpt_of_a_long_operation_is_its_start() {
        let on_shop = |operation| Operation::Database("shop".parse().unwrap(), operation);
        let script = on_shop(DatabaseOperation::Script(ScriptText::Inline("aä;".repeat(1_000).into_bytes())));
        assert_eq!(excerpt(&script, 6), "aä;a");
        let batch = d3b::Batch { statements: vec![Statement::new("END"); 1_000], ..d3b::Batch::default() };
        assert_eq!(excerpt(&on_shop(DatabaseOperation::Sql(batch)), 12), "END; END; EN");
        assert_eq!(excerpt(&on_shop(DatabaseOperation::Sql(d3b::Batch::default())), 12), "sql");
    }

    #[test]
    fn long_script_is_counted_and_searched_to_its_end() {
        let text = "SELECT 1;".repeat(SCRIPT_STATEMENTS_MAX) + "DELETE FROM t";
        let script = DatabaseOperation::Script(ScriptText::Inline(text.into_bytes()));
        let described = |form: EntryForm| {
            let mut entry = LogEntryInfo::default();
            form.add_statements(&mut entry, &Operation::Database("shop".parse().unwrap(), script.clone()));
            entry
        };
        let found = described(EntryForm { text: Some("delete".to_owned()), ..EntryForm::default() });
        assert_eq!((found.statements, found.sql), (Some(50_001), vec!["DELETE FROM t".to_owned()]));
        let full = described(EntryForm::FULL);
        assert_eq!((full.sql.len(), full.truncated), (50_000, true));
    }
}
