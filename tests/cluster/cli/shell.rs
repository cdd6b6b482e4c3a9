//! `d3bctl shell` on a pipe and on a terminal, and the import and export commands.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::FromRawFd as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use d3b_tests::process::ChildProcess;
use d3b_tests::sample::{SHOP, dump, make_database};
use d3b_tests::{Cluster, ClusterOptions, wait_for, wait_until};
use rusqlite::Connection;

use crate::limits::slow_queries::{PAUSE, PAUSE_VARIABLE};

/// A command's exit code and output.
#[derive(Debug)]
pub struct CommandOutput {
    pub code: i32,
    pub out: String,
    pub errors: String,
}

/// Runs a command with the given stdin.
pub fn run(command: &mut Command, input: &str) -> CommandOutput {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("failed to run d3bctl");
    let mut pipe = child.stdin.take().expect("stream is piped");
    let input = input.to_owned();
    let writer = std::thread::spawn(move || {
        // The command may exit before reading all of its input.
        let _ = pipe.write_all(input.as_bytes());
    });
    let output = child.wait_with_output().expect("failed to wait for command");
    writer.join().expect("writer thread panicked");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    CommandOutput { code: output.status.code().unwrap_or(-1), out: text(&output.stdout), errors: text(&output.stderr) }
}

/// Runs d3bctl and asserts its exit code.
#[track_caller]
pub fn ctl(cluster: &Cluster, code: i32, arguments: &[&str], input: &str) -> CommandOutput {
    let printed = run(cluster.d3bctl().args(arguments), input);
    assert_eq!(printed.code, code, "{arguments:?}: {printed:?}");
    printed
}

/// Runs a query that returns a single value.
#[track_caller]
fn value(cluster: &Cluster, sql: &str) -> String {
    ctl(cluster, 0, &["query", "-o", "csv", "--no-header", "shop", sql], "").out
}

pub fn one_replica() -> Cluster {
    Cluster::with(ClusterOptions::replicas(1))
}

#[test]
fn shell_tracks_last_insert_rowid_and_changes() {
    let cluster = one_replica();
    ctl(&cluster, 0, &["create", "shop"], "");
    let script = "
        CREATE TABLE parent(id INTEGER PRIMARY KEY); CREATE TABLE child(parent, changes);
        INSERT INTO parent VALUES(41), (42);
        INSERT INTO child VALUES(last_insert_rowid(), changes());
        INSERT INTO parent VALUES(43);
        BEGIN;
        INSERT INTO child VALUES(last_insert_rowid(), changes());
        INSERT INTO parent VALUES(44);
        COMMIT;
        INSERT INTO child VALUES(last_insert_rowid(), changes());";
    ctl(&cluster, 0, &["shell", "shop"], script);
    assert_eq!(value(&cluster, "SELECT group_concat(parent || ' ' || changes, '/') FROM child"), "42 2/43 1/44 1\n");
}

#[test]
fn piped_input_stops_at_first_error() {
    let cluster = one_replica();
    ctl(&cluster, 0, &["create", "shop"], "");
    let again = ctl(&cluster, 6, &["create", "shop"], "");
    assert!(again.errors.starts_with("error[exists]: "), "{again:?}");
    let script = "CREATE TABLE t(x);\nCREATE TRIGGER a AFTER INSERT ON t BEGIN\n  SELECT ';';\nEND;\n\
                  INSERT INTO t VALUES(1); INSERT INTO t\nVALUES(2);\n.mode csv\nSELECT count(*) AS n FROM t";
    assert_eq!(ctl(&cluster, 0, &["shell", "shop"], script).out.replace('\r', ""), "n\n2\n");
    let log = ctl(&cluster, 0, &["shell", "shop"], ".mode line\n.log 'values(2)'\n").out;
    assert!(log.contains("VALUES(2)") && !log.contains("VALUES(1)"), "{log}");

    let wrong = ctl(&cluster, 1, &["shell", "shop"], "SELECT 1;\n\nSELECT\n  y FROM t;\nDELETE FROM t;\n");
    assert!(wrong.errors.contains("error[sql-error]: line 3: no such column: y\n  4 |   y FROM t"), "{wrong:?}");
    assert!(wrong.errors.contains("\n    |   ^\n"), "{wrong:?}");
    assert_eq!(value(&cluster, "SELECT count(*) FROM t"), "2\n");
    let unknown = ctl(&cluster, 1, &["shell", "shop"], "SELECT 1;\n.tabels\n");
    assert!(unknown.errors.contains("line 2: ") && unknown.errors.contains("did you mean .tables?"), "{unknown:?}");
    let missing = ctl(&cluster, 5, &["shell", "shpo"], "");
    assert!(missing.errors.contains("did you mean shop?"), "{missing:?}");
}

