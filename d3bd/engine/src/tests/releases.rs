//! Tracks behavior differences between SQLite versions. When the bundled version changes, these tests fail until
//! `docs/operations/sqlite-upgrades.md` documents the differences. They also cover the regressions that we patch.

use std::collections::BTreeMap;

use rusqlite::Connection;
use xxhash_rust::xxh3::Xxh3;

use super::*;

#[test]
fn docs_match_bundled_sqlite_version() {
    let page = include_str!("../../../../docs/operations/sqlite-upgrades.md");
    let (schema, _) = page.split_once("```sql\n").unwrap().1.split_once("```").unwrap();
    let mut lab = Lab::with_database("shop");
    play(&mut lab, schema);
    let planner = Connection::open_in_memory().unwrap();
    planner.execute_batch(schema).unwrap();
    let mut head = Vec::new();
    for line in page.lines().filter(|line| line.starts_with("| ")) {
        let row: Vec<&str> = line.split('|').skip(1).map(|cell| cell.trim_matches([' ', '`'])).collect();
        if !line.contains('`') {
            head = row;
            continue;
        }
        let column = head.iter().position(|release| *release == rusqlite::version());
        let column = column.expect("the table has a column for the bundled SQLite version");
        let expected = row[1..=column].iter().rfind(|cell| !cell.is_empty()).unwrap();
        let found = if head[0] == "Plan" {
            let mut plan = planner.prepare(&format!("EXPLAIN QUERY PLAN {}", row[0])).unwrap();
            let mut steps = plan.query_map([], |step| step.get::<_, String>(3)).unwrap();
            let is_search = steps.any(|step| step.unwrap().starts_with("SEARCH sale"));
            Value::Text(if is_search { "SEARCH" } else { "SCAN" }.to_owned())
        } else {
            lab.value("shop", &format!("SELECT quote((SELECT {}))", row[0]))
        };
        assert_eq!(found, Value::Text((*expected).to_owned()), "{}", row[0]);
    }
}

const ARGUMENTS: &str = r#"(NULL), (0), (-1), (2), (0.1 + 0.2), (2.5), (1e300), (''), ('Abc'), ('12.5e1x'), (x'4142'), ('%.20f %s'),
    ('2024-02-29 12:34:56.789'), ('2024-01-31 24:00'), ('+24:00'), ('+1 month'), ('weekday 1'), ('{"a":[1,2.50,null]}'), ('$.a[1]')"#;

/// One line per deterministic function: its name, and a digest of its results for all combinations of up to three
/// arguments.
fn digests() -> String {
    let connection = Connection::open_in_memory().unwrap();
    let mut values = connection.prepare(&format!("VALUES {ARGUMENTS}")).unwrap();
    let values: Vec<rusqlite::types::Value> = values.query_map([], |row| row.get(0)).unwrap().flatten().collect();
    let sql = "SELECT name FROM pragma_function_list WHERE type = 's' AND flags & 2048 AND name NOT LIKE '%source_id'";
    let mut names = connection.prepare(sql).unwrap();
    let mut all: BTreeMap<String, Xxh3> =
        names.query_map([], |row| Ok((row.get(0)?, Xxh3::new()))).unwrap().flatten().collect();
    for (name, hasher) in &mut all {
        // With one argument, strftime() reads the clock.
        for count in if name == "strftime" { 2..=3 } else { 1..=3 } {
            let call = format!("SELECT \"{name}\"({})", vec!["?"; count as usize].join(", "));
            let Ok(mut call) = connection.prepare(&call) else { continue };
            for number in 0..values.len().pow(count) {
                let arguments = (0..count).map(|position| &values[number / values.len().pow(position) % values.len()]);
                let result =
                    call.query_row(rusqlite::params_from_iter(arguments), |row| Ok(format!("{:?}", row.get_ref(0)?)));
                hasher.update(result.unwrap_or_else(|error| error.to_string()).as_bytes());
            }
        }
    }
    all.iter().map(|(name, hasher)| format!("{name} {:016x}\n", hasher.digest())).collect()
}

