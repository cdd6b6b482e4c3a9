//! Whatever a tenant stores or sends, d3b's own work is bounded, and the database stays in service.

use d3b::ResultParts;
use d3b::functions::{Declaration, StepFunctions};

use super::transactions::{STAMP, TIME_MAX, begin, commit};
use super::*;
use crate::scrub::Scrubbed;

#[track_caller]
fn check_in_service(lab: &mut Lab) {
    lab.restart();
    results(&lab.one(sql("shop", &["INSERT INTO t DEFAULT VALUES"])));
    assert_eq!(lab.replica(7).fingerprints(), lab.fingerprints());
}

/// Returns why an upload of these bytes is rejected, or "accepted".
fn verdict(bytes: Vec<u8>) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), bytes).unwrap();
    match check_upload(file.path(), &soon()) {
        Ok(()) => "accepted".to_owned(),
        Err(crate::CheckError::Rejected(rejection)) => rejection.detail,
        Err(local) => panic!("{local:?}"),
    }
}

#[test]
fn temporary_limit_does_not_depend_on_the_page_cache() {
    let rows = |count| format!("SELECT printf('%0900d', value) FROM generate_series(1, {count})");
    let mut lab = shop();
    let id = lab.id("shop");
    // With the large cache, no temporary page reaches a file.
    for cache in ["temp.cache_size = 100000", "temp.cache_size = 5"] {
        for (count, fits) in [(700, true), (1_300, false)] {
            lab.open_database(id).connection().execute_batch(&format!("PRAGMA {cache}")).unwrap();
            let fill = format!("INSERT INTO staged {}", rows(count));
            let outcome = lab.one(sql("shop", &["CREATE TEMP TABLE staged(a UNIQUE)", &fill])).outcome.unwrap();
            assert_eq!(outcome.err().map(|it| it.code), (!fits).then_some(Code::TooLarge), "{cache}: {count}");
        }
    }
    check_in_service(&mut lab);
}

#[test]
fn steps_that_visit_many_pages_are_charged() {
    play(
        &mut shop(),
        "CREATE TABLE many AS SELECT value FROM generate_series(1, 100000)
         CREATE TABLE wide AS SELECT zeroblob(900000) AS first, 'x' AS last
         CREATE VIEW counts AS SELECT 1
         CREATE VIEW skips AS SELECT 1
         CREATE TRIGGER c INSTEAD OF INSERT ON counts BEGIN SELECT count(*) FROM many; END
         CREATE TRIGGER s INSTEAD OF INSERT ON skips BEGIN SELECT last FROM wide; END
         INSERT INTO counts SELECT value FROM generate_series(1, 10)
         INSERT INTO skips SELECT value FROM generate_series(1, 10)
         INSERT INTO counts SELECT value FROM generate_series(1, 2000) !> million steps
         INSERT INTO skips SELECT value FROM generate_series(1, 2000) !> million steps",
    );
}

#[test]
fn looking_up_column_names_is_charged() {
    let columns = (0..1_000).map(|column| format!("c{column}")).collect::<Vec<_>>().join(", ");
    let tables = ", wide".repeat(20);
    let insert = |names| format!("INSERT INTO t(x) SELECT 1 IN ({}) FROM t{tables}", vec!["x"; names].join(", "));
    let script =
        format!("CREATE TABLE wide({columns})\n{}\nSELECT 1 && {} !> million steps", insert(1_000), insert(10_000));
    play(&mut shop(), &script);
}

/// No statement is known to cause this error in our build.
#[test]
fn planner_error_is_an_outcome() {
    let (_connection, guard) = d3b_sqlite::connection::open_scratch_table("CREATE TABLE t(x)", "UTF-8").unwrap();
    let cause = rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_INTERNAL);
    let error = rusqlite::Error::SqliteFailure(cause, Some("internal query planner error".to_owned()));
    assert_eq!(d3b_sqlite::rejection::rejection(error, &guard).unwrap().code, Code::SqlError);
}

#[test]
fn client_function_with_a_built_in_name_cannot_break_the_schema() {
    let mut lab = shop();
    for function in ["abs", "stddev", "uuid4", "row_number", "sum", "vector32", "sqlite_version", "unknown"] {
        for arguments in [&["a"][..], &["a", "a"]] {
            let call = format!("{function}({})", arguments.join(", "));
            let arity = arguments.len() as i32;
            let declared =
                vec![Declaration { name: function.to_owned(), arity, aggregate: false, deterministic: true }];
            for text in [
                format!("CREATE TABLE u(a CHECK({call}))"),
                format!("CREATE TEMP TABLE u(a CHECK({call}))"),
                format!("CREATE TABLE u(a, b AS ({call}))"),
                format!("ALTER TABLE t ADD a CHECK({call})"),
                format!(
                    "ALTER TABLE t ALTER COLUMN x TO x UNIQUE CHECK({})",
                    call.replace("(a", "(x").replace(" a", " x")
                ),
            ] {
                let mut overlay = begin(&mut lab);
                let functions = StepFunctions { declared: declared.clone(), ..StepFunctions::default() };
                let step = overlay.run_round(&Statement::new(&*text), functions, 0, ResultParts::ALL, STAMP, TIME_MAX);
                let outcome = step.unwrap().result.and_then(|_| commit(&mut lab, overlay).outcome.unwrap());
                assert!(outcome.as_ref().err().is_none_or(|it| it.code == Code::SqlError), "{text}: {outcome:?}");
                let reset = ["DROP TABLE IF EXISTS u", "DROP TABLE t", "CREATE TABLE t(x UNIQUE)"];
                results(&lab.one(sql("shop", &reset)));
            }
        }
    }
    check_in_service(&mut lab);
}

#[test]
fn temporary_object_with_a_built_in_name_does_not_disturb_internal_sql() {
    let mut lab = shop();
    results(&lab.one(DatabaseOperation::KeepChanges { keep: true }.on(name("shop"))));
    for object in ["dbstat", "json_each", "pragma_table_xinfo", "pragma_index_info", "pragma_foreign_key_list", "t"] {
        for create in [
            format!("TEMP TABLE {object}(x)"),
            format!("TABLE temp.{object} AS SELECT 1"),
            format!("TEMP VIEW {object} AS SELECT 1"),
        ] {
            let create = format!("CREATE {create}");
            let texts =
                [&*create, "CREATE TABLE u AS SELECT 1", "ALTER TABLE u ADD y", "DELETE FROM u", "DROP TABLE u"];
            let code = lab.one(sql("shop", &texts)).outcome.unwrap().err().map(|it| it.code);
            assert_eq!(code, object.starts_with("pragma_").then_some(Code::StatementDenied), "{create}");
        }
    }
    check_in_service(&mut lab);
}

/// A database whose table `big` has 2,000 pages, more than one operation may write.
fn large() -> Lab {
    let mut lab = shop();
    results(&lab.one(sql("shop", &["CREATE TABLE big(x)"])));
    for _ in 0..5 {
        results(&lab.one(sql("shop", &["INSERT INTO big SELECT zeroblob(1000) FROM generate_series(1, 1600)"])));
    }
    lab
}

#[test]
fn bookkeeping_touches_no_more_pages_than_the_statement() {
    use rusqlite::ffi;
    let take_count = |lab: &mut Lab, counter| {
        let id = lab.id("shop");
        let mut count = 0;
        // SAFETY: the connection is open, and no job is using it.
        unsafe {
            ffi::sqlite3_db_status(lab.open_database(id).connection().handle(), counter, &raw mut count, &mut 0, 1)
        };
        count
    };
    for (text, reads_max) in [
        ("ALTER TABLE big ADD y DEFAULT 'long'", 20),
        ("CREATE TABLE IF NOT EXISTS big AS SELECT 1", 20),
        ("DELETE FROM big", 2_100),
        ("DROP TABLE big", 2_100),
    ] {
        let mut lab = large();
        let counters = [ffi::SQLITE_DBSTATUS_CACHE_MISS, ffi::SQLITE_DBSTATUS_CACHE_WRITE];
        counters.iter().for_each(|counter| _ = take_count(&mut lab, *counter));
        results(&lab.one(sql("shop", &[text])));
        let [reads, writes] = counters.map(|counter| take_count(&mut lab, counter));
        assert!(reads <= reads_max && writes <= 20, "{text}: {reads} reads, {writes} writes");
        assert_eq!(quotas::check_sizes(&mut lab), Ok(()));
    }
}

#[test]
fn emptying_a_table_is_counted_and_fingerprinted() {
    let [mut fewer, mut more] = [shop(), shop()];
    for (lab, text) in [(&mut fewer, "DELETE FROM t WHERE 0"), (&mut more, "DELETE FROM t")] {
        results(&lab.one(sql("shop", &["INSERT INTO t(x) VALUES(1), (2)"])));
        let deleted = results(&lab.one(sql("shop", &[text])))[0].rows_affected;
        assert_eq!(count(lab), Value::Integer(2 - deleted as i64));
    }
    assert_ne!(fewer.fingerprints(), more.fingerprints());
}

#[test]
fn batch_of_short_statements_reaches_the_step_limit() {
    let mut lab = large();
    let script = format!("SAVEPOINT s; {} RELEASE s", "DELETE FROM big; ROLLBACK TO s;".repeat(200));
    check_code(&lab.one(scripts::script(&script)), Code::TooLarge);
    for view in 0..20 {
        results(&lab.one(sql("shop", &[&format!("CREATE VIEW v{view} AS SELECT /*{}*/ 1", "x".repeat(45_000))])));
    }
    results(&lab.one(sql("shop", &["CREATE TABLE many AS SELECT value FROM generate_series(1, 100000)"])));
    for (text, times) in [("DROP TABLE IF EXISTS missing", 3_000), ("SELECT count(*) FROM many", 500)] {
        results(&lab.one(sql("shop", &[text; 10])));
        let rejection = rejected(&lab.one(sql("shop", &vec![text; times])));
        assert!(rejection.detail.contains("million steps"), "{text}: {rejection:?}");
    }
}

