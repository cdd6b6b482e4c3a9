//! In-memory process state must not affect results: a restarted replica produces the same results as one that kept
//! running.

use super::scripts::script;
use super::*;

/// Applies a log in one batch, in small batches, and with a restart after every batch, and compares the results.
#[track_caller]
fn check_same(lab: &mut Lab) {
    let expected = lab.catch_up(1_000);
    let fingerprints = lab.fingerprints();
    for (batch, restarts) in [(1, false), (2, false), (3, false), (1, true), (2, true)] {
        let mut other = Lab::new().with_log_of(lab);
        let mut applied = Vec::new();
        while applied.len() < other.log.len() {
            applied.extend(other.pull(batch).applied);
            if restarts {
                other.engine().checkpoint().unwrap();
                other.restart();
            }
        }
        let way = format!("batches of {batch}, restarts: {restarts}");
        for (found, expected) in applied[applied.len() - expected.len()..].iter().zip(&expected) {
            assert_eq!(found, expected, "{way}");
        }
        if !restarts {
            assert_eq!(other.fingerprints(), fingerprints, "{way}");
        }
    }
}

#[test]
fn generated_column_names_and_cursor_ids_are_the_same_everywhere() {
    let mut lab = Lab::with_database("shop");
    lab.append(sql("shop", &["CREATE VIEW v AS SELECT a, a, a, a, a, a, a FROM t", "CREATE TABLE t(a)"]));
    lab.append(sql("shop", &["CREATE TABLE u AS SELECT * FROM v", "CREATE VIRTUAL TABLE f USING fts5(a)"]));
    lab.append(sql("shop", &["INSERT INTO f SELECT name FROM pragma_table_info('v')"]));
    for _ in 0..3 {
        lab.append(sql("shop", &["INSERT INTO t SELECT f.f || g.f FROM f, f AS g"]));
    }
    check_same(&mut lab);
    play(&mut lab, "SELECT a FROM f => a a:1 a:2 a:3 a:4 a:5 a:6\nSELECT DISTINCT a FROM t => 12");
}

#[test]
fn cached_view_columns_do_not_affect_results() {
    let mut lab = shop();
    lab.append(sql("shop", &["CREATE VIEW v AS SELECT 1, 2", "CREATE VIEW w AS SELECT * FROM missing"]));
    for query in
        ["SELECT * FROM v", "SELECT name, ncol FROM pragma_table_list", "SELECT ncol FROM v, pragma_table_list"]
    {
        (0..4).for_each(|_| lab.append(sql("shop", &[query])));
    }
    let views: Vec<_> = (0..60).map(|i| format!("CREATE VIEW n{i} AS SELECT 1 FROM n{}", i + 1)).collect();
    lab.append(scripts::script(&format!("{}; CREATE TABLE n60(x)", views.join(";"))));
    lab.append(sql("shop", &["SELECT 1 FROM n0"]));
    let nested: String = (0..970).map(|i| format!("c{i} AS (SELECT 1 FROM c{}), ", i + 1)).collect();
    lab.append(sql("shop", &[&format!("WITH {nested} c970 AS (SELECT 1 FROM n0) SELECT 1 FROM c0")]));
    check_same(&mut lab);
}

#[test]
fn in_memory_schema_order_does_not_affect_results() {
    let mut lab = Lab::with_database("shop");
    for table in 0..40 {
        lab.append(sql("shop", &[&format!("CREATE TABLE t{table}(x)"), &format!("INSERT INTO t{table} VALUES(1)")]));
    }
    for table in (0..40).step_by(3) {
        lab.append(sql("shop", &[&format!("DROP TABLE t{table}")]));
    }
    lab.append(sql("shop", &["ANALYZE"]));
    lab.append(sql("shop", &["SELECT * FROM sqlite_stat1"]));
    lab.append(sql("shop", &["PRAGMA table_list"]));
    lab.append(sql("shop", &["CREATE TABLE copy AS SELECT * FROM sqlite_stat1"]));
    check_same(&mut lab);
}

