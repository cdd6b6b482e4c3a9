//! Compares the migrations on disk with a database's history, or with the history that another tool left in it.

use d3b::{Reason, Value};
use itertools::Itertools as _;

use super::directory::Migration;
use crate::error::{Exit, Result};

/// Runs a query on the database.
type Select<'a> = &'a dyn Fn(&str) -> Result<Vec<Vec<Value>>>;

/// What the history says about a file.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum State {
    Pending,
    Present,
    /// Applied under this name.
    Renamed(String),
    /// Applied by the tool that owns this table, and not yet in `d3b_migrations`.
    Foreign(&'static str),
    /// Edited since it was applied. Holds the number of its row.
    Changed(i64),
}

/// The result of the comparison.
pub(super) struct Plan {
    /// One per migration.
    pub states: Vec<State>,
    /// Applied migrations that have no file.
    pub missing: Vec<String>,
    /// The number of the next row in `d3b_migrations`.
    pub next: i64,
}

/// A row of `d3b_migrations`.
struct Record {
    number: i64,
    name: String,
    sha256: String,
}

/// How another tool identifies an applied migration.
#[derive(Clone, Copy)]
enum Key {
    Name,
    Version,
    /// A version that implies all lower ones.
    LastVersion,
    /// The journal's timestamp and the file's SHA-256, separated by a space.
    Drizzle,
}

/// Another tool's history table.
struct ForeignHistory {
    table: &'static str,
    /// The columns that distinguish it from other tables with the same name.
    columns: &'static [&'static str],
    key: Key,
    /// SQL expressions for a row's key, whether it counts, and whether its migration failed halfway.
    identity: &'static str,
    filter: &'static str,
    failed: &'static str,
}

impl ForeignHistory {
    const fn new(table: &'static str, columns: &'static [&'static str], key: Key, identity: &'static str) -> Self {
        ForeignHistory { table, columns, key, identity, filter: "1", failed: "0" }
    }
}

const FOREIGN: &[ForeignHistory] = &[
    ForeignHistory::new("d1_migrations", &["name"], Key::Name, "name"),
    ForeignHistory::new("__diesel_schema_migrations", &["version"], Key::Version, "version"),
    ForeignHistory::new("__drizzle_migrations", &["created_at", "hash"], Key::Drizzle, "created_at || ' ' || hash"),
    ForeignHistory {
        filter: "rolled_back_at IS NULL",
        failed: "finished_at IS NULL",
        ..ForeignHistory::new("_prisma_migrations", &["migration_name"], Key::Name, "migration_name")
    },
    ForeignHistory {
        failed: "NOT success",
        ..ForeignHistory::new("_sqlx_migrations", &["success"], Key::Version, "version")
    },
    // golang-migrate.
    ForeignHistory {
        failed: "dirty",
        ..ForeignHistory::new("schema_migrations", &["dirty", "version"], Key::LastVersion, "version")
    },
    // dbmate. Only the first match for a table is used.
    ForeignHistory::new("schema_migrations", &["version"], Key::Version, "version"),
];

impl Plan {
    /// Reads the history. If it is empty and `adopts` is set, reads the history of other tools instead.
    pub fn read(select: Select<'_>, migrations: &[Migration], adopts: bool) -> Result<Plan> {
        let rows = match select("SELECT number, name, sha256 FROM d3b_migrations ORDER BY number") {
            Err(error) if error.reason() == Some(Reason::NoSuchTable) => Vec::new(),
            rows => rows?,
        };
        let records = rows.into_iter().map(|row| match <[Value; 3]>::try_from(row) {
            Ok([Value::Integer(number @ ..0x7fff_ffff_ffff), Value::Text(name), Value::Text(sha256)]) => {
                Ok(Record { number, name, sha256 })
            }
            _ => Err(Exit::Rejected.with_hint("d3b_migrations has an invalid row", "correct or delete that row")),
        });
        let records: Vec<Record> = records.collect::<Result<_>>()?;
        let is_new = records.is_empty();
        let mut plan = Plan::compare(migrations, records);
        if is_new && adopts {
            for tool in FOREIGN.chunk_by(|a, b| a.table == b.table) {
                plan.adopt(select, migrations, tool)?;
            }
        }
        Ok(plan)
    }

