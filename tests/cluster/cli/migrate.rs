//! `d3bctl migrate`: each migration runs exactly once, whichever tool created the directory.

use d3b_tests::Cluster;
use d3b_tests::sample::database_bytes;

use crate::cli::shell::{CommandOutput, ctl, one_replica};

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
    fn assert_ran(&self, expected: &str) {
        assert_eq!(self.0.replica(1).value("shop", "SELECT coalesce(group_concat(x, ''), '') FROM t"), expected);
    }
}

const A: &str = "INSERT INTO t VALUES('a');\n";
const B: &str = "INSERT INTO t VALUES('b');\n";
const C: &str = "INSERT INTO t VALUES('c');\n";
const DOWN: &str = "DROP TABLE t;\n";

#[test]
fn renamed_and_edited_files_do_not_run_again() {
    let project = Project::new();
    project.files(&[("1.sql", A), ("2.sql", B)]);
    project.migrate(0, &[]);
    // After a merge, a new file takes the old name. The checkout is from Windows.
    let windows = format!("\u{feff}{}", A.replace('\n', "\r\n"));
    project.files(&[("1.sql", &windows), ("2.sql", C), ("3.sql", B)]);
    let status = project.migrate(0, &["--status"]).out;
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
        project.fails("cannot tell whether this comment starts a down migration");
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
}

#[test]
fn rejects_ambiguous_directories() {
    let project = Project::new();
    let journal = ("meta/_journal.json", r#"{"entries":[{"tag":"1","when":5}]}"#);
    for (files, cause) in [
        (&[("README", "")][..], "contains no migrations"),
        (&[("1.sql", A), ("seed.sql", B)], "seed.sql does not start with a number"),
        (&[("1.sql", A), ("2_b/change.sql", B)], "neither migration.sql nor up.sql"),
        (&[("1_a_up.sql", A), ("1_a_down.sql", DOWN)], "looks like a down migration"),
        (&[("1.sql", A), ("2.sql", B), journal], "2.sql is not listed"),
        (&[("2.sql", B), journal], "lists 1.sql"),
    ] {
        project.files(files);
        project.fails(cause);
    }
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
        ("CREATE TABLE schema_migrations(version, dirty); INSERT INTO schema_migrations VALUES(3, 0);", "version 3"),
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
    assert_eq!(migrate(0, &["t-*", "m", "--status"]).out.matches(",pending,0,2,").count(), 3);

    let CommandOutput { out, errors, .. } = migrate(1, &["t-*", "m", "--jobs", "2"]);
    assert!(out.contains("t-1,migrated,2,0,\r\nt-2,failed,1,1,") && out.ends_with("t-3,migrated,2,0,\r\n"), "{out}");
    assert!(errors.contains("UNIQUE constraint failed") && errors.contains("1 of 3 databases failed: t-2"), "{errors}");
    cluster.replica(1).sql("t-2", "DELETE FROM t WHERE x = 'b'", serde_json::json!([]));
    let out = migrate(0, &["t-?", "m"]).out;
    assert!(out.ends_with("t-1,current,0,0,\r\nt-2,migrated,1,0,\r\nt-3,current,0,0,\r\n"), "{out}");
    let count = |db| cluster.replica(1).value(db, "SELECT count(*) FROM t");
    assert_eq!(["t-1", "t-2", "t-3", "not-t-4"].map(count), [2, 2, 2, 0]);
}