#[test]
fn in_memory_statistics_match_disk() {
    let mut lab = Lab::with_database("shop");
    lab.append(sql(
        "shop",
        &[
            "CREATE TABLE a(x, y)",
            "CREATE INDEX ax ON a(x)",
            "CREATE TABLE b(x, y)",
            "CREATE INDEX bx ON b(x)",
            "CREATE TABLE c(n INTEGER PRIMARY KEY, x)",
            "INSERT INTO a WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 5) SELECT i, -i FROM n",
            "INSERT INTO b WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 2000) SELECT i % 10, -i FROM n",
        ],
    ));
    lab.append(sql("shop", &["ANALYZE"]));
    lab.append(sql("shop", &["DELETE FROM a"]));
    // ANALYZE writes no row for an empty table, and SQLite keeps the old statistics in memory.
    lab.append(sql("shop", &["ANALYZE"]));
    lab.append(sql(
        "shop",
        &["INSERT INTO a WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 300) SELECT i % 10, -i FROM n"],
    ));
    let join = "SELECT a.y, b.y FROM a JOIN b ON a.x = b.x";
    lab.append(sql("shop", &[&format!("EXPLAIN QUERY PLAN {join}")]));
    lab.append(sql("shop", &[&format!("INSERT INTO c(x) {join} LIMIT 100").replace("a.y, b.y", "a.y || b.y")]));
    lab.append(sql("shop", &["SELECT group_concat(x) FROM c"]));
    check_same(&mut lab);
}

#[test]
fn reexecuted_operations_use_old_statistics() {
    let mut lab = Lab::with_database("shop");
    lab.append(sql(
        "shop",
        &[
            "CREATE TABLE a(x, y)",
            "CREATE INDEX ax ON a(x)",
            "CREATE TABLE b(x, y)",
            "CREATE INDEX bx ON b(x)",
            "CREATE TABLE c(n INTEGER PRIMARY KEY, x UNIQUE)",
            "ANALYZE",
            "INSERT INTO a WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 300) SELECT i % 10, -i FROM n",
            "INSERT INTO b WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 3) SELECT i % 10, -i FROM n",
        ],
    ));
    lab.catch_up(10);
    let join = "SELECT a.y || ' ' || b.y FROM a JOIN b ON a.x = b.x LIMIT 100";
    lab.append(sql("shop", &[&format!("INSERT INTO c(x) {join}"), "SELECT group_concat(x) FROM c"]));
    lab.append(sql("shop", &["ANALYZE"]));
    lab.append(sql("shop", &["INSERT OR ROLLBACK INTO c(n, x) SELECT 1000, x FROM c LIMIT 1"]));
    lab.append(sql("shop", &["DELETE FROM c", &format!("INSERT INTO c(x) {join}"), "SELECT group_concat(x) FROM c"]));
    check_same(&mut lab);
}

/// SQLite inspects bound values and evaluates `datetime('now')` while planning, and a process may cache the plan.
#[test]
fn plans_do_not_depend_on_earlier_entries() {
    let mut lab = Lab::with_database("shop");
    let years = "WITH n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT 2000) \
                 INSERT INTO e(at, kind) SELECT datetime('2033-01-01', (-2 * i) || ' days'), i % 10 FROM n";
    let schema = ["CREATE TABLE e(id INTEGER PRIMARY KEY, at, kind)", "CREATE TABLE o(id)", years];
    lab.append(sql("shop", &schema));
    lab.append(sql("shop", &["CREATE INDEX ea ON e(at)", "CREATE INDEX ek ON e(kind)", "ANALYZE"]));
    let due = "INSERT INTO o SELECT id FROM e WHERE at > datetime('now') AND kind = 1";
    lab.append(sql("shop", &[due]));
    lab.append(sql("shop", &[due]));
    // Few rows match now, so a different index is better.
    lab.clock_ms += 3_150 * 86_400_000;
    lab.append(sql("shop", &[due]));
    for since in ["2023-11-14", "2023-11-15", "2032-06-30", "2023-11-14"] {
        let after = "INSERT INTO o SELECT id FROM e WHERE at > ? AND kind = 1";
        lab.append(
            Batch { statements: vec![statement(after, vec![Value::Text(since.to_owned())])], ..Batch::default() }
                .on(name("shop")),
        );
    }
    check_same(&mut lab);
}

#[test]
fn fingerprint_covers_create_table_as_rows() {
    let fingerprints = ["1, 2", "1, 3", "2, 1", "1", "'1', 2"].map(|row| {
        let mut lab = Lab::with_database("shop");
        // The schema is the same for all of them.
        let applied =
            lab.one(sql("shop", &[&format!("CREATE TABLE \"a \"\" copy\" AS SELECT * FROM (VALUES({row}))")]));
        results(&applied);
        applied.fingerprint
    });
    for (index, fingerprint) in fingerprints.iter().enumerate() {
        assert!(!fingerprints[..index].contains(fingerprint), "{index}");
    }
}

