//! Checks the PRAGMA table against the bundled SQLite.

use d3b::sql::pragma::{PRAGMAS, PragmaRule};

use super::*;

#[test]
fn table_covers_every_pragma() {
    let plain = rusqlite::Connection::open_in_memory().unwrap();
    let sql = "SELECT group_concat(name, ' ' ORDER BY name) FROM pragma_pragma_list WHERE name <> 'lock_proxy_file'";
    let known: String = plain.query_row(sql, [], |row| row.get(0)).unwrap();
    assert_eq!(PRAGMAS.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(" "), known);
}

#[test]
fn substitutes_have_same_columns_as_sqlite() {
    let plain = rusqlite::Connection::open_in_memory().unwrap();
    let columns =
        |sql: &str| plain.prepare(sql).unwrap().columns().map(|column| column.name().to_owned()).collect::<Vec<_>>();
    for sql in PRAGMAS.iter().flat_map(|(name, _)| [format!("PRAGMA {name}"), format!("PRAGMA main.{name} = 0")]) {
        if let Some(substitute) = d3b::sql::StatementInfo::of(&sql).pragma().unwrap().substitute() {
            assert_eq!(columns(&substitute), columns(&sql), "{sql}");
        }
    }
}

#[test]
fn pragmas_succeed_and_leave_no_state_behind() {
    let mut lab = shop();
    let allowed = PRAGMAS.iter().filter(|(_, rule)| !matches!(rule, PragmaRule::Denied(_)));
    play(&mut lab, &allowed.map(|(name, _)| format!("PRAGMA {name}\n")).collect::<String>());
    play(
        &mut lab,
        "PRAGMA journal_mode = DELETE => wal
         PRAGMA page_size = 512 && PRAGMA foreign_keys = ON && PRAGMA of_another_build = 1 && PRAGMA page_size => 4096
         PRAGMA temp.table_info(t)
         SELECT 1 && SELECT name, file FROM pragma_database_list() => main|
         PRAGMA case_sensitive_like = ON !> cannot be changed
         PRAGMA recursive_triggers = ON && DELETE FROM t
         PRAGMA recursive_triggers => 0
         CREATE TRIGGER g AFTER INSERT ON t WHEN new.id % 10 < 5 BEGIN INSERT INTO t(id) VALUES(new.id + 1); END
         PRAGMA recursive_triggers = ON && INSERT INTO t(id) VALUES(1) && SELECT count(*) FROM t => 5
         INSERT INTO t(id) VALUES(11) && SELECT count(*) FROM t => 7
         PRAGMA recursive_triggers = ON && SELECT x !> no such column
         INSERT INTO t(id) VALUES(21) && SELECT count(*) FROM t => 9
         CREATE TABLE c(t REFERENCES t)
         PRAGMA defer_foreign_keys = ON && INSERT INTO c VALUES(99) !> FOREIGN KEY
         PRAGMA defer_foreign_keys = ON && INSERT INTO c VALUES(99) && INSERT INTO t(id) VALUES(99)",
    );
    let version = format!("PRAGMA data_version => {}", lab.log.len());
    play(&mut lab, &version);
}

/// Inserts rows into `t`, whose `id` and `a` are an expression of `i`.
fn fill(rows: u32, id: &str) -> String {
    format!(
        "INSERT INTO t WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT {rows}) SELECT {id}, {id}, 1 FROM s"
    )
}

const INDEXED: &str =
    "CREATE TABLE t(id INTEGER PRIMARY KEY, a, b); CREATE INDEX by_a ON t(a); CREATE INDEX by_b ON t(b)";
const PENDING: &str = "SELECT count(*) FROM pragma_optimize(-1)";

fn shop_from(schema: &str) -> Lab {
    let mut lab = Lab::new();
    let blob = lab.blob(&database_file(schema));
    catalogue_result(&lab.one(upload("shop", Some(blob), InsertMode::CreateOnly)));
    lab
}

