//! Dumps, migrations and other SQL files. SQLite itself says what they mean.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;

use d3b_tests::sample::{database_bytes, dump};
use d3b_tests::{Cluster, wait_until};
use rusqlite::Connection;

use crate::cli::shell::{ctl, one_replica};

const FAMILY: &str = "CREATE TABLE users(id INTEGER PRIMARY KEY, name TEXT CHECK(name <> ''));
    CREATE TABLE posts(user REFERENCES users ON DELETE CASCADE);
    CREATE TABLE late(user REFERENCES users DEFERRABLE INITIALLY DEFERRED);
    INSERT INTO users VALUES(1, 'Ann'), (2, 'Bob'); INSERT INTO posts VALUES(1), (1), (2);";

const DRIZZLE: &str = include_str!("../../support/fixtures/scripts/drizzle-kit-0.31.11.sql");
/// The steps of Prisma's `RedefineTables`.
const PRISMA: &str = "PRAGMA defer_foreign_keys=ON; PRAGMA foreign_keys=OFF;
    CREATE TABLE new_users(id INTEGER PRIMARY KEY, name); INSERT INTO new_users SELECT * FROM users;
    DROP TABLE users; ALTER TABLE new_users RENAME TO users; PRAGMA foreign_keys=ON; PRAGMA defer_foreign_keys=OFF;";

fn reset(cluster: &Cluster, sql: &str) {
    assert!(cluster.replica(1).put("/v1/db/shop/file", &database_bytes(sql)).status < 300);
}

fn content(cluster: &Cluster) -> String {
    dump(&cluster.replica(1).get("/v1/db/shop/file").expect(200).body)
}

/// The content after SQLite has run a text up to its first error, and whether there was none.
fn in_sqlite(sql: &str) -> (String, bool) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let connection = Connection::open(file.path()).unwrap();
    let done = connection.execute_batch(&format!("PRAGMA synchronous=OFF; PRAGMA foreign_keys=ON; {sql}"));
    let is_complete = done.is_ok() && connection.is_autocommit();
    drop(connection);
    (dump(&std::fs::read(file.path()).unwrap()), is_complete)
}

#[test]
fn files_mean_what_they_mean_in_sqlite() {
    let cluster = one_replica();
    for text in [
        DRIZZLE,
        PRISMA,
        "PRAGMA foreign_keys=ON; DROP TABLE users;",
        "CREATE TABLE t(a PRIMARY KEY, b REFERENCES t ON DELETE CASCADE); INSERT INTO t VALUES(1, 1), (2, 1); DROP TABLE t;",
        "PRAGMA foreign_keys('off'); DELETE FROM users WHERE id = 1; PRAGMA foreign_keys=1; DELETE FROM users;",
        "PRAGMA foreign_keys=0; WITH x AS (SELECT 1) DELETE FROM users;",
        "BEGIN; PRAGMA foreign_keys=OFF; DELETE FROM users WHERE id = 1; COMMIT; DELETE FROM users;",
        "PRAGMA defer_foreign_keys=ON; BEGIN; INSERT INTO posts VALUES(3); INSERT INTO users VALUES(3, 'C'); END;",
        "BEGIN; PRAGMA defer_foreign_keys=ON; END; BEGIN; INSERT INTO posts VALUES(3); DELETE FROM posts; END;",
        "DELETE FROM posts; BEGIN; INSERT INTO late VALUES(3); COMMIT; INSERT INTO users VALUES(3, 'C');",
        "SAVEPOINT a; DELETE FROM users WHERE id = 2; SAVEPOINT b; DROP TABLE posts; ROLLBACK TO b; RELEASE A;",
        "BEGIN; DELETE FROM users; ROLLBACK; BEGIN; DELETE FROM posts; COMMIT; VACUUM; BEGIN; DELETE FROM users;",
        "DELETE FROM posts; BEGIN; INSERT OR ROLLBACK INTO users VALUES(3, 'C'), (1, 'D'); COMMIT;",
        "BEGIN; DELETE FROM posts; BEGIN; COMMIT;",
        "PRAGMA foreign_keys=0; PRAGMA legacy_alter_table=1; ALTER TABLE users RENAME TO old;",
        "PRAGMA ignore_check_constraints=1; UPDATE users SET name = ''; UPDATE users SET name = 'X';",
        "PRAGMA query_only=1; PRAGMA query_only=0; DELETE FROM posts; PRAGMA query_only=1; DELETE FROM users;",
    ] {
        let (expected, succeeds) = in_sqlite(&format!("{FAMILY}{text}"));
        // The shell sends these in different ways: few statements, many, and each before a command.
        let many = format!("{}{text}", "DELETE FROM late;".repeat(20));
        for input in [text, &many, &text.replace(';', ";\n.headers on\n")] {
            reset(&cluster, FAMILY);
            ctl(&cluster, i32::from(!succeeds), &["shell", "shop"], input);
            assert_eq!(content(&cluster), expected, "{input}");
        }
        reset(&cluster, FAMILY);
        ctl(&cluster, i32::from(!succeeds), &["query", "shop", "-"], text);
        assert_eq!(content(&cluster), if succeeds { expected } else { in_sqlite(FAMILY).0 }, "{text}");
    }
}