/// Columns that cost nothing to add. Evaluating them fails, or exceeds the limit on memory or on steps.
const COSTLY_COLUMNS: [&str; 4] = [
    "TEXT AS (zeroblob(x * 100000))",
    "TEXT AS (json('{' || x))",
    "INT AS (length(hex(zeroblob(x * 30))))",
    "INT AS (length(hex(zeroblob(x * 3))))",
];

const COSTLY_ROWS: &str = "CREATE TABLE costly AS WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 2000) \
                           SELECT 100000 + i AS x FROM n; CREATE INDEX doubled ON costly(2 * x)";

/// Scrubs, downloads, backs up and restores the database. Returns the restored cluster.
fn maintain(lab: &mut Lab) -> Lab {
    results(&lab.one(sql("shop", &["VACUUM"])));
    assert!(matches!(scrub::scrub(lab, true)[1], Scrubbed::Intact { .. }));
    let directory = directory_in_memory();
    let token = CancelToken::until(std::time::Instant::now() + 10 * TIME_MAX);
    crate::tests::download(&lab.engine().readers(), "shop", &directory.path().join("download"), &token).unwrap();
    let mut restored = Lab::new();
    let manifest = restore::back_up(lab, &mut restored);
    catalogue_result(&restored.one_keyed("restore", restore::restore(manifest)));
    restored
}

#[test]
fn no_generated_column_stops_maintenance() {
    for column in COSTLY_COLUMNS {
        let mut lab = shop();
        results(&lab.one(scripts::script(&format!("{COSTLY_ROWS}; ALTER TABLE costly ADD y {column}"))));
        assert_eq!(maintain(&mut lab).value("shop", "SELECT count(x) FROM costly"), Value::Integer(2_000));
        assert!(lab.engine().readers().warnings.by_name().contains_key("shop"), "{column}");
    }
}

#[test]
fn index_that_no_operation_can_rebuild_is_restored_as_it_is() {
    let mut lab = shop();
    results(&lab.one(sql("shop", &["CREATE INDEX slow ON t(length(hex(zeroblob(300000 + x))))"])));
    for first in (0..2_000).step_by(100) {
        results(
            &lab.one(sql("shop", &[&format!("INSERT INTO t(x) SELECT {first} + value FROM generate_series(1, 100)")])),
        );
    }
    check_code(&lab.one(sql("shop", &["REINDEX slow"])), Code::TooLarge);
    let lookup = "SELECT x FROM t INDEXED BY slow WHERE length(hex(zeroblob(300000 + x))) = 600014";
    assert_eq!(maintain(&mut lab).value("shop", lookup), Value::Integer(7));
    lab.engine = None;
    crate::release::reindex_all(&lab.databases()).unwrap();
}

#[test]
fn validation_of_an_upload_has_limits() {
    let costly = COSTLY_COLUMNS.map(|column| format!("{COSTLY_ROWS}; ALTER TABLE costly ADD y {column}"));
    let reserved = [
        "sqlite_dbpage(pgno, data)",
        "sqlite_temp_schema(x)",
        "sqlite_stat1(tbl, idx, stat AS (1))",
        "sqlite_stat1(tbl, idx, stat UNIQUE)",
        "sqlite_stat4(x)",
    ]
    .map(|table| format!("PRAGMA writable_schema=ON; CREATE TABLE {table}"));
    let edited = [
        "UPDATE sqlite_schema SET type = 'TABLE'",
        "UPDATE sqlite_schema SET sql = CAST(sql AS BLOB) WHERE name = 't'",
        "UPDATE sqlite_schema SET name = 'T', tbl_name = 'T' WHERE name = 't'",
        "CREATE INDEX i ON t(x); UPDATE sqlite_schema SET name = 'I' WHERE name = 'i'",
        "CREATE INDEX i ON t(x); UPDATE sqlite_schema SET tbl_name = 'T' WHERE name = 'i'",
        "CREATE TABLE u(x UNIQUE); UPDATE sqlite_schema SET tbl_name = 't' WHERE sql IS NULL",
        "INSERT INTO t VALUES(1); CREATE INDEX i ON t(x) WHERE 0; \
         UPDATE sqlite_schema SET sql = 'CREATE INDEX i ON t(x COLLATE missing)' WHERE name = 'i'",
        "UPDATE sqlite_schema SET sql = 'create table t(x)' WHERE name = 't'",
        "UPDATE sqlite_schema SET sql = 'CREATE TEMP TABLE t(x)' WHERE name = 't'",
        "UPDATE sqlite_schema SET rowid = 1 << 62 WHERE name = 't'",
        "UPDATE sqlite_schema SET rootpage = NULL WHERE name = 'f'",
        "CREATE VIEW v AS SELECT 1; UPDATE sqlite_schema SET rootpage = 2 WHERE name = 'v'",
        "CREATE VIEW u AS SELECT 1; INSERT INTO sqlite_schema VALUES('table', 'U', 'U', 2, 'CREATE TABLE IF NOT EXISTS U(x)')",
        "CREATE TABLE w(x PRIMARY KEY) WITHOUT ROWID; \
         INSERT INTO sqlite_schema SELECT 'index', 'sqlite_autoindex_w_1', name, rootpage, NULL FROM sqlite_schema WHERE name = 'w'",
        "CREATE VIEW sqlite_sequence AS SELECT 1 AS rowid, 'a' AS name",
        "INSERT INTO sqlite_schema SELECT type, name, name, rootpage, 'CREATE TABLE IF NOT EXISTS t(x)' FROM sqlite_schema LIMIT 1",
    ]
    .map(|edit| format!("CREATE TABLE t(x); CREATE VIRTUAL TABLE f USING fts5(x); PRAGMA writable_schema=ON; {edit}"));
    for schema in costly.iter().chain(&reserved).chain(&edited) {
        assert_ne!(verdict(database_file(schema)), "accepted", "{schema}");
    }
}

/// A write to such a table could lose index entries, which looks like corruption on every replica.
#[test]
fn upload_must_be_in_key_order() {
    let table = "CREATE TABLE t(x PRIMARY KEY) WITHOUT ROWID; INSERT INTO t VALUES(2), (3); CREATE TABLE u(y UNIQUE); \
                 PRAGMA writable_schema=ON; UPDATE sqlite_schema SET sql = replace(sql, 'KEY', 'KEY DESC')";
    let with_collation =
        format!("{table}; UPDATE sqlite_schema SET sql = replace(sql, 'UNIQUE', 'UNIQUE COLLATE missing')");
    let with_unique = "CREATE TABLE t(x PRIMARY KEY, y, UNIQUE(y)) WITHOUT ROWID; INSERT INTO t VALUES(2, 2), (3, 3); \
                       PRAGMA writable_schema=ON; \
                       UPDATE sqlite_schema SET sql = replace(replace(sql, 'KEY', 'KEY DESC'), '(y)', '(y COLLATE missing)')";
    for (schema, format, expected) in [
        (table, 4_u32, "KEY order"),
        (&with_collation, 4, "KEY order"),
        (with_unique, 4, "KEY order"),
        (table, 0, "format"),
        ("PRAGMA user_version=1", 260, "format"),
        ("CREATE TABLE t(x); PRAGMA writable_schema=ON; CREATE INDEX sqlite_autoindex_u_1 ON t(x)", 4, "reserved"),
        // VACUUM leaves no format number in a file without tables.
        ("CREATE VIEW v AS SELECT 1", 0, "accepted"),
    ] {
        let mut bytes = database_file(schema);
        bytes[44..48].copy_from_slice(&format.to_be_bytes());
        let outcome = verdict(bytes);
        assert!(outcome.contains(expected), "{schema}: {outcome}");
    }
}

/// The integrity check excuses an index that calls an unknown function, but queries use it.
#[test]
fn keys_of_an_upload_must_have_the_fields_of_their_index() {
    for (columns, expected) in [("a, b", "accepted"), ("a", "corrupt"), ("a, b, c", "corrupt")] {
        let outcome = verdict(database_file(&format!(
            "CREATE TABLE t(a, b, c); INSERT INTO t VALUES(1, 2, 3); CREATE INDEX i ON t(a, b); PRAGMA writable_schema=ON; \
             UPDATE sqlite_schema SET sql = 'CREATE INDEX i ON t({columns}) WHERE a OR missing(a)' WHERE name = 'i'"
        )));
        assert!(outcome.contains(expected), "{columns}: {outcome}");
    }
}

/// d3b creates its own tables in the file's free pages.
#[test]
fn upload_must_account_for_every_page() {
    for object in ["TABLE u(x)", "VIEW v AS SELECT 1", "VIRTUAL TABLE f USING fts5vocab(t, row)"] {
        let mut bytes =
            database_file(&format!("CREATE TABLE t(x); CREATE {object}; CREATE TABLE gone(x); DROP TABLE gone"));
        // The header's count of free pages.
        bytes[39] += 1;
        let outcome = verdict(bytes);
        assert!(outcome.contains("Freelist"), "{object}: {outcome}");
    }
}

#[test]
fn scrubs_and_copies_account_for_every_page() {
    let mut lab = shop();
    play(&mut lab, "CREATE VIEW v AS SELECT 1 && CREATE TABLE gone(x) && DROP TABLE gone");
    lab.engine().checkpoint().unwrap();
    let id = lab.id("shop");
    scrub::change_file(&mut lab, id, |bytes| bytes[39] += 1);
    assert!(
        matches!(&scrub::scrub(&mut lab, true)[1], Scrubbed::Corrupt { reason, .. } if reason.contains("Freelist"))
    );
    let directory = tempfile::tempdir().unwrap();
    let copied =
        lab.engine().readers().images.copy_database(id, Slot::ZERO, &directory.path().join("copy"), &mut |_| Ok(()));
    assert!(copied.unwrap_err().to_string().contains("Freelist"));
}

