//! Random schemas and requests whose outcomes plain SQLite can predict. Keys come from a small range, so that rows collide,
//! refer to each other and become orphans.

use std::collections::BTreeMap;

use d3b_tests::rng::Random;

use crate::script::{LATIN_1, LOCAL_TIME, Mode, Route};

/// The tables with foreign keys and triggers. Each has the columns `id`, `r` and `v`.
pub const TABLES: [&str; 4] = ["a", "b", "c", "d"];

/// Number of empty columns in the `wide` table.
const WIDE_COLUMNS: usize = 300;

const DEFER: &str = "PRAGMA defer_foreign_keys = ON";

/// Whether a table belongs to this workload.
pub fn owns(table: &str) -> bool {
    TABLES.contains(&table) || ["wide", "ballast", "found", "turns"].contains(&table)
}

pub struct Workload {
    random: Random,
    /// The table that each table's foreign key references.
    parents: BTreeMap<&'static str, &'static str>,
}

impl Workload {
    pub fn new(random: Random) -> Workload {
        Workload { random, parents: TABLES.map(|table| (table, table)).into() }
    }

    fn pick(&mut self, choices: &[&'static str]) -> &'static str {
        choices[self.random.below(choices.len() as u64) as usize]
    }

    /// Creates all tables. `ballast` is for filling the disk; `wide` makes the change feed use a lot of memory;
    /// `found` receives the results of hostile queries; `turns` records the order of concurrent writes.
    pub fn schema(&mut self, has_large_tables: bool) -> Vec<String> {
        let mut statements: Vec<String> = TABLES.iter().map(|table| self.create_table(table)).collect();
        if has_large_tables {
            let columns: Vec<String> = (0..WIDE_COLUMNS).map(|at| format!("c{at} DEFAULT ''")).collect();
            statements.push(format!("CREATE TABLE wide(id INTEGER PRIMARY KEY, v DEFAULT 0, {})", columns.join(", ")));
            statements.push("CREATE TABLE ballast(id INTEGER PRIMARY KEY, bytes)".to_owned());
        }
        statements.push("CREATE TABLE found(x)".to_owned());
        statements.push("CREATE TABLE turns AS SELECT '' AS taken".to_owned());
        statements.extend((0..self.random.below(3)).map(|_| self.create_trigger()));
        statements
    }

    fn create_table(&mut self, table: &'static str) -> String {
        let key = self.pick(&["INTEGER", "INTEGER", "INT", "TEXT"]);
        let reference = self.pick(&["INT", "INT", "TEXT", ""]);
        let parent = self.pick(&TABLES);
        self.parents.insert(table, parent);
        let actions = ["NO ACTION", "NO ACTION", "NO ACTION", "CASCADE", "SET NULL", "SET DEFAULT", "RESTRICT"];
        let on_delete = self.pick(&actions);
        let on_update = self.pick(&actions);
        let deferred = if self.random.percent(70) { "DEFERRABLE INITIALLY DEFERRED" } else { "" };
        let constraint = self.pick(&[
            "",
            "",
            "",
            "UNIQUE",
            "UNIQUE ON CONFLICT REPLACE",
            "UNIQUE ON CONFLICT ROLLBACK",
            "CHECK(v <> 3)",
        ]);
        let storage = self.pick(&["", "", "", "WITHOUT ROWID"]);
        format!(
            "CREATE TABLE {table}(id {key} NOT NULL PRIMARY KEY, r {reference} DEFAULT 1 REFERENCES {parent} \
             ON DELETE {on_delete} ON UPDATE {on_update} {deferred}, v INT {constraint}) {storage}"
        )
    }

    fn create_trigger(&mut self) -> String {
        let name = self.random.below(4);
        let table = self.pick(&TABLES);
        let other = self.pick(&TABLES);
        let time = self.pick(&["BEFORE", "AFTER", "AFTER"]);
        let event = self.pick(&["INSERT", "UPDATE", "DELETE"]);
        let row = if event == "DELETE" { "old" } else { "new" };
        let body = match self.random.below(5) {
            0 => format!("INSERT OR IGNORE INTO {other} VALUES(coalesce({row}.r, 1), NULL, NULL)"),
            1 => format!("DELETE FROM {other} WHERE r = {row}.id"),
            2 => format!("UPDATE {other} SET r = {row}.id WHERE id = {}", self.key()),
            _ => {
                let raise = self.pick(&["IGNORE", "ABORT, 'no'", "FAIL, 'no'", "ROLLBACK, 'no'"]);
                format!("SELECT RAISE({raise}) WHERE {row}.id = {}", self.key())
            }
        };
        format!("CREATE TRIGGER IF NOT EXISTS trigger{name} {time} {event} ON {table} BEGIN {body}; END")
    }

    /// Returns a key. Some keys compare equal only under certain column affinities.
    fn key(&mut self) -> String {
        let key = self.random.between(1, 6);
        match self.random.below(12) {
            0 => format!("'{key}'"),
            1 => format!("'0{key}'"),
            _ => key.to_string(),
        }
    }

    fn row(&mut self) -> String {
        let reference = if self.random.percent(30) { "NULL".to_owned() } else { self.key() };
        format!("({}, {reference}, {})", self.key(), self.random.below(20))
    }

    fn statement(&mut self) -> String {
        let table = self.pick(&TABLES);
        let or = self.pick(&["", "", "OR IGNORE", "OR IGNORE", "OR REPLACE", "OR REPLACE", "OR FAIL", "OR ROLLBACK"]);
        let filter = format!("{} {} {}", self.pick(&["id", "id", "r"]), self.pick(&["=", "=", "<", ">"]), self.key());
        let returning = self.pick(&["", "", "", " RETURNING *"]);
        match self.random.below(12) {
            0..=3 => format!("INSERT {or} INTO {table} VALUES {}{returning}", self.row()),
            4 => format!("INSERT {or} INTO {table} VALUES {}, {}{returning}", self.row(), self.row()),
            5 => format!("INSERT INTO {table} VALUES {} ON CONFLICT(id) DO UPDATE SET r = excluded.r", self.row()),
            6 | 7 => {
                let column = self.pick(&["id", "r", "r", "v"]);
                let value = self.key();
                format!("UPDATE {or} {table} SET {column} = {value} WHERE {filter}{returning}")
            }
            8..=10 => format!("DELETE FROM {table} WHERE {filter}{returning}"),
            _ => format!("SELECT * FROM {table} WHERE {filter} ORDER BY id"),
        }
    }

    /// Inserts a child row before its parent, the typical use of deferred foreign keys.
    fn child_then_parent(&mut self) -> [String; 2] {
        let child = self.pick(&TABLES);
        let id = self.key();
        let key = self.key();
        [
            format!("INSERT OR REPLACE INTO {child} VALUES ({id}, {key}, NULL)"),
            format!("INSERT OR IGNORE INTO {} VALUES ({key}, NULL, NULL)", self.parents[child]),
        ]
    }

    /// The statements of one transaction.
    pub fn statements(&mut self, with_savepoints: bool) -> Vec<String> {
        let mut statements = Vec::new();
        let mut depth = 0;
        for _ in 0..self.random.between(1, 5) {
            match self.random.below(24) {
                0..=2 => statements.push(DEFER.to_owned()),
                3 if self.random.percent(30) => statements.push("PRAGMA defer_foreign_keys = OFF".to_owned()),
                4..=6 if with_savepoints => {
                    depth += 1;
                    statements.push("SAVEPOINT s".to_owned());
                }
                7..=12 if depth > 0 => statements.push("ROLLBACK TO s".to_owned()),
                13..=15 if depth > 0 => {
                    depth -= 1;
                    statements.push("RELEASE s".to_owned());
                }
                _ => {}
            }
            if self.random.percent(20) {
                statements.extend(self.child_then_parent());
            } else {
                statements.push(self.statement());
            }
        }
        statements
    }

    fn script(&mut self) -> Vec<String> {
        let mut statements = Vec::new();
        for _ in 0..self.random.between(1, 3) {
            if self.random.percent(40) {
                // Without foreign keys, writes leave orphans.
                statements.push(format!("PRAGMA foreign_keys = {}", self.pick(&["OFF", "OFF", "OFF", "ON"])));
            }
            if self.random.percent(40) {
                statements.push(self.statement());
                continue;
            }
            statements.push("BEGIN".to_owned());
            statements.extend(self.statements(true));
            statements.push(self.pick(&["COMMIT", "COMMIT", "COMMIT", "ROLLBACK"]).to_owned());
        }
        statements
    }

    /// A script for a linked program, with what only that can send: its own time zone, text that is not UTF-8, and inserts that
    /// the library queues.
    pub fn program(&mut self) -> Vec<String> {
        let mut statements = vec![format!("PRAGMA foreign_keys = {}", self.pick(&["ON", "ON", "OFF"]))];
        statements.extend(self.script());
        let raw =
            format!("{LATIN_1}INSERT OR REPLACE INTO {} VALUES({}, NULL, 'caf\u{e9}')", self.pick(&TABLES), self.key());
        let local = format!("INSERT INTO found VALUES({LOCAL_TIME})");
        let mut repeated = vec!["INSERT INTO found VALUES('again')".to_owned(); self.random.between(5, 12) as usize];
        repeated.push("SELECT changes(), count(*) FROM found".to_owned());
        for extra in [vec![raw], vec![local], repeated] {
            let at = self.random.between(1, statements.len() as u64) as usize;
            statements.splice(at..at, extra);
        }
        statements
    }

    fn schema_change(&mut self) -> Vec<String> {
        let table = self.pick(&TABLES);
        match self.random.below(5) {
            0 => vec![format!("DROP TABLE {table}"), self.create_table(table)],
            1 => vec![format!("CREATE INDEX IF NOT EXISTS {table}_r ON {table}(r)")],
            2 => vec![format!("DROP TRIGGER IF EXISTS trigger{}", self.random.below(4))],
            _ => vec![self.create_trigger()],
        }
    }

    /// A statement that consumes or frees a lot of disk space or memory.
    pub fn heavy_statement(&mut self) -> String {
        match self.random.below(8) {
            0..=2 => format!("INSERT INTO ballast(bytes) VALUES(zeroblob({}))", 64_000 << self.random.below(9)),
            3 | 4 => "DELETE FROM ballast".to_owned(),
            5 => format!(
                "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {}) \
                 INSERT OR IGNORE INTO wide(id) SELECT i FROM n",
                10 << self.random.below(11)
            ),
            6 => "UPDATE wide SET v = v + 1".to_owned(),
            _ => "DELETE FROM wide".to_owned(),
        }
    }

    pub fn request(&mut self) -> (Route, Vec<String>) {
        let batch = Route::Batch { deferred_foreign_keys: self.random.percent(25) };
        match self.random.below(100) {
            0..3 => (batch, self.schema_change()),
            3..23 => (Route::Query, vec![self.statement()]),
            23..53 => (batch, self.statements(false)),
            53..70 => (Route::Script, self.script()),
            70..80 => (Route::Stream { functions: Vec::new() }, self.script()),
            _ => (
                Route::Transaction { foreign_keys: self.random.percent(80), mode: Mode::Deferred },
                self.statements(true),
            ),
        }
    }
}