#[test]
fn describes_table_with_indexes_constraints_and_triggers() {
    let cluster = one_replica();
    ctl(&cluster, 0, &["create", "shop"], "");
    let script = "
        CREATE TABLE users(a, b, PRIMARY KEY(b, a));
        CREATE TABLE orders(id INTEGER PRIMARY KEY, x, y, code TEXT NOT NULL UNIQUE DEFAULT 'a' CHECK(code != ''),
            FOREIGN KEY(x, y) REFERENCES users ON DELETE CASCADE);
        CREATE INDEX open ON orders(lower(code) DESC) WHERE x > 0;
        CREATE TABLE items(owner REFERENCES ORDERS(id));
        CREATE TRIGGER noted AFTER UPDATE OF x ON Orders BEGIN SELECT 1; END;
        \\d Orders";
    let expected = [
        "table orders",
        "column  type     null      default  key",
        "------  -------  --------  -------  -----------",
        "id      INTEGER                     primary key",
        "x",
        "y",
        "code    TEXT     not null  'a'",
        "Indexes:",
        "  open (lower(code) DESC) WHERE x > 0",
        "  sqlite_autoindex_orders_1 UNIQUE (code)",
        "Checks:",
        "  (code != '')",
        "Foreign keys:",
        "  (x, y) REFERENCES users(b, a) ON DELETE CASCADE",
        "Referenced by:",
        "  items(owner) REFERENCES ORDERS(id)",
        "Triggers:",
        "  noted AFTER UPDATE OF x ON Orders",
    ];
    assert_eq!(ctl(&cluster, 0, &["shell", "shop"], script).out.lines().collect::<Vec<_>>(), expected);
    let lists = ".mode list\n.headers off\n\\dt *er*\n.indexes users\n";
    assert_eq!(ctl(&cluster, 0, &["shell", "shop"], lists).out, "orders\nusers\nsqlite_autoindex_users_1|users\n");
    let items = "CREATE TABLE items(owner REFERENCES ORDERS(id));\n";
    assert_eq!(ctl(&cluster, 0, &["shell", "shop"], ".sch it%").out, items);
    assert!(ctl(&cluster, 1, &["shell", "shop"], "SHOW TABLES;").errors.contains("did you mean .tables?"));
}

#[test]
fn scripts_can_write_files_but_not_run_programs() {
    let cluster = one_replica();
    cluster.create_with("shop", "t(x)");
    let file = |name: &str| std::fs::read_to_string(cluster.directory().join(name)).ok();
    let script = "INSERT INTO t VALUES(1) RETURNING x;\n.once 'a b'\n.mode markdown\nSELECT 'a|b' AS x, NULL AS y;\n\
                  .mode tabs\n\\t on\nSELECT 2, NULL;\n\\o all\n.nullvalue -\nSELECT 3, NULL;\n\
                  INSERT INTO t VALUES(4) RETURNING x;\n.output\nSELECT 5;";
    assert_eq!(ctl(&cluster, 0, &["shell", "shop"], script).out, "{\"x\":1}\n2\t\n5\n");
    assert_eq!(file("a b").as_deref(), Some("| x | y |\n| --- | --- |\n| a\\|b | NULL |\n"));
    assert_eq!(file("all").as_deref(), Some("3\t-\n4\n"));
    for command in ["\\! touch ran", ".sys touch ran", ".once |touch ran", ".output '|touch ran'"] {
        assert!(
            ctl(&cluster, 1, &["shell", "shop"], command).errors.contains("only available interactively"),
            "{command}"
        );
    }
    assert_eq!(file("ran"), None);
}