#[test]
fn upload_with_auto_vacuum_must_have_contiguous_roots() {
    let tables: String = (0..120).map(|number| format!("CREATE TABLE t{number}(x);")).collect();
    // With these pages, the roots lie on both sides of a pointer map.
    let schema = format!("PRAGMA page_size=512; PRAGMA auto_vacuum=FULL; {tables} DROP TABLE t7;");
    assert_eq!(verdict(database_file(&schema)), "accepted");
    let gap = format!("{schema} PRAGMA writable_schema=ON; DELETE FROM sqlite_schema WHERE name = 't9'");
    assert!(verdict(database_file(&gap)).contains("not contiguous"));
}

#[test]
fn upload_may_have_a_virtual_table_that_cannot_be_opened() {
    let schema = "CREATE VIRTUAL TABLE f USING fts5(x); DROP TABLE f_config; CREATE VIEW f_config AS SELECT 'version' AS k, 4 AS v";
    assert_eq!(verdict(database_file(schema)), "accepted");
}

#[test]
fn root_of_an_empty_index_must_be_an_index_page() {
    let mut bytes = database_file("PRAGMA page_size=4096; CREATE TABLE t(x); CREATE INDEX i ON t(x) WHERE x");
    bytes.copy_within(4096..8192, 8192);
    assert!(verdict(bytes).contains("corrupt"));
}

#[test]
fn unreadable_media_row_leaves_the_scan_incomplete() {
    let mut lab = shop();
    let id = lab.id("shop");
    lab.engine = None;
    let row = "INSERT INTO sqlite_d3b_media VALUES('cat', 'no digest', 1, 'image/png', 1)";
    open_file(crate::database::path(&lab.databases(), id)).execute(row, []).unwrap();
    lab.restart();
    // A fenced database is always scanned.
    lab.engine().set_corrupt(id, "a row is unreadable".to_owned()).unwrap();
    let mut scan = crate::MediaScan::default();
    assert!(scan.advance(lab.engine(), &|| false, &mut |_| {}).unwrap() && scan.is_incomplete);
}

#[test]
fn nesting_of_expressions_is_bounded_across_subqueries() {
    let nested = |levels| {
        format!(
            "SELECT {}1{}",
            "(SELECT 1 FROM (SELECT ".repeat(levels),
            format!(")){}", "+1".repeat(900)).repeat(levels)
        )
    };
    play(&mut shop(), &format!("CREATE VIEW v AS {}\nCREATE VIEW w AS {} !> 5000 levels", nested(5), nested(6)));
}

#[test]
fn nesting_of_expressions_is_bounded_across_table_expressions() {
    let table = |level| format!(", v{level} AS (SELECT (SELECT 1 FROM v{}){})", level - 1, "+1".repeat(900));
    let tables = format!("WITH v0 AS (SELECT 1){}", (1..=6).map(table).collect::<String>());
    play(&mut shop(), &format!("{tables} SELECT 1 FROM v1\n{tables} SELECT 1 FROM v6 !> 5000 levels"));
}

/// The closing brace is the first byte beyond the limit.
#[test]
fn json_aggregate_leaves_no_error_in_its_statement() {
    let mut lab = shop();
    let insert = "INSERT INTO o SELECT length(json_group_object('a', printf('%.*c', n, 'x'))) FROM sizes";
    results(&lab.one(sql("shop", &["CREATE TABLE sizes(n)", "CREATE TABLE o(x)", "INSERT INTO sizes VALUES(0)"])));
    for margin in 4..12 {
        let mut run = |n| lab.one(sql("shop", &[&format!("UPDATE sizes SET n = {n}"), insert]));
        run(d3b_sqlite::limits::value_bytes_max() - margin);
        results(&run(1));
    }
    assert_eq!(lab.value("shop", "SELECT count(*) FROM o WHERE x IS NULL"), Value::Integer(0));
}

#[test]
fn returning_does_not_reorder_temporary_triggers() {
    let order = |returning: &str| {
        let mut lab = shop();
        results(&lab.one(sql("shop", &["CREATE TABLE fired(n)", "ANALYZE"])));
        let trigger =
            |n| format!("CREATE TEMP TRIGGER g{n} AFTER INSERT ON t BEGIN INSERT INTO fired VALUES({n}); END");
        let mut batch: Vec<_> = (0..30).map(trigger).collect();
        batch.extend(["ANALYZE".to_owned(), format!("INSERT INTO t DEFAULT VALUES {returning}")]);
        results(&lab.one(sql("shop", &batch.iter().map(String::as_str).collect::<Vec<_>>())));
        lab.rows("shop", "SELECT n FROM fired ORDER BY rowid")
    };
    assert_eq!(order("RETURNING x"), order(""));
}

#[test]
fn analyze_may_follow_a_write_to_a_spatial_index() {
    play(
        &mut shop(),
        "CREATE VIRTUAL TABLE r USING rtree(id, x0, x1) && ANALYZE
         INSERT INTO r SELECT value, value, value FROM generate_series(1, 200)
         DELETE FROM r WHERE id BETWEEN 86 AND 89 && ANALYZE && SELECT count(*) FROM r",
    );
}

/// Each of these made d3b's own SQL fail, which is a local failure and ends in a void.
#[test]
fn bookkeeping_after_a_failed_statement_does_not_fail_the_entry() {
    let mut lab = shop();
    results(&lab.one(DatabaseOperation::KeepChanges { keep: true }.on(name("shop"))));
    play(
        &mut lab,
        "CREATE VIRTUAL TABLE r USING rtree(id, x0, x1) && CREATE TABLE o(x) && CREATE VIEW v AS SELECT * FROM gone
         REPLACE INTO r VALUES(1, 2, 3) && INSERT INTO o SELECT zeroblob(900000) FROM generate_series(1, 3) && CREATE TABLE z(a) !> MiB
         DROP VIEW v && CREATE TABLE v(a UNIQUE) && INSERT OR ROLLBACK INTO v VALUES(1), (1) !> UNIQUE",
    );
}

#[test]
fn checkpoint_does_not_wait_for_a_chain_of_replacements() {
    let mut lab = shop();
    let applied = lab.log.len();
    lab.append(sql("shop", &["CREATE TABLE slow(x)"]));
    (0..6).for_each(|_| lab.append(upload("shop", None, InsertMode::Replace)));
    let (log, files) = (lab.log.clone(), std::mem::take(&mut lab.files));
    let engine = lab.engine();
    let last = log.last().unwrap().borrow().slot;
    engine.queue([log[applied].borrow()]).unwrap();
    // The replacements pile up behind this job.
    let mut slow = engine.next_job().unwrap();
    let mut entries = &log[applied + 1..];
    let mut unhindered = 0;
    loop {
        entries = &entries[engine.queue(entries.iter().map(|entry| entry.borrow())).unwrap()..];
        let Some(mut job) = engine.next_job().unwrap().or_else(|| slow.take()) else { break };
        unhindered += usize::from(engine.scheduler.committed_soon(last) == last);
        job.run(&files);
        engine.end_job(job).unwrap();
    }
    assert!(unhindered >= 4, "{unhindered}");
}

#[test]
fn view_forgets_the_types_of_a_dropped_table() {
    let mut lab = shop();
    let statements = [
        "CREATE TABLE base(a TEXT)",
        "CREATE VIEW v AS SELECT * FROM base",
        "CREATE TRIGGER g INSTEAD OF UPDATE ON v BEGIN INSERT INTO t(x) VALUES(typeof(new.a)); END",
        "UPDATE v SET a = 1",
        "DROP TABLE base",
        "CREATE TABLE base(a INT)",
        "INSERT INTO base VALUES(1)",
        "UPDATE v SET a = 5",
    ];
    results(&lab.one(sql("shop", &statements)));
    assert_eq!(lab.value("shop", "SELECT count(*) FROM t WHERE x = 'integer'"), Value::Integer(1));
}

/// A replica that replays the log skips a voided entry, and so would not rebuild the index.
#[test]
fn indexes_are_not_rebuilt_for_an_entry_that_is_voided() {
    let mut lab = shop();
    play(
        &mut lab,
        r#"INSERT INTO t(x) VALUES(1), (2), (3) && CREATE INDEX i ON t(x) WHERE "b" = 1 && ALTER TABLE t ADD b DEFAULT 1"#,
    );
    lab.append(sql("shop", &["DELETE FROM t WHERE x = 1", &["SELECT 1"; 490].join(" UNION ALL ")]));
    with_deep_stack(|| assert_eq!(lab.pull(1).applied, []));
    let [failed] = lab.engine().scheduler.failures.entries()[..] else { panic!("the entry should fail") };
    lab.engine().void(failed).unwrap();
    check_code(&lab.finish()[0], Code::Voided);
    assert_eq!(lab.value("shop", r#"SELECT count(x) FROM t INDEXED BY i WHERE "b" = 1"#), Value::Integer(0));
}

/// `ALTER TABLE` evaluates the constraint where the authorizer does not see it.
#[test]
fn replica_local_function_in_a_new_constraint_is_denied() {
    let add = "ALTER TABLE t ADD y CHECK(fts5_source_id() <> '')";
    check_code(&shop().one(sql("shop", &["INSERT INTO t DEFAULT VALUES", add])), Code::StatementDenied);
}

/// Without a budget, the samples would take 88 MiB.
#[test]
fn samples_are_bounded_on_a_connection_without_limits() {
    let columns = (0..500).map(|column| format!("c{column}")).collect::<Vec<_>>().join(", ");
    let indexes: String = (0..80).map(|index| format!("CREATE INDEX i{index} ON wide({columns});")).collect();
    let samples = "INSERT INTO sqlite_stat4(idx) WITH n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT 80 * 96) \
                   SELECT 'i' || (i / 96) FROM n";
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), database_file(&format!("CREATE TABLE wide({columns}); {indexes} ANALYZE; {samples}")))
        .unwrap();
    let start = d3b_sqlite::heap::SqliteBaseline::now();
    let connection = rusqlite::Connection::open(file.path()).unwrap();
    connection.execute_batch("SELECT 1 FROM wide WHERE c0 = 1").unwrap();
    let mut retained = d3b_sqlite::heap::Retained::default();
    retained.update(start);
    assert!((24 << 20..40 << 20).contains(&retained.bytes()), "{retained:?}");
}