    /// Pairs each record with at most one file, so that files with equal contents each run once.
    fn compare(migrations: &[Migration], mut records: Vec<Record>) -> Plan {
        let next = records.last().map_or(1, |record| record.number + 1);
        let mut states = vec![State::Pending; migrations.len()];
        let mut pair = |rule: fn(&Migration, &Record) -> Option<State>| {
            for (migration, state) in migrations.iter().zip(&mut states).filter(|(_, state)| **state == State::Pending)
            {
                let found = records.iter().enumerate().find_map(|(at, record)| Some((at, rule(migration, record)?)));
                if let Some((at, found)) = found {
                    records.remove(at);
                    *state = found;
                }
            }
        };
        pair(|file, record| (file.name == record.name && file.sha256 == record.sha256).then_some(State::Present));
        pair(|file, record| (file.sha256 == record.sha256).then(|| State::Renamed(record.name.clone())));
        pair(|file, record| (file.name == record.name).then_some(State::Changed(record.number)));
        Plan { states, missing: records.into_iter().map(|record| record.name).collect(), next }
    }

    /// Marks the migrations that another tool has applied. `candidates` share one table name.
    fn adopt(&mut self, select: Select<'_>, migrations: &[Migration], candidates: &[ForeignHistory]) -> Result<()> {
        const HINT: &str = "check the schema, then pass the last applied migration to --baseline";
        let columns = select(&format!("SELECT name FROM temp.pragma_table_info('{}')", candidates[0].table))?;
        let has =
            |column: &&str| columns.iter().flatten().any(|name| matches!(name, Value::Text(name) if name == column));
        let Some(history) = candidates.iter().find(|history| history.columns.iter().all(has)) else { return Ok(()) };
        let ForeignHistory { table, key, identity, filter, failed, .. } = history;
        let query = format!("SELECT coalesce({identity}, '') || '', ({failed}) IS TRUE FROM {table} WHERE {filter}");
        for row in select(&query)? {
            let [Value::Text(identity), Value::Integer(failed)] = &row[..] else { continue };
            if *failed != 0 {
                return Err(Exit::Rejected.with_hint(format!("{table} says that migration {identity} failed"), HINT));
            }
            match key.find(identity, migrations)[..] {
                [] if matches!(key, Key::LastVersion) => {
                    return Err(Exit::Rejected.with_hint(format!("version {identity} in {table} has no file"), HINT));
                }
                [] => self.missing.push(identity.clone()),
                [index] if matches!(key, Key::LastVersion) => self.states[..=index].fill(State::Foreign(table)),
                [index] => self.states[index] = State::Foreign(table),
                _ => {
                    let cause = format!("migration {identity} in {table} matches several files");
                    return Err(Exit::Rejected.with_hint(cause, HINT));
                }
            }
        }
        Ok(())
    }

    /// Returns the indexes of the migrations in certain states.
    pub fn indexes(&self, is_wanted: impl Fn(&State) -> bool) -> Vec<usize> {
        self.states.iter().positions(is_wanted).collect()
    }

    /// Fails if continuing could skip a change or run a migration twice.
    pub fn check(&self, migrations: &[Migration], ignores_missing: bool) -> Result<()> {
        if let Some(index) = self.indexes(|state| matches!(state, State::Changed(_))).first() {
            let name = &migrations[*index].name;
            let hint = format!("put the change in a new migration, or accept it without running it: --baseline {name}");
            return Err(Exit::Rejected.with_hint(format!("{name} has changed since it was applied"), &hint));
        }
        // An older checkout is also missing files, but has nothing to write.
        let writes = self.states.iter().any(|state| matches!(state, State::Pending | State::Foreign(_)));
        if let Some(name) = self.missing.first().filter(|_| writes && !ignores_missing) {
            let hint = "restore it; if no pending file is an edited copy of it, pass --ignore-missing";
            return Err(Exit::Rejected.with_hint(format!("migration {name} was applied, but has no file"), hint));
        }
        Ok(())
    }
}

impl Key {
    /// Returns the indexes of the migrations that an entry could refer to.
    fn find(self, identity: &str, migrations: &[Migration]) -> Vec<usize> {
        let find = |is_match: &dyn Fn(&Migration) -> bool| migrations.iter().positions(is_match).collect_vec();
        match self {
            // D1 includes the file name for a migration in a subdirectory.
            Key::Name => find(&|migration| identity.split('/').next() == Some(&migration.name)),
            Key::Version | Key::LastVersion => {
                find(&|migration| migration.digits().parse::<u128>().is_ok_and(|number| identity.parse() == Ok(number)))
            }
            Key::Drizzle => {
                let (when, sha256) = identity.split_once(' ').unwrap_or_default();
                let found = find(&|migration| migration.when.is_some_and(|own| when.parse() == Ok(own)));
                if found.is_empty() { find(&|migration| migration.sha256 == sha256) } else { found }
            }
        }
    }
}