#[test]
fn full_text_search_merges_after_each_operation() {
    let mut lab = Lab::with_database("shop");
    lab.append(sql("shop", &["CREATE TABLE t(x)", "INSERT INTO t VALUES(1)"]));
    lab.append(sql("shop", &["CREATE VIRTUAL TABLE f USING fts4(x)"]));
    lab.append(sql("shop", &["INSERT INTO f(f) VALUES('automerge=2')"]));
    for round in 0..40 {
        let many = "INSERT INTO f WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 300) \
                    SELECT hex(randomblob(20)) || ' word' || i FROM n";
        lab.append(sql("shop", &[many]));
        if round % 7 == 3 {
            lab.append(sql("shop", &["INSERT OR ROLLBACK INTO t(rowid) VALUES(1)"]));
        }
        lab.append(sql("shop", &["SELECT level, idx, start_block, leaves_end_block, end_block FROM f_segdir"]));
    }
    check_same(&mut lab);
    assert_eq!(super::quotas::check_sizes(&mut lab), Ok(()));
}

/// Statements that leave an FTS4 module with enough new segments for a merge, which updates `f_stat`.
const MERGE_DUE: [&str; 4] = [
    "CREATE VIRTUAL TABLE f USING fts4(x)",
    "INSERT INTO f(f) VALUES('automerge=2')",
    "INSERT INTO f SELECT group_concat('w' || value, ' ') FROM generate_series(1, 20000)",
    "INSERT INTO f(f) VALUES('flush')",
];

/// Ordinary tables with the names of that module's shadow tables, and a trigger that runs `body`.
fn lookalikes(body: &str) -> String {
    format!(
        "CREATE TABLE f_segdir AS SELECT 9 AS level; CREATE TABLE f_stat(id INTEGER PRIMARY KEY, value); \
         INSERT INTO f_stat VALUES(1, x'0000'); CREATE TRIGGER g AFTER INSERT ON f_stat BEGIN {body}; END;"
    )
}

/// A rollback reloads the schema, but the old module stays in the transaction even after its table is dropped.
#[test]
fn sql_of_a_module_belongs_to_its_operation() {
    let mut lab = shop();
    let due = MERGE_DUE.join("; ");
    let detach = "SAVEPOINT s; CREATE TABLE u(x); ROLLBACK TO s; RELEASE s; DROP TABLE f";
    let applied = lab.one(script(&format!("{due}; {detach}; {}", lookalikes("INSERT INTO t(x) VALUES(random())"))));
    check_code(&applied, Code::StatementDenied);
    assert_eq!(count(&mut lab), Value::Integer(0));
    lab.append(sql("shop", &["SELECT x FROM t"]));
    check_same(&mut lab);
}

#[test]
fn program_does_not_depend_on_whether_the_temp_database_is_open() {
    let connection = rusqlite::Connection::open_in_memory().unwrap();
    connection.execute_batch("CREATE TABLE t(x UNIQUE)").unwrap();
    let length =
        |sql| connection.prepare(&format!("EXPLAIN {sql}")).unwrap().query_map([], |_| Ok(())).unwrap().count();
    let statements =
        ["PRAGMA table_info(t)", "PRAGMA index_list(t)", "DROP VIEW IF EXISTS v", "DROP TRIGGER IF EXISTS temp.g"];
    let closed = statements.map(length);
    connection.execute_batch("SELECT 1 FROM sqlite_temp_schema").unwrap();
    assert_eq!(statements.map(length), closed);
}

#[test]
fn connecting_a_module_evaluates_no_expression() {
    // The module would accept each of these, if it could read them.
    for config in [
        "CREATE VIEW f_config AS SELECT 'version' AS k, 4 AS v",
        "CREATE TABLE f_config(k PRIMARY KEY, v AS (4)); INSERT INTO f_config VALUES('version')",
    ] {
        let mut lab = Lab::new();
        let blob =
            lab.blob(&database_file(&format!("CREATE VIRTUAL TABLE f USING fts5(x); DROP TABLE f_config; {config}")));
        catalogue_result(&lab.one(upload("shop", Some(blob), InsertMode::Replace)));
        check_code(&lab.one(sql("shop", &["INSERT INTO f VALUES('word')"])), Code::SqlError);
    }
    play(
        &mut shop(),
        "CREATE VIEW texts AS SELECT 1 AS rowid, 'word' AS x && CREATE VIRTUAL TABLE f USING fts4(content=texts)
         INSERT INTO f(f) VALUES('rebuild')
         SELECT x FROM f WHERE f MATCH 'word' => word",
    );
}