#[test]
fn virtual_table_has_no_samples() {
    let retained = |index: &str| {
        let connection = rusqlite::Connection::open_in_memory().unwrap();
        let schema = format!(
            "CREATE VIRTUAL TABLE f USING fts5(x); CREATE VIRTUAL TABLE v USING fts5vocab(f, row); ANALYZE;
             CREATE TABLE w(x PRIMARY KEY) WITHOUT ROWID; SELECT * FROM v;
             INSERT INTO sqlite_stat4(idx, sample) VALUES('{index}', zeroblob(900000))"
        );
        connection.execute_batch(&schema).unwrap();
        let start = d3b_sqlite::heap::SqliteBaseline::now();
        connection.execute_batch("ANALYZE sqlite_schema").unwrap();
        let mut retained = d3b_sqlite::heap::Retained::default();
        retained.update(start);
        retained.bytes()
    };
    assert!(retained("w") > 800_000 && retained("v") < 100_000);
}

/// The next operation in the same transaction would not be charged for their memory.
#[test]
fn released_savepoints_leave_no_memory() {
    let connection = rusqlite::Connection::open_in_memory().unwrap();
    connection.execute_batch("BEGIN; CREATE TABLE t(x)").unwrap();
    let start = d3b_sqlite::heap::SqliteBaseline::now();
    let nested = "SAVEPOINT s;".repeat(2_000);
    connection.execute_batch(&format!("SAVEPOINT entry; {nested} INSERT INTO t VALUES(1); RELEASE entry")).unwrap();
    let mut retained = d3b_sqlite::heap::Retained::default();
    retained.update(start);
    assert!(retained.bytes() < 64 << 10, "{retained:?}");
}

#[test]
fn statistics_must_load_within_the_memory_limit() {
    let mut lab = shop();
    let columns = (0..200).map(|column| format!("c{column}")).collect::<Vec<_>>().join(", ");
    let indexes: String = (0..12).map(|index| format!("CREATE INDEX i{index} ON wide({columns});")).collect();
    results(&lab.one(scripts::script(&format!("CREATE TABLE wide({columns}); {indexes} ANALYZE"))));
    let samples = |indexes: usize| {
        let rows = (0..1_200).map(|row| format!("('wide', 'i{}', '1', '1', '1', x'0200')", row % indexes));
        scripts::script(&format!("INSERT INTO sqlite_stat4 VALUES{}", rows.collect::<Vec<_>>().join(", ")))
    };
    check_code(&lab.one(samples(12)), Code::TooLarge);
    results(&lab.one(samples(1)));
    check_in_service(&mut lab);
}

/// A double-quoted word is a string until a column has that name, so adding the column changes what the index should contain.
#[test]
fn index_that_changes_its_meaning_leaves_the_database_in_service() {
    let mut lab = shop();
    let alter = "ALTER TABLE t ADD b DEFAULT 1";
    let delete = "DELETE FROM t WHERE x = 1";
    let scan = r#"INSERT INTO seen SELECT count(*) FROM t INDEXED BY i WHERE "b" = 1"#;
    play(
        &mut lab,
        &format!(
            r#"INSERT INTO t(x) VALUES(1), (2), (3) && CREATE TABLE seen(n) && CREATE INDEX i ON t(x) WHERE "b" = 1
               {alter} && {delete} !> does not match its definition
               {alter}
               {scan}
               {delete}
               {scan}
               SELECT n FROM seen => 0 2
               CREATE UNIQUE INDEX j ON t(b) WHERE "c" = 1 && ALTER TABLE t ADD c DEFAULT 1
               DELETE FROM t WHERE x = 2 !> does not match its definition"#
        ),
    );
    let mut restored = Lab::new();
    let manifest = restore::back_up(&mut lab, &mut restored);
    catalogue_result(&restored.one_keyed("restore", restore::restore(manifest)));
    assert_eq!(count(&mut restored), Value::Integer(2));
    lab.engine = None;
    crate::release::reindex_all(&lab.databases()).unwrap();
    check_in_service(&mut lab);
}

/// Plain SQLite runs these queries in a moment. They only exceed what this test leaves them.
#[test]
fn footprint_limit_rejects_a_read_and_is_never_an_outcome() {
    let mut lab = shop();
    let values = ["hex(zeroblob(value))"; 990].join(", ");
    let wide = format!("SELECT max({values}, max({values}, max({values}))) FROM generate_series(33000, 33000)");
    let deep = ["SELECT 1"; 490].join(" UNION ALL ");
    for (query, is_deep) in [(wide, false), (deep, true)] {
        let (plain, _) = d3b_sqlite::connection::open_scratch_table("CREATE TABLE t(x)", "UTF-8").unwrap();
        plain.query_row(&query, [], |_| Ok(())).unwrap();
        let mut run = || {
            play(&mut shop(), &format!("{query} !> too complex"));
            lab.append(sql("shop", &["DELETE FROM t", &query]));
            assert_eq!(lab.pull(1).applied, []);
        };
        if is_deep {
            with_deep_stack(run)
        } else {
            run()
        }
        let [failed] = lab.engine().scheduler.failures.entries()[..] else { panic!("the entry should fail") };
        assert!(failed.is_promised);
        lab.engine().void(failed).unwrap();
        check_code(&lab.finish()[0], Code::Voided);
    }
}

/// Each search keeps less than its own limit.
#[test]
fn footprint_includes_the_rust_heap() {
    let mut lab = shop();
    let searches = |count| {
        let search = |k| format!("EXISTS(SELECT {k} FROM vector_top_k('i', '[1]', 1))");
        format!("SELECT max({})", (0..count).map(search).collect::<Vec<_>>().join(", "))
    };
    play(
        &mut lab,
        "CREATE TABLE v(k TEXT PRIMARY KEY, e F32_BLOB(1)) WITHOUT ROWID && CREATE INDEX i ON v(libsql_vector_idx(e))
         INSERT INTO v VALUES(hex(zeroblob(200000)), vector('[1]'))",
    );
    let id = lab.id("shop");
    let database = lab.open_database(id);
    for (count, failure) in [(100, None), (500, Some(d3b_sqlite::limits::Failure::Footprint))] {
        let meter = database.meter(Some(d3b::entry::WriteLimits::DEFAULT), None);
        let (result, report) =
            meter.context().run(|| database.connection().query_row(&searches(count), [], |_| Ok(())));
        assert_eq!((result.is_ok(), report.allocation_failure), (failure.is_none(), failure));
    }
}

/// SQLite shares a bound value between its uses, so it has allocated nothing for them.
#[test]
fn copies_of_a_shared_value_are_limited() {
    let mut lab = shop();
    let uses = ["?1"; 100].join(", ");
    let repeat = |text: String| statement(&text, vec![Value::Text("x".repeat(100_000))]);
    for aggregate in [false, true] {
        let declared = vec![Declaration { name: "f".to_owned(), arity: -1, aggregate, deterministic: true }];
        let functions = StepFunctions { declared, ..StepFunctions::default() };
        let call = repeat(format!("SELECT f({uses})"));
        let step = begin(&mut lab).run_round(&call, functions, 0, ResultParts::ALL, STAMP, TIME_MAX);
        assert!(step.unwrap().result.unwrap_err().detail.contains("functions are too large"));
    }
    let script = format!(
        "CREATE TABLE invalid AS SELECT printf('%.*c', 150000, 'a') || CAST(x'ff' AS TEXT) AS x
         SELECT {} FROM invalid !> 256 MiB",
        ["x"; 2_000].join(", ")
    );
    play(&mut lab, &script);
    let columns = repeat(format!("SELECT {uses}"));
    check_code(&lab.one(Batch { statements: vec![columns], ..Batch::default() }.on(name("shop"))), Code::TooLarge);
}

#[test]
fn work_within_one_step_is_charged() {
    let sites = ["v REGEXP 'a'"; 900].join(", ");
    let script = format!(
        "CREATE VIRTUAL TABLE f USING fts5(x)
         INSERT INTO f SELECT iif(value % 2, 'a', 'b') FROM generate_series(1, 20000)
         INSERT INTO t(x) SELECT count(*) FROM generate_series(1, 100) CROSS JOIN f WHERE f MATCH 'a b' || substr(value, 1, 0)
         INSERT INTO t(x) SELECT count(*) FROM generate_series(1, 2000) CROSS JOIN f WHERE f MATCH 'a b' || substr(value, 1, 0) !> million steps
         INSERT INTO t(x) SELECT sum(max({sites})) FROM (SELECT value AS v FROM generate_series(1, 100)) !> million steps"
    );
    play(&mut shop(), &script);
}

#[test]
fn instructions_are_charged_by_the_size_of_their_operands() {
    let mut lab = shop();
    play(&mut lab, "CREATE TABLE known(k TEXT PRIMARY KEY) WITHOUT ROWID && CREATE TABLE found(x)");
    for (condition, filler) in [
        ("LONG = iif(value, LONG, 0)", "x"),
        ("LONG = iif(value, LONG, 0) COLLATE NOCASE", "x"),
        ("'' = iif(value, LONG, 0) COLLATE RTRIM", " "),
        ("LONG + value", " "),
        ("LONG | value", "0"),
        ("(LONG || value) IS NULL", "x"),
        ("upper(iif(value, LONG, 0)) IS NULL", "x"),
        ("iif(value, LONG, 0) IN known", "x"),
    ] {
        let mut count = |length: usize| {
            let condition = condition.replace("LONG", &format!("'{}'", filler.repeat(length)));
            let count = format!("INSERT INTO found SELECT count(*) FROM generate_series(1, 50000) WHERE {condition}");
            lab.one(sql("shop", &[&count])).outcome.unwrap().err().map(|rejection| rejection.code)
        };
        assert_eq!([count(100), count(60_000)], [None, Some(Code::TooLarge)], "{condition}");
    }
}