#[test]
fn function_results_match_recorded_digests() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/releases.txt");
    let found = digests();
    if std::env::var_os("D3B_WRITE_RESULTS").is_some() {
        std::fs::write(path, &found).unwrap();
    }
    let recorded = std::fs::read_to_string(path).unwrap();
    let changed = found.lines().filter(|line| !recorded.lines().any(|known| known == *line));
    let changed: Vec<&str> = changed.filter_map(|line| line.split(' ').next()).collect();
    assert!(
        changed.is_empty(),
        "document how {changed:?} changed in docs/operations/sqlite-upgrades.md, then rerun with \
         D3B_WRITE_RESULTS=1"
    );
}

#[test]
fn version_identifies_the_patched_source() {
    let version = crate::release::own().to_string();
    assert_eq!(version, format!("{}+{:08x}", rusqlite::version(), d3b_sqlite_sys::SOURCE_DIGEST));
}

#[test]
fn window_filter_applies_to_frames_that_start_later() {
    let mut script = "INSERT INTO t VALUES(1, 1), (2, 20), (3, 300), (4, 4000), (5, 50000)
        SELECT sum(x) FILTER (WHERE id > 1) OVER (ORDER BY id ROWS BETWEEN 1 FOLLOWING AND 2 FOLLOWING) FROM t => 320 4300 54000 50000 Null"
        .to_owned();
    for (start, end) in [(1, "1"), (1, "UNBOUNDED"), (2, "3"), (3, "UNBOUNDED")] {
        for condition in ["id > 1", "id > 2", "id % 2", "id <> 2"] {
            let calls = ["sum", "count", "min", "group_concat", "median"].map(|name| {
                format!("{name}(x) FILTER (WHERE {condition}) OVER w IS {name}(iif({condition}, x, NULL)) OVER w")
            });
            let window = format!("WINDOW w AS (ORDER BY id ROWS BETWEEN {start} FOLLOWING AND {end} FOLLOWING)");
            script = format!("{script}\nSELECT {} FROM t {window} => 1 1 1 1 1", calls.join(" AND "));
        }
    }
    play(&mut shop(), &script);
}

#[test]
fn index_is_not_covering_if_the_table_is_read() {
    let columns = (0..63).map(|column| format!("c{column}")).collect::<Vec<_>>().join(", ");
    let script = format!(
        "CREATE TABLE orders(doc, deleted_at, cents AS (CAST(doc ->> 'cents' AS INTEGER)))
         INSERT INTO orders(doc) VALUES(json_object('cents', '250'))
         CREATE INDEX live ON orders(cents) WHERE deleted_at IS NULL
         INSERT INTO t(x) SELECT sum(cents) FROM orders WHERE deleted_at IS NULL RETURNING x => 250
         CREATE TABLE people(deleted_at, name, folded TEXT AS (name COLLATE NOCASE))
         INSERT INTO people(name) VALUES('Ann')
         CREATE INDEX present ON people(folded) WHERE deleted_at IS NULL
         SELECT folded FROM people WHERE deleted_at IS NULL => Ann
         CREATE TABLE points AS SELECT 7 AS id, 1 AS x, 2 AS y
         CREATE INDEX corner ON points(id) WHERE (x, y) = (1, 2)
         SELECT id FROM points WHERE (x, y) = (1, 2) => 7
         CREATE TABLE wide({columns}, x DEFAULT '5', number AS (CAST(x AS INTEGER)))
         INSERT INTO wide DEFAULT VALUES
         CREATE INDEX everything ON wide({columns}, number)
         SELECT number FROM wide INDEXED BY everything => 5"
    );
    play(&mut shop(), &script);
}