#[test]
fn begin_opens_a_transaction() {
    let cluster = one_replica();
    cluster.create_with("shop", "t(x)");
    ctl(
        &cluster,
        0,
        &["shell", "shop"],
        "BEGIN; INSERT INTO t VALUES(1); ROLLBACK;\nBEGIN; INSERT INTO t VALUES(2); COMMIT;",
    );
    assert_eq!(value(&cluster, "SELECT group_concat(x) FROM t"), "2\n");
    let open = ctl(&cluster, 1, &["shell", "shop"], "BEGIN; INSERT INTO t VALUES(3);");
    assert!(open.errors.contains("rolled back"), "{open:?}");
    ctl(&cluster, 1, &["shell", "shop"], "COMMIT;");
    assert_eq!(value(&cluster, "SELECT group_concat(x) FROM t"), "2\n");
}

#[test]
fn dump_round_trips() {
    let cluster = one_replica();
    let path = |name: &str| cluster.directory().join(name);
    let more = "CREATE TABLE \"odd name\"(\"a b\" TEXT, n REAL, b BLOB, twice AS (n * 2) STORED);
        INSERT INTO \"odd name\" VALUES('it''s\r\n;', 0.1, x'00ff'), ('\u{6f22}', 1e300, NULL), (char(0), -9e999, ''),
            (NULL, 5e-324, NULL), ('BEGIN;', 1.7976931348623157e308, 9223372036854775807), ('', 2.2250738585072014e-308, 1.0);
        CREATE TABLE empty(x);
        CREATE TABLE pair(a, b, PRIMARY KEY(b, a)) WITHOUT ROWID;
        INSERT INTO pair VALUES(1, 2), (2, 1);
        CREATE VIRTUAL TABLE notes USING fts5(text);
        INSERT INTO notes VALUES('a red apple'), ('a green pear');
        DELETE FROM orders WHERE id = 3;
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
            INSERT INTO \"odd name\"(n) SELECT 1.0 / i * 1e17 FROM n;
        INSERT INTO \"odd name\"(\"a b\") VALUES('\u{a4}41'), (CAST(x'436166e9' AS TEXT));";
    make_database(&path("shop.sqlite3"), &format!("{SHOP}{more}"));
    ctl(&cluster, 0, &["upload", "shop", "shop.sqlite3"], "");
    let sql = ctl(&cluster, 0, &["dump", "shop"], "").out;
    make_database(&path("copy.sqlite3"), &sql);
    let content = |name: &str| dump(&std::fs::read(path(name)).expect("database operation failed"));
    assert_eq!(content("copy.sqlite3"), content("shop.sqlite3"));
    let copy = Connection::open(path("copy.sqlite3")).expect("database operation failed");
    let text = |sql: &str| copy.query_row(sql, [], |row| row.get::<_, String>(0)).expect("expected a string");
    assert_eq!(text("SELECT group_concat(seq) FROM sqlite_sequence"), "3");
    assert_eq!(text("SELECT text FROM notes WHERE notes MATCH 'pear'"), "a green pear");
    assert_eq!(text("PRAGMA integrity_check"), "ok");

    // A single-table dump is self-contained, including for virtual tables.
    for (table, expected) in [("pair", "2"), ("notes", "2"), ("ORDERS", "2")] {
        let sql = ctl(&cluster, 0, &["dump", "shop", table], "").out;
        make_database(&path(table), &sql);
        let alone = Connection::open(path(table)).expect("database operation failed");
        let rows = alone.query_row(&format!("SELECT count(*) || '' FROM {table}"), [], |row| row.get::<_, String>(0));
        assert_eq!(rows.expect("expected a number"), expected, "{table}");
    }

    // The shell can load the dump too.
    let orders = ctl(&cluster, 0, &["dump", "shop", "orders"], "").out;
    ctl(&cluster, 0, &["create", "copy"], "");
    ctl(&cluster, 0, &["shell", "copy"], &orders);
    assert_eq!(ctl(&cluster, 0, &["dump", "copy", "orders"], "").out, orders);
    ctl(&cluster, 5, &["dump", "shop", "nothing"], "");
}