/// SQLite calls the progress handler only at jumps.
#[test]
fn limit_applies_between_jumps() {
    let mut lab = shop();
    let id = lab.id("shop");
    let database = lab.open_database(id);
    database.guard.running.set(true);
    let meter = database.meter(None, None);
    let sums = format!("SELECT {}", ["?1 + 1"; 200].join(", "));
    let ((result, steps), _) = meter.context().run(|| {
        d3b_sqlite::limits::spend_steps(d3b_sqlite::limits::steps_max() - 20_000);
        (database.connection().query_row(&sums, [" ".repeat(640_000)], |_| Ok(())), d3b_sqlite::limits::steps())
    });
    assert!(result.is_err() && steps < d3b_sqlite::limits::steps_max() + 50_000, "{result:?} after {steps} steps");
}

#[test]
fn temporary_tables_are_charged_like_others() {
    let cte = |rows| {
        format!(
            "INSERT INTO t(x) SELECT count((WITH w(a, b) AS MATERIALIZED (SELECT value, zeroblob(900000)) SELECT a FROM w)) \
             FROM generate_series(1, {rows})"
        )
    };
    play(&mut shop(), &format!("{}\n{} !> million steps", cte(10), cte(2_000)));
}

#[test]
fn savepoint_journal_is_bounded() {
    let directory = tempfile::tempdir().unwrap();
    let (connection, guard) = d3b_sqlite::connection::open_unfinished(&directory.path().join("file")).unwrap();
    let fill = "CREATE TABLE t AS WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 100) \
                SELECT i, zeroblob(3000) FROM n";
    connection.execute_batch(fill).unwrap();
    for (savepoints, fits) in [(15, true), (30, false)] {
        let script = format!("BEGIN; {} COMMIT", "SAVEPOINT s; UPDATE t SET i = i + 1;".repeat(savepoints));
        let meter = d3b_sqlite::limits::Meter::write(&connection, &guard, None, None);
        let (result, report) = meter.context().run(|| connection.execute_batch(&script));
        assert_eq!((result.is_ok(), report.is_temporary_full), (fits, !fits));
    }
}

#[test]
fn entry_with_too_large_a_journal_fails_locally() {
    let mut lab = shop();
    play(&mut lab, "CREATE TABLE pages AS SELECT 1 AS n, zeroblob(90) FROM generate_series(1, 12000)");
    for (savepoints, fits) in [(3, true), (12, false)] {
        // One row in each page.
        let updates = "SAVEPOINT s; UPDATE pages SET n = n + 1 WHERE rowid % 35 = 0;".repeat(savepoints);
        let script = d3b::script::ScriptText::Inline(format!("BEGIN; {updates} COMMIT").into_bytes());
        lab.append(Operation::Database(name("shop"), d3b::DatabaseOperation::Script(script)));
        let applied = lab.pull(1).applied;
        assert_eq!(applied.iter().map(results).count(), usize::from(fits));
    }
    assert_eq!(lab.engine().scheduler.failures.entries().len(), 1);
}

#[test]
fn statement_holds_a_bounded_number_of_temporary_files() {
    let directory = tempfile::tempdir().unwrap();
    let (connection, guard) = d3b_sqlite::connection::open_unfinished(&directory.path().join("file")).unwrap();
    // Each copy of the table exceeds its page cache.
    let fill = "CREATE TABLE t AS WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 40) \
                SELECT i, zeroblob(60000) AS x FROM n";
    connection.execute_batch(fill).unwrap();
    for (copies, fits) in [(20, true), (60, false)] {
        let tests: Vec<_> = (0..copies).map(|copy| format!("(0, 0) IN (SELECT i + {copy}, x FROM t)")).collect();
        let sql = format!("SELECT {}", tests.join(", "));
        let meter = d3b_sqlite::limits::Meter::write(&connection, &guard, Some(d3b::entry::WriteLimits::DEFAULT), None);
        let (result, report) = meter.context().run(|| connection.query_row(&sql, [], |_| Ok(())));
        let failure = (!fits).then_some(d3b_sqlite::limits::Failure::Footprint);
        assert_eq!((result.is_ok(), report.allocation_failure), (fits, failure), "{result:?}");
    }
}

/// Creates a table `t`. Each copy of it almost reaches the limit for one temporary file, and spills most of it.
fn with_spilling_table() -> (tempfile::TempDir, rusqlite::Connection, d3b_sqlite::guard::Guard) {
    let directory = tempfile::tempdir().unwrap();
    let (connection, guard) = d3b_sqlite::connection::open_unfinished(&directory.path().join("file")).unwrap();
    let fill = "PRAGMA cache_size=10; CREATE TABLE t AS WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 30) \
                SELECT i, zeroblob(60000) AS x FROM n";
    connection.execute_batch(fill).unwrap();
    (directory, connection, guard)
}

#[test]
fn temporary_files_of_reads_are_charged_to_their_client() {
    use d3b_sqlite::limits::{ClientBucket, Meter};

    let (_directory, connection, guard) = with_spilling_table();
    let client = ClientBucket::of(&d3b::Client::Address([10, 1, 2, 3].into()));
    let read = |copies: u32| {
        let sorts: Vec<_> =
            (0..copies).map(|copy| format!("SELECT * FROM (SELECT i + {copy}, x FROM t ORDER BY -i)")).collect();
        let sql = format!("{} ORDER BY 1", sorts.join(" UNION ALL "));
        let run = || connection.query_row(&sql, [], |_| Ok(())).map_err(|error| guard.failure(error));
        match Meter::read(client, || false).context().run(run).0 {
            Ok(()) => None,
            Err(d3b_sqlite::error::OperationError::Rejected(rejection)) => Some(rejection.code),
            Err(error) => panic!("{error:?}"),
        }
    };
    assert_eq!([2, 4, 2].map(read), [None, Some(Code::Overloaded), None]);
}

#[test]
fn temporary_files_of_a_database_share_its_quota() {
    use d3b_sqlite::limits::{FileGroup, Meter, apply_quota};

    let (_directory, connection, guard) = with_spilling_table();
    let group = FileGroup::default();
    let sql = "SELECT * FROM (SELECT i, x FROM t ORDER BY -i) UNION ALL SELECT * FROM (SELECT i + 1, x FROM t ORDER BY -i) ORDER BY 1";
    let mut statements = [(); 3].map(|()| connection.prepare(sql).unwrap());
    // Returns whether one file was too large, and whether all were. The files stay open with the rows.
    let sort = |rows: &mut rusqlite::Rows<'_>, quota, size| {
        let run = || {
            apply_quota(quota, size, group.clone());
            rows.next().map(drop)
        };
        let (result, report) = Meter::write(&connection, &guard, None, None).context().run(run);
        assert_eq!(result.is_err(), report.is_temporary_full || report.are_files_full, "{result:?}");
        (report.is_temporary_full, report.are_files_full)
    };
    assert_eq!(sort(&mut statements[0].raw_query(), 1_000, 0), (true, false));
    let mut open = statements.each_mut().map(|statement| statement.raw_query());
    assert_eq!(open.each_mut().map(|rows| sort(rows, 400_000, 0)), [(false, false), (false, false), (false, true)]);
    drop(open);
    assert_eq!(sort(&mut statements[0].raw_query(), 1_000, 400_000), (false, false));
}

/// Such tables could keep each other open.
#[test]
fn full_text_content_cannot_come_from_a_full_text_table() {
    for module in ["fts4", "fts5"] {
        let script = format!(
            "CREATE VIRTUAL TABLE inner_text USING {module}(x)
             CREATE VIEW content AS SELECT rowid, x FROM inner_text
             CREATE VIRTUAL TABLE outer_text USING {module}(x, content='content')"
        );
        let mut lab = shop();
        play(&mut lab, &script);
        check_code(&lab.one(sql("shop", &["INSERT INTO t(x) SELECT x FROM outer_text"])), Code::SqlError);
    }
}

#[test]
fn rank_must_be_an_auxiliary_function() {
    play(
        &mut shop(),
        "CREATE VIRTUAL TABLE f USING fts5(x) && INSERT INTO f VALUES('a')
         INSERT INTO t(x) SELECT rowid FROM f WHERE f MATCH 'a' AND rank MATCH 'bm25(2)' ORDER BY rank
         INSERT INTO t(x) SELECT rowid FROM f WHERE f MATCH 'a' AND rank MATCH 'abs()' ORDER BY rank !> no such function
         INSERT INTO t(x) SELECT 10 + length(snippet(f, 0, '', '', '', 1)) FROM f",
    );
}

#[test]
fn index_entries_count_toward_the_write_limit() {
    play(
        &mut shop(),
        "CREATE INDEX long ON t(zeroblob(60000 + x - x))
         INSERT INTO t(x) SELECT value FROM generate_series(1, 10)
         INSERT INTO t(x) SELECT value FROM generate_series(11, 100) !> index entries",
    );
}