#[test]
fn statement_that_fails_to_compile_leaves_no_module_connected() {
    let mut lab = shop();
    play(&mut lab, "CREATE VIRTUAL TABLE f USING fts5(x)");
    check_code(&lab.one(sql("shop", &["DELETE FROM t", "SELECT 1 FROM f, missing"])), Code::SqlError);
    let id = lab.id("shop");
    let connection = lab.open_database(id).connection();
    connection.prepare("SELECT 1 FROM f").unwrap();
    assert!(d3b_sqlite::modules::take_connected(connection), "this statement had to connect it again");
}

#[test]
fn arguments_of_a_module_declare_only_columns() {
    play(
        &mut shop(),
        "CREATE VIRTUAL TABLE g USING geopoly(a, UNIQUE(a)) !> each argument of g must be one column
         CREATE VIRTUAL TABLE g USING geopoly(a TEXT PRIMARY KEY)
         SELECT (SELECT count(*) FROM g) + count(*) FROM pragma_index_list('g') => 0",
    );
}

#[test]
fn index_of_a_virtual_table_ends_with_its_connection() {
    play(
        &mut shop(),
        "CREATE VIRTUAL TABLE f USING fts5(x) && CREATE VIRTUAL TABLE v USING fts5vocab(f, row)
         DELETE FROM t && SELECT count(*) FROM v => 0
         DELETE FROM t && SELECT count(*) FROM pragma_index_list('v') => 0",
    );
}

#[test]
fn module_runs_no_foreign_key_action() {
    for (module, shadow) in [("fts5(a, b)", "docsize"), ("fts4(a, b)", "content"), ("rtree(id, a, b)", "rowid")] {
        let mut lab = shop();
        let schema = format!(
            "CREATE VIRTUAL TABLE v USING {module} && INSERT INTO v(a, b) VALUES(1, 2)
             CREATE TABLE child(parent REFERENCES v_{shadow} ON DELETE CASCADE)"
        );
        play(&mut lab, &schema);
        check_code(&lab.one(sql("shop", &["DELETE FROM v WHERE rowid = 1"])), Code::StatementDenied);
        check_code(&lab.one(sql("shop", &["DROP TABLE v"])), Code::StatementDenied);
        play(
            &mut lab,
            "SELECT count(*) FROM v => 1
             DROP TABLE child && DELETE FROM v WHERE rowid = 1
             SELECT count(*) FROM v => 0",
        );
    }
}

#[test]
fn statement_ends_with_the_transaction_that_a_nested_one_rolls_back() {
    let connection = rusqlite::Connection::open_in_memory().unwrap();
    let nested = |call: &mut rusqlite::functions::Context<'_>| {
        // SAFETY: the connection is only used during the call, on this thread.
        Ok(unsafe { call.get_connection() }?.execute("INSERT OR ROLLBACK INTO t VALUES(NULL)", []).is_ok())
    };
    connection.create_scalar_function("nested", 0, rusqlite::functions::FunctionFlags::SQLITE_UTF8, nested).unwrap();
    connection.execute_batch("CREATE TABLE t(x NOT NULL); BEGIN; INSERT INTO t VALUES(1)").unwrap();
    let error = connection.execute_batch("SELECT nested()").unwrap_err();
    assert!(d3b_sqlite::error::has_code(&error, rusqlite::ErrorCode::ConstraintViolation), "{error}");
    assert_eq!(connection.query_row("SELECT count(*) FROM t", [], |row| row.get(0)), Ok(0));
}

/// The callback stands for a module constructor that ignores an error.
#[test]
fn prepare_fails_if_a_nested_statement_rolls_back() {
    let connection = rusqlite::Connection::open_in_memory().unwrap();
    let define = |connection: &rusqlite::Connection, name: &str| {
        connection.execute("INSERT OR ROLLBACK INTO t VALUES(NULL)", []).unwrap_err();
        connection.create_collation(name, str::cmp)
    };
    connection.collation_needed(define).unwrap();
    connection.execute_batch("CREATE TABLE t(x NOT NULL); BEGIN").unwrap();
    let error = connection.prepare("INSERT INTO t SELECT 'a' < 'b' COLLATE late").unwrap_err();
    assert!(d3b_sqlite::error::has_code(&error, rusqlite::ErrorCode::ConstraintViolation), "{error}");
}

