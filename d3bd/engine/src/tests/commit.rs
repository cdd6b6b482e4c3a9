//! Anything that makes COMMIT fail in stock SQLite rejects only that entry, before it is acknowledged.

use std::time::Duration;

use d3b::ResultParts;
use d3b::script::ScriptText;
use rusqlite::Connection;

use super::*;
use crate::overlay::{Overlay, StepStamp};

/// Each child table has an orphan with the key 7.
const ORPHANS: &str = "PRAGMA foreign_keys = OFF;
    CREATE TABLE t(x);
    CREATE TABLE parent(id INTEGER PRIMARY KEY);
    CREATE TABLE child(parent INT REFERENCES parent DEFERRABLE INITIALLY DEFERRED);
    CREATE TABLE owner(id INTEGER PRIMARY KEY);
    CREATE TABLE item(owner INT REFERENCES owner);
    CREATE TABLE code(id TEXT PRIMARY KEY);
    CREATE TABLE coded(code INT REFERENCES code DEFERRABLE INITIALLY DEFERRED);
    INSERT INTO child VALUES(7); INSERT INTO item VALUES(7); INSERT INTO code VALUES('7'); INSERT INTO coded VALUES(7), (7);
    PRAGMA foreign_keys = ON;";

const DEFER: &str = "PRAGMA defer_foreign_keys = ON";

fn script(text: &str) -> Operation {
    DatabaseOperation::Script(ScriptText::Inline(text.into())).on(name("shop"))
}

fn lab_with(schema: &str) -> Lab {
    let mut lab = Lab::in_memory(Options::default());
    lab.one(create("shop"));
    results(&lab.one(script(schema)));
    lab
}

/// A transaction that is still open after these statements, whether or not they succeeded.
fn overlay(lab: &mut Lab, statements: &[&str]) -> Overlay {
    let mut overlay = lab.begin("shop", true);
    for text in statements {
        let stamp = StepStamp { time_ms: 1, seed: 2 };
        let step = overlay.run(statement(text, vec![]), ResultParts::ALL, stamp, Duration::from_secs(60));
        assert!(step.open, "{text}: {step:?}");
    }
    overlay
}

/// Applies an operation between two inserts in one SQLite transaction. Checks that both inserts survive, and that a replica
/// that commits each entry alone agrees.
#[track_caller]
fn apply_between_others(lab: &mut Lab, operation: Operation) -> Applied {
    let before = lab.rows("shop", "SELECT * FROM t").len();
    lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
    lab.append(operation);
    lab.append(sql("shop", &["INSERT INTO t VALUES(2)"]));
    let applied = lab.catch_up(3).remove(1);
    assert_eq!(lab.rows("shop", "SELECT * FROM t").len(), before + 2);
    let mut other = Lab::in_memory(Options::default()).with_log_of(lab);
    other.catch_up(1);
    assert_eq!(other.fingerprints(), lab.fingerprints());
    applied
}

#[test]
fn deferred_foreign_keys_behave_like_stock_sqlite() {
    let cases: [(&[&str], bool); 6] = [
        (&["INSERT INTO child VALUES(8)", "INSERT INTO parent VALUES(8)"], true),
        // The counter ends at -1.
        (&["INSERT INTO child VALUES(7)", "INSERT INTO parent VALUES(7)"], false),
        // The same for the counter of `defer_foreign_keys`.
        (&[DEFER, "INSERT INTO item VALUES(7)", "INSERT INTO owner VALUES(7)"], false),
        // One counter ends at +1 and the other at -1. SQLite only checks their sum.
        (&[DEFER, "INSERT INTO item VALUES(8)", "INSERT INTO parent VALUES(7)"], true),
        // SQLite 3.54.1 rejected this, because it counted '007' as a parent of 7.
        (&["INSERT INTO coded VALUES(8)", "INSERT INTO code VALUES('007'), ('8')"], true),
        (&["INSERT INTO child VALUES(8)"], false),
    ];
    for (statements, commits) in cases {
        let text = format!("BEGIN; {}; COMMIT;", statements.join("; "));
        let plain = Connection::open_in_memory().unwrap();
        plain.execute_batch(ORPHANS).unwrap();
        assert_eq!(plain.execute_batch(&text).is_ok(), commits, "plain SQLite: {text}");

        let overlay = overlay(&mut lab_with(ORPHANS), statements);
        assert_eq!(overlay.check_commit().is_ok(), commits, "{text}");
        for operation in [sql("shop", statements), script(&text), commit_of(overlay)] {
            let mut lab = lab_with(ORPHANS);
            let outcome = apply_between_others(&mut lab, operation.clone()).outcome.unwrap();
            let code = outcome.err().map(|rejection| rejection.code);
            assert_eq!(code, (!commits).then_some(Code::Constraint), "{operation:?}");
        }
    }
}

/// SQLite 3.54.1 stored an orphan in both cases.
#[test]
fn foreign_key_actions_leave_no_orphans() {
    for statements in [
        &[
            "CREATE TABLE node(id INTEGER PRIMARY KEY, up REFERENCES node ON DELETE SET NULL)",
            "REPLACE INTO node VALUES(1, 99)",
        ][..],
        &[
            "CREATE TABLE p(k TEXT PRIMARY KEY)",
            "CREATE TABLE c(k REFERENCES p ON DELETE CASCADE)",
            "INSERT INTO p VALUES('7')",
            "INSERT INTO c VALUES(7)",
            "DELETE FROM p",
        ],
    ] {
        let mut lab = Lab::with_database("shop");
        results(&lab.one(sql("shop", &statements[..1])));
        for statement in &statements[1..] {
            lab.one(sql("shop", &[statement]));
        }
        assert_eq!(lab.rows("shop", "PRAGMA foreign_key_check").len(), 0, "{statements:?}");
    }
}