/// Each view keeps a copy of its table's column names once it has been used.
#[test]
fn connections_do_not_accumulate_memory() {
    const VIEWS: usize = 500;
    let mut lab = shop();
    let columns: Vec<String> = (0..200).map(|column| format!("c{column}{}", "x".repeat(1_000))).collect();
    results(&lab.one(sql("shop", &[&format!("CREATE TABLE wide({})", columns.join(", "))])));
    let views: String = (0..VIEWS).map(|view| format!("CREATE VIEW v{view} AS SELECT * FROM wide;")).collect();
    views.split_inclusive(';').collect::<Vec<_>>().chunks(20).for_each(|it| _ = results(&lab.one(sql("shop", it))));
    let query = |view| format!("SELECT count(*) FROM v{view}");

    let excess = |run: &mut dyn FnMut(&str)| {
        let start = d3b_sqlite::heap::SqliteBaseline::now();
        (0..VIEWS).for_each(|view| run(&query(view)));
        let mut retained = d3b_sqlite::heap::Retained::default();
        retained.update(start);
        retained.bytes().saturating_sub(d3b_sqlite::heap::Retained::IDLE_BYTES_MAX)
    };
    let path = crate::database::path(&lab.databases(), lab.id("shop"));
    let (unpooled, _) = d3b_sqlite::connection::open_reader(&path).unwrap();
    assert!(excess(&mut |query| drop(unpooled.prepare(query).unwrap())) > 0);
    assert_eq!(excess(&mut |query| drop(lab.value("shop", query))), 0);
    assert_eq!(excess(&mut |query| drop(results(&lab.one(sql("shop", &[query]))))), 0);

    let mut overlay = begin(&mut lab);
    let create = |view| format!("CREATE VIEW long{view} AS VALUES{}", ["(x, x, x, x)"; 2_000].join(","));
    let refusal = (0..VIEWS).find_map(|view| super::transactions::run(&mut overlay, &create(view)).result.err());
    assert!(refusal.as_ref().is_some_and(|it| it.detail.contains("its schema")), "{refusal:?}");
}

/// No single view exceeds the limit.
#[test]
fn loaded_schema_cannot_grow_step_by_step() {
    let mut lab = shop();
    let fails = |view| {
        lab.append(sql("shop", &[&format!("CREATE VIEW v{view} AS VALUES{}", ["(x,x,x,x)"; 9_000].join(","))]));
        lab.pull(1).applied.is_empty()
    };
    assert!((0..40).position(fails).is_some_and(|views| views > 2));
}

/// A read-only connection does not keep them.
#[test]
fn constraints_of_an_upload_count_toward_its_loaded_schema() {
    let check = format!("CHECK(1 OR x IN ({}1))", "1,".repeat(2_000));
    let table = |number| format!("CREATE TABLE t{number}(x, {});", [check.as_str(); 10].join(", "));
    for (tables, expected) in [(5, "accepted"), (40, "too complex")] {
        let outcome = verdict(database_file(&(0..tables).map(table).collect::<String>()));
        assert!(outcome.contains(expected), "{outcome}");
    }
}

#[test]
fn upload_whose_literals_exceed_the_memory_limit_is_rejected() {
    let view = |number| format!("CREATE VIEW v{number} AS SELECT '{}';", "x".repeat(900_000));
    let outcome = verdict(database_file(&(0..4).map(view).collect::<String>()));
    assert!(outcome.contains("too complex"), "{outcome}");
}

#[test]
fn ignored_denial_does_not_change_a_later_error() {
    let mut lab = shop();
    let text = "INSERT INTO t(x) SELECT abs(-9223372036854775807 - 1) \
                     FROM (SELECT 1, (SELECT 1 FROM sqlite_dbpage UNION SELECT 1 AS pgno ORDER BY pgno)), s WHERE s.a = ?";
    play(&mut lab, "CREATE TABLE s(a) && INSERT INTO s VALUES(1), (5)");
    // With 1, SQLite compiles the statement again.
    for argument in [5, 5, 5, 1, 5] {
        let batch = Batch { statements: vec![statement(text, vec![Value::Integer(argument)])], ..Batch::default() };
        check_code(&lab.one(batch.on(name("shop"))), Code::SqlError);
    }
}

#[test]
fn denial_does_not_outlive_its_entry() {
    let mut lab = shop();
    let ignored = "(SELECT 1, (SELECT 1 FROM sqlite_dbpage UNION SELECT 1 AS pgno ORDER BY pgno))";
    let denied = format!("INSERT INTO t(x) SELECT rootpage FROM sqlite_schema, {ignored}");
    check_code(&lab.one(sql("shop", &[&denied])), Code::StatementDenied);
    check_code(&lab.one(scripts::script("BEGIN; ROLLBACK TO missing; COMMIT")), Code::SqlError);
}

#[test]
fn second_statement_of_a_text_has_no_effect() {
    let mut lab = shop();
    let mut overlay = begin(&mut lab);
    let result = super::transactions::run(&mut overlay, "SELECT 1; PRAGMA recursive_triggers = ON").result;
    assert_eq!(result.unwrap_err().reason, Some(d3b::Reason::MultipleStatements));
    assert_eq!(super::transactions::rows(&mut overlay, "PRAGMA recursive_triggers"), [[Value::Integer(0)]]);
}

#[test]
fn upload_cannot_imitate_reserved_tables() {
    let sequences = [("sqlite_sequence", "rowid"), ("sqlite_sequence", "''ROWID''")];
    for (name, column) in sequences.into_iter().chain([("sqlite_d3bx", "other"), ("sqlite_stat_d3b_x", "tbl")]) {
        let schema = format!(
            "CREATE TABLE t(a, b); PRAGMA writable_schema = ON; \
             UPDATE sqlite_schema SET name = '{name}', tbl_name = '{name}', sql = 'CREATE TABLE {name}(name, {column})'"
        );
        assert!(verdict(database_file(&schema)).contains(name), "{name}");
    }
}

#[test]
fn text_after_a_definition_is_not_compiled() {
    let definition = "CREATE TABLE t(x); PRAGMA recursive_triggers = ON";
    let (connection, _) = d3b_sqlite::connection::open_scratch_table(definition, "UTF-8").unwrap();
    assert_eq!(connection.query_row("PRAGMA recursive_triggers", [], |row| row.get(0)), Ok(0));
    assert_eq!(connection.query_row("PRAGMA hard_heap_limit = 1000000000000", [], |row| row.get(0)), Ok(0));
}

/// SQLite counts the parameter, but discards it before it would refuse it.
#[test]
fn definition_may_have_an_unused_parameter() {
    d3b_sqlite::connection::open_scratch_table("CREATE TABLE t(x CHECK(? NOT IN ()))", "UTF-8").unwrap();
}

/// SQLite 3.55.0 corrupts an index in the first two cases.
#[test]
fn replace_with_a_cascade_keeps_indexes_intact() {
    play(
        &mut shop(),
        "CREATE TABLE w(a, b, c UNIQUE, d, PRIMARY KEY(a, b)) WITHOUT ROWID && CREATE INDEX w_d ON w(d)
         CREATE TABLE k(c REFERENCES w(c) ON DELETE CASCADE)
         CREATE TRIGGER g AFTER DELETE ON k BEGIN INSERT INTO w VALUES(5, 5, 99, 99); END
         INSERT INTO w VALUES(1, 1, 1, 1), (2, 2, 2, 2) && INSERT INTO k VALUES(2)
         UPDATE OR REPLACE w SET a = 5, b = 5, c = 2 WHERE a = 1 !> UNIQUE constraint failed
         UPDATE OR REPLACE w SET a = 6, b = 5, c = 2 WHERE a = 1
         CREATE TABLE r(id INTEGER PRIMARY KEY, c UNIQUE, d) && CREATE INDEX r_d ON r(d)
         CREATE TABLE l(c REFERENCES r(c) ON DELETE CASCADE)
         CREATE TRIGGER h AFTER DELETE ON l BEGIN UPDATE r SET d = 7 WHERE id = 1; END
         INSERT INTO r VALUES(1, 1, 0), (2, 2, 0) && INSERT INTO l VALUES(2)
         UPDATE OR REPLACE r SET c = 2 WHERE id = 1
         PRAGMA integrity_check => ok
         CREATE VIRTUAL TABLE f USING fts5(x) && CREATE VIRTUAL TABLE v USING fts5vocab(f, row) && CREATE TABLE m(a REFERENCES v)
         SELECT * FROM v && INSERT INTO m VALUES(1) !> foreign key mismatch",
    );
}

#[test]
fn schema_change_cannot_leave_an_index_without_pages() {
    let mut lab = shop();
    play(
        &mut lab,
        "CREATE TABLE p(id INTEGER PRIMARY KEY) && CREATE TABLE c(a INTEGER CONSTRAINT k REFERENCES p MATCH generated PRIMARY KEY)
         ALTER TABLE c DROP CONSTRAINT k !> root page",
    );
    check_in_service(&mut lab);
}

#[test]
fn upload_must_have_cells_in_every_page_and_plain_names() {
    let rows = "CREATE TABLE t(x); INSERT INTO t VALUES(zeroblob(3000)), (zeroblob(3000)), (zeroblob(3000))";
    let mut empty = database_file(&format!("PRAGMA page_size=4096; {rows}"));
    // The last leaf gets the header of an empty page.
    let last = empty.len() - 4096;
    empty[last..last + 8].copy_from_slice(&[13, 0, 0, 0, 0, 16, 0, 0]);
    assert!(verdict(empty).contains("no cells"));

    let edit = "CREATE TABLE t(x); PRAGMA writable_schema=ON; UPDATE sqlite_schema SET sql = sql || char(0)";
    assert!(verdict(database_file(edit)).contains("NUL character in its definition"));

    let mut unpaired = database_file("PRAGMA encoding='UTF-16le'; CREATE TABLE \"\u{10041}\"(x)");
    while let Some(at) = unpaired.windows(4).position(|bytes| bytes == [0x00, 0xd8, 0x41, 0xdc]) {
        unpaired[at + 3] = 0;
    }
    assert!(verdict(unpaired).contains("not valid UTF-16"));
}

#[test]
fn foreign_key_actions_leave_nothing_in_the_schema() {
    let connection = rusqlite::Connection::open_in_memory().unwrap();
    let child = format!("CREATE TABLE c(a DEFAULT '{}' REFERENCES p ON DELETE SET DEFAULT)", "x".repeat(100_000));
    connection.execute_batch(&format!("PRAGMA foreign_keys = ON; CREATE TABLE p(id PRIMARY KEY); {child}")).unwrap();
    let steps = || {
        let meter = d3b_sqlite::limits::Meter::read(Default::default(), || false);
        meter.context().run(|| connection.prepare("DELETE FROM p").map(|_| d3b_sqlite::limits::steps())).0.unwrap()
    };
    assert_eq!(steps(), steps());
}

