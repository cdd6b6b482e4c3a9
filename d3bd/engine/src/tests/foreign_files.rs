//! Tests of files created by other programs and other SQLite builds. `tests/compat/corpus/` has real examples.

use std::sync::Arc;

use rusqlite::Connection;
use rusqlite::functions::FunctionFlags;

use super::*;
use crate::scrub::{ScrubPace, Scrubbed};

/// Opens a file as its application does: with custom functions and collations, and a different `sin`.
fn open_as_application(path: &Path) -> Connection {
    let connection = Connection::open(path).unwrap();
    let flags = FunctionFlags::SQLITE_DETERMINISTIC;
    for name in ["own", "valid", "sin"] {
        connection.create_scalar_function(name, 1, flags, |call| call.get::<f64>(0)).unwrap();
    }
    connection.create_collation("backwards", |one, other| other.cmp(one)).unwrap();
    connection.create_collation("phonebook", |one, other| other.cmp(one)).unwrap();
    connection
}

fn upload_file(lab: &mut Lab, path: &Path) {
    check_upload(path, &soon()).unwrap();
    let blob = lab.blob(&fs::read(path).unwrap());
    catalogue_result(&lab.one(upload("shop", Some(blob), InsertMode::Replace)));
}

#[test]
fn missing_features_fail_only_when_used() {
    let mut lab = Lab::new();
    let path = lab.directory.path().join("theirs");
    let schema = "CREATE TABLE plain(x); CREATE TABLE checked(x CHECK(valid(x)));
        CREATE TABLE tags(tag PRIMARY KEY COLLATE backwards) WITHOUT ROWID; INSERT INTO tags VALUES('a'), ('b');
        CREATE TABLE decks(id, name COLLATE backwards UNIQUE); INSERT INTO decks VALUES(1, 'a'), (2, 'b');
        CREATE TABLE t(x, y AS (own(x)) NOT NULL); CREATE INDEX i ON t(own(x)); INSERT INTO t VALUES(1), (2);
        CREATE INDEX j ON decks(name COLLATE phonebook);
        CREATE TRIGGER g AFTER UPDATE OF x ON plain BEGIN SELECT first(1), second(2); END;
        CREATE VIRTUAL TABLE f USING fts4(x, tokenize=porter); PRAGMA writable_schema=ON;
        UPDATE sqlite_schema SET sql = replace(sql, 'porter', 'mozporter');
        INSERT INTO sqlite_schema VALUES('table', 'v', 'v', 0, 'CREATE VIRTUAL TABLE v USING spatial()')";
    open_as_application(&path).execute_batch(schema).unwrap();
    upload_file(&mut lab, &path);
    play(
        &mut lab,
        "INSERT INTO plain VALUES(1) && UPDATE decks SET id = id + 1 && CREATE TABLE more(x)
         SELECT * FROM tags => b a
         SELECT (SELECT count(*) FROM decks), sum(x) FROM t => 2|3
         SELECT * FROM decks WHERE name = 'a' !> no such collation sequence: backwards
         INSERT INTO decks VALUES(3, 'c') !> no such collation sequence
         UPDATE plain SET x = 2 !> no such function
         SELECT y FROM t !> own
         SELECT * FROM v !> no such module
         VACUUM !> no such",
    );
    let readers = lab.engine().readers().clone();
    assert_eq!(
        readers.metadata.missing(&name("shop"), &soon()).unwrap().join(", "),
        "collation backwards, collation phonebook, \
         function first, function own, function second, function valid, module spatial, \
         tokenizer mozporter"
    );
    struct Unpaced;
    impl ScrubPace for Unpaced {
        fn read(&self, _: u64) -> bool {
            true
        }
    }
    let scrubbed = readers.scrubber.scrub(lab.id("shop"), &(Arc::new(Unpaced) as _));
    assert!(matches!(scrubbed, Scrubbed::Intact { .. }), "{scrubbed:?}");
    assert_eq!(readers.warnings.by_name(), [].into());
    let download = lab.directory.path().join("download");
    crate::tests::download(&readers, "shop", &download, &soon()).unwrap();
    upload_file(&mut lab, &download);

    // Missing functions must not hide corruption from the check. The third page holds the table `checked`.
    let mut bytes = fs::read(&path).unwrap();
    bytes[2 * 4096 + 7] = 9;
    fs::write(&path, bytes).unwrap();
    assert!(check_upload(&path, &soon()).unwrap_err().to_string().contains("corrupt"));
}

#[test]
fn computed_indexes_are_valid_after_upload_and_download() {
    let mut lab = Lab::new();
    let path = lab.directory.path().join("theirs");
    let download = lab.directory.path().join("download");
    let schema = "CREATE TABLE t(x REAL); INSERT INTO t VALUES(0.1 + 0.2), (2); CREATE INDEX exact ON t(x + 1);
        CREATE INDEX digits ON t('EUR ' || x); CREATE UNIQUE INDEX sine ON t(sin(x)) WHERE x > 0 OR x < -1;
        CREATE INDEX long ON t(x) WHERE length(x) > 17;
        CREATE TABLE pragma_index_list(x); CREATE VIRTUAL TABLE r USING rtree(a, b, c);
        CREATE INDEX theirs ON t(x COLLATE backwards)";
    open_as_application(&path).execute_batch(schema).unwrap();
    upload_file(&mut lab, &path);
    let script = "PRAGMA integrity_check => ok
        SELECT x FROM t INDEXED BY sine WHERE sin(x) = sin(2) AND x > 0 => 2.0
        SELECT sql FROM sqlite_schema WHERE name = 'digits' => CREATE INDEX digits ON t('EUR ' || x)";
    play(&mut lab, script);
    assert_eq!(
        crate::tests::download(&lab.engine().readers(), "shop", &download, &soon()).unwrap(),
        ["digits", "sine", "long"]
    );
    let sql = "SELECT * FROM pragma_integrity_check, t WHERE sin(x) = sin(2) AND x > 0";
    assert_eq!(open_as_application(&download).query_row(sql, [], |row| row.get(0)), Ok("ok".to_owned()));
    upload_file(&mut lab, &download);
    play(&mut lab, script);
}

