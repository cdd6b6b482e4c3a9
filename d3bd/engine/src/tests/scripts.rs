//! Tests of scripts: their blobs, their limits, and what they may do to the schema.

use d3b::script::ScriptText;

use super::*;

pub(super) fn script(text: &str) -> Operation {
    DatabaseOperation::Script(ScriptText::Inline(text.into())).on(name("shop"))
}

#[test]
fn only_its_database_waits_for_an_intact_script_blob() {
    let mut lab = Lab::with_database("shop");
    lab.one(create("other"));
    let text = b"CREATE TABLE t AS SELECT 1";
    let blob = lab.blob(text);
    let files = std::mem::take(&mut lab.files);
    lab.append(DatabaseOperation::Script(ScriptText::Blob(blob)).on(name("shop")));
    lab.append(sql("shop", &["SELECT * FROM t"]));
    lab.append(sql("other", &["SELECT 1"]));
    let progress = lab.pull(10);
    assert_eq!((progress.applied.len(), progress.needs_blob), (1, Some((Slot(3), blob))));
    fs::write(&files.0[&blob.digest], "CREATE TABLE t AS SELECT 2").unwrap();
    lab.files = files;
    assert_eq!(lab.pull(10).needs_blob, Some((Slot(3), blob)));
    lab.blob(text);
    assert_eq!(results(&lab.catch_up(10)[1])[0].rows, [[Value::Integer(1)]]);
    let of_catalogue = DatabaseOperation::Script(ScriptText::Blob(blob)).on(DatabaseName::catalogue());
    check_code(&lab.one(of_catalogue), Code::StatementDenied);
}

#[test]
fn limits_scale_with_script_size() {
    let mut lab = Lab::with_database("shop");
    results(&lab.one(script("CREATE TABLE t(x)")));
    check_code(&lab.one(script(&"INSERT INTO t VALUES(zeroblob(10000));".repeat(300))), Code::TooLarge);
    check_code(&lab.one(script(&"DROP TABLE IF EXISTS u;".repeat(3_000))), Code::TooLarge);
    results(&lab.one(script(&format!("INSERT INTO t VALUES('{}');", "x".repeat(10_000)).repeat(300))));
    assert_eq!(lab.value("shop", "SELECT count(*) FROM t"), Value::Integer(300));
}

#[test]
fn script_cannot_corrupt_the_schema() {
    let mut lab = Lab::with_database("shop");
    results(&lab.one(script("CREATE TABLE t(x); CREATE VIRTUAL TABLE f USING fts5(x)")));
    let before = lab.rows("shop", "SELECT * FROM sqlite_schema");
    let declare = |name: &str, rest: &str| {
        format!("INSERT INTO sqlite_master VALUES('table', '{name}', '{name}', 0, 'CREATE VIRTUAL TABLE {rest}');")
    };
    let fts = declare("v", "v USING fts4(x)");
    for text in [
        "UPDATE sqlite_schema SET sql = ''",
        "DELETE FROM sqlite_schema",
        "INSERT INTO sqlite_schema VALUES('table', 'v', 'v', 2, 'CREATE TABLE v(x)')",
        "DELETE FROM sqlite_d3b_state",
        "DELETE FROM f_data",
        "RELEASE sqlite_d3b_operation",
        "COMMIT",
        &declare("v", "w USING fts4(x)"),
        &declare("t", "t USING fts4(x)"),
        &declare("if", "IF NOT EXISTS t USING fts4(x)"),
        &declare("v", "v USING fts4(x"),
        &declare("v", "v USING fts4(x); SELECT 1"),
        &declare("v", "v USING dbstat"),
        &declare("v", "v USING rtree(id, a, b)"),
        &declare("v", "v USING fts4(content=sqlite_d3b_state)"),
        &declare("sqlite_v", "sqlite_v USING fts4(x)"),
        &fts.repeat(2),
        &format!("{fts} CREATE TABLE v_stat(id, value, other DEFAULT (random()))"),
        &format!("{fts} CREATE TABLE v_stat(id, value); CREATE TRIGGER a INSERT ON V_STAT BEGIN SELECT 1; END"),
    ] {
        let applied = lab.one(script(&format!("PRAGMA writable_schema=ON; {text}")));
        assert!(matches!(applied.outcome, Some(Err(_))), "{text}");
        assert_eq!(lab.rows("shop", "SELECT * FROM sqlite_schema"), before, "{text}");
    }
    results(&lab.one(script(&fts)));
    assert_eq!(lab.replica(100).fingerprints(), lab.fingerprints());
}

#[test]
fn connection_state_does_not_outlive_script() {
    let mut lab = Lab::with_database("shop");
    let statistics = "INSERT INTO sqlite_stat1 VALUES('c', NULL, '9')";
    results(&lab.one(script("CREATE TABLE p(id PRIMARY KEY); CREATE TABLE c(p REFERENCES p CHECK(p > 0)); ANALYZE")));
    for end in ["", "wrong", "BEGIN", "INSERT OR ROLLBACK INTO p VALUES(7), (7)"] {
        let settings =
            "PRAGMA foreign_keys=0; PRAGMA ignore_check_constraints=1; INSERT INTO c VALUES(-abs(random() / 2))";
        let applied = lab.one(script(&format!("{settings}; {statistics}; {statistics}; {end}")));
        assert_eq!(applied.outcome.unwrap().is_ok(), end.is_empty());
        check_code(&lab.one(sql("shop", &["INSERT INTO c VALUES(1)"])), Code::Constraint);
        check_code(&lab.one(sql("shop", &["INSERT INTO p VALUES(0)", "INSERT INTO c VALUES(0)"])), Code::Constraint);
        check_code(&lab.one(sql("shop", &[statistics])), Code::StatementDenied);
    }
    assert_eq!(lab.replica(100).fingerprints(), lab.fingerprints());
}
