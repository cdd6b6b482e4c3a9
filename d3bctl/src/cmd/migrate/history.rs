//! Compares the migrations on disk with a database's history, or with the history that another tool left in it.

use d3b::{Reason, Value};
use itertools::Itertools as _;

use super::directory::{Layout, Migration, version};
use crate::error::{Exit, Result};
use crate::session::Session;
use crate::sql::results::select;

/// What the history says about a file.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum State {
    Pending,
    Present,
    /// Applied under this name.
    Renamed(String),
    /// Applied by the tool that owns this table, and not yet in `d3b_migrations`.
    Foreign(&'static str),
    /// Edited since it was applied.
    Changed(Record),
    /// Not needed, because of Flyway's baseline migrations.
    Superseded,
}

impl State {
    pub fn is_applied(&self) -> bool {
        !matches!(self, State::Pending | State::Superseded)
    }
}

/// The result of the comparison.
#[derive(Default)]
pub(super) struct Plan {
    /// One per migration.
    pub states: Vec<State>,
    /// Applied migrations that have no file. Those of other tools have only a name.
    pub missing: Vec<Record>,
    /// All rows of `d3b_migrations`.
    pub records: Vec<Record>,
    /// The number of the next row in `d3b_migrations`.
    pub next: i64,
    /// The version that golang-migrate has recorded, as a record with that name. It implies all lower ones.
    pub level: Option<Record>,
    /// The most serious one, if there are several.
    pub flaw: Option<Flaw>,
    /// Whether any tool has recorded a migration or a baseline.
    pub has_history: bool,
    /// The other tools whose history tables the database has.
    tools: Vec<&'static Tool>,
}

/// A row that makes the history of another tool unreliable. The more serious kind sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{table} says that migration {identity} {kind}")]
pub(super) struct Flaw {
    pub kind: FlawKind,
    table: &'static str,
    identity: String,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub(super) enum FlawKind {
    #[display("failed")]
    Failed,
    #[display("was applied, but it has no file")]
    NoFile,
    #[display("was applied, but it matches several files")]
    Ambiguous,
}

/// A row of `d3b_migrations`.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Record {
    pub number: i64,
    pub name: String,
    pub sha256: String,
    /// The number of the baseline that has taken this migration's place.
    pub replaced_by: Option<i64>,
}

impl Record {
    /// Returns the version, if another tool has recorded nothing else.
    pub fn version(&self) -> Option<u128> {
        self.name.parse().ok()
    }
}

/// How another tool identifies an applied migration.
#[derive(Clone, Copy, PartialEq)]
enum Key {
    /// A path, of which one part is the name.
    Name,
    Version,
    /// The version of a file, which implies all earlier files.
    LastVersion,
    /// A version that implies all lower ones, and needs no file.
    Baseline,
    /// The journal's timestamp and the file's SHA-256, separated by a space.
    Drizzle,
    /// Flyway's checksum and a path, separated by a space. A file with another checksum is pending.
    Repeatable,
}

/// Another tool's history table.
#[derive(PartialEq)]
struct Tool {
    table: &'static str,
    /// The columns that distinguish it from other tables with the same name.
    columns: &'static [&'static str],
    /// Each query is `SELECT key, has_failed`, followed by the table, and then by the filter.
    queries: &'static [(Key, &'static str, &'static str)],
    /// Whether the tool turns foreign keys on. See [`Migration::foreign_keys`].
    foreign_keys: Option<bool>,
}

const WRANGLER: Tool = Tool {
    table: "d1_migrations",
    columns: &["name"],
    queries: &[(Key::Name, "name, 0", "")],
    foreign_keys: Some(true),
};

const GOLANG_MIGRATE: Tool = Tool {
    table: "schema_migrations",
    columns: &["dirty", "version"],
    queries: &[(Key::LastVersion, "version, dirty", "")],
    foreign_keys: Some(false),
};