#[test]
fn migrations_keep_the_rows_that_refer_to_a_table() {
    let cluster = one_replica();
    reset(&cluster, FAMILY);
    let directory = cluster.directory().join("m");
    std::fs::create_dir_all(directory.join("20260101120000_b")).unwrap();
    std::fs::write(directory.join("0001_a.sql"), format!("{DRIZZLE}\n-- +goose Down\nDROP TABLE posts;")).unwrap();
    std::fs::write(directory.join("20260101120000_b/migration.sql"), PRISMA).unwrap();
    ctl(&cluster, 0, &["migrate", "shop", "m"], "");
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM d3b_migrations"), 2);
    // sqlite3 begins without foreign keys, and would keep the posts.
    for command in [&["shell", "shop"][..], &["query", "shop", "-"]] {
        ctl(&cluster, 1, command, "DROP TABLE main.\"Users\"; SELECT 1;");
        ctl(&cluster, 1, command, "DROP TABLE users;");
    }
    // A result that is due makes the transaction an interactive one.
    let shown = "BEGIN; SELECT 1;\n.print\n";
    for before in [shown, &format!("PRAGMA foreign_keys=ON; {shown} PRAGMA foreign_keys=OFF;")] {
        let refused = ctl(&cluster, 1, &["shell", "shop"], &format!("{before} DROP TABLE users; COMMIT;"));
        assert!(refused.errors.contains("put the PRAGMA before BEGIN"), "{refused:?}");
    }
    ctl(&cluster, 0, &["shell", "shop"], &format!("{shown} DROP TABLE posts; DROP TABLE users; ROLLBACK;"));
    ctl(&cluster, 0, &["shell", "shop"], &format!("PRAGMA foreign_keys=ON; {shown} DROP TABLE users; ROLLBACK;"));
    let too_late = ctl(&cluster, 1, &["shell", "shop"], &format!("PRAGMA foreign_keys=ON; BEGIN; {DRIZZLE} COMMIT;"));
    assert!(too_late.errors.contains("put the PRAGMA before BEGIN"), "{too_late:?}");
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM posts"), 3);
}

#[test]
fn migrations_leave_out_what_undoes_them() {
    let cluster = one_replica();
    reset(&cluster, "CREATE TABLE t(x)");
    let write = |name: &str, text: &str| {
        let path = cluster.directory().join("m").join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    };
    let insert = "-- migrate: downloads\nINSERT INTO t VALUES(1);\n";
    let marks = [
        "\t--\t+goose Down",
        "-- migrate:down transaction:false",
        "-- Down\r",
        "-- Down Migration",
        "# --- !Downs",
        "-- //@UNDO",
        "---- create above / drop below ----",
    ];
    for (number, mark) in marks.iter().enumerate() {
        write(&format!("{number}.sql"), &format!("-- Up\n{insert}{mark}\nDELETE FROM t;"));
    }
    write("10.SQL", insert);
    write("11_a/up.sql", insert);
    ctl(&cluster, 0, &["migrate", "shop", "m"], "");
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), marks.len() + 2);
    write("12.sql", &format!("-- +migrate Down\nDELETE FROM t;\n-- +migrate Up\n{insert}"));
    ctl(&cluster, 1, &["migrate", "shop", "m"], "");
}

