//! Runs potentially nondeterministic SQL on two databases and checks that every replica computes the same results.

use super::generated::rng::Rng;
use super::generated::ways::{Way, apply_elsewhere, apply_otherwise, reference};
use super::*;

/// Operations whose results could differ between replicas. Each is a batch of statements.
const OPERATIONS: &[&[&str]] = &[
    // Defaults and generated columns.
    &["CREATE TABLE d(id INTEGER PRIMARY KEY, at DEFAULT CURRENT_TIMESTAMP, day DEFAULT CURRENT_DATE, \
         t DEFAULT (strftime('%f', 'now')), r DEFAULT (random()), b DEFAULT (hex(randomblob(8))), \
         g AS (id * 2) STORED, v AS (upper(b)))"],
    &["INSERT INTO d DEFAULT VALUES", "INSERT INTO d DEFAULT VALUES RETURNING *"],
    &["INSERT INTO d(r) SELECT random() FROM d, d AS e RETURNING id, r"],
    // Triggers.
    &[
        "CREATE TABLE l(text)",
        "CREATE TRIGGER a AFTER UPDATE ON d BEGIN INSERT INTO l VALUES(datetime('now', 'subsec') || random()); END",
    ],
    &["UPDATE d SET t = julianday('now')"],
    // Order.
    &["CREATE TABLE o AS SELECT id, r FROM d ORDER BY random()"],
    &["INSERT INTO o SELECT id, random() FROM d ORDER BY random() LIMIT 3"],
    &["SELECT group_concat(id) FROM (SELECT id FROM o ORDER BY random())"],
    &["DELETE FROM o WHERE rowid IN (SELECT rowid FROM o ORDER BY random() LIMIT 2) RETURNING *"],
    // AUTOINCREMENT and connection state.
    &["CREATE TABLE s(id INTEGER PRIMARY KEY AUTOINCREMENT, x)"],
    &["INSERT INTO s(x) VALUES(last_insert_rowid()), (changes()), (total_changes())"],
    &["DELETE FROM s", "INSERT INTO s(x) VALUES(changes()), (total_changes()), (last_insert_rowid())"],
    // Full-text search.
    &["CREATE VIRTUAL TABLE f USING fts5(title, body, tokenize = 'porter')"],
    &["INSERT INTO f VALUES('one', 'the quick brown fox'), ('two', 'jumps over the lazy dog')"],
    &["INSERT INTO f SELECT 'n' || id, hex(randomblob(20)) || ' words' FROM d"],
    &["DELETE FROM f WHERE title = 'one'", "SELECT count(*) FROM f WHERE f MATCH 'words'"],
    &["INSERT INTO f(f) VALUES('optimize')"],
    &["SELECT title, bm25(f) FROM f WHERE f MATCH 'dog OR jump' ORDER BY rank"],
    // JSON.
    &[
        "CREATE TABLE j(doc)",
        "INSERT INTO j VALUES(jsonb('{\"a\":[1,2,{\"b\":null}]}')), (json_object('at', datetime('now')))",
    ],
    &["UPDATE j SET doc = json_set(doc, '$.r', random())", "SELECT key, value FROM j, json_each(j.doc)"],
    // WITHOUT ROWID, upserts, foreign keys.
    &["CREATE TABLE w(a, b, n DEFAULT 0, PRIMARY KEY(b, a)) WITHOUT ROWID"],
    &["INSERT INTO w(a, b) SELECT id % 3, id % 2 FROM d WHERE true ON CONFLICT DO UPDATE SET n = n + 1 RETURNING *"],
    &["REPLACE INTO w VALUES(0, 0, random())", "DELETE FROM w WHERE a = 1"],
    &["CREATE TABLE p(id INTEGER PRIMARY KEY)", "CREATE TABLE c(p REFERENCES p ON DELETE CASCADE)"],
    &["INSERT INTO p VALUES(1), (2)", "INSERT INTO c SELECT id FROM p, d", "DELETE FROM p WHERE id = 1"],
    &["INSERT INTO c VALUES(99)"],
    // Statistics, indexes, altered tables.
    &["CREATE INDEX i ON d(r)", "ANALYZE"],
    &["ANALYZE", "INSERT INTO c VALUES(99)"],
    &["ALTER TABLE d ADD COLUMN later DEFAULT 'x'", "UPDATE d SET later = CURRENT_TIME WHERE r > 0"],
    &["SELECT * FROM d ORDER BY r LIMIT 2"],
    &[
        "CREATE TABLE many AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 2000) SELECT i, random() AS r FROM n",
    ],
    &["UPDATE many SET r = abs(r) % 100 WHERE i IN (SELECT i FROM many ORDER BY random() LIMIT 100)"],
    &["DELETE FROM many"],
    // SQLite validates existing rows with internal statements.
    &["CREATE TABLE k(a INT, b TEXT)", "INSERT INTO k VALUES(1, 'x'), (2, 'y'), (3, 'z')", "ANALYZE"],
    &["ALTER TABLE k ADD CONSTRAINT c0 CHECK(random() > 0)"],
    &["ALTER TABLE k ADD CONSTRAINT c1 CHECK(randomblob(1) < x'cc')"],
    &["ALTER TABLE k ADD CONSTRAINT c2 CHECK(total_changes() + changes() + last_insert_rowid() < 9)"],
    &["ALTER TABLE k ADD CONSTRAINT c3 CHECK(strftime('%f', 'now') * 1000 % 2)"],
    &["ALTER TABLE k ADD COLUMN d INT CHECK(random() > 0)"],
    &["ALTER TABLE k ADD COLUMN e INT AS (a * 2) NOT NULL CHECK(randomblob(1) < x'cc')"],
    &["INSERT INTO k(a) VALUES(total_changes())", "ALTER TABLE k ADD COLUMN f CHECK(total_changes() < 3)"],
    &["ALTER TABLE k ALTER COLUMN a SET NOT NULL", "ALTER TABLE k RENAME COLUMN a TO g"],
    &["ALTER TABLE k DROP CONSTRAINT c0", "ALTER TABLE k DROP COLUMN b"],
    &["CREATE INDEX kg ON k(g, abs(g)) WHERE g > 0", "REINDEX kg", "INSERT INTO k(g) VALUES(4)"],
    // Full-text search reads a view with internal statements.
    &[
        "CREATE VIEW v AS SELECT id, hex(randomblob(4)) || ' ' || datetime('now') || ' x' || changes() AS x FROM d",
        "CREATE VIRTUAL TABLE fv USING fts5(x, content='v', content_rowid='id')",
        "INSERT INTO fv(fv) VALUES('rebuild')",
    ],
    &["SELECT rowid, x FROM fv WHERE fv MATCH 'x0 OR x1 OR x2'"],
    &["INSERT INTO fv(fv) VALUES('integrity-check')"],
    &["CREATE TABLE ids AS SELECT uuid4(), uuid7(), sqlite_version() FROM generate_series(1, 3)"],
    // Dropped because a read outside an entry would see different values.
    &["DROP TABLE fv", "DROP VIEW v"],
    // Rejections, and statements that roll back the shared transaction.
    &["SELECT datetime('now', 'localtime')"],
    &["INSERT OR ROLLBACK INTO p VALUES(2)"],
    &["INSERT INTO p VALUES(3)", "INSERT OR FAIL INTO p VALUES(4), (2)"],
    &["SELECT fts5_source_id()"],
    &["INSERT INTO p(id) VALUES(9223372036854775807)"],
    &["PRAGMA user_version = 7"],
    &["SELECT no_such_function(1)"],
    &["INSERT INTO l SELECT date('now', 'weekday 1') || unixepoch() || strftime('%s')"],
];