#[test]
fn earlier_operations_do_not_change_a_fingerprint_or_size() {
    for (earlier, later) in [
        (
            "CREATE TEMP TABLE staged(x); DELETE FROM staged",
            "CREATE TABLE n AS SELECT count(*) FROM sqlite_temp_master",
        ),
        ("CREATE VIRTUAL TABLE f USING fts3(x)", "INSERT INTO f(f) VALUES('automerge=8')"),
    ] {
        let [warm, cold] = [false, true].map(|restarts| {
            let mut lab = shop();
            for statement in [earlier, later, "INSERT INTO t(x) VALUES(1)"] {
                if restarts {
                    lab.restart();
                }
                results(&lab.one(sql("shop", &statement.split(';').collect::<Vec<_>>())));
            }
            let id = lab.id("shop");
            (lab.open_database(id).size.total(), lab.fingerprints())
        });
        assert_eq!(warm, cold, "{later}");
    }
}

#[test]
fn charge_for_a_long_string_does_not_depend_on_other_statements() {
    let connection = rusqlite::Connection::open_in_memory().unwrap();
    let steps = || {
        let meter = d3b_sqlite::limits::Meter::read(Default::default(), || false);
        let format = "%20s".repeat(50_000);
        let run = || connection.query_row("SELECT typeof(printf(?))", [&format], |_| Ok(d3b_sqlite::limits::steps()));
        meter.context().run(run).0.unwrap()
    };
    let alone = steps();
    // They hold all of the connection's lookaside slots.
    let _others: Vec<_> = (0..200).map(|_| connection.prepare("SELECT sum(1), sum(2)").unwrap()).collect();
    assert_eq!(steps(), alone);
}

#[test]
fn upload_that_automatic_vacuuming_would_fail_is_rejected() {
    let mut bytes = database_file("PRAGMA auto_vacuum = FULL; VACUUM");
    assert_eq!(verdict(bytes.clone()), "accepted");
    bytes.resize(2 * bytes.len(), 0);
    bytes[28..32].copy_from_slice(&2_u32.to_be_bytes());
    assert_ne!(verdict(bytes), "accepted");
}

#[test]
fn read_takes_no_step_that_a_write_could_not() {
    play(
        &mut shop(),
        "CREATE VIRTUAL TABLE f USING fts5(x)
         SELECT count(*) FROM f(printf('%.*c', 30000, 'a')) => 0
         SELECT count(*) FROM f(printf('%.*c', 40000, 'a')) !> a single step",
    );
}

#[test]
fn planning_counts_its_steps() {
    let mut connection = rusqlite::Connection::open_in_memory().unwrap();
    connection
        .execute_batch("CREATE TABLE t(a, b UNIQUE); CREATE TABLE u(a, b REFERENCES t(b) ON DELETE CASCADE)")
        .unwrap();
    let calls = std::sync::Arc::new(std::sync::atomic::AtomicU64::new(0));
    let counter = std::sync::Arc::clone(&calls);
    let count = move || counter.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == u64::MAX;
    connection.progress_handler(1, Some(count)).unwrap();
    let steps = |sql: &str| {
        calls.store(0, std::sync::atomic::Ordering::Relaxed);
        connection.prepare(sql).unwrap();
        calls.load(std::sync::atomic::Ordering::Relaxed)
    };
    let join = format!("SELECT 1 FROM t, u WHERE {}", ["t.a = u.a"; 200].join(" AND "));
    assert!(steps(&join) >= 40_000, "each term is compared with all others");
    // The schema caches what the first statement has built for the foreign key.
    assert_eq!(steps("DELETE FROM t"), steps("DELETE FROM t"));
}

#[test]
fn compiling_can_be_interrupted_at_every_step() {
    let mut connection = rusqlite::Connection::open_in_memory().unwrap();
    let schema = "CREATE TABLE p(a, b, c, UNIQUE(a, b)); CREATE INDEX e ON p(a + 1) WHERE b OR c;
        CREATE TABLE k(a, b, FOREIGN KEY(a, b) REFERENCES p(a, b) ON UPDATE CASCADE ON DELETE CASCADE);
        CREATE TRIGGER g AFTER UPDATE OF a, c ON p BEGIN DELETE FROM k WHERE a = old.a; END;
        CREATE VIEW v AS SELECT a + 1 AS a FROM p UNION ALL VALUES(1); CREATE VIRTUAL TABLE f USING fts5(x)";
    connection.execute_batch(schema).unwrap();
    for sql in [
        "SELECT a + 1 FROM p WHERE a + 1 = 2 AND iif(c, 1) ORDER BY 1",
        "SELECT * FROM p RIGHT JOIN k ON p.a = k.a AND k.a = 5 WHERE k.b < 1 OR k.b = 1",
        "SELECT sum(a) OVER w, rank() OVER w, a IN (1, 2, 3) FROM v WINDOW w AS (ORDER BY a)",
        "SELECT * FROM v, f WHERE f MATCH a GROUP BY a HAVING a > 1",
        "INSERT INTO p VALUES(1, 2, 3), (4, 5, 6) ON CONFLICT(b, a) DO UPDATE SET a = 7, c = 8 RETURNING *",
        "DELETE FROM p WHERE a = 1 OR a = 2",
        "CREATE TABLE w(a, b DEFAULT (1 + 1) UNIQUE, c UNIQUE, PRIMARY KEY(a, b)) WITHOUT ROWID",
        "PRAGMA foreign_key_check",
    ] {
        let compiles = |steps: &u32| {
            let mut left = 0..*steps;
            connection.progress_handler(1, Some(move || left.next().is_none())).unwrap();
            let Err(error) = connection.prepare(sql) else { return true };
            // SQLite may replace the interrupt with an SQL error that follows from it.
            let codes = [rusqlite::ErrorCode::OperationInterrupted, rusqlite::ErrorCode::Unknown];
            assert!(codes.iter().any(|code| d3b_sqlite::error::has_code(&error, *code)), "{sql}: {steps}: {error}");
            false
        };
        assert!((0..10_000).find(compiles).is_some_and(|steps| steps > 0), "{sql}");
    }
}

#[test]
fn compound_of_values_is_bounded() {
    let rows = ["(random())"; 10_001].join(", ");
    let script = format!(
        "INSERT INTO t(x) VALUES {rows}
         INSERT INTO t(x) VALUES {} EXCEPT VALUES(NULL)
         INSERT INTO t(x) VALUES (1), (2), {rows} !> too many terms
         INSERT INTO t(x) VALUES {rows} EXCEPT VALUES(NULL) !> too many terms",
        ["(random())"; 600].join(", "),
    );
    play(&mut shop(), &script);
}

/// Plain SQLite compiles these in a moment. They only exceed the stack that this test leaves them.
#[test]
fn walking_a_compound_checks_the_stack() {
    let values = format!("WITH unused AS (SELECT 1) SELECT (VALUES {})", ["(1)"; 3_000].join(", "));
    let mut lab = shop();
    with_deep_stack(|| play(&mut lab, &values));
    play(&mut lab, &format!("{values}, count(*) OVER ()"));
    with_deep_stack(|| play(&mut lab, &format!("{values}, sum(1) OVER () !> too complex")));
}

#[test]
fn options_of_a_module_are_bounded() {
    let prefixes = |count| Vec::from_iter((1..=count).map(|length: u32| length.to_string())).join(",");
    let script = format!(
        "CREATE VIRTUAL TABLE f USING fts4(x, prefix='{}') !> error parsing prefix
         CREATE VIRTUAL TABLE f USING fts4(x, prefix='{}')
         CREATE VIRTUAL TABLE g USING fts5(x, tokenize='ascii tokenchars {}') !> longer than 16 KiB",
        prefixes(65),
        prefixes(64),
        "a".repeat(17_000),
    );
    play(&mut shop(), &script);
}

/// The function stands for the places where SQLite ignores that an allocation has failed.
#[test]
fn refused_allocation_ends_its_statement() {
    use rusqlite::ffi::{sqlite3_free, sqlite3_malloc};
    let connection = rusqlite::Connection::open_in_memory().unwrap();
    let allocate = |call: &mut rusqlite::functions::Context<'_>| {
        // SAFETY: SQLite frees what it has allocated, and ignores null.
        unsafe { sqlite3_free(sqlite3_malloc(call.get(0)?)) };
        Ok(1)
    };
    connection
        .create_scalar_function("allocate", 1, rusqlite::functions::FunctionFlags::SQLITE_UTF8, allocate)
        .unwrap();
    let meter = d3b_sqlite::limits::Meter::read(d3b_sqlite::limits::ClientBucket::default(), || false);
    let run = |bytes: i32| meter.context().run(|| connection.query_row("SELECT allocate(?)", [bytes], |_| Ok(()))).0;
    assert!(d3b_sqlite::error::has_code(&run(1 << 30).unwrap_err(), rusqlite::ErrorCode::OutOfMemory));
    assert_eq!(run(100_000), Ok(()));
}

#[test]
fn connection_keeps_no_long_error_message() {
    let connection = rusqlite::Connection::open_in_memory().unwrap();
    let long = "a".repeat(100_000);
    for sql in [format!("SELECT {long}"), format!("SELECT json_extract(1, '{long}')")] {
        let error = connection.query_row(&sql, [], |_| Ok(())).unwrap_err();
        assert_eq!(d3b_sqlite::error::message(&error).unwrap().len(), 32 << 10);
    }
}