#[test]
fn import_is_atomic_and_resumable() {
    let cluster = one_replica();
    ctl(&cluster, 0, &["create", "shop"], "");
    let write = |name: &str, text: &str| std::fs::write(cluster.directory().join(name), text).expect("file I/O failed");
    write("users.csv", "id,name,score\r\n1,\"Ann, \"\"A\"\"\",1.5\r\n2,,2\r\n");
    let shown = ctl(&cluster, 0, &["--dry-run", "import", "--create", "shop", "users", "users.csv"], "");
    assert_eq!(shown.out, "CREATE TABLE users(id INTEGER, name TEXT, score REAL);\n-- 2 rows\n");
    ctl(&cluster, 5, &["import", "--create", "shpo", "users", "users.csv"], "");
    ctl(&cluster, 1, &["import", "shop", "users", "users.csv"], "");
    ctl(&cluster, 0, &["import", "--create", "shop", "users", "users.csv"], "");
    ctl(&cluster, 0, &["import", "--format", "ndjson", "shop", "users", "-"], "{\"name\":\"007\",\"id\":3}\n");
    ctl(&cluster, 1, &["import", "--format", "ndjson", "shop", "users", "-"], "{\"name\":\"A\"}\n{\"Name\":\"B\"}\n");
    let rows = "SELECT group_concat(quote(id) || quote(name) || quote(score), '|') FROM users";
    assert_eq!(value(&cluster, rows), "\"1'Ann, \"\"A\"\"'1.5|2NULL2.0|3'007'NULL\"\n");

    // A bad row changes nothing and is reported with its line number.
    cluster.replica(1).run("shop", "CREATE UNIQUE INDEX one ON users(id)");
    write("more.csv", "id\n4\n\"5\"\n1\n");
    let wrong = ctl(&cluster, 1, &["import", "shop", "users", "more.csv"], "");
    assert!(wrong.errors.contains("error[constraint]: more.csv line 4: "), "{wrong:?}");
    assert_eq!(value(&cluster, "SELECT count(*) FROM users"), "3\n");

    // A large import stops at a bad row and resumes there once the table accepts it.
    let rows: String = (0..20_000).map(|n| format!("{}\n", n % 19_999)).collect();
    write("large.csv", &format!("n\n{rows}"));
    cluster.replica(1).run("shop", "CREATE TABLE large(n INTEGER)");
    cluster.replica(1).run("shop", "CREATE UNIQUE INDEX once ON large(n)");
    let stopped = ctl(&cluster, 1, &["import", "shop", "large", "large.csv"], "");
    assert!(stopped.errors.contains("large.csv line 20001: "), "{stopped:?}");
    assert_eq!(value(&cluster, "SELECT count(*) FROM large"), "18000\n");
    cluster.replica(1).run("shop", "DROP INDEX once");
    let resumed = ctl(&cluster, 0, &["-o", "table", "import", "shop", "large", "large.csv"], "");
    assert!(resumed.out.contains("20000 rows imported into large, 18000 of them by an earlier run"), "{resumed:?}");
    assert_eq!(value(&cluster, "SELECT count(*) FROM large"), "20000\n");
}