#[test]
fn same_entries_produce_same_state() {
    let mut lab = Lab::in_memory(Options::default());
    for database in ["one", "two"] {
        lab.append(create(database));
    }
    for round in 0..2 {
        for texts in OPERATIONS {
            lab.append(sql("one", texts));
            lab.append(sql("two", texts));
        }
        lab.append_bytes(None);
        if round == 0 {
            lab.append(upload("two", None, InsertMode::Replace));
        }
    }
    let applied = lab.catch_up(1_000);
    let done = applied.iter().filter(|applied| matches!(applied.outcome, Some(Ok(_)))).count();
    let rejected = applied.iter().filter(|applied| matches!(applied.outcome, Some(Err(_)))).count();
    assert!(rejected > 20 && done > 100, "{rejected} rejected, {done} succeeded");
    let expected = reference(&mut lab, &applied).unwrap();
    for seed in 0..d3b::effort::count(1, 4) {
        for way in [Way::Restarts, Way::Crashes] {
            let files = Files(lab.files.0.clone());
            let found = apply_otherwise(&lab.log, files, &mut Rng::new(seed), way).unwrap();
            expected.compare(&found).unwrap_or_else(|reason| panic!("{way:?}, seed {seed}: {reason}"));
        }
        let found = apply_elsewhere(&lab, seed).unwrap();
        expected.compare(&found).unwrap_or_else(|reason| panic!("another process, seed {seed}: {reason}"));
    }
}