/// Plain SQLite would run the module's function, whatever the client has declared.
#[test]
fn module_overloads_only_functions_of_the_server() {
    let mut lab = shop();
    results(&lab.one(sql("shop", &["CREATE VIRTUAL TABLE f USING fts4(x)", "INSERT INTO f VALUES('word')"])));
    for (call, is_overloaded) in [("matchinfo(f, 'p')", true), ("matchinfo(x, 'p', 1)", false)] {
        let declared =
            vec![Declaration { name: "matchinfo".to_owned(), arity: -1, aggregate: false, deterministic: true }];
        let functions = StepFunctions { declared, ..StepFunctions::default() };
        let query = Statement::new(format!("SELECT {call} FROM f WHERE f MATCH 'word'"));
        let round = begin(&mut lab).run_round(&query, functions, 0, ResultParts::ALL, STAMP, TIME_MAX);
        assert_eq!(round.is_ok(), is_overloaded, "{call}");
    }
}

#[test]
fn names_of_schema_objects_are_bounded() {
    let mut lab = shop();
    let long = "n".repeat(1_025);
    for template in [
        "CREATE TABLE {}(x)",
        "CREATE TEMP VIEW {} AS SELECT 1 && SELECT 1",
        "CREATE INDEX {} ON t(x)",
        "CREATE TRIGGER {} AFTER INSERT ON t BEGIN SELECT 1; END",
        "ALTER TABLE t RENAME TO {}",
        "CREATE TABLE u(x {})",
        "CREATE TABLE u(x COLLATE {})",
        "CREATE TABLE u(x REFERENCES {})",
    ] {
        play(&mut lab, &format!("{} !> longer than 1024 bytes", template.replace("{}", &long)));
    }
    play(&mut lab, &format!("CREATE TABLE {}(x)", &long[1..]));
    check_in_service(&mut lab);
}

#[test]
fn length_of_a_schema_is_bounded() {
    let create = |n| format!("CREATE TABLE long{n}(x /* {} */)", "c".repeat(300_000));
    let mut lab = shop();
    for n in 0..13 {
        results(&lab.one(sql("shop", &[&create(n)])));
    }
    assert!(rejected(&lab.one(sql("shop", &[&create(13)]))).detail.contains("4 MiB in total"));
    // A file that was restored with a longer schema must be able to shrink.
    assert!(crate::database::size::check_schema(6 << 20, 5 << 20).is_ok());
    assert!(crate::database::size::check_schema(5 << 20, 6 << 20).is_err());
    assert!(verdict(database_file(&Vec::from_iter((0..14).map(create)).join(";"))).contains("4 MiB in total"));
}

#[test]
fn vacuum_refuses_more_tables_than_the_step_limit_allows() {
    let columns = Vec::from_iter((0..900).map(|n| format!("c{n} UNIQUE"))).join(", ");
    let tables = Vec::from_iter((0..5).map(|n| format!("CREATE TABLE wide{n}({columns})"))).join(";");
    let mut lab = Lab::new();
    let blob = lab.blob(&database_file(&format!("PRAGMA page_size=512; {tables}")));
    catalogue_result(&lab.one(upload("shop", Some(blob), InsertMode::Replace)));
    assert!(rejected(&lab.one(sql("shop", &["VACUUM"]))).detail.contains("4472 tables and indexes"));
}

#[test]
fn stored_definition_cannot_name_an_internal_table() {
    let mut lab = shop();
    play(
        &mut lab,
        "CREATE TABLE named AS SELECT 1 /* sqlite_d3b_state */ + 1 !> reserved
         CREATE TABLE named AS SELECT 1 /* sqlite_d3b_state */ + 1 AS two
         CREATE TABLE commented(x /* sqlite_d3b_state */)
         ALTER TABLE commented ADD y",
    );
    maintain(&mut lab);
}

#[test]
fn columns_change_at_the_right_place_in_any_uploaded_definition() {
    for start in ["CREATE TABLE IF NOT EXISTS t", "CREATE TABLE /* a comment */ t", "CREATE   TABLE   t"] {
        let mut lab = Lab::new();
        let edit = format!("PRAGMA writable_schema=ON; UPDATE sqlite_schema SET sql = '{start}(first, second, third)'");
        let blob = lab.blob(&database_file(&format!("CREATE TABLE t(first, second, third); {edit}")));
        catalogue_result(&lab.one(upload("shop", Some(blob), InsertMode::Replace)));
        let script = format!(
            "ALTER TABLE t DROP third && ALTER TABLE t ADD last
             SELECT sql FROM sqlite_schema => {start}(first, second, last)"
        );
        play(&mut lab, &script);
    }
}

/// SQLite 3.55.0 compares expressions to decide whether it can copy records, and finds `RAISE` unequal to itself.
#[test]
fn vacuum_evaluates_no_expression() {
    for object in [
        "CREATE INDEX i ON u(x) WHERE 1 OR RAISE(IGNORE)",
        "CREATE INDEX i ON u(x, 1 OR RAISE(IGNORE))",
        "ALTER TABLE u ADD y AS (1 OR RAISE(IGNORE))",
    ] {
        // An ordinary insert would assign a new rowid.
        let script = format!(
            "CREATE TABLE u(x UNIQUE) && INSERT INTO u(rowid, x) VALUES(100, 1) && {object}
             VACUUM
             VACUUM ERASE
             SELECT rowid FROM u => 100
             PRAGMA integrity_check => ok"
        );
        play(&mut shop(), &script);
    }
}

#[test]
fn statement_cache_keeps_no_large_program() {
    let mut lab = shop();
    let id = lab.id("shop");
    results(&lab.one(sql("shop", &[&format!("CREATE VIEW v AS SELECT '{}' AS text", "x".repeat(200_000))])));
    for number in 0..20 {
        let delete = format!("DELETE FROM t WHERE id = {number} AND x = (SELECT text FROM v)");
        results(&lab.one(sql("shop", &[&delete, &delete])));
    }
    let (mut bytes, mut peak) = (0, 0);
    // SAFETY: the connection is open, and SQLite only writes the two numbers.
    unsafe {
        let connection = lab.open_database(id).connection().handle();
        rusqlite::ffi::sqlite3_db_status(
            connection,
            rusqlite::ffi::SQLITE_DBSTATUS_STMT_USED,
            &mut bytes,
            &mut peak,
            0,
        );
    }
    assert!((1..1 << 20).contains(&bytes), "{bytes}");
}

/// In memory, this journal would exceed the limit on small allocations.
#[test]
fn large_journal_of_maintenance_moves_to_a_file() {
    let directory = tempfile::tempdir().unwrap();
    let (mut connection, _guard) = d3b_sqlite::connection::open_unfinished(&directory.path().join("file")).unwrap();
    let fill = "CREATE TABLE t AS WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 200) \
                SELECT zeroblob(900000) AS x FROM n";
    connection.execute_batch(fill).unwrap();
    let rewrite = "BEGIN; UPDATE t SET x = printf('%.*c', 900000, 'a'); ROLLBACK";
    d3b_sqlite::metered::run(&mut connection, || false, |it| it.execute_batch(rewrite)).unwrap();
    let unchanged = "SELECT count(*) FROM t WHERE x = zeroblob(900000)";
    assert_eq!(connection.query_row(unchanged, [], |row| row.get(0)), Ok(200));
}

/// Leaves `work` little of the stack that SQLite may use.
#[inline(never)]
fn with_deep_stack(work: impl FnOnce()) {
    let used = [0_u8; d3b_sqlite::limits::STACK_BYTES_MAX - (124 << 10)];
    std::hint::black_box(&used);
    work();
}

#[test]
fn loading_a_schema_can_run_out_of_time() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let schema: String = (0..100).map(|table| format!("CREATE TABLE t{table}(x);")).collect();
    fs::write(file.path(), database_file(&schema)).unwrap();
    for (limit, loads) in [(std::time::Duration::ZERO, false), (d3b_sqlite::limits::schema_load_max(), true)] {
        let connection = rusqlite::Connection::open(file.path()).unwrap();
        let load = || connection.prepare("SELECT x FROM t0").map(drop);
        assert_eq!(d3b_sqlite::limits::within_schema_limits(limit, false, load).is_ok(), loads);
        assert_eq!(d3b_sqlite::limits::within_schema_limits(limit, false, || Ok(())).is_ok(), loads);
    }
}

#[test]
fn own_tables_open_without_the_users_schema() {
    let mut lab = shop();
    let id = lab.id("shop");
    let (connection, _) = lab.engine().readers().watermarks.open_own_tables(id).unwrap();
    assert!(connection.prepare("SELECT 1 FROM sqlite_d3b_media").is_ok());
    assert!(connection.prepare("SELECT 1 FROM t").is_err());
}

#[test]
fn statement_means_the_same_once_it_is_cached() {
    let mut lab = shop();
    results(&lab.one(sql("shop", &["CREATE TABLE u AS SELECT 0 AS x, 1 AS \"x\u{a0}\""])));
    for query in ["SELECT 7 FROM u WHERE x\u{a0}", "SELECT 7 FROM u /* ", "\n SELECT 7 FROM u\n"] {
        for _ in 0..3 {
            assert_eq!(results(&lab.one(sql("shop", &[query])))[0].rows, [[Value::Integer(7)]], "{query:?}");
            assert_eq!(lab.value("shop", query), Value::Integer(7), "{query:?}");
        }
    }
}

#[test]
fn statement_that_was_cached_with_other_settings_is_compiled_again() {
    let mut lab = shop();
    results(&lab.one(sql("shop", &["CREATE TABLE child(x REFERENCES nowhere)"])));
    let id = lab.id("shop");
    let mut database = crate::database::Database::open(&crate::database::path(&lab.databases(), id), id).unwrap();
    database.guard.set(d3b_sqlite::guard::Mode::Write);
    let compiles = [false, false, true].map(|foreign_keys| {
        database.set_foreign_keys(foreign_keys).unwrap();
        let (connection, guard, admission) = database.parts();
        admission.prepare(connection, guard, &"INSERT INTO child VALUES(1)".into()).is_ok()
    });
    assert_eq!(compiles, [true, true, false]);
}