/// Follows the procedure in the backup guide.
#[test]
fn import_restores_deleted_rows_exactly() {
    let cluster = one_replica();
    for db in ["before", "shop"] {
        cluster.create_with(db, "t(id INTEGER PRIMARY KEY, x CHECK(x IS NOT 7))");
        cluster
            .replica(1)
            .run(db, "INSERT INTO t(x) VALUES(x'00ff'), (x''), (5), ('5'), (2.0), (9e999), (NULL), ('old')");
    }
    cluster.replica(1).run("shop", "DELETE FROM t WHERE id < 8");
    cluster.replica(1).run("shop", "UPDATE t SET x = 'new'");
    let rows = ctl(&cluster, 0, &["query", "before", "SELECT * FROM t", "-o", "ndjson"], "").out;
    let import = ["import", "shop", "t", "-", "--format", "ndjson", "--skip-existing", "-o", "table"];
    assert_eq!(ctl(&cluster, 0, &import, &rows).out, "7 rows imported into t, 1 skipped\n");
    let all = cluster.replica(1).value("shop", "SELECT group_concat(quote(x), ' ') FROM t");
    assert_eq!(all, "X'00FF' X'' 5 '5' 2.0 9.0e+999 NULL 'new'");
    // Other constraint violations still fail.
    ctl(&cluster, 1, &import, "{\"x\":7}");
}

#[test]
fn hints_for_uploaded_dump_and_skipped_vacuum() {
    let cluster = one_replica();
    cluster.create_with("shop", "t(x)");
    let printed = ctl(&cluster, 1, &["upload", "new", "-"], "PRAGMA foreign_keys=OFF;");
    assert!(printed.errors.contains("d3bctl shell"), "{printed:?}");
    let printed = ctl(&cluster, 0, &["query", "shop", "DELETE FROM t; VACUUM"], "");
    assert!(printed.errors.contains("VACUUM was skipped"), "{printed:?}");
    assert_eq!(ctl(&cluster, 0, &["query", "shop", "VACUUM;"], "").errors, "");
}

#[test]
fn sql_file_is_atomic() {
    let cluster = one_replica();
    cluster.create_with("shop", "t(x)");
    let write = |name: &str, text: &str| {
        let path = cluster.directory().join(name);
        std::fs::create_dir_all(path.parent().expect("directory I/O failed")).expect("directory I/O failed");
        std::fs::write(path, text).expect("file I/O failed");
    };
    write("good.sql", "BEGIN;\nINSERT INTO t VALUES(1);\nINSERT INTO t VALUES(2);\nCOMMIT;\n");
    write("wrong.sql", "INSERT INTO t VALUES(3);\n\nINSERT INTO\n  tt VALUES(4);\n");
    ctl(&cluster, 0, &["query", "shop", "@good.sql"], "");
    let wrong = ctl(&cluster, 1, &["query", "shop", "@wrong.sql"], "");
    assert!(wrong.errors.contains("error[sql-error]: statement 2, line 3: no such table: "), "{wrong:?}");
    assert!(wrong.errors.contains("  4 |   tt VALUES(4);\n    |   ^^\n"), "{wrong:?}");
    assert!(wrong.errors.contains("did you mean t?"), "{wrong:?}");
    let same = ctl(&cluster, 1, &["query", "shop", "SELECT * FROM temp.T"], "");
    assert!(same.errors.contains("no such table") && !same.errors.contains("did you mean"), "{same:?}");
    assert_eq!(value(&cluster, "SELECT count(*) FROM t"), "2\n");

    for text in ["7", "null", "blob:@/etc/passwd", "--yes", "-", "it's \"x\""] {
        let sql = "SELECT typeof(?1) || ' ' || ?1";
        let printed = ctl(&cluster, 0, &["query", "-o", "line", "--no-header", "--text", "shop", sql, "--", text], "");
        assert_eq!(printed.out, format!("text {text}\n"));
    }

    // Migrations are applied once, even when run concurrently.
    write("m/1-users.sql", "CREATE TABLE users(id);\nINSERT INTO users VALUES(1);");
    write("m/2-more.sql", "INSERT INTO users VALUES(2);");
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| ctl(&cluster, 0, &["migrate", "shop", "m"], ""));
        }
    });
    assert_eq!(value(&cluster, "SELECT group_concat(id) FROM users"), "\"1,2\"\n");
    write("m/3-wrong.sql", "INSERT INTO users VALUES(3);\nINSERT INTO users VALUES(;");
    let wrong = ctl(&cluster, 1, &["migrate", "shop", "m"], "");
    assert!(wrong.errors.contains("3-wrong.sql line 2: "), "{wrong:?}");
    write("m/3-wrong.sql", "INSERT INTO users VALUES(3);");
    let done = ctl(&cluster, 0, &["-o", "csv", "migrate", "shop", "m"], "").out;
    assert!(done.contains("2-more.sql,present,,\r\n3-wrong.sql,applied,"), "{done}");
    write("m/1-users.sql", "CREATE TABLE other(id);");
    let changed = ctl(&cluster, 1, &["migrate", "shop", "m"], "");
    assert!(changed.errors.contains("1-users.sql has changed"), "{changed:?}");
    assert_eq!(value(&cluster, "SELECT group_concat(id) FROM users"), "\"1,2,3\"\n");
}