/// The PRAGMA expires the module's statements, and one of those is itself a PRAGMA.
#[test]
fn module_may_flush_after_a_pragma() {
    play(
        &mut shop(),
        "CREATE VIRTUAL TABLE f USING fts5(x)
         INSERT INTO f VALUES('word') && PRAGMA recursive_triggers = ON
         SELECT count(*) FROM f('word') => 1",
    );
}

#[test]
fn module_of_a_rejected_operation_runs_no_sql() {
    let mut lab = shop();
    results(&lab.one(script(&lookalikes("INSERT INTO t(x) VALUES(1)"))));
    let statements = [&["DROP TABLE f_segdir", "DROP TABLE f_stat"][..], &MERGE_DUE, &["SELECT missing"]].concat();
    check_code(&lab.one(sql("shop", &statements)), Code::SqlError);
    assert_eq!(count(&mut lab), Value::Integer(0));
}

#[test]
fn fingerprint_covers_fts_buffers() {
    let fingerprints = ["one", "two"].map(|word| {
        let mut lab = Lab::with_database("shop");
        // A contentless table stores only the index, which it flushes last.
        results(&lab.one(sql("shop", &["CREATE VIRTUAL TABLE f USING fts5(x, content='')"])));
        lab.append(sql("shop", &[&format!("INSERT INTO f(rowid, x) VALUES(1, '{word}')")]));
        lab.append(sql("shop", &["SELECT changes(), total_changes(), last_insert_rowid()"]));
        let applied = lab.catch_up(10);
        assert_eq!(results(&applied[1])[0].rows, [[Value::Integer(0), Value::Integer(0), Value::Integer(0)]]);
        applied[0].fingerprint
    });
    assert_ne!(fingerprints[0], fingerprints[1]);
}

#[test]
fn cached_fts_settings_do_not_affect_results() {
    let mut lab = Lab::with_database("shop");
    lab.append(sql("shop", &["CREATE VIRTUAL TABLE f USING fts5(x)", "INSERT INTO f VALUES('one'), ('two')"]));
    lab.append(sql("shop", &["INSERT INTO f(f, rank) VALUES('crisismerge', 3)"]));
    // This writes the config version, which a new process has not read yet.
    lab.append(sql("shop", &["INSERT INTO f(f) VALUES('rebuild')"]));
    lab.append(sql("shop", &["SELECT id, hex(block) FROM f_data"]));
    check_same(&mut lab);
}

#[test]
fn stale_fts_bindings_do_not_affect_results() {
    let mut lab = Lab::with_database("shop");
    lab.append(sql("shop", &["CREATE VIRTUAL TABLE f USING fts5(x, content='', contentless_delete=1)"]));
    lab.append(sql("shop", &["INSERT INTO f(rowid, x) VALUES(21, 'one')", "SELECT * FROM nowhere"]));
    // For a row without a rowid, FTS5 first writes with the rowid that is still bound to its statement.
    lab.append(sql("shop", &["INSERT INTO f(x) VALUES('two')"]));
    lab.append(sql("shop", &["INSERT INTO f(x) VALUES('three')"]));
    check_same(&mut lab);
}

#[test]
fn full_text_search_in_views_and_triggers_is_detected() {
    let mut lab = Lab::with_database("shop");
    lab.append(sql(
        "shop",
        &["CREATE TABLE t(x)", "CREATE VIRTUAL TABLE f USING fts5(x, content='', contentless_delete=1)"],
    ));
    lab.append(sql("shop", &["CREATE TRIGGER g AFTER INSERT ON t BEGIN INSERT INTO F(x) VALUES(new.x); END"]));
    lab.append(sql("shop", &["CREATE VIEW v AS SELECT rowid AS id FROM f"]));
    for round in 0..4 {
        lab.append(sql("shop", &[&format!("INSERT INTO t VALUES('one {round}')"), "SELECT count(*) FROM v"]));
        lab.append(sql("shop", &["INSERT INTO t VALUES('two')", "SELECT * FROM nowhere"]));
    }
    check_same(&mut lab);
}