#[test]
fn optimize_follows_its_mask() {
    let rows = fill(5000, "i");
    let schema =
        format!("{INDEXED}; {rows}; CREATE TABLE plain AS SELECT 1; CREATE TABLE empty(x UNIQUE); CREATE TABLE e(x)");
    let plan = "EXPLAIN QUERY PLAN SELECT count(*) FROM t WHERE a = 1 AND b = 1";
    let mut lab = shop_from(&schema);
    let uses = |lab: &mut Lab, index| assert!(format!("{:?}", lab.rows("shop", plan)).contains(index), "{index}");
    uses(&mut lab, "by_b");
    play(
        &mut lab,
        r#"PRAGMA optimize(3) => ANALYZE "main"."t"
           SELECT 1 && PRAGMA main.optimize = '0x3' => ANALYZE "main"."t"
           SELECT * FROM pragma_optimize(0x10003) ORDER BY 1 => ANALYZE "main"."plain" ANALYZE "main"."t"
           SELECT * FROM pragma_optimize !> from within a query
           DELETE FROM e && SELECT * FROM pragma_optimize(2) !> from within a query
           PRAGMA other.optimize !> unknown database
           EXPLAIN PRAGMA optimize
           PRAGMA temp.optimize && PRAGMA temp.optimize(2) && PRAGMA optimize(0x10) && PRAGMA optimize(0xfffffffe)
           PRAGMA optimize && SELECT x !> no such column
           SELECT count(*) FROM sqlite_schema WHERE name = 'sqlite_stat1' => 0
           PRAGMA optimize
           SELECT idx, stat FROM sqlite_stat1 ORDER BY 1 => by_a|5000 1 by_b|5000 2001
           SELECT count(*) FROM sqlite_stat4 => 0
           PRAGMA optimize(-1) => ANALYZE "main"."plain"
           CREATE INDEX by_both ON t(b, a) && PRAGMA optimize = 0x10002 && DROP INDEX by_both
           SELECT stat FROM sqlite_stat1 ORDER BY 1 => 1 5000 1 5000 5000
           SELECT count(*) FROM sqlite_stat4 => 0
           SELECT count(*) FROM pragma_optimize(-1) => 0"#,
    );
    uses(&mut lab, "by_a");

    // Readers reload the statistics whenever they change, and only then.
    let version = lab.value("shop", "PRAGMA schema_version");
    play(&mut lab, "PRAGMA optimize(-2)");
    assert_eq!(lab.value("shop", "PRAGMA schema_version"), version);
    play(&mut lab, "DELETE FROM t WHERE id > 300 && UPDATE t SET a = b, b = a");
    uses(&mut lab, "by_a");
    play(&mut lab, "PRAGMA optimize");
    uses(&mut lab, "by_b");

    // It also removes the samples that ANALYZE has stored.
    play(
        &mut lab,
        "ANALYZE && SELECT count(*) > 0 FROM sqlite_stat4 => 1
         DELETE FROM t WHERE id > 10 && PRAGMA optimize && SELECT count(*) FROM sqlite_stat4 => 0",
    );
}

#[test]
fn optimize_waits_for_a_tenfold_change_whatever_the_pages_and_rowids() {
    let without_rowid = INDEXED.replacen("b)", "b) WITHOUT ROWID", 1);
    let extremes = "CASE i WHEN 1 THEN -9223372036854775808 WHEN 200 THEN 9223372036854775806 ELSE i END";
    for (page_size, schema, id) in
        [(512, INDEXED, "i"), (65536, INDEXED, "i * i * i"), (4096, INDEXED, extremes), (512, &without_rowid, "i")]
    {
        let resize = |rows| format!("DELETE FROM t && {}\n{PENDING}", fill(rows, id));
        let script = [
            format!("{} => 1\nPRAGMA optimize\n{PENDING} => 0", resize(200)),
            format!("{} => 0\n{} => 0", resize(24), resize(1700)),
            format!("{} => 1\n{} => 1", resize(17), resize(2400)),
            format!("DELETE FROM t\nPRAGMA optimize\n{PENDING} => 0"),
        ];
        play(&mut shop_from(&format!("PRAGMA page_size = {page_size}; {schema}")), &script.join("\n"));
    }
}

#[test]
fn optimize_works_through_a_large_schema_in_several_runs() {
    let tables: String =
        (0..250).map(|it| format!("CREATE TABLE t{it}(x UNIQUE); INSERT INTO t{it} VALUES(1);")).collect();
    let script = format!("{PENDING} => 250\nPRAGMA optimize\n{PENDING} => 50\nPRAGMA optimize\n{PENDING} => 0");
    play(&mut shop_from(&tables), &script);
}

#[test]
fn optimize_without_work_does_not_scan_tables() {
    let mut lab = shop_from(&format!("{INDEXED}; {}", fill(20_000, "3 * i")));
    let mut rows_read = || results(&lab.one(sql("shop", &["PRAGMA optimize"])))[0].usage.read;
    assert!(rows_read() >= 20_000);
    assert_eq!(rows_read(), 0);
}

#[test]
fn optimize_needs_no_collation_or_function_of_an_application() {
    let schema = "CREATE TABLE c(x COLLATE nocase UNIQUE); CREATE TABLE w(x COLLATE nocase PRIMARY KEY) WITHOUT ROWID;
        CREATE TABLE f(x); CREATE INDEX by_x ON f(abs(x)); CREATE VIRTUAL TABLE search USING fts5(x);
        INSERT INTO c VALUES(1); INSERT INTO w VALUES(1); INSERT INTO f VALUES(1); PRAGMA writable_schema = ON;
        UPDATE sqlite_schema SET sql = replace(replace(sql, 'nocase', 'unicase'), 'abs(', 'own(')";
    play(
        &mut shop_from(schema),
        "INSERT INTO search VALUES('buffered') && PRAGMA optimize(0x10002)
         SELECT tbl FROM sqlite_stat1 WHERE tbl NOT GLOB 'search*' => f
         PRAGMA optimize(0x10002)
         SELECT count(*) FROM pragma_optimize(-1) => 0",
    );
}

#[test]
fn optimize_has_the_step_limit_of_analyze() {
    let mut lab =
        shop_from(&format!("{INDEXED}; CREATE INDEX wide ON t({}); {}", ["b"; 400].join(", "), fill(20_000, "i")));
    check_code(&lab.one(sql("shop", &["ANALYZE"])), Code::TooLarge);
    check_code(&lab.one(sql("shop", &["PRAGMA optimize(2)"])), Code::TooLarge);
    play(&mut lab, &format!("{PENDING} => 1\nPRAGMA optimize\n{PENDING} => 0"));
}