/// SQLite gives up after 25 indexes with a missing collation, and remembers them for later statements.
#[test]
fn missing_collation_does_not_make_outcomes_history_dependent() {
    let mut lab = Lab::new();
    let path = lab.directory.path().join("theirs");
    let indexes: String = (0..30).map(|number| format!("CREATE INDEX i{number} ON t(x, c);")).collect();
    let schema = "CREATE TABLE o(x); CREATE TABLE t(x, c COLLATE backwards); INSERT INTO t VALUES(1, 'a')";
    open_as_application(&path).execute_batch(&format!("{schema}; {indexes}")).unwrap();
    upload_file(&mut lab, &path);
    play(&mut lab, &"INSERT INTO o SELECT x FROM t WHERE x = 1 RETURNING x => 1\n".repeat(2));
}

/// The writer remembers how the dropped table spelled the collation, and a new overlay does not.
#[test]
fn spelling_of_a_missing_collation_does_not_fail_a_commit() {
    use super::transactions::{begin, check_committed, commit, run};
    let mut lab = Lab::new();
    let path = lab.directory.path().join("theirs");
    open_as_application(&path).execute_batch("CREATE TABLE o(x); CREATE TABLE t(c COLLATE backwards)").unwrap();
    upload_file(&mut lab, &path);
    results(&lab.one(sql("shop", &["DROP TABLE t"])));
    let mut overlay = begin(&mut lab);
    run(&mut overlay, "INSERT INTO o VALUES(1)").result.unwrap();
    run(&mut overlay, "DELETE FROM o WHERE x < 'b' COLLATE BACKWARDS").result.unwrap_err();
    check_committed(&commit(&mut lab, overlay));
}

/// A table shadows the table-valued function with the same name.
#[test]
fn tables_may_shadow_table_valued_functions() {
    let mut lab = Lab::new();
    let path = lab.directory.path().join("theirs");
    let names = d3b::sql::pragma::PRAGMAS.iter().map(|(name, _)| format!("pragma_{name}"));
    let tables: String = names.chain(["dbstat".to_owned()]).map(|name| format!("CREATE TABLE {name}(x);")).collect();
    let schema =
        "CREATE TABLE p(id INTEGER PRIMARY KEY, e F32_BLOB(1)); CREATE TABLE c(p REFERENCES p ON DELETE CASCADE)";
    open_as_application(&path).execute_batch(&format!("BEGIN; {tables} {schema}; COMMIT")).unwrap();
    upload_file(&mut lab, &path);
    lab.one(DatabaseOperation::KeepChanges { keep: true }.on(name("shop")));
    play(
        &mut lab,
        "INSERT INTO p VALUES(1, '[1]') && INSERT INTO c VALUES(1) && CREATE INDEX i ON p(libsql_vector_idx(e))
         SELECT id FROM vector_top_k('i', '[1]', 1) => 1
         CREATE TABLE copied AS SELECT 1 AS a, 2 AS a
         ALTER TABLE c ALTER COLUMN p TO p NOT NULL REFERENCES p ON DELETE CASCADE
         CREATE TABLE bytecode(x) && INSERT INTO bytecode VALUES(1)
         INSERT INTO dbstat VALUES(1) && INSERT INTO pragma_data_version SELECT x FROM dbstat
         SELECT x, (SELECT count(*) FROM dbstat) FROM pragma_data_version => 1|1
         INSERT INTO dbstat SELECT count(*) FROM temp.dbstat !> replica-local
         SELECT * FROM temp.PRAGMA_data_version !> replica-local
         PRAGMA database_list => 0|main|
         VACUUM",
    );
    let text = d3b::script::ScriptText::Inline("DROP TABLE p".into());
    check_code(&lab.one(DatabaseOperation::Script(text).on(name("shop"))), Code::Constraint);
}

#[test]
fn views_and_triggers_can_search_full_text() {
    play(
        &mut Lab::with_database("shop"),
        "CREATE VIRTUAL TABLE f USING fts5(x) && CREATE VIRTUAL TABLE g USING fts4(x) && CREATE TABLE t(x)
         INSERT INTO f VALUES('a b') && INSERT INTO g VALUES('a b')
         CREATE VIEW v AS SELECT highlight(f, 0, '[', ']'), snippet(f, 0, '', '', '', 1), bm25(f) < 0 FROM f WHERE f MATCH 'a'
         SELECT * FROM v => [a] b|a|1
         CREATE VIEW w AS SELECT snippet(g), offsets(g), length(matchinfo(g)), length(matchinfo(g, 'p')) FROM g WHERE g MATCH 'a'
         SELECT * FROM w => <b>a</b> b|0 0 0 1|20|4
         CREATE TRIGGER r AFTER INSERT ON t BEGIN DELETE FROM f WHERE f MATCH new.x; END
         INSERT INTO t VALUES('b') && SELECT count(*) FROM v => 0
         INSERT INTO t SELECT bm25(1) !> unable to use function bm25",
    );
}