const TOOLS: &[Tool] = &[
    WRANGLER,
    Tool {
        table: "__diesel_schema_migrations",
        columns: &["version"],
        queries: &[(Key::Version, "version, 0", "")],
        foreign_keys: None,
    },
    Tool {
        table: "__drizzle_migrations",
        columns: &["created_at", "hash"],
        queries: &[(Key::Drizzle, "created_at || ' ' || hash, 0", "")],
        foreign_keys: None,
    },
    Tool {
        table: "_prisma_migrations",
        columns: &["migration_name"],
        queries: &[(Key::Name, "migration_name, finished_at IS NULL", "WHERE rolled_back_at IS NULL")],
        foreign_keys: Some(true),
    },
    Tool {
        table: "_sqlx_migrations",
        columns: &["success"],
        queries: &[(Key::Version, "version, NOT success", "")],
        foreign_keys: Some(true),
    },
    // In these two tables, the last row about a migration counts. SQLite takes the other columns from the row of `max`.
    Tool {
        table: "goose_db_version",
        columns: &["version_id", "is_applied"],
        queries: &[(Key::Version, "version_id, 0", "GROUP BY 1 HAVING max(id) AND is_applied AND version_id > 0")],
        foreign_keys: Some(false),
    },
    Tool {
        table: "flyway_schema_history",
        columns: &["installed_rank", "script"],
        queries: &[
            (Key::Baseline, "version, NOT success", "WHERE type LIKE '%BASELINE'"),
            (
                Key::Name,
                "script, NOT success",
                "WHERE version NOT NULL GROUP BY version \
                 HAVING max(installed_rank) AND type NOT IN ('BASELINE', 'DELETE', 'SCHEMA') AND type NOT LIKE 'UNDO%'",
            ),
            (
                Key::Repeatable,
                "checksum || ' ' || script, NOT success",
                "WHERE version ISNULL GROUP BY description HAVING max(installed_rank) AND type = 'SQL'",
            ),
        ],
        foreign_keys: Some(false),
    },
    GOLANG_MIGRATE,
    // dbmate. Only the first match for a table is used.
    Tool {
        table: "schema_migrations",
        columns: &["version"],
        queries: &[(Key::Version, "version, 0", "")],
        foreign_keys: Some(false),
    },
];

impl Plan {
    /// Reads the history. If it is empty, reads the history of other tools instead.
    pub fn read(session: &Session, db: &str, migrations: &[&Migration]) -> Result<Plan> {
        let mut plan = Plan::compare(migrations, read_records(session, db)?, read_tools(session, db)?);
        if plan.records.is_empty() {
            for Tool { table, queries, .. } in plan.tools.clone() {
                for (key, columns, filter) in *queries {
                    let query = format!(
                        "WITH history(key, has_failed) AS (SELECT {columns} FROM {table} {filter}) \
                         SELECT coalesce(key, '') || '', has_failed IS TRUE FROM history"
                    );
                    for row in select(session, db, &query)? {
                        plan.has_history = true;
                        let flaw = plan.adopt(migrations, table, *key, &row).err();
                        plan.flaw = plan.flaw.into_iter().chain(flaw).min();
                    }
                }
            }
        }
        plan.supersede(migrations);
        Ok(plan)
    }

    /// Pairs each record with at most one file, so that files with equal contents each run once.
    fn compare(migrations: &[&Migration], records: Vec<Record>, tools: Vec<&'static Tool>) -> Plan {
        let next = records.last().map_or(1, |record| record.number + 1);
        let mut states = vec![State::Pending; migrations.len()];
        let mut unpaired = records.clone();
        let is_repeatable = |migration: &Migration| migration.layout == Layout::FlywayRepeatable;
        for (file, state) in migrations.iter().zip(&mut states).filter(|(file, _)| is_repeatable(file)) {
            let last = unpaired.extract_if(.., |record| record.name == file.name).last();
            if last.is_some_and(|record| record.sha256 == file.checksums.sha256) {
                *state = State::Present;
            }
        }
        let mut pair = |unpaired: &mut Vec<Record>, rule: fn(&Record, bool, bool) -> Option<State>| {
            let pending = |(file, state): &(&&Migration, &mut State)| **state == State::Pending && !is_repeatable(file);
            for (file, state) in migrations.iter().zip(&mut states).filter(pending) {
                let apply = |it: &Record| rule(it, it.name == file.name, it.sha256 == file.checksums.sha256);
                if let Some((at, found)) = unpaired.iter().enumerate().find_map(|(at, it)| Some((at, apply(it)?))) {
                    unpaired.remove(at);
                    *state = found;
                }
            }
        };
        pair(&mut unpaired, |_, same_name, same_text| (same_name && same_text).then_some(State::Present));
        // A new file may resemble one that a baseline has replaced.
        unpaired.retain(|record| record.replaced_by.is_none());
        pair(&mut unpaired, |record, _, same_text| same_text.then(|| State::Renamed(record.name.clone())));
        pair(&mut unpaired, |record, same_name, _| same_name.then(|| State::Changed(record.clone())));
        Plan { states, missing: unpaired, has_history: !records.is_empty(), records, next, tools, ..Plan::default() }
    }

