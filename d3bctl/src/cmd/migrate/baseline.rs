//! Checks the claim of `--baseline`: that a database already has the effects of the migrations up to a given one.
//!
//! Its schema must contain what those migrations create, which they show by running on a scratch database. A migration that
//! only changes rows leaves no trace there, so the databases of a pattern must also agree on the deleted files that they
//! have applied.

use std::collections::{BTreeMap, HashMap};
use std::sync::Mutex;

use d3b::client::Body;
use d3b::sync::lock;
use d3b::{Reason, sql};
use itertools::Itertools as _;

use super::directory::{Migration, version};
use super::history::{FlawKind, Plan, Record, State};
use super::{Job, MigrationRun, affects_all};
use crate::cli::Migrate;
use crate::cmd::database::put_file;
use crate::error::{Exit, Result};
use crate::session::{Session, print_error};
use crate::sql::results::select_strings;

/// Lists the parts of a schema, each with its definition. Tables are described by their parts, because a squashed file
/// words them differently. A part that changes what its table accepts or does also names that table.
const SCHEMA: &str = "\
WITH objects AS (SELECT * FROM sqlite_schema
  WHERE sql NOT NULL AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' AND name <> 'd3b_migrations'),
tables AS MATERIALIZED (SELECT name FROM objects WHERE type = 'table' AND sql NOT LIKE 'CREATE VIRTUAL%')
SELECT type || ' ' || name, sql, iif(type = 'trigger' OR sql LIKE 'CREATE UNIQUE%', tbl_name, '') FROM objects
UNION ALL SELECT format('column %s.%s', t.name, c.name), concat_ws(' ', c.type, iif(c.pk, 'PRIMARY KEY'),
  iif(c.\"notnull\" AND NOT (c.pk AND c.type LIKE 'INTEGER'), 'NOT NULL'), 'DEFAULT ' || c.dflt_value), t.name
  FROM tables t, temp.pragma_table_xinfo(t.name, 'main') c
UNION ALL SELECT format('foreign key from %s.%s to %s.%s', t.name, k.\"from\", k.\"table\",
  coalesce(k.\"to\", (SELECT name FROM temp.pragma_table_info(k.\"table\", 'main') WHERE pk = k.seq + 1))),
  format('ON UPDATE %s ON DELETE %s', k.on_update, k.on_delete), t.name FROM tables t, temp.pragma_foreign_key_list(t.name, 'main') k
UNION ALL SELECT format('unique constraint on %s(%s)', t.name,
  (SELECT group_concat(name, ', ') FROM temp.pragma_index_info(i.name, 'main'))), '', t.name
  FROM tables t, temp.pragma_index_list(t.name, 'main') i WHERE i.origin = 'u'";

const FORCE: &str = "first apply the migrations that are missing, from an older checkout if they were squashed; \
    --force records the baseline without checks";

/// A part of a schema, such as a table or a column.
struct Part {
    /// Such as `column users.name`.
    title: String,
    definition: String,
    /// The key of the table that must not have this part in addition to the expected ones.
    table: String,
}

/// The parts by their lowercase titles.
type Schema = BTreeMap<String, Part>;

/// The reason and the message of an error.
type Failure = (Option<Reason>, String);

/// What the databases of one command are compared with.
#[derive(Default)]
pub(super) struct Reference {
    /// The migrations that some database had applied before the squash, each with the name of one such database.
    squashed: Vec<(Record, String)>,
    /// For the indexes of some migrations, the schema that they create, or why that is unknown.
    schemas: Mutex<HashMap<Vec<usize>, Result<Schema, Failure>>>,
}

impl Reference {
    /// Takes note of a database's history, before any baseline is recorded. `last` is the index of the baseline.
    pub fn add(&mut self, db: &str, plan: &Plan, migrations: &[&Migration], last: usize) {
        // An earlier run may have recorded this baseline already.
        let is_done = plan.missing.is_empty()
            && plan.states[..=last].iter().all(|it| !matches!(it, State::Pending | State::Changed(_)));
        let is_included =
            |it: &&Record| it.replaced_by.is_none() && migrations[..=last].iter().any(|file| file.name == it.name);
        let latest = plan.records.iter().rfind(is_included).map(|record| record.number).filter(|_| is_done);
        let replaced = plan.records.iter().filter(|record| latest.is_some() && record.replaced_by == latest);
        for record in replaced.cloned().chain(replaceable(plan, migrations, last)) {
            if !self.squashed.iter().any(|(known, _)| known.name == record.name) {
                self.squashed.push((record, db.to_owned()));
            }
        }
    }

    /// Returns a migration that the database has not applied, and a database that has.
    fn find_lag(&self, plan: &Plan, migrations: &[&Migration]) -> Option<&(Record, String)> {
        let history = plan.records.iter().chain(&plan.missing).cloned().chain(files(plan, migrations));
        let mut history = history.unique_by(|record| record.name.clone()).collect_vec();
        let is_implied = |name: &str| plan.level.as_ref().is_some_and(|level| version(name) <= version(&level.name));
        let is_version_of =
            |a: &Record, b: &Record| a.version().is_some_and(|it| version(&b.name).first() == Some(&it));
        let has_version = |it: &Record| history.iter().any(|own| is_version_of(own, it) || is_version_of(it, own));
        let mut absent = self.squashed.iter().filter(|(it, _)| !is_implied(&it.name) && !has_version(it)).collect_vec();
        // A record stands for one migration only, because files can be identical.
        let mut pair = |is_same: fn(&Record, &Record) -> bool| {
            absent.retain(|(it, _)| history.extract_if(.., |own| is_same(own, it)).next().is_none());
        };
        pair(|a, b| a.name == b.name);
        pair(|a, b| a.sha256 == b.sha256 && !a.sha256.is_empty());
        absent.first().copied()
    }
}

/// Returns the applied ones among the first migrations. The records have no checksum, so that no file matches them.
fn files(plan: &Plan, migrations: &[&Migration]) -> impl Iterator<Item = Record> {
    let applied = migrations.iter().zip(&plan.states).filter(|(_, state)| state.is_applied());
    applied.map(|(migration, _)| Record { name: migration.name.clone(), ..Record::default() })
}

/// Returns the history that a baseline takes the place of. It includes the files that a squash has left.
pub(super) fn replaceable(plan: &Plan, migrations: &[&Migration], last: usize) -> Vec<Record> {
    let changed = if let State::Changed(record) = &plan.states[last] { Some(record) } else { None };
    // A database that is past the baseline only vouches for the baseline's version.
    let is_past = plan.states[last + 1..].iter().any(State::is_applied);
    let at_baseline = || Some(Record { name: migrations[last].version.first()?.to_string(), ..Record::default() });
    let level = plan.level.clone().and_then(|level| if is_past { at_baseline() } else { Some(level) });
    let remaining = files(plan, &migrations[..=last]).filter(|_| !plan.missing.is_empty());
    plan.missing.iter().chain(changed).cloned().chain(level).chain(remaining).unique_by(|it| it.name.clone()).collect()
}

/// Fails unless the database looks as if it had applied the migrations up to `last`.
pub(super) fn check(job: &Job<'_>, db: &str, plan: &Plan, last: usize) -> Result<()> {
    let name = &job.migrations[last].name;
    let refuse = |cause| Err(Exit::Rejected.with_hint(format!("cannot record {name}: {cause}"), FORCE));
    // Only whoever names one database can say that it has been repaired.
    if let Some(flaw) = plan.flaw.as_ref().filter(|it| it.kind == FlawKind::Failed && db != job.arguments.db) {
        return refuse(flaw.to_string());
    }
    if plan.has_history {
        if let Some((record, other)) = job.reference.find_lag(plan, &job.migrations) {
            return refuse(format!("the database has not applied {}, but {other} has", record.name));
        }
        let is_complete =
            plan.missing.is_empty() && plan.flaw.is_none() && !matches!(plan.states[last], State::Changed(_));
        if let Some(index) = plan.states[..=last].iter().position(|it| *it == State::Pending).filter(|_| is_complete) {
            return refuse(format!("the database's history says that {} is pending", job.migrations[index].name));
        }
    }
    if job.session.settings.flags.dry_run {
        return Ok(());
    }
    let actual = read_schema(job.session, db)?;
    // The database may be ahead of the baseline.
    let applied =
        (0..plan.states.len()).filter(|index| *index <= last || plan.states[*index].is_applied()).collect_vec();
    let mut schemas = lock(&job.reference.schemas);
    if !schemas.contains_key(&applied) {
        let built = match build_schema(job, &applied) {
            Ok(schema) => Ok(schema),
            Err(error) if affects_all(&error) => return Err(error),
            Err(error) => Err((error.reason(), format!("the migrations do not run on a scratch database: {error}"))),
        };
        schemas.insert(applied.clone(), built);
    }
    match &schemas[&applied] {
        Ok(expected) => difference(expected, &actual).map_or(Ok(()), refuse),
        // The migrations start from an existing schema. Whoever names one database can vouch for that.
        Err((Some(Reason::NoSuchTable), cause)) if db == job.arguments.db && !actual.is_empty() => {
            print_error(&format!("warning: the schema was not checked, because {cause}"));
            Ok(())
        }
        Err((_, cause)) => Err(Exit::Rejected.with_hint(
            format!("cannot check the schema, because {cause}"),
            "--force records the baseline without checks",
        )),
    }
}

/// Describes the first part that is missing or different. Additional tables, views and plain indexes are allowed.
fn difference(expected: &Schema, actual: &Schema) -> Option<String> {
    let in_order = expected.iter().sorted_by_key(|(key, _)| !key.starts_with("table"));
    let mut differences = in_order.filter_map(|(key, Part { title, definition, .. })| match actual.get(key) {
        None => Some(format!("the database has no {title}")),
        Some(part) if words(&part.definition) == words(definition) => None,
        Some(part) => Some(format!("{title} is \"{}\" instead of \"{definition}\"", part.definition)),
    });
    differences.next().or_else(|| {
        let (_, part) =
            actual.iter().find(|(key, it)| expected.contains_key(&it.table) && !expected.contains_key(*key))?;
        Some(format!("the migrations create no {}", part.title))
    })
}

/// Returns the tokens of a definition, without the case and quotes of names.
fn words(definition: &str) -> Vec<String> {
    let tokens = sql::significant_tokens(definition).zip(sql::plain_words(definition));
    tokens.map(|(token, plain)| if token.text.starts_with('\'') { token.text.to_owned() } else { plain }).collect()
}

/// Lists what no PRAGMA reports about a table: its checks, generated values, collations and options.
fn clauses(create: &str) -> String {
    let words = words(create);
    let mut clauses = Vec::new();
    for (start, token) in sql::significant_tokens(create).enumerate() {
        let length = if token.is_any(&["CHECK", "AS"]) {
            let depths = words[start + 1..].iter().scan(0, |depth, word| {
                *depth += i32::from(word == "(") - i32::from(word == ")");
                Some(*depth)
            });
            2 + depths.take_while(|depth| *depth > 0).count()
        } else if token.is_any(&["COLLATE", "CONFLICT", "WITHOUT"]) {
            2
        } else {
            usize::from(token.is_any(&["AUTOINCREMENT", "STRICT"]))
        };
        clauses.extend((length > 0).then(|| words[start..].iter().take(length).join(" ")));
    }
    clauses.into_iter().sorted().join(", ")
}

fn read_schema(session: &Session, db: &str) -> Result<Schema> {
    let parts = select_strings(session, db, SCHEMA)?.into_iter().map(|[title, definition, table]| {
        let is_table = sql::significant_tokens(&definition).nth(1).is_some_and(|word| word.is("TABLE"));
        let definition = if is_table { clauses(&definition) } else { definition };
        (title.to_ascii_lowercase(), Part { title, definition, table: format!("table {}", table.to_ascii_lowercase()) })
    });
    Ok(parts.collect())
}

/// Applies migrations to a scratch database, and returns its schema.
fn build_schema(job: &Job<'_>, indexes: &[usize]) -> Result<Schema> {
    let db = &format!("baseline-{}", uuid::Uuid::now_v7());
    let session = job.session;
    let arguments = &Migrate { baseline: None, status: false, foreign_keys: Some(false), ..job.arguments.clone() };
    let migrations = indexes.iter().map(|index| job.migrations[*index]).collect();
    let job = Job { arguments, session, migrations, baseline: None, reference: Reference::default() };
    session.write(&session.change(put_file(db, Body::default(), false), db))?;
    let schema = MigrationRun::new(&job, db).finish().and_then(|()| read_schema(session, db));
    if let Err(error) = session.delete(&["v1", "db", db], db) {
        print_error(&format!("warning: cannot delete the scratch database {db}: {error}"));
    }
    schema
}
