//! Tests of shapes: a copy that is read in pages and then follows the changes must equal the table at each slot.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use d3b::shape::{Shape, ShapeFilter, ShapeGrant, ShapeOffset, Subset};

use super::generated::{Generator, LogBuilder};
use super::*;
use crate::d3b_shapes::{ShapePage, ShapePlan, ShapeReader};

type RowsByKey = BTreeMap<String, Vec<Value>>;

fn token() -> CancelToken {
    CancelToken::until(Instant::now() + Duration::from_secs(60))
}

fn shape(table: &str, filter: &str) -> Shape {
    let filter = ShapeFilter { sql: filter.to_owned(), ..ShapeFilter::default() };
    Shape { table: table.to_owned(), filter, ..Shape::default() }
}

/// A database with the change feed enabled.
fn lab_with(statements: &[&str]) -> Lab {
    let mut lab = Lab::in_memory(Options::default());
    lab.one(create("shop"));
    results(&lab.one(sql("shop", statements)));
    lab.one(DatabaseOperation::KeepChanges { keep: true }.on(name("shop")));
    lab
}

/// A subscriber's copy.
struct LiveCopy {
    db: DatabaseName,
    plan: ShapePlan,
    offset: ShapeOffset,
    rows: RowsByKey,
}

impl LiveCopy {
    fn new(lab: &mut Lab, db: &str, shape: &Shape) -> Result<LiveCopy, Rejection> {
        let plan = ShapeReader { readers: &lab.engine().readers(), db: &name(db), token: &token() }.plan(shape)?;
        Ok(LiveCopy { db: name(db), plan, offset: ShapeOffset::Start, rows: RowsByKey::new() })
    }

    fn page(&self, lab: &mut Lab, offset: &ShapeOffset, bytes_max: usize) -> Result<ShapePage, Rejection> {
        ShapeReader { readers: &lab.engine().readers(), db: &self.db, token: &token() }
            .read(&self.plan, offset, bytes_max)
    }

    /// Reads one row of the copy, or the changes of one entry. Returns whether the copy is up to date.
    fn step(&mut self, lab: &mut Lab) -> Result<bool, Rejection> {
        let page = self.page(lab, &self.offset, 1)?;
        for change in page.changes {
            if let Some(old) = change.old {
                assert_eq!(self.rows.remove(&old.key), Some(old.values), "{}", self.plan.table);
            }
            if let Some(new) = change.new {
                assert_eq!(self.rows.insert(new.key, new.values), None, "{}", self.plan.table);
            }
        }
        self.offset = page.next;
        Ok(self.offset == ShapeOffset::Following(page.newest))
    }

    /// The current rows, read in a single page.
    fn table(&self, lab: &mut Lab) -> Result<RowsByKey, Rejection> {
        let page = self.page(lab, &ShapeOffset::Start, usize::MAX)?;
        Ok(page.changes.into_iter().filter_map(|change| change.new).map(|row| (row.key, row.values)).collect())
    }
}