#[test]
fn dumps_of_sqlite3_and_of_d3b_load() {
    let cluster = one_replica();
    // After VACUUM, shadow tables stand before their virtual table.
    for text in [
        include_str!("../../support/fixtures/scripts/sqlite3-3.40.1.sql"),
        include_str!("../../support/fixtures/scripts/sqlite3-3.53.4-after-vacuum.sql"),
    ] {
        let expected = in_sqlite(text).0;
        let mut text = text.to_owned();
        for command in [&["shell", "shop"][..], &["query", "shop", "-"]] {
            reset(&cluster, "VACUUM");
            ctl(&cluster, 0, command, &text);
            assert_eq!(content(&cluster), expected);
            text = ctl(&cluster, 0, &["dump", "shop"], "").out;
            cluster.replica(1).run("shop", "INSERT INTO f VALUES('h')");
            let found =
                "SELECT count(*) FROM f('h'), r, sqlite_stat4, sqlite_sequence WHERE a = 2 AND idx = 'i' AND seq = 7";
            assert_eq!(cluster.replica(1).value("shop", found), 2);
        }
    }
}

#[test]
fn a_dump_does_not_depend_on_encodings() {
    let cluster = one_replica();
    let table = "CREATE TABLE t(x); INSERT INTO t VALUES('Anna'), (''), (char(235, 128512)), (char(97, 0, 13, 10))";
    for encoding in ["UTF-8", "UTF-16le", "UTF-16be"].map(|name| format!("PRAGMA encoding='{name}';")) {
        reset(&cluster, &format!("{encoding}{table}"));
        let text = ctl(&cluster, 0, &["dump", "shop"], "").out;
        assert_eq!(in_sqlite(&text), in_sqlite(table));
        assert_eq!(in_sqlite(&format!("{encoding}{text}")), in_sqlite(&format!("{encoding}{table}")));
    }
}

#[test]
fn a_dump_takes_many_tables_and_keeps_their_types() {
    let cluster = one_replica();
    let columns: String = (0..20).map(|index| format!(", a_rather_long_column_name_{index}")).collect();
    let table = |index: usize| {
        let kind = ["REAL", "INTEGER", "TEXT", ""][index % 4];
        format!("CREATE TABLE t{index}(x {kind}{columns}); INSERT INTO t{index}(x) VALUES(1), (2.0), ('03');")
    };
    reset(&cluster, &format!("BEGIN; {} COMMIT", (0..520).map(table).collect::<String>()));
    assert!(in_sqlite(&ctl(&cluster, 0, &["dump", "shop"], "").out).0 == content(&cluster));
}

#[test]
fn a_long_transaction_is_one_entry() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(x)");
    cluster.replica_mut(3).kill();
    cluster.leader_among(&[1, 2]);
    let rows = "INSERT INTO t VALUES(random());\n".repeat(12_000);
    let text = format!("BEGIN;\n{rows}INSERT INTO t VALUES(X'{}');\n", "a7".repeat(2_200_000));
    let wrong = ctl(&cluster, 1, &["shell", "shop"], &format!("INSERT INTO t VALUES(1);\n{text}DELETE FROM u;\nEND;"));
    assert!(wrong.errors.contains("]: line 12004: no such table: u"), "{wrong:?}");
    let slot = || cluster.replica(1).try_sql("shop", "DELETE FROM t WHERE 0", serde_json::json!([])).slot();
    let before = slot();
    std::fs::write(cluster.directory().join("open.sql"), text).unwrap();
    ctl(&cluster, 0, &["shell", "shop"], &format!(".read open.sql\nCOMMIT;\n{rows}"));
    assert!(slot() < before + 100);
    // This replica must fetch the file.
    cluster.revive(3);
    cluster.assert_same_everywhere();
    assert_eq!(cluster.replica(3).value("shop", "SELECT count(*) || ' ' || max(length(x)) FROM t"), "24002 2200000");
}

#[test]
fn a_program_can_talk_to_the_shell() {
    let cluster = one_replica();
    cluster.create_with("shop", "t(x)");
    let mut command = cluster.d3bctl();
    command.args(["-o", "ndjson", "shell", "shop"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut shell = command.spawn().unwrap();
    let mut input = shell.stdin.take().unwrap();
    let mut output = BufReader::new(shell.stdout.take().unwrap()).lines();
    writeln!(input, "INSERT INTO t VALUES(40);").unwrap();
    wait_until("the row is there", || cluster.replica(1).value("shop", "SELECT count(*) FROM t") == 1);
    writeln!(input, "BEGIN; INSERT INTO t VALUES(2); SELECT sum(x) FROM t;").unwrap();
    assert!(output.next().unwrap().unwrap().contains("42"));
    writeln!(input, "COMMIT;").unwrap();
    drop(input);
    assert!(shell.wait().unwrap().success());
}
