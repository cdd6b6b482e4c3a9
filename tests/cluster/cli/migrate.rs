//! `d3bctl migrate`: each migration runs exactly once, whichever tool created the directory.

use d3b_tests::sample::database_bytes;
use d3b_tests::{Cluster, ClusterOptions};

use crate::cli::shell::{CommandOutput, ctl, one_replica};
use crate::security::access::AuthCluster;

/// A database with a table `t` that logs the migrations that ran, and a migrations directory.
struct Project(Cluster);

impl Project {
    fn new() -> Project {
        let project = Project(one_replica());
        project.reset("");
        project
    }

    fn reset(&self, sql: &str) {
        let file = database_bytes(&format!("CREATE TABLE t(x); {sql}"));
        assert!(self.0.replica(1).put("/v1/db/shop/file", &file).status < 300);
    }

    /// Replaces the directory's contents.
    fn files(&self, files: &[(&str, &str)]) {
        let directory = self.0.directory().join("m");
        if directory.exists() {
            std::fs::remove_dir_all(&directory).unwrap();
        }
        for (name, text) in files {
            let path = directory.join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
    }

    #[track_caller]
    fn migrate(&self, code: i32, options: &[&str]) -> CommandOutput {
        ctl(&self.0, code, &[&["-o", "csv", "migrate", "shop", "m"], options].concat(), "")
    }

    #[track_caller]
    fn fails(&self, cause: &str) {
        let printed = self.migrate(1, &[]);
        assert!(printed.errors.contains(cause), "{printed:?}");
    }

    #[track_caller]
    fn assert_children(&self, expected: usize) {
        assert_eq!(self.0.replica(1).value("shop", "SELECT count(*) FROM child"), expected);
    }

    #[track_caller]
    fn assert_ran(&self, expected: &str) {
        assert_eq!(self.0.replica(1).value("shop", "SELECT coalesce(group_concat(x, ''), '') FROM t"), expected);
    }
}

const A: &str = "INSERT INTO t VALUES('a');\n";
const B: &str = "INSERT INTO t VALUES('b');\n";
const C: &str = "INSERT INTO t VALUES('c');\n";
const DOWN: &str = "DROP TABLE t;\n";
const FAMILY: &str =
    "CREATE TABLE parent(id INTEGER PRIMARY KEY, name); INSERT INTO parent VALUES(1, 'ann'), (2, 'bob');
    CREATE TABLE child(parent REFERENCES parent ON DELETE CASCADE); INSERT INTO child VALUES(1), (2);";
const REBUILD: &str = "CREATE TABLE new(id INTEGER PRIMARY KEY, name NOT NULL); INSERT INTO new SELECT * FROM parent;
    DROP TABLE parent; ALTER TABLE new RENAME TO parent;\n";

#[test]
fn renamed_and_edited_files_do_not_run_again() {
    let project = Project::new();
    project.files(&[("1.sql", A), ("2.sql", B)]);
    project.migrate(0, &[]);
    // After a merge, a new file takes the old name. The checkout is from Windows.
    let windows = format!("\u{feff}{}", A.replace('\n', "\r\n"));
    project.files(&[("1.sql", &windows), ("2.sql", C), ("3.sql", B)]);
    let status = project.migrate(11, &["--status"]).out;
    assert!(status.ends_with("1.sql,present,,\r\n2.sql,pending,,\r\n3.sql,present,,applied as 2.sql\r\n"), "{status}");
    project.migrate(0, &["--dry-run"]);
    project.assert_ran("ab");
    project.migrate(0, &[]);
    project.migrate(0, &[]);
    project.assert_ran("abc");

    let edited = format!("-- Migration 4\n{A}");
    project.files(&[("2.sql", C), ("3.sql", B), ("4.sql", &edited)]);
    project.fails("migration 1.sql was applied, but has no file");
    project.files(&[("0.sql", B), ("1.sql", &edited), ("2.sql", C), ("3.sql", B)]);
    assert!(project.migrate(1, &["--status"]).out.contains("1.sql,changed"));
    project.fails("1.sql has changed");
    project.migrate(11, &["--baseline", "1.sql", "--status"]);
    project.migrate(0, &["--baseline", "1.sql"]);
    project.assert_ran("abc");
    // A second file with the same contents is a new migration.
    project.migrate(0, &[]);
    project.assert_ran("abcb");

    // An older checkout, and one whose old files were deleted.
    project.files(&[("1.sql", &edited)]);
    assert!(project.migrate(0, &[]).out.contains("2.sql,missing"));
    project.files(&[("5.sql", &windows)]);
    project.migrate(0, &["--ignore-missing"]);
    project.assert_ran("abcba");
}

#[test]
fn concurrent_runs_with_different_numbering_apply_each_file_once() {
    let project = Project::new();
    let files: Vec<(String, String)> = (0..4)
        .flat_map(|run| (0..8).map(move |n| (format!("{run}/{}.sql", run + n), format!("INSERT INTO t VALUES({n})"))))
        .collect();
    project.files(&files.iter().map(|(name, text)| (name.as_str(), text.as_str())).collect::<Vec<_>>());
    let cluster = &project.0;
    std::thread::scope(|scope| {
        for run in 0..4 {
            scope.spawn(move || ctl(cluster, 0, &["migrate", "shop", &format!("m/{run}")], ""));
        }
    });
    project.assert_ran("01234567");
}

#[test]
fn comments_never_truncate_a_file_silently() {
    let project = Project::new();
    for text in [
        format!("{A}-- down\n{B}"),
        format!("{A}-- up\n{B}-- down\n{C}"),
        format!("{A}-- migrate down the old rows\n{B}"),
        "-- Up\nDELETE FROM t\n-- down\nWHERE 0;".to_owned(),
    ] {
        project.files(&[("1.sql", A), ("2.sql", &text)]);
        project.fails("this comment may or may not start a down migration");
    }
    project.assert_ran("");
    project.files(&[
        ("1.sql", &format!("{A}/*\n-- +goose Down\n*/\n{B}")),
        ("2.sql", "INSERT INTO t VALUES(substr('c\n-- migrate:down\n', 1, 1)),\n-- down\n('d');"),
        ("3.sql", &format!("\u{feff}/* it's */\r\n-- Up\r\n{A}-- Down\r\n{DOWN}")),
        ("4.sql", &format!("\u{feff}BEGIN; {B} COMMIT; VACUUM;")),
    ]);
    assert!(project.migrate(0, &[]).out.contains("skipped the down migration at line 4"));
    project.assert_ran("abcdab");
}

#[test]
fn files_are_atomic_and_can_defer_foreign_keys() {
    let project = Project::new();
    project.reset("CREATE TABLE p(id INTEGER PRIMARY KEY); CREATE TABLE c(p REFERENCES p);");
    project.files(&[("1.sql", &format!("BEGIN; {A} COMMIT;\nDELETE FROM u;"))]);
    project.fails("1.sql line 3: no such table");
    let orphan = format!("PRAGMA defer_foreign_keys = on; {A} INSERT INTO c VALUES(1);");
    project.files(&[("1.sql", &orphan)]);
    project.fails("1.sql: ");
    project.assert_ran("");
    project.files(&[("1.sql", &format!("{orphan} INSERT INTO p VALUES(1) -- no semicolon"))]);
    project.migrate(0, &[]);
    project.assert_ran("a");
}

#[test]
fn reads_the_layouts_and_histories_of_other_tools() {
    let project = Project::new();
    let check = |files: &[(&str, &str)], history: &str| {
        project.files(files);
        project.reset("");
        project.migrate(0, &[]);
        project.assert_ran("abc");
        // The other tool has applied the first two.
        project.reset(history);
        project.migrate(0, &[]);
        project.migrate(0, &[]);
        project.assert_ran("c");
    };
    check(
        &[
            ("20241231000000_a/up.sql", A),
            ("2025-03-01-101500_b/up.sql", B),
            ("2025-03-01-101500_b/down.sql", DOWN),
            ("2025-04-02-090000-0000_c/up.sql", C),
            (".keep", ""),
        ],
        "CREATE TABLE __diesel_schema_migrations(version VARCHAR(50), run_on);
        INSERT INTO __diesel_schema_migrations(version) VALUES('20241231000000'), ('20250301101500');",
    );
    let pairs = [("08_a.up.sql", A), ("08_a.down.sql", DOWN), ("9_b.up.sql", B), ("10_c.up.sql", C), ("._1.sql", "?")];
    check(
        &pairs,
        "CREATE TABLE _sqlx_migrations(version, success); INSERT INTO _sqlx_migrations VALUES(8, 1), (9, 1);",
    );
    check(&pairs, "CREATE TABLE schema_migrations(version, dirty); INSERT INTO schema_migrations VALUES(9, 0);");
    check(&pairs, "CREATE TABLE schema_migrations(version); INSERT INTO schema_migrations VALUES('08'), ('9');");
    check(
        &[("0009_a.sql", A), ("0009_b.sql", B), ("0009_c.sql", C)],
        "CREATE TABLE d1_migrations(name); INSERT INTO d1_migrations VALUES('0009_a.sql'), ('0009_b.sql');",
    );
    let nested = [("0_a/migration.sql", A), ("1_b/migration.sql", B), ("2_c/migration.sql", C), ("lock.toml", "")];
    check(
        &nested,
        "CREATE TABLE _prisma_migrations(migration_name, finished_at, rolled_back_at);
        INSERT INTO _prisma_migrations VALUES('0_a', 1, NULL), ('1_b', 2, NULL), ('2_c', NULL, 3);",
    );
    let drizzle =
        "CREATE TABLE __drizzle_migrations(hash, created_at numeric); INSERT INTO __drizzle_migrations VALUES";
    let [a, b] = [A, B].map(|text| d3b::Digest::of(text.as_bytes()));
    check(&nested, &format!("{drizzle}('{a}', 5), ('{b}', 6);"));
    let journal = r#"{"entries":[{"tag":"1_z","when":5},{"tag":"1_b","when":6},{"tag":"c","when":7}]}"#;
    check(
        &[("1_z.sql", A), ("1_b.sql", B), ("c.sql", C), ("meta/_journal.json", journal)],
        &format!("{drizzle}('', 5), ('', 6);"),
    );
    let [a, b, c] = [A, B, C].map(|text| format!("-- +goose Up\n{text}-- +goose Down\n{DOWN}"));
    check(
        &[("1_a.sql", &a), ("2_b.sql", &b), ("3_c.sql", &c), ("schema.sql", DOWN)],
        "CREATE TABLE goose_db_version(id INTEGER PRIMARY KEY, version_id, is_applied);
        INSERT INTO goose_db_version(version_id, is_applied) VALUES(0, 1), (1, 1), (2, 1), (3, 1), (3, 0);",
    );
    check(
        &[("V1.9__a.sql", A), ("more/V1_10__b.sql", B), ("U1_10__b.sql", DOWN), ("R__c.sql", C)],
        "CREATE TABLE flyway_schema_history(installed_rank, version, description, type, script, checksum, success);
        INSERT INTO flyway_schema_history VALUES(1, '1.9', 'a', 'SQL', 'V1.9__a.sql', 0, 1),
            (2, '1.10', 'b', 'SQL', 'more/V1_10__b.sql', 0, 1), (3, NULL, 'c', 'SQL', 'R__c.sql', 0, 1);",
    );
}

#[test]
fn files_run_in_the_order_of_their_tool() {
    let project = Project::new();
    for files in [
        &[("10_a/migration.sql", A), ("2_b/migration.sql", B), ("migration_lock.toml", "")][..],
        &[("20240105_a.up.sql", A), ("20240101120000_b.up.sql", B), ("2024-notes.md", "")],
        &[("2025-04-02-090000-0000_a/up.sql", A), ("2025-05-01-101500_b/up.sql", B)],
        &[("V9__a.sql", &format!("{A}-- Down\n-- {DOWN}")), ("V10__b.sql", B), ("before_release.sql", C)],
    ] {
        project.reset("");
        project.files(files);
        project.migrate(0, &[]);
        project.assert_ran("ab");
    }
}

#[test]
fn rejects_ambiguous_directories() {
    let project = Project::new();
    let journal = ("meta/_journal.json", r#"{"entries":[{"tag":"1","when":5}]}"#);
    let utf16: String = "shouldExecute=false".chars().flat_map(|letter| [letter, '\0']).collect();
    for (files, cause) in [
        (&[("README", "")][..], "contains no migrations"),
        (&[("1.sql", A), ("seed.sql", B)], "seed.sql does not start with a number"),
        (&[("1.sql", A), ("2_b/change.sql", B)], "neither migration.sql nor up.sql"),
        (&[("1_a_up.sql", A), ("1_a_down.sql", DOWN)], "looks like a down migration"),
        (&[("1.sql", A), ("2.sql", B), journal], "2.sql is not listed"),
        (&[("2.sql", B), journal], "lists 1.sql"),
        (&[("1.sql", A), ("2_fill.go", "package m")], "2_fill.go is not an SQL file"),
        (&[("1.sql", A), ("2_fill.py", "")], "2_fill.py is not an SQL file"),
        (&[("1.sql", A), ("2.sql", "-- +goose Up\n-- +goose ENVSUB ON\n")], "2.sql line 2: environment variables"),
        (&[("V1__a.sql", A), ("V2__b.sql", "SELECT '${b}'")], "V2__b.sql line 1: Flyway's placeholders"),
        (&[("V1__a.sql", A), ("V2__b.sql", "CREATE TABLE ${b}_u(x)")], "V2__b.sql line 1: Flyway's placeholders"),
        (&[("V1__a.sql", A), ("V1__a.sql.conf", "\u{feff}shouldExecute=false")], "shouldExecute is not evaluated"),
        (&[("V1__a.sql", A), ("V1__a.sql.conf", "# Never\rshouldExecute=false")], "shouldExecute is not evaluated"),
        (&[("V1__a.sql", A), ("V1__a.sql.conf", &utf16)], "shouldExecute is not evaluated"),
        (&[("V1__a.sql", A), ("hooks/afterMigrate.sql", B)], "afterMigrate.sql is a Flyway callback"),
        (&[("V1__a.sql", A), ("2024_cleanup.sql", B)], "would not run m/2024_cleanup.sql"),
        (&[("1_a/migration.sql", A), ("2.sql", B), ("migration_lock.toml", "")], "would not run m/2.sql"),
    ] {
        project.files(files);
        project.fails(cause);
    }
    project.reset("CREATE TABLE schema_migrations(version, dirty)");
    project.files(&[("1_a.up.sql", A), ("2_reset.sql", B)]);
    project.fails("golang-migrate would not run 2_reset.sql");
    project.files(&[("1.2_a.sql", A), ("1.10_b.sql", B), ("2_scale_down.sql", C)]);
    project.migrate(0, &[]);
    project.assert_ran("abc");
}

#[test]
fn baseline_records_files_without_running_them() {
    let project = Project::new();
    project.files(&[("1.sql", "CREATE TABLE t(x);"), ("2_a.sql", A), ("2_b.sql", B)]);
    for (history, cause) in [
        ("", "--baseline"),
        (
            "CREATE TABLE schema_migrations(version, dirty); INSERT INTO schema_migrations VALUES(3, 0);",
            "3 was applied, but it has no file",
        ),
        ("CREATE TABLE schema_migrations(version, dirty); INSERT INTO schema_migrations VALUES(1, 1);", "1 failed"),
        ("CREATE TABLE schema_migrations(version); INSERT INTO schema_migrations VALUES(2);", "several files"),
        ("CREATE TABLE d1_migrations(name); INSERT INTO d1_migrations VALUES('1.sql'), ('3_a.sql');", "has no file"),
    ] {
        project.reset(history);
        project.fails(cause);
        project.migrate(5, &["--baseline", "3.sql"]);
        assert!(project.migrate(0, &["--baseline", "2_a.sql"]).out.contains("2_a.sql,recorded"));
        project.assert_ran("");
        project.migrate(0, &[]);
        project.assert_ran("b");
    }
}

#[test]
fn applies_repeated_sections_and_identical_files() {
    let project = Project::new();
    let unterminated = "INSERT INTO t VALUES('c')\n";
    project.files(&[
        ("1.sql", &format!("-- migrate:up\n{A}-- migrate:down\n{DOWN}-- migrate:up\n{B}-- migrate:down\n{DOWN}")),
        ("2.sql", &format!("-- +goose Up\n-- +goose StatementBegin\n{unterminated}-- +goose StatementEnd\n{A}")),
        ("seed.sql", DOWN),
    ]);
    assert!(project.migrate(0, &[]).errors.contains("seed.sql, because its name does not start with a number"));
    project.assert_ran("abca");

    let a = d3b::Digest::of(A.as_bytes());
    project.reset(&format!(
        "CREATE TABLE __drizzle_migrations(hash, created_at); INSERT INTO __drizzle_migrations VALUES('{a}', 5), ('{a}', 6);"
    ));
    project.files(&[("1_a/migration.sql", A), ("2_a/migration.sql", A), ("3_a/migration.sql", A)]);
    project.migrate(0, &[]);
    project.assert_ran("a");
}

#[test]
fn flyway_baselines_and_repeatable_files() {
    let project = Project::new();
    let files = [("V1__a.sql", A), ("V2__b.sql", B), ("B2__all.sql", C), ("R__again.sql", A)];
    project.files(&files[..1]);
    project.migrate(0, &[]);
    project.files(&files);
    project.migrate(0, &[]);
    project.assert_ran("aba");
    project.reset("");
    assert!(project.migrate(0, &[]).out.contains("V2__b.sql,superseded"));
    project.migrate(0, &["--status"]);
    project.assert_ran("ca");
    for text in [B, A] {
        project.files(&[&files[..3], &[("R__again.sql", text)]].concat());
        project.migrate(11, &["--status"]);
        project.migrate(0, &[]);
    }
    project.assert_ran("caba");

    // `flyway baseline` marks a database that is not new, even if no file has that version.
    project.reset(
        "CREATE TABLE flyway_schema_history(installed_rank, version, description, type, script, checksum, success);
         INSERT INTO flyway_schema_history VALUES(1, '5', '', 'BASELINE', '', NULL, 1);",
    );
    project.files(&[("B5__all.sql", A), ("V6__b.sql", B)]);
    project.migrate(0, &[]);
    project.files(&[("B5__all.sql", A), ("V6__b.sql", B), ("V6__b.sql.conf", "shouldExecute=true"), ("V7__c.sql", C)]);
    project.migrate(0, &[]);
    project.assert_ran("bc");
}

/// `tests/compat/migrations/run` compares these results with those of the tools.
#[test]
fn foreign_keys_are_set_as_by_the_tool_of_the_file() {
    let project = Project::new();
    const ON: &str = "PRAGMA foreign_keys=ON;";
    const OFF: &str = "PRAGMA foreign_keys=OFF;";
    let delete = "DELETE FROM parent WHERE id = 1;";
    let goose = format!("-- +goose Up\n{delete}");
    let golang_migrate = "CREATE TABLE schema_migrations(version, dirty);";
    let sqlx = "CREATE TABLE _sqlx_migrations(version, success);";
    for (file, history, options, children) in [
        (("1.sql", delete), "", &[][..], 1),
        (("1.sql", delete), "", &["--foreign-keys", "off"], 2),
        (("1.sql", &goose), "", &[], 2),
        // goose runs a file in a transaction unless it is marked, and the PRAGMA has no effect there.
        (("1.sql", &format!("-- +goose Up\n{ON} {delete}")), "", &[], 2),
        (("1.sql", &format!("-- +goose NO TRANSACTION\n-- +goose Up\n{ON} {delete}")), "", &[], 1),
        (("V1__a.sql", delete), "", &[], 2),
        (("1_a.up.sql", delete), golang_migrate, &[], 2),
        (("1_a.up.sql", delete), sqlx, &[], 1),
        (("1_a.up.sql", delete), "", &["--foreign-keys", "on"], 1),
        // The PRAGMA has no effect in a transaction, so the second one is not redundant.
        (("1.sql", &format!("BEGIN; {OFF} COMMIT; {OFF} {delete}")), "", &[], 2),
        (("1.sql", &format!("{OFF} BEGIN; {ON} COMMIT; {ON} {delete}")), "", &[], 1),
        // These leave no orphans with foreign keys off.
        (("1_a.up.sql", "INSERT OR REPLACE INTO parent VALUES(1, 'Ann')"), "", &[], 2),
        (("1_a.up.sql", "DELETE FROM child WHERE parent = 1; DELETE FROM parent WHERE id = 1"), "", &[], 1),
    ] {
        project.reset(&format!("{FAMILY} {history}"));
        project.files(&[file]);
        project.migrate(0, options);
        project.assert_children(children);
    }
    project.reset(FAMILY);
    project.files(&[("1_a.up.sql", delete)]);
    project.fails("1_a.up.sql would leave rows whose foreign key has no parent");
    project.reset(&format!(
        "PRAGMA foreign_keys=OFF; {FAMILY} CREATE TABLE old(x REFERENCES parent); INSERT INTO old VALUES(9);"
    ));
    project.files(&[("1_a.up.sql", &format!("DELETE FROM old; {delete}"))]);
    project.fails("1_a.up.sql would leave rows whose foreign key has no parent");
    project.assert_children(2);
    // A key that SQLite cannot check does not matter to a file that changes no rows.
    project.files(&[("1_a.up.sql", "CREATE TABLE odd(x REFERENCES parent(name))")]);
    project.migrate(0, &[]);
}

#[test]
fn rebuilds_keep_referencing_rows() {
    let project = Project::new();
    let second = format!("PRAGMA foreign_keys=OFF; {A} PRAGMA foreign_keys=ON; {REBUILD}");
    let deferred = format!("PRAGMA defer_foreign_keys = on; {REBUILD}");
    let late = format!("BEGIN; PRAGMA foreign_keys=OFF; {REBUILD} COMMIT;");
    let refilling = format!(
        "{REBUILD} CREATE TABLE copy AS SELECT * FROM child; DELETE FROM child; INSERT INTO child SELECT * FROM copy;"
    );
    // Two workarounds for tools that keep foreign keys on.
    let escaping = format!("COMMIT; PRAGMA foreign_keys=OFF; BEGIN; {REBUILD} COMMIT; PRAGMA foreign_keys=ON; BEGIN;");
    let restoring =
        format!("CREATE TABLE copy AS SELECT * FROM child; {REBUILD} INSERT INTO child SELECT * FROM copy;");
    for name in ["1.sql", "1_a.up.sql", "1_a/up.sql"] {
        project.reset(FAMILY);
        for text in [
            &restoring.replace("INSERT INTO child", "CREATE TABLE IF NOT EXISTS child(x); INSERT INTO child"),
            "DROP TABLE parent; CREATE TABLE parent(id INTEGER PRIMARY KEY); INSERT INTO parent VALUES(1), (2);
             INSERT INTO child VALUES(1), (2);",
            &restoring,
            &format!("PRAGMA foreign_keys=OFF; {restoring}"),
        ] {
            project.files(&[(name, text)]);
            project.fails("drops a table that child refers to, and fills child again");
        }
        project.migrate(0, &["--foreign-keys", "on"]);
        project.assert_children(2);
        project.reset(&format!("{FAMILY} DELETE FROM child;"));
        project.migrate(0, &[]);

        for text in [REBUILD, &second, &deferred, &escaping, &late, &refilling] {
            // Rows that had no parent before are not the file's fault.
            project.reset(&format!("PRAGMA foreign_keys=OFF; {FAMILY} INSERT INTO child VALUES(9);"));
            project.files(&[(name, text)]);
            project.migrate(0, &[]);
            project.assert_children(3);
        }
        project.reset(FAMILY);
        project.files(&[(name, "DROP TABLE parent")]);
        project.migrate(1, &[]);
        project.assert_children(2);
    }
    // Neither the other drop nor the new row asks for a cascade.
    project.files(&[("1.sql", &format!("DROP TABLE IF EXISTS new; {REBUILD} INSERT INTO child VALUES(1);"))]);
    assert!(project.migrate(0, &["--foreign-keys", "on"]).out.contains("ran with foreign keys off"));
    project.assert_children(3);
}

#[test]
fn rebuilds_never_fill_a_column_with_its_name() {
    let project = Project::new();
    project.reset(FAMILY);
    for copy in [
        r#"INSERT INTO `new`("id", "token") SELECT "id", "token" FROM `parent`"#,
        r#"CREATE TABLE other(x); INSERT INTO new SELECT "id", "Token" FROM parent"#,
        r#"INSERT INTO new("id", "token") SELECT "id", "secret" FROM parent"#,
        r#"INSERT INTO new(id, token) SELECT id, coalesce("token", 0) FROM parent"#,
    ] {
        project.files(&[("1.sql", &format!("CREATE TABLE new(id, token);\n{copy};"))]);
        let errors = project.migrate(1, &[]).errors;
        assert!(errors.contains("1.sql line 2: no such column") && errors.contains("with its own name"), "{errors}");
    }
    project.files(&[("1.sql", r#"INSERT INTO t(x) SELECT "a" FROM parent; INSERT INTO t(x) VALUES("x");"#)]);
    project.migrate(0, &[]);
    project.assert_ran("aax");
}

#[test]
fn baseline_compares_the_schema() {
    let project = Project::new();
    let table = "CREATE TABLE u(id INTEGER PRIMARY KEY, name TEXT NOT NULL DEFAULT 'a' UNIQUE CHECK(name > ''),
        up REFERENCES u);";
    let index = "CREATE INDEX by_up ON u(up);";
    project.files(&[("1.sql", table), ("2.sql", index)]);
    let changed = |from, to| format!("{} {index}", table.replace(from, to));
    for (schema, cause) in [
        (String::new(), "has no table u"),
        (table.to_owned(), "has no index by_up"),
        (format!("{table} CREATE INDEX by_up ON u(up, name);"), "index by_up is"),
        (changed(" NOT NULL", ""), "column u.name is"),
        (changed("'a'", "'A'"), "column u.name is"),
        (changed("> ''", "> ' '"), "table u is"),
        (changed("KEY", "KEY AUTOINCREMENT"), "table u is"),
        (changed("REFERENCES u", "REFERENCES u(name)"), "has no foreign key from u.up to u.id"),
        (changed("REFERENCES u", "REFERENCES u UNIQUE"), "create no unique constraint on u(up)"),
        (format!("{table} {index} CREATE TRIGGER g DELETE ON u BEGIN SELECT 1; END;"), "create no trigger g"),
        (changed(" UNIQUE", ""), "has no unique constraint on u(name)"),
        (changed("REFERENCES u", "REFERENCES u ON DELETE CASCADE"), "foreign key from u.up to u.id is"),
        (changed("REFERENCES u", "REFERENCES u, old"), "create no column u.old"),
    ] {
        project.reset(&schema);
        let errors = project.migrate(1, &["--baseline", "2.sql"]).errors;
        assert!(errors.contains(cause), "{errors}");
        project.migrate(11, &["--status"]);
    }
    project.migrate(0, &["--baseline", "2.sql", "--force"]);
    project.migrate(0, &["--status"]);

    project.reset(
        "CREATE TABLE \"U\" (id integer, name text default 'a' not null, PRIMARY KEY(id), UNIQUE(name), check (`name`>''));
        ALTER TABLE u ADD up REFERENCES u(id); create index `by_up` on \"u\" (up); CREATE INDEX own ON u(name, up);",
    );
    project.migrate(11, &["--baseline", "2.sql", "--status"]);
    project.migrate(0, &["--baseline", "2.sql"]);
    project.migrate(0, &["--status"]);
    project.reset(table);
    project.files(&[("1.sql", "CREATE TABLE d3b_migrations(x);")]);
    assert!(project.migrate(1, &["--baseline", "1.sql"]).errors.contains("cannot check the schema"));
    assert!(!ctl(&project.0, 0, &["list"], "").out.contains("baseline"));
}

#[test]
fn baseline_needs_the_right_to_create_a_database_or_force() {
    let auth = AuthCluster::with(ClusterOptions::replicas(1));
    std::fs::write(auth.cluster.directory().join("token"), auth.account("writer", "writer", &["shop"])).unwrap();
    let project = Project(auth.cluster);
    project.files(&[("1.sql", "SELECT 1;")]);
    let baseline = ["--token-file", "token", "--baseline", "1.sql"];
    let refused = project.migrate(1, &baseline).errors;
    assert!(refused.contains("scratch database") && refused.contains("--force"), "{refused}");
    project.migrate(11, &["--token-file", "token", "--status"]);
    project.migrate(0, &[&baseline[..], &["--force"]].concat());
    project.migrate(0, &["--token-file", "token", "--status"]);
}

#[test]
fn baseline_respects_histories() {
    let project = Project::new();
    let cluster = &project.0;
    let create = "CREATE TABLE t(x);";
    let d1 = |names: &str| format!("CREATE TABLE d1_migrations(name); INSERT INTO d1_migrations VALUES {names};");
    project.reset(&d1("('1_a.sql'), ('2_b.sql'), ('3_c.sql')"));
    project.files(&[("2_all.sql", create), ("3_c.sql", C)]);
    project.migrate(0, &["--baseline", "2_all.sql"]);
    project.migrate(0, &[]);
    project.assert_ran("");

    // A later file that is missing counts as squashed. Only d3b's own history has the checksum that identifies it.
    project.reset(&d1("('1_a.sql'), ('2_b.sql'), ('3_c.sql')"));
    project.files(&[("2_all.sql", create)]);
    project.migrate(0, &["--baseline", "2_all.sql"]);
    project.files(&[("2_all.sql", create), ("3_c.sql", C)]);
    project.migrate(0, &[]);
    project.assert_ran("c");
    project.files(&[("3_all.sql", &format!("-- Squashed again\n{create}"))]);
    project.migrate(0, &["--baseline", "3_all.sql"]);
    project.files(&[("3_all.sql", &format!("-- Squashed again\n{create}")), ("3_c.sql", C)]);
    project.migrate(0, &[]);
    project.assert_ran("c");

    project.reset(&d1("('1.sql')"));
    project.files(&[("1.sql", create), ("2.sql", A)]);
    assert!(project.migrate(1, &["--baseline", "2.sql"]).errors.contains("history says that 2.sql is pending"));

    project.reset("CREATE TABLE schema_migrations(version); INSERT INTO schema_migrations VALUES(1), (2), (3);");
    assert!(
        project
            .migrate(1, &["--baseline", "1.sql"])
            .errors
            .contains("2.sql has the number of a migration that was squashed")
    );
    project.migrate(0, &["--baseline", "1.sql", "--force"]);
    project.migrate(0, &[]);
    project.assert_ran("a");

    let level = |version| {
        format!("CREATE TABLE schema_migrations(version, dirty); INSERT INTO schema_migrations VALUES({version}, 0);")
    };
    let own = |rows: &str| {
        format!(
            "CREATE TABLE d3b_migrations(number INTEGER PRIMARY KEY, name, sha256, replaced_by);
                 INSERT INTO d3b_migrations(name, sha256) VALUES {rows};"
        )
    };
    project.files(&[("2_all.up.sql", create), ("3_c.up.sql", C)]);
    let upload = |db: &str, history: &str| {
        let file = database_bytes(&format!("{create}{history}"));
        assert!(cluster.replica(1).put(&format!("/v1/db/{db}/file"), &file).status < 300);
    };
    upload("u-1", &level(2));
    upload("u-2", &own("('1_a.up.sql', 'a'), ('2_b.up.sql', 'b')"));
    upload("u-3", &level(2).replace("0)", "1)"));
    let errors = ctl(cluster, 1, &["migrate", "u-*", "m", "--baseline", "2_all.up.sql"], "").errors;
    assert!(errors.contains("migration 2 failed") && errors.contains("1 of 3 databases failed: u-3"), "{errors}");
    for (baseline, current, behind) in [
        ("2_all.up.sql", level(2), level(1)),
        ("2_all.up.sql", level(3), level(1)),
        ("2_all.up.sql", d1("('1_a.sql'), ('2_b.sql')"), d1("('1_a.sql')")),
        ("3_c.up.sql", d1("('1_a.sql'), ('3_c.up.sql')"), d1("('1_a.sql')")),
        ("2_all.up.sql", own("('1.sql', 'same'), ('2.sql', 'same')"), own("('1.sql', 'same')")),
    ] {
        upload("t-current", &current);
        upload("t-behind", &behind);
        let errors = ctl(cluster, 1, &["migrate", "t-*", "m", "--baseline", baseline], "").errors;
        assert!(
            errors.contains("but t-current has") && errors.contains("1 of 2 databases failed: t-behind"),
            "{errors}"
        );
        ctl(cluster, 1, &["migrate", "t-*", "m", "--baseline", baseline], "");
    }
}

#[test]
fn squash_leaves_out_tenants_that_are_behind() {
    let project = Project::new();
    let cluster = &project.0;
    let migrate =
        |code, db, options: &[&str]| ctl(cluster, code, &[&["-o", "csv", "migrate", db, "m"], options].concat(), "");
    let old = [("1.sql", "CREATE TABLE t(x);"), ("2.sql", "ALTER TABLE t ADD y;"), ("3.sql", "UPDATE t SET y = x;")];
    for (db, count) in [("t-current", 3), ("t-empty", 0), ("t-no-backfill", 2), ("t-no-column", 1)] {
        ctl(cluster, 0, &["create", db], "");
        if count > 0 {
            project.files(&old[..count]);
            migrate(0, db, &[]);
        }
    }
    let new = [("3_all.sql", "CREATE TABLE t(x, y);"), ("4.sql", "ALTER TABLE t ADD z;")];
    project.files(&new);
    let baseline = ["--baseline", "3_all.sql"];
    // The second run still knows which files the first one has replaced.
    for current in ["t-current,recorded,1,1", "t-current,pending,0,1"] {
        let CommandOutput { out, errors, .. } = migrate(1, "t-*", &baseline);
        assert!(out.contains(current) && errors.contains("3 of 4 databases failed"), "{out}{errors}");
        assert!(out.contains("has no table t") && out.contains("has not applied 3.sql, but t-current has"), "{out}");
    }
    project.files(&old);
    migrate(0, "t-no-*", &[]);
    project.files(&new);
    migrate(0, "t-empty", &[]);
    migrate(0, "t-*", &baseline);
    migrate(11, "t-*", &["--status"]);
    migrate(0, "t-*", &[]);
    assert_eq!(migrate(0, "t-*", &["--status"]).out.matches(",current,").count(), 4);

    // The squash does not concern a later edit.
    project.files(&[new[0], new[1], ("5.sql", "SELECT 1;")]);
    migrate(0, "t-empty", &[]);
    project.files(&[new[0], new[1], ("5.sql", "SELECT 2;")]);
    migrate(1, "t-*", &[]);
    migrate(0, "t-*", &["--baseline", "5.sql"]);
}

#[test]
fn squashed_file_must_differ_from_the_old_ones() {
    let project = Project::new();
    let migrate = |code, db, options: &[&str]| ctl(&project.0, code, &[&["migrate", db, "m"], options].concat(), "");
    let old = [("1.sql", "CREATE TABLE t(x);"), ("2.sql", A)];
    for (db, count) in [("t-current", 2), ("t-behind", 1)] {
        ctl(&project.0, 0, &["create", db], "");
        project.files(&old[..count]);
        migrate(0, db, &[]);
    }
    for name in ["1.sql", "2_all.sql"] {
        project.files(&[(name, old[0].1), ("3.sql", B)]);
        assert!(migrate(1, "t-*", &["--baseline", name]).errors.contains("add a comment"));
        assert!(migrate(1, "t-*", &["--baseline", name, "--force"]).errors.contains("add a comment"));
    }
    project.files(&[("2_all.sql", &format!("-- Squashed\n{}", old[0].1)), ("3.sql", B)]);
    let errors = migrate(1, "t-*", &["--baseline", "2_all.sql"]).errors;
    assert!(errors.contains("1 of 2 databases failed: t-behind"), "{errors}");
    migrate(0, "t-current", &[]);
    migrate(1, "t-behind", &[]);
}

#[test]
fn pattern_names_failures_and_resumes() {
    let project = Project::new();
    let cluster = &project.0;
    for db in ["t-1", "t-2", "t-3", "not-t-4"] {
        cluster.create_with(db, "t(x UNIQUE)");
    }
    cluster.replica(1).sql("t-2", "INSERT INTO t VALUES('b')", serde_json::json!([]));
    project.files(&[("1.sql", A), ("2.sql", B)]);
    let migrate = |code, arguments: &[&str]| ctl(cluster, code, &[&["-o", "csv", "migrate"], arguments].concat(), "");
    assert!(migrate(5, &["u-*", "m"]).errors.contains("no database matches u-*"));
    assert!(migrate(2, &["t-[", "m"]).errors.contains("invalid pattern"));
    migrate(0, &["t-*", "m", "--dry-run"]);
    assert_eq!(migrate(11, &["t-*", "m", "--status"]).out.matches(",pending,0,2,").count(), 3);

    let CommandOutput { out, errors, .. } = migrate(1, &["t-*", "m", "--jobs", "2"]);
    assert!(out.contains("t-1,migrated,2,0,\r\nt-2,failed,1,1,") && out.ends_with("t-3,migrated,2,0,\r\n"), "{out}");
    assert!(errors.contains("UNIQUE constraint failed") && errors.contains("1 of 3 databases failed: t-2"), "{errors}");
    cluster.replica(1).sql("t-2", "DELETE FROM t WHERE x = 'b'", serde_json::json!([]));
    let out = migrate(0, &["t-?", "m"]).out;
    assert!(out.ends_with("t-1,current,0,0,\r\nt-2,migrated,1,0,\r\nt-3,current,0,0,\r\n"), "{out}");
    migrate(0, &["t-*", "m", "--status"]);
    let count = |db| cluster.replica(1).value(db, "SELECT count(*) FROM t");
    assert_eq!(["t-1", "t-2", "t-3", "not-t-4"].map(count), [2, 2, 2, 0]);
}