/// A shell running on a pseudoterminal.
struct Terminal {
    shell: ChildProcess,
    keyboard: File,
    screen: Arc<Mutex<String>>,
}

impl Terminal {
    fn start(mut command: Command, home: &Path) -> Terminal {
        let mut master = -1;
        let mut slave = -1;
        let size = libc::winsize { ws_row: 24, ws_col: 60, ws_xpixel: 0, ws_ypixel: 0 };
        // SAFETY: openpty reads the size and returns two new descriptors that nothing else owns.
        let (keyboard, terminal) = unsafe {
            let null = std::ptr::null_mut();
            assert_eq!(libc::openpty(&raw mut master, &raw mut slave, null, std::ptr::null(), &raw const size), 0);
            (File::from_raw_fd(master), File::from_raw_fd(slave))
        };
        let end = || Stdio::from(terminal.try_clone().expect("failed to clone descriptor"));
        command.env("TERM", "xterm").env("XDG_STATE_HOME", home).env("NO_COLOR", "1").env("PAGER", "sed 's/^/paged /'");
        let shell = ChildProcess::spawn(command.stdin(end()).stdout(end()).stderr(end()));
        let screen = Arc::new(Mutex::new(String::new()));
        let mut output = keyboard.try_clone().expect("failed to clone descriptor");
        let text = Arc::clone(&screen);
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(read @ 1..) = output.read(&mut buffer) {
                text.lock().expect("a thread panicked").push_str(&String::from_utf8_lossy(&buffer[..read]));
            }
        });
        Terminal { shell, keyboard, screen }
    }

    /// Waits until `text` appears and discards the output up to and including it.
    #[track_caller]
    fn see(&self, text: &str) {
        wait_until(&format!("the terminal shows {text:?}"), || {
            let mut screen = self.screen.lock().expect("a thread panicked");
            let found = screen.find(text).map(|at| at + text.len());
            found.inspect(|end| drop(screen.drain(..*end))).is_some()
        });
    }

    fn enter(&mut self, text: &str) {
        self.keyboard.write_all(format!("{text}\r").as_bytes()).expect("failed to write to terminal");
    }
}