#[test]
fn paginated_copy_is_consistent_at_one_slot() {
    for (definition, filter) in [
        ("t(a INTEGER PRIMARY KEY, b TEXT, c REAL)", ""),
        ("t(a, b TEXT COLLATE NOCASE, c REAL)", "b <> 'x1' AND c < '3'"),
        ("t(a INT, b TEXT, c REAL, rowid AS (a + 1), PRIMARY KEY(b, a))", "rowid % 2"),
        ("t(a REAL, d AS (a * 2), b COLLATE NOCASE, c, PRIMARY KEY(b COLLATE BINARY DESC, a)) WITHOUT ROWID", "d <> 4"),
        ("t(a REAL, b, c, e AS (b || c) STORED, PRIMARY KEY(a, b)) WITHOUT ROWID", ""),
    ] {
        let mut lab = lab_with(&[&format!("CREATE TABLE {definition}")]);
        let mut rng = Rng::new(1);
        let mut write = |lab: &mut Lab| {
            let a = rng.below(12);
            let b = rng.one_of(&["'x1'", "'X1'", "'y'", "7", "x'00'", "NULL"]);
            let c = rng.below(5);
            let text = match rng.below(6) {
                0 => format!("DELETE FROM t WHERE a = {a} AND c < 2"),
                1 => format!("UPDATE OR REPLACE t SET a = 12 - a WHERE c = {c}"),
                2 => format!("UPDATE OR REPLACE t SET b = {b}, c = {c} WHERE a = {a}"),
                _ => format!("REPLACE INTO t(a, b, c) VALUES({a}, {b}, {c})"),
            };
            lab.one(sql("shop", &[&text])).slot
        };
        for _ in 0..30 {
            write(&mut lab);
        }
        let mut copy = LiveCopy::new(&mut lab, "shop", &shape("T", filter)).unwrap();
        let mut tables = BTreeMap::from([(lab.engine().queued(), copy.table(&mut lab).unwrap())]);
        let count =
            lab.one(sql("shop", &[&format!("SELECT 1 FROM t WHERE {}", if filter.is_empty() { "1" } else { filter })]));
        assert_eq!(results(&count)[0].rows.len(), copy.table(&mut lab).unwrap().len(), "{definition}");
        tables.insert(count.slot, copy.table(&mut lab).unwrap());
        let mut parts = 0;
        for _ in 0..80 {
            copy.step(&mut lab).unwrap();
            match copy.offset {
                ShapeOffset::Following(slot) => assert_eq!(copy.rows, tables[&slot], "{definition}, slot {slot}"),
                _ => parts += 1,
            }
            tables.insert(write(&mut lab), copy.table(&mut lab).unwrap());
        }
        assert!((2..60).contains(&parts), "{definition}: {parts} parts");
    }
}

/// Random SQL with triggers, foreign keys, conflicts, savepoints, transactions and schema changes.
#[test]
fn copies_of_generated_tables_stay_in_sync() {
    let mut compared = 0;
    let mut refetches = 0;
    for seed in 0..3 {
        let mut lab = Lab::in_memory(Options::default());
        let mut builder = LogBuilder::new(&mut lab, seed);
        let mut generator = Generator::new(seed);
        generator.begin(&mut builder);
        let mut copies: BTreeMap<(&str, String), LiveCopy> = BTreeMap::new();
        for round in 0..150 {
            generator.step(&mut builder);
            for db in ["a", "app"].into_iter().filter(|_| round % 10 == 0) {
                builder.lab.one(DatabaseOperation::KeepChanges { keep: true }.on(name(db)));
                let schema = builder.lab.engine().readers().metadata.schema(&name(db), &soon());
                for table in schema.into_iter().flat_map(|schema| schema.objects).filter(|it| it.r#type == "table") {
                    // A filter forces each changed row through the scratch table.
                    if let Ok(copy) =
                        LiveCopy::new(builder.lab, db, &shape(&table.name, ["", "2"][table.name.len() % 2]))
                    {
                        copies.entry((db, table.name)).or_insert(copy);
                    }
                }
            }
            copies.retain(|_, copy| {
                match (0..4).try_fold(false, |is_all, _| if is_all { Ok(true) } else { copy.step(builder.lab) }) {
                    Ok(is_all) => {
                        assert!(
                            !is_all || copy.rows == copy.table(builder.lab).unwrap(),
                            "seed {seed}: {:?}",
                            copy.plan
                        );
                        compared += usize::from(is_all && !copy.rows.is_empty());
                        true
                    }
                    Err(rejection) => {
                        let is_expected =
                            matches!(rejection.code, Code::SlotCompacted | Code::Precondition | Code::DatabaseNotFound);
                        assert!(is_expected, "seed {seed}: {rejection:?} for {:?}", copy.plan);
                        refetches += 1;
                        false
                    }
                }
            });
        }
    }
    assert!(compared > 200 && refetches > 5, "{compared} comparisons, {refetches} refetches");
}