    /// Marks the migrations that one row of another tool's history stands for.
    fn adopt(&mut self, migrations: &[&Migration], table: &'static str, key: Key, row: &[Value]) -> Result<(), Flaw> {
        let [Value::Text(identity), Value::Integer(has_failed)] = row else { return Ok(()) };
        let flaw = |kind| Err(Flaw { kind, table, identity: identity.clone() });
        if *has_failed != 0 {
            return flaw(FlawKind::Failed);
        }
        let record = Record { name: identity.clone(), ..Record::default() };
        let mut found = key.find(identity, migrations);
        match (key, &found[..]) {
            (Key::Baseline | Key::Repeatable, _) => {}
            (Key::LastVersion, _) => {
                self.level = Some(record);
                if Key::Version.find(identity, migrations).is_empty() {
                    return flaw(FlawKind::NoFile);
                }
            }
            (_, []) => self.missing.push(record),
            (_, [_]) => {}
            // Identical files have one row each.
            (Key::Drizzle, _) => {
                found = Vec::from_iter(found.into_iter().find(|at| self.states[*at] == State::Pending));
            }
            _ => return flaw(FlawKind::Ambiguous),
        }
        found.into_iter().for_each(|index| self.states[index] = State::Foreign(table));
        Ok(())
    }

    /// A new database starts with Flyway's latest baseline migration, and never runs the files that it replaces.
    fn supersede(&mut self, migrations: &[&Migration]) {
        let is_new = !self.has_history;
        let start = (migrations.iter().zip(&self.states))
            .rposition(|(file, state)| file.layout == Layout::FlywayBaseline && (is_new || *state != State::Pending));
        for index in self.indexes(|state| *state == State::Pending) {
            let Migration { layout, version, .. } = migrations[index];
            let is_replaced = start.is_some_and(|start| !version.is_empty() && *version <= migrations[start].version);
            if Some(index) != start && (*layout == Layout::FlywayBaseline || is_replaced) {
                self.states[index] = State::Superseded;
            }
        }
    }

    /// Whether another tool has applied a version that has no file, and is at least that of a migration.
    pub fn lacks_version_from(&self, migration: &Migration) -> bool {
        let mut versions = self.missing.iter().filter_map(Record::version);
        migration.version.first().is_some_and(|own| versions.any(|it| it >= *own))
    }

    /// Returns the indexes of the migrations in certain states.
    pub fn indexes(&self, is_wanted: impl Fn(&State) -> bool) -> Vec<usize> {
        self.states.iter().positions(is_wanted).collect()
    }

    /// Returns whether the tool that used to migrate this database turns foreign keys on, if that is known.
    pub fn foreign_keys(&self) -> Option<bool> {
        self.tools.iter().filter_map(|tool| tool.foreign_keys).all_equal_value().ok()
    }