#[test]
fn percentile_lies_between_its_neighbours() {
    play(
        &mut shop(),
        "SELECT percentile(column1, 95) FROM (VALUES(29.95), (29.95), (29.95)) => 29.95
         SELECT percentile(column1, 95) FROM (VALUES(1), (2), (7)) => 6.5
         SELECT median(column1) FROM (VALUES(-1.7e308), (1.7e308)) => 0.0
         CREATE TABLE sale AS SELECT (2500 + value / 3) / 100.0 AS price FROM generate_series(0, 2999)
         SELECT count(*) FROM (SELECT 1 FROM sale GROUP BY price HAVING percentile_cont(price, 0.9) <> price) => 0
         SELECT sum(p <> price) FROM (SELECT price, percentile(price, 35) OVER (PARTITION BY price) AS p FROM sale) => 0",
    );
}

#[test]
fn views_and_triggers_can_use_percentiles() {
    play(
        &mut shop(),
        "CREATE VIEW middle AS SELECT median(x), percentile(x, 50), percentile_cont(x, 0.5), percentile_disc(x, 0.5), stats_p25(x) FROM t
         CREATE TABLE history(median)
         CREATE TRIGGER note AFTER INSERT ON t BEGIN INSERT INTO history SELECT median(x) FROM t; END
         INSERT INTO t(x) VALUES(1), (3)
         SELECT * FROM middle => 2.0|2.0|2.0|1.0|1.5
         SELECT * FROM history => 1.0 2.0",
    );
}

#[test]
fn order_by_does_not_decide_what_is_a_duplicate() {
    let both = "SELECT 'us' UNION SELECT 'US' ORDER BY 1 COLLATE NOCASE";
    let script = format!(
        "CREATE TABLE tags(tag)
         CREATE TRIGGER refresh AFTER INSERT ON t BEGIN INSERT INTO tags {both}; END
         CREATE TRIGGER keep AFTER UPDATE ON t BEGIN INSERT INTO tags SELECT 'uS' EXCEPT SELECT 'US' ORDER BY 1 COLLATE NOCASE; END
         CREATE TRIGGER nested AFTER DELETE ON t WHEN (SELECT count(*) FROM ({both})) = 2 BEGIN DELETE FROM tags; END
         INSERT INTO t(x) VALUES(1), (2)
         SELECT DISTINCT tag FROM tags ORDER BY 1 => US us
         UPDATE t SET x = 3 WHERE x = 1
         SELECT count(*) FROM tags => 5
         SELECT count(*) OVER w FROM t WINDOW w AS (PARTITION BY x * (SELECT count(*) - 2 FROM ({both}))) => 2 2
         WITH RECURSIVE r(n) AS (SELECT count(*) OVER w FROM t WINDOW w AS (PARTITION BY x * (SELECT count(*) - 2 FROM ({both}))) \
           UNION SELECT n FROM r) SELECT * FROM r => 2
         SELECT DISTINCT tag FROM t JOIN tags ON tag IN ({both}) ORDER BY 1 => US us
         CREATE VIEW tagged AS SELECT DISTINCT tag FROM t LEFT JOIN tags ON tag IN ({both})
         SELECT * FROM tagged ORDER BY 1 => US us
         DELETE FROM t
         SELECT count(*) FROM tags => 0"
    );
    play(&mut shop(), &script);
}

#[test]
fn outer_join_keeps_the_current_row_of_a_recursive_table() {
    let tree = |step: &str| {
        format!("WITH RECURSIVE tree(id, up) AS (SELECT 1, 0 UNION {step}) SELECT * FROM tree WHERE id ORDER BY 1, 2")
    };
    let left = "SELECT node.id, tree.id FROM node LEFT JOIN tree ON node.parent = tree.id";
    let script = format!(
        "CREATE TABLE node(id, parent)
         INSERT INTO node VALUES(1, NULL), (2, 1), (3, 2), (4, 9)
         {} => 1|Null 1|0 2|Null 2|1 3|Null 3|2 4|Null
         {} => 1|Null 1|0 2|1 3|2
         {} => 1|Null 1|0 11|1",
        tree(left),
        tree(&format!("{left} WHERE node.parent IS NULL OR node.parent = tree.id")),
        tree(
            "SELECT node.id, tree.id FROM tree RIGHT JOIN node ON 0 WHERE node.id = 1 \
             UNION SELECT id + 10, id FROM tree WHERE up = 0"
        ),
    );
    play(&mut shop(), &script);
}