#[test]
fn requires_refetch_when_changes_are_unavailable() {
    let large = "INSERT INTO t VALUES(randomblob(30000))";
    for (operations, code) in [
        (vec![sql("shop", &["ALTER TABLE t ADD y"])], Code::SlotCompacted),
        (vec![sql("shop", &["DROP TABLE t", "CREATE TABLE t(x)"])], Code::SlotCompacted),
        (vec![upload("shop", None, InsertMode::Replace), sql("shop", &["CREATE TABLE t(x)"])], Code::SlotCompacted),
        (vec![sql("shop", &[large; 3])], Code::SlotCompacted),
        (vec![sql("shop", &[large]); 8], Code::SlotCompacted),
        (vec![DatabaseOperation::KeepChanges { keep: false }.on(name("shop"))], Code::Precondition),
    ] {
        let mut lab = lab_with(&["CREATE TABLE t(x)", "INSERT INTO t VALUES(1), (2)"]);
        let [mut copying, mut following] = [(); 2].map(|()| LiveCopy::new(&mut lab, "shop", &shape("t", "")).unwrap());
        copying.step(&mut lab).unwrap();
        let ahead = ShapeOffset::Following(lab.engine().queued().next());
        assert_eq!(copying.page(&mut lab, &ahead, 1).unwrap_err().code, Code::SlotCompacted);
        while !following.step(&mut lab).unwrap() {}
        operations.iter().for_each(|operation| drop(lab.one(operation.clone())));
        for mut copy in [copying, following] {
            assert_eq!(copy.step(&mut lab).unwrap_err().code, code, "{operations:?}");
        }
    }
}

