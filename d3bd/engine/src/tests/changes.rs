//! Tests of the change feed.

use std::collections::HashMap;

use d3b::sql::quoted_name;
use rusqlite::{Connection, OpenFlags};

use super::generated::{Generator, LogBuilder};
use super::*;
use crate::overlay::StepStamp;
use crate::{ChangedRow, Changes};

fn keep(lab: &mut Lab, keep: bool) -> Applied {
    lab.one(DatabaseOperation::KeepChanges { keep }.on(name("shop")))
}

fn page(lab: &mut Lab, from: Slot) -> Result<crate::reader::ChangesPage, Rejection> {
    lab.engine().readers().feeds.page(&name("shop"), from, usize::MAX, &soon())
}

/// The last entry's changes, formatted like `t: - [1] + [2]`.
fn last_changes(lab: &mut Lab) -> Vec<String> {
    let last = lab.engine().queued();
    let page = page(lab, last).unwrap();
    assert_eq!(page.next, last.next());
    page.entries.iter().flat_map(|entry| describe(&entry.changes)).collect()
}

fn describe(changes: &Changes) -> Vec<String> {
    let values = |row: &Option<Vec<Value>>| {
        row.iter().flatten().map(|value| format!("{value:?}")).collect::<Vec<_>>().join(", ")
    };
    let mut lines: Vec<String> = changes
        .rows
        .iter()
        .map(|row| format!("{}: - [{}] + [{}]", changes.tables[row.table].name, values(&row.old), values(&row.new)))
        .collect();
    lines.extend(changes.schema.then(|| "schema".to_owned()));
    lines.extend(changes.left_out.then(|| "left out".to_owned()));
    lines
}