#[test]
fn negative_counter_does_not_hide_violation_in_next_entry() {
    let mut lab = lab_with(ORPHANS);
    lab.append(sql("shop", &["INSERT INTO child VALUES(7)", "INSERT INTO parent VALUES(7)"]));
    lab.append(sql("shop", &["INSERT INTO child VALUES(8)"]));
    lab.catch_up(2).iter().for_each(|applied| check_code(applied, Code::Constraint));
}

#[test]
fn rollback_during_replay_is_a_conflict() {
    let mut lab = lab_with(
        "CREATE TABLE t(x); CREATE TABLE flag(x); CREATE TABLE guarded(x); CREATE TABLE later(x);
         CREATE TRIGGER guard BEFORE INSERT ON guarded BEGIN
             SELECT CASE WHEN (SELECT count(*) FROM flag) THEN RAISE(ROLLBACK, 'no') ELSE RAISE(ABORT, 'no') END;
         END;",
    );
    let overlay = overlay(&mut lab, &["INSERT INTO guarded VALUES(1)", "INSERT INTO later VALUES(1)"]);
    lab.one(sql("shop", &["INSERT INTO flag VALUES(1)"]));
    check_code(&apply_between_others(&mut lab, commit_of(overlay)), Code::Conflict);
    assert_eq!(lab.rows("shop", "SELECT * FROM later").len(), 0);
}

/// A script that loads a contentless full-text table `f` as a dump does, with these shadow tables.
fn dump(module: &str, shadows: &str) -> String {
    format!(
        "BEGIN; CREATE TABLE t(x); {shadows}
         INSERT INTO sqlite_schema VALUES('table', 'f', 'f', 0, 'CREATE VIRTUAL TABLE f USING {module}(x, content=\"\")');
         COMMIT;"
    )
}

const FTS5_SHADOWS: &str = "
    CREATE TABLE f_data(id INTEGER PRIMARY KEY, block BLOB); INSERT INTO f_data VALUES(1, x''), (10, x'00000000000000');
    CREATE TABLE f_idx(segid, term, pgno, PRIMARY KEY(segid, term)) WITHOUT ROWID;
    CREATE TABLE f_docsize(id INTEGER PRIMARY KEY, sz BLOB);
    CREATE TABLE f_config(k PRIMARY KEY, v) WITHOUT ROWID; INSERT INTO f_config VALUES('version', 4);";

#[test]
fn failed_fts_merge_at_commit_rejects_its_entry() {
    // Automatic merging is on, and the blocks of two segments are missing.
    let mut lab = lab_with(&dump(
        "fts4",
        "CREATE TABLE f_segments(blockid INTEGER PRIMARY KEY, block BLOB); INSERT INTO f_segments VALUES(9, x'');
         CREATE TABLE f_segdir(level INTEGER, idx INTEGER, start_block INTEGER, leaves_end_block INTEGER,
             end_block INTEGER, root BLOB, PRIMARY KEY(level, idx));
         INSERT INTO f_segdir VALUES(2, 0, 1, 2, 2, x'0101'), (2, 1, 3, 4, 4, x'0103');
         CREATE TABLE f_docsize(docid INTEGER PRIMARY KEY, size BLOB);
         CREATE TABLE f_stat(id INTEGER PRIMARY KEY, value BLOB); INSERT INTO f_stat VALUES(2, 2);",
    ));
    results(&lab.one(sql("shop", &["INSERT INTO f(docid, x) VALUES(0, 'too small to start a merge')"])));
    let fill = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000) \
                INSERT INTO f(docid, x) SELECT i, hex(randomblob(100)) FROM n";
    let applied = apply_between_others(&mut lab, sql("shop", &[fill]));
    assert_eq!((rejected(&applied).code, rejected(&applied).statement), (Code::SqlError, None));
}

#[test]
fn failed_fts_flush_during_replay_is_a_conflict() {
    // The second segment collides with a stale row.
    let mut lab = lab_with(&dump("fts5", &format!("{FTS5_SHADOWS} INSERT INTO f_idx VALUES(2, x'', 2);")));
    let overlay = overlay(&mut lab, &["INSERT INTO f(rowid, x) VALUES(2, 'two')", "SELECT 1"]);
    results(&lab.one(sql("shop", &["INSERT INTO f(rowid, x) VALUES(1, 'one')"])));
    check_code(&apply_between_others(&mut lab, commit_of(overlay)), Code::Conflict);
}

#[test]
fn nothing_may_depend_on_a_full_text_index_table() {
    let mut lab = shop();
    play(
        &mut lab,
        "CREATE VIRTUAL TABLE g USING fts4(x)
         CREATE TABLE pin(id REFERENCES G_stat) !> cannot reference
         CREATE TABLE early(id REFERENCES h_stat)
         CREATE VIRTUAL TABLE h USING fts4(x) !> cannot reference
         CREATE TABLE note(document REFERENCES g_content)",
    );
    let changed = dump("fts5", &FTS5_SHADOWS.replace("block BLOB", "block"));
    let applied = lab_with("CREATE TABLE u(x);").one(script(&changed));
    assert!(rejected(&applied).detail.contains("custom definition"), "{applied:?}");

    let file = tempfile::NamedTempFile::new().unwrap();
    let schema = "CREATE VIRTUAL TABLE g USING fts4(x); CREATE TABLE pin(id REFERENCES g_stat)";
    fs::write(file.path(), database_file(schema)).unwrap();
    assert!(format!("{:?}", check_upload(file.path(), &soon()).unwrap_err()).contains("cannot reference"));
}