#[test]
fn incomplete_statement_is_shown_and_preserves_input() {
    let cluster = one_replica();
    cluster.create_with("shop", "users(id, name)");
    let mut command = cluster.d3bctl();
    command.args(["shell", "shop"]).env("VISUAL", "sed -i s/40/50/");
    let mut terminal = Terminal::start(command, &cluster.directory().join("state"));
    terminal.see("shop> ");
    let wide: Vec<String> = (1..=40).map(|n| format!("{n} AS column_{n}")).collect();
    let wide = format!("SELECT {};", wide.join(", "));
    let steps: &[(&str, &[&str])] = &[
        ("SELECT 40 + 2 AS n", &[" ...> ", "waiting for ;"]),
        (".tables", &["users", " ...> "]),
        ("\\gx", &["n = 42", "shop> "]),
        ("\\e", &["SELECT 50 + 2 AS n", " ...> "]),
        (";", &["52", "shop> "]),
        ("SELECT 'a", &["'...> "]),
        ("\\q", &["inside an unclosed '", "'...> "]),
        ("'", &[" ...> "]),
        ("exit", &["exit was added to the unfinished statement", " ...> "]),
        ("\\r", &["shop> "]),
        // Type-ahead.
        ("SELECT 100\r+ 1;\rSELECT 200 + 2;", &["101", "202", "shop> "]),
        // Pasted text stops at its first error.
        ("\x1b[200~SELECT x;\nDROP TABLE users;\x1b[201~", &["no such column", "were not run", "shop> "]),
        (&wide, &["column_40 = 40", "shop> "]),
        ("SELECT 'a' || 'b' \\g |tr a-z A-Z", &["AB", "shop> "]),
        ("BEGIN; CREATE TABLE fresh(x); \\dt", &["fresh\r\nusers", "shop*> "]),
        ("SELECT", &["  ...> "]),
        (".quit", &["was not run", "rolled back"]),
    ];
    for (line, texts) in steps {
        terminal.enter(line);
        texts.iter().for_each(|text| terminal.see(text));
    }
    assert!(terminal.shell.wait_for_exit().success());
}

#[test]
fn interactive_shell_session() {
    let mut cluster = Cluster::with(ClusterOptions::default().environment(PAUSE_VARIABLE, PAUSE));
    cluster.create_with("shop", "users(id, name)");
    let home = cluster.directory().join("state");
    let mut command = cluster.d3bctl();
    command.args(["shell", "shop"]);
    let mut terminal = Terminal::start(command, &home);
    terminal.see("shop> ");
    terminal.enter("INSERT INTO users");
    terminal.enter("VALUES(1, 'Ann');");
    terminal.see("1 row affected");
    terminal.see("shop> ");
    // Tab completes a table name.
    terminal.enter("SELECT name, hex(zeroblob(99)) FROM use\t;");
    terminal.see("Ann");
    terminal.see("\u{2026}");
    terminal.see("shop> ");
    terminal.enter("BEGIN;");
    terminal.see("shop*> ");
    terminal.enter("ROLLBACK;");
    terminal.see("shop> ");
    terminal.enter("SELECT value FROM json_each('[' || replace(hex(zeroblob(30)), '00', '7,') || '7]');");
    terminal.see("paged ");
    terminal.see("31 rows");
    terminal.see("shop> ");
    terminal.enter("SELECT 'password';");
    terminal.see("shop> ");

    // Ctrl-C interrupts the statement without exiting the shell.
    terminal
        .enter("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 3000000) SELECT max(i) FROM n;");
    wait_until("the statement is interrupted", || {
        terminal.shell.signal(libc::SIGINT);
        terminal.screen.lock().expect("a thread panicked").contains("interrupted")
    });
    terminal.see("shop> ");

    // A replica failure only produces a notice.
    cluster.replica_mut(1).kill();
    terminal.enter("SELECT 'still ' || 'here';");
    terminal.see("notice: ");
    terminal.see("still here");
    terminal.see("shop> ");
    terminal.enter(".quit");
    assert!(terminal.shell.wait_for_exit().success());
    let history = wait_for("the history file exists", || std::fs::read_to_string(home.join("d3b/shell_history")).ok());
    assert!(history.contains("still") && !history.contains("password"), "{history}");
}