    /// Fails if continuing could skip a change or run a migration twice.
    pub fn check(&self, migrations: &[&Migration], ignores_missing: bool) -> Result<()> {
        if let Some(flaw) = &self.flaw {
            let hint = "check the schema, then pass the last applied migration to --baseline";
            return Err(Exit::Rejected.with_hint(flaw, hint));
        }
        if let Some(index) = self.indexes(|state| matches!(state, State::Changed(_))).first() {
            let name = &migrations[*index].name;
            let hint = format!("put the change in a new migration, or accept it without running it: --baseline {name}");
            return Err(Exit::Rejected.with_hint(format!("{name} has changed since it was applied"), &hint));
        }
        // An older checkout is also missing files, but has nothing to write.
        let writes = self.states.iter().any(|state| matches!(state, State::Pending | State::Foreign(_)));
        if let Some(Record { name, .. }) = self.missing.first().filter(|_| writes && !ignores_missing) {
            let hint = "restore it; if it was squashed, pass the new file to --baseline; if no pending file repeats it, \
                pass --ignore-missing";
            return Err(Exit::Rejected.with_hint(format!("migration {name} was applied, but has no file"), hint));
        }
        let is_d1 = self.tools.contains(&&WRANGLER);
        let has_pairs = migrations.iter().any(|migration| migration.layout == Layout::Paired);
        for index in self.indexes(|state| *state == State::Pending) {
            let Migration { name, layout, obstacle, doubt, .. } = migrations[index];
            // sqlx has the same layout, and does run such a file.
            if *layout == Layout::Plain && obstacle.is_none() && has_pairs && self.tools.contains(&&GOLANG_MIGRATE) {
                let hint = "end its name with .up.sql, or move it out of the directory";
                return Err(Exit::Rejected.with_hint(format!("golang-migrate would not run {name}"), hint));
            }
            if let Some(obstacle) = obstacle.as_ref().or(doubt.as_ref().filter(|_| !is_d1)) {
                return Err(Exit::Rejected.with_hint(&obstacle.cause, obstacle.hint));
            }
        }
        Ok(())
    }
}

fn read_records(session: &Session, db: &str) -> Result<Vec<Record>> {
    let rows = match select(session, db, "SELECT number, name, sha256, replaced_by FROM d3b_migrations ORDER BY 1") {
        Err(error) if error.reason() == Some(Reason::NoSuchTable) => Vec::new(),
        rows => rows?,
    };
    let records = rows.into_iter().map(|row| match <[Value; 4]>::try_from(row) {
        Ok([Value::Integer(number @ 1..0x7fff_ffff_ffff), Value::Text(name), Value::Text(sha256), replaced_by]) => {
            let replaced_by = if let Value::Integer(number) = replaced_by { Some(number) } else { None };
            Ok(Record { number, name, sha256, replaced_by })
        }
        _ => Err(Exit::Rejected.with_hint("d3b_migrations has an invalid row", "correct or delete that row")),
    });
    records.collect()
}

fn read_tools(session: &Session, db: &str) -> Result<Vec<&'static Tool>> {
    let query = format!(
        "SELECT s.name || '.' || c.name FROM sqlite_schema s, temp.pragma_table_info(s.name, 'main') c WHERE s.name IN ({})",
        TOOLS.iter().map(|tool| format!("'{}'", tool.table)).join(", ")
    );
    let found = select(session, db, &query)?.concat();
    let exists =
        |tool: &&Tool| tool.columns.iter().all(|it| found.contains(&Value::Text(format!("{}.{it}", tool.table))));
    Ok(TOOLS.iter().filter(exists).dedup_by(|a, b| a.table == b.table).collect())
}

impl Key {
    /// Returns the indexes of the migrations that an entry could refer to.
    fn find(self, identity: &str, migrations: &[&Migration]) -> Vec<usize> {
        let find = |is_match: &dyn Fn(&Migration) -> bool| migrations.iter().positions(|it| is_match(it)).collect_vec();
        let is_named = |path: &str, migration: &Migration| path.split(['/', '\\']).any(|part| part == migration.name);
        let (number, rest) = identity.split_once(' ').unwrap_or_default();
        let wanted = version(identity);
        match self {
            Key::Name => find(&|migration| is_named(identity, migration)),
            Key::Version => find(&|migration| !wanted.is_empty() && migration.version.first() == wanted.first()),
            Key::LastVersion => find(&|it| !it.version.is_empty() && it.version.first() <= wanted.first()),
            Key::Baseline => find(&|it| it.layout == Layout::Flyway && it.version <= wanted),
            Key::Repeatable => find(&|it| is_named(rest, it) && number.parse() == Ok(it.checksums.crc32)),
            Key::Drizzle => {
                let found = find(&|migration| migration.when.is_some_and(|own| number.parse() == Ok(own)));
                if found.is_empty() { find(&|migration| migration.checksums.sha256 == rest) } else { found }
            }
        }
    }
}