#[test]
fn captures_changes_when_enabled() {
    let mut lab = shop();
    let error = page(&mut lab, Slot(1)).unwrap_err();
    assert_eq!(error.code, Code::Precondition);
    let began = keep(&mut lab, true).slot;
    assert!(matches!(keep(&mut lab, true).outcome, Some(Ok(_))), "enabling is idempotent");
    lab.one(sql("shop", &["INSERT INTO t VALUES(1, 'a'), (2, NULL)"]));
    assert_eq!(last_changes(&mut lab), [r#"t: - [] + [Integer(1), Text("a")]"#, "t: - [] + [Integer(2), Null]"]);
    lab.one(sql("shop", &["UPDATE t SET x = 2.5 WHERE id = 1", "DELETE FROM t WHERE id = 2"]));
    assert_eq!(
        last_changes(&mut lab),
        [r#"t: - [Integer(1), Text("a")] + [Integer(1), Real(2.5)]"#, "t: - [Integer(2), Null] + []"]
    );
    lab.one(sql("shop", &["SELECT 1"]));
    assert_eq!(last_changes(&mut lab), [""; 0]);
    lab.one(sql("shop", &["INSERT INTO t VALUES(3, 1)", "INSERT INTO t VALUES(1, 1)"]));
    assert_eq!(last_changes(&mut lab), [""; 0], "the batch was rejected");
    lab.restart();
    lab.catch_up(8);
    assert_eq!(page(&mut lab, began.next()).unwrap().entries.len(), 2);
    assert_eq!(page(&mut lab, began).unwrap_err().code, Code::SlotCompacted);
    keep(&mut lab, false);
    assert_eq!(page(&mut lab, began.next()).unwrap_err().code, Code::Precondition);
}

/// SQLite rolls back a failed statement's changes, except with FAIL.
#[test]
fn omits_rolled_back_changes() {
    let mut lab = shop();
    let setup = [
        "CREATE TABLE p(id INTEGER PRIMARY KEY, s UNIQUE)",
        "CREATE TABLE c(p REFERENCES p(id) ON UPDATE CASCADE)",
        "CREATE TABLE log(x CHECK(x <> 'bad'))",
        "CREATE TRIGGER before BEFORE INSERT ON p BEGIN INSERT INTO log VALUES(new.s);
         SELECT CASE new.id WHEN 97 THEN RAISE(IGNORE) WHEN 98 THEN RAISE(ABORT, 'no') WHEN 99 THEN RAISE(FAIL, 'no') END; END",
        "CREATE TRIGGER after AFTER UPDATE ON p BEGIN INSERT INTO log VALUES(new.s); END",
        "INSERT INTO p VALUES(1, 'a'), (2, 'b')",
        "INSERT INTO c VALUES(1)",
        "CREATE TABLE code(id TEXT PRIMARY KEY)",
        "CREATE TABLE coded(code INT REFERENCES code ON DELETE SET NULL)",
        "INSERT INTO code VALUES('03'), ('3')",
        "INSERT INTO coded VALUES(3)",
    ];
    results(&lab.one(sql("shop", &setup)));
    let began = keep(&mut lab, true).slot;
    let mut mirror = Mirror { next: began.next(), tables: read(&mut lab, "shop") };
    let inserted = |table: &str, values: &str| format!("{table}: - [] + [{values}]");
    let log = |text: &str| inserted("log", &format!("Text({text:?})"));
    for (text, expected) in [
        ("UPDATE p SET s = 'same'", vec![]),
        ("INSERT INTO p VALUES(3, 'c'), (1, 'd')", vec![]),
        (
            "INSERT OR FAIL INTO p VALUES(4, 'e'), (1, 'f')",
            vec![log("e"), inserted("p", r#"Integer(4), Text("e")"#), log("f")],
        ),
        ("INSERT OR FAIL INTO p VALUES(1, 'g')", vec![log("g")]),
        ("INSERT INTO p VALUES(97, 'h')", vec![log("h")]),
        ("INSERT INTO p VALUES(98, 'i')", vec![]),
        ("INSERT INTO p VALUES(99, 'j')", vec![log("j")]),
        ("UPDATE p SET id = id + 5, s = iif(id = 2, 'bad', s)", vec![]),
        ("INSERT INTO p VALUES(5, 'a') ON CONFLICT(s) DO UPDATE SET id = 2", vec![]),
        ("REPLACE INTO p VALUES(1, 'bad')", vec![]),
        ("DELETE FROM p", vec![]),
        // SQLite 3.54.1 failed this statement without rolling it back.
        ("DELETE FROM code WHERE id = '03'", vec![r#"code: - [Text("03")] + []"#.to_owned()]),
    ] {
        let mut overlay = lab.begin("shop", true);
        for text in [text, "INSERT INTO t(x) VALUES(NULL)"] {
            let step = overlay.run(
                statement(text, vec![]),
                d3b::ResultParts::ALL,
                StepStamp { time_ms: 1, seed: 2 },
                std::time::Duration::from_secs(60),
            );
            assert!(step.open, "{text}: {step:?}");
        }
        results(&lab.one(commit_of(overlay)));
        let mut changes = last_changes(&mut lab);
        assert!(changes.pop().unwrap().starts_with("t: "), "{text}");
        assert_eq!(changes, expected, "{text}");
        assert!(mirror.follow(&mut lab, "shop").is_some(), "{text}");
    }
}

#[test]
fn records_column_names_at_time_of_change() {
    let mut lab = Lab::with_database("shop");
    lab.one(sql("shop", &["CREATE TABLE t(a INTEGER PRIMARY KEY, double AS (a * 2), s AS (a + 1) STORED)"]));
    keep(&mut lab, true);
    let alter = "ALTER TABLE t RENAME COLUMN a TO b";
    lab.one(sql(
        "shop",
        &["INSERT INTO t VALUES(1)", alter, "ALTER TABLE t ADD COLUMN c", "INSERT INTO t VALUES(2, 3)"],
    ));
    let last = lab.engine().queued();
    let changes = page(&mut lab, last).unwrap().entries.remove(0).changes;
    let columns_of = |changes: &Changes, row: usize| {
        let row = &changes.rows[row];
        let columns = &changes.tables[row.table].columns;
        let values = row.new.as_ref().unwrap().iter().map(|value| format!("{value:?}"));
        let pairs = columns.iter().zip(values).filter_map(|(name, value)| Some(format!("{}={value}", name.as_ref()?)));
        pairs.collect::<Vec<_>>().join(" ")
    };
    assert!(changes.schema);
    assert_eq!(columns_of(&changes, 0), "a=Integer(1) s=Integer(2)");
    assert_eq!(columns_of(&changes, 1), "b=Integer(2) s=Integer(3) c=Integer(3)");
    let mut overlay = lab.begin("shop", true);
    for text in [
        "SAVEPOINT s",
        "ALTER TABLE t RENAME COLUMN b TO gone",
        "INSERT INTO t VALUES(3, 4)",
        "ROLLBACK TO s",
        "INSERT INTO t VALUES(5, 6)",
    ] {
        let step = overlay.run(
            statement(text, vec![]),
            d3b::ResultParts::ALL,
            StepStamp { time_ms: 1, seed: 2 },
            std::time::Duration::from_secs(60),
        );
        step.result.unwrap();
    }
    results(&lab.one(commit_of(overlay)));
    let last = lab.engine().queued();
    let changes = page(&mut lab, last).unwrap().entries.remove(0).changes;
    assert_eq!((changes.rows.len(), &*columns_of(&changes, 0)), (1, "b=Integer(5) s=Integer(6) c=Integer(6)"));
}

#[test]
fn old_changes_are_removed() {
    let mut lab = shop();
    let began = keep(&mut lab, true).slot;
    for _ in 0..20 {
        lab.one(sql("shop", &["INSERT INTO t(x) VALUES(randomblob(30000))"]));
    }
    let error = page(&mut lab, began.next()).unwrap_err();
    assert_eq!(error.code, Code::SlotCompacted);
    let last = lab.engine().queued();
    assert_eq!(page(&mut lab, Slot(last.0 - 1)).unwrap().entries.len(), 2);
    lab.one(sql("shop", &["UPDATE t SET x = x || 'a'"]));
    assert_eq!(last_changes(&mut lab), ["left out"], "oversized changes are omitted entirely");
    lab.one(sql("shop", &["DELETE FROM t WHERE id > 1"]));
    assert_eq!(last_changes(&mut lab), ["left out"]);
}

#[test]
fn replacement_inherits_change_feed_setting() {
    let mut lab = shop();
    keep(&mut lab, true);
    let replaced = lab.one(upload("shop", None, InsertMode::Replace)).slot;
    assert_eq!(page(&mut lab, replaced).unwrap_err().code, Code::SlotCompacted);
    lab.one(sql("shop", &["CREATE TABLE u(x)"]));
    assert_eq!(last_changes(&mut lab), ["schema"]);
}

/// A copy of a database that is kept in sync through its change feed.
#[derive(Default)]
struct Mirror {
    next: Slot,
    /// The rows of each table, sorted.
    tables: HashMap<String, Vec<String>>,
}

impl Mirror {
    /// Applies the changes since the last call. Returns their count, or `None` if the tables had to be reread.
    fn follow(&mut self, lab: &mut Lab, db: &str) -> Option<usize> {
        let page = lab.engine().readers().feeds.page(&name(db), self.next, usize::MAX, &soon());
        let rows = |entry: &crate::reader::ChangedEntry| entry.changes.rows.clone();
        let mut followed = None;
        if let Ok(page) = &page
            && !page.entries.iter().any(|entry| entry.changes.left_out || !entry.changes.incomplete.is_empty())
        {
            for entry in &page.entries {
                for row in rows(entry) {
                    self.change(&entry.changes, &row);
                }
            }
            followed = Some(page.entries.iter().map(|entry| entry.changes.rows.len()).sum());
        }
        match page {
            Ok(page) => self.next = page.next,
            Err(rejection) if rejection.code == Code::DatabaseNotFound => return None,
            Err(rejection) => {
                if rejection.code == Code::Precondition {
                    lab.one(DatabaseOperation::KeepChanges { keep: true }.on(name(db)));
                }
                self.next = lab.engine().queued().next();
            }
        }
        let tables = read(lab, db);
        if followed.is_some() {
            for rows in self.tables.values_mut() {
                rows.sort();
            }
            self.tables.retain(|_, rows| !rows.is_empty());
            assert_eq!(self.tables, tables, "{db}, before slot {}", self.next);
        }
        self.tables = tables;
        followed
    }

    fn change(&mut self, changes: &Changes, row: &ChangedRow) {
        let table = &changes.tables[row.table];
        let stored = |values: &Vec<Value>| {
            let values = values.iter().zip(&table.columns).filter(|(_, column)| column.is_some());
            format!("{:?}", values.map(|(value, _)| value).collect::<Vec<_>>())
        };
        let rows = self.tables.entry(table.name.clone()).or_default();
        if let Some(old) = &row.old {
            let old = stored(old);
            let at = rows.iter().position(|known| *known == old);
            rows.swap_remove(at.unwrap_or_else(|| panic!("{} has no row {old}: {rows:?}", table.name)));
        }
        rows.extend(row.new.as_ref().map(stored));
    }
}

/// Reads all non-empty ordinary tables.
fn read(lab: &mut Lab, db: &str) -> HashMap<String, Vec<String>> {
    let id = lab.engine().readers().catalogue.existing(&name(db)).unwrap();
    let path = lab.databases().join(format!("{id}.sqlite3"));
    let connection = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY).unwrap();
    let sql = "SELECT l.name, group_concat('\"' || replace(x.name, '\"', '\"\"') || '\"') FROM pragma_table_list AS l, \
               pragma_table_xinfo(l.name) AS x WHERE l.schema = 'main' AND l.type = 'table' AND x.hidden <> 2 \
               AND l.name NOT LIKE 'sqlite_%' GROUP BY l.name";
    let mut tables = connection.prepare(sql).unwrap();
    let tables = tables.query_map([], |row| Ok((row.get(0)?, row.get(1)?))).unwrap();
    let tables: Vec<(String, String)> = tables.map(Result::unwrap).collect();
    let value = |row: &rusqlite::Row<'_>, column| match row.get_ref(column).unwrap() {
        rusqlite::types::ValueRef::Null => Value::Null,
        rusqlite::types::ValueRef::Integer(integer) => Value::Integer(integer),
        rusqlite::types::ValueRef::Real(real) => Value::Real(real),
        rusqlite::types::ValueRef::Text(text) => Value::Text(String::from_utf8_lossy(text).into_owned()),
        rusqlite::types::ValueRef::Blob(blob) => Value::Blob(blob.to_vec()),
    };
    let rows = |(table, columns): (String, String)| {
        let mut statement = connection.prepare(&format!("SELECT {columns} FROM {}", quoted_name(&table))).unwrap();
        let width = statement.column_count();
        let row =
            |row: &rusqlite::Row<'_>| Ok(format!("{:?}", (0..width).map(|at| value(row, at)).collect::<Vec<_>>()));
        let mut rows: Vec<String> = statement.query_map([], row).unwrap().map(Result::unwrap).collect();
        rows.sort();
        (table, rows)
    };
    tables.into_iter().map(rows).filter(|(_, rows)| !rows.is_empty()).collect()
}

/// Random SQL with triggers, foreign keys, conflicts, savepoints and transactions.
#[test]
fn mirror_built_from_changes_matches_database() {
    let mut followed = 0;
    for seed in 0..8 {
        let mut lab = Lab::in_memory(Options::default());
        let mut builder = LogBuilder::new(&mut lab, seed);
        let mut generator = Generator::new(seed);
        generator.begin(&mut builder);
        let mut mirrors: HashMap<&str, Mirror> = HashMap::new();
        for _ in 0..200 {
            generator.step(&mut builder);
            for db in ["a", "b", "app"] {
                followed += mirrors.entry(db).or_default().follow(builder.lab, db).unwrap_or(0);
            }
        }
    }
    assert!(followed > 500, "only {followed} changes were followed");
}