#[test]
fn rejects_invalid_shapes() {
    let mut lab = lab_with(&["CREATE TABLE t(x)", "INSERT INTO t VALUES(1)", "CREATE VIEW v AS SELECT 1"]);
    for (table, filter, cause) in [
        ("u", "", "table u does not exist"),
        ("sqlite_d3b_state", "", "does not exist"),
        ("v", "", "not an ordinary table"),
        ("t", r#""y" = 1"#, "no such column"),
        ("t", "x > random()", "non-deterministic functions prohibited in filters"),
        ("t", "x > changes()", "prohibited"),
        ("t", "x < CURRENT_DATE", "prohibited"),
        ("t", "x < datetime('now')", "current time"),
        ("t", "max(x) > 1", "misuse of aggregate"),
    ] {
        let read = LiveCopy::new(&mut lab, "shop", &shape(table, filter)).and_then(|copy| copy.table(&mut lab));
        let detail = read.unwrap_err().detail;
        assert!(detail.contains(cause), "{filter}: {detail}");
    }
}

#[test]
fn grant_hides_other_rows_and_columns() {
    let rows = "INSERT INTO t VALUES(1, 'ann', '[1]', 's'), (2, 'bob', 'no JSON', 's'), (3, 'ann', '[3]', 's')";
    let mut lab = lab_with(&["CREATE TABLE t(id INTEGER PRIMARY KEY, owner, data, secret)", rows]);
    let grant: ShapeGrant = "shop/t(data) WHERE owner = 'ann'".parse().unwrap();
    let mut read = |shape: Shape| {
        let copy = LiveCopy::new(&mut lab, "shop", &Shape { grant: Some(grant.clone()), ..shape });
        let rows = copy.and_then(|copy| copy.table(&mut lab)).map_err(|rejection| rejection.detail)?;
        Ok::<_, String>(rows.into_iter().map(|(key, values)| (key, values.len())).collect::<Vec<_>>())
    };
    assert_eq!(read(shape("t", "")).unwrap(), [("1".to_owned(), 2), ("3".to_owned(), 2)]);
    assert_eq!(read(shape("t", "data ->> 0 = 3 OR id = 2")).unwrap(), [("3".to_owned(), 2)]);
    let subset = |order: &str| Some(Subset { order: order.to_owned(), limit: Some(1), ..Subset::default() });
    assert_eq!(
        read(Shape { subset: subset("abs(id) DESC NULLS LAST, data"), ..shape("t", "") }).unwrap(),
        [("3".to_owned(), 2)]
    );
    for hidden in [
        shape("t", "secret = 's'"),
        Shape { columns: vec!["secret".to_owned()], ..shape("t", "") },
        Shape { subset: subset("secret"), ..shape("t", "") },
    ] {
        assert!(read(hidden).unwrap_err().contains("column"));
    }
}

fn granted(grant: &str, filter: &str, order: Option<&str>) -> Shape {
    let subset = order.map(|order| Subset { order: order.to_owned(), limit: Some(1), ..Subset::default() });
    Shape { grant: Some(grant.parse().unwrap()), subset, ..shape("t", filter) }
}

#[test]
fn no_name_resolves_to_a_hidden_column() {
    for (columns, grant, expression) in [
        (r#"note, "true""#, "note", "true"),
        (r#"note, "FALSE""#, "note", "note IS false"),
        // In a subquery, SQLite renames a column `true` to `columnN`.
        (r#""true", column2"#, r#""true""#, "column2"),
        ("note, rowid", "note", "rowid"),
        ("note, oid", "note", "t.oid"),
        ("note, secret", "note", "main.t.'secret'"),
    ] {
        let table = format!("CREATE TABLE t(id INTEGER PRIMARY KEY, {columns})");
        let mut lab = lab_with(&[&table, "INSERT INTO t VALUES(1, 'visible', 'hidden')"]);
        let grant = format!("shop/t({grant})");
        let mut in_subset = granted(&grant, "", Some(""));
        in_subset.subset.as_mut().unwrap().filter.sql = expression.to_owned();
        for shape in [granted(&grant, expression, None), granted(&grant, "", Some(expression)), in_subset] {
            assert!(LiveCopy::new(&mut lab, "shop", &shape).is_err(), "{table}: {shape:?}");
        }
        assert!(LiveCopy::new(&mut lab, "shop", &granted(&grant, "id > 0", Some("id DESC"))).is_ok(), "{table}");
    }
}

#[test]
fn errors_and_row_order_reveal_no_hidden_values() {
    let mut lab = lab_with(&[
        "CREATE TABLE t(id INTEGER PRIMARY KEY, note, secret)",
        "CREATE INDEX by_secret ON t(note, secret)",
        "INSERT INTO t VALUES(1, 'x', 'hidden 2'), (2, 'x', 'hidden 1')",
    ]);
    let mut read = |shape: Shape| LiveCopy::new(&mut lab, "shop", &shape).and_then(|copy| copy.table(&mut lab));
    for (filter, order) in [("note = 'x'", ""), ("", "note")] {
        let first = read(granted("shop/t(note)", filter, Some(order))).unwrap();
        assert_eq!(first.keys().collect::<Vec<_>>(), ["1"], "{filter} {order}");
    }
    for grant in ["shop/t(note) WHERE json_extract('{}', secret)", "shop/t(renamed)"] {
        let error = format!("{:?}", read(granted(grant, "", None)).unwrap_err());
        assert!(!error.contains("hidden 1") && !error.contains("hidden 2") && !error.contains("secret"), "{error}");
    }
}

/// The list is never closed, so the translation must stop before it has read all of it.
#[test]
fn names_from_the_schema_count_toward_the_size_of_a_filter() {
    let table = "n".repeat(1_000);
    let mut lab = lab_with(&[&format!("CREATE TABLE {table}(a TEXT)")]);
    let filter = format!("EXISTS (SELECT 1 FROM json_each('[]') WHERE 'x' IN ({}", "a,".repeat(40_000));
    assert_eq!(LiveCopy::new(&mut lab, "shop", &shape(&table, &filter)).err().unwrap().code, Code::TooLarge);
}
