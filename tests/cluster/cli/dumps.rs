//! Dumps that other databases wrote. `tests/compat/dumps/generate` has the tools and their versions.

use std::path::Path;

use d3b_tests::Cluster;
use d3b_tests::sample::database_bytes;
use rusqlite::Connection;
use rusqlite::types::Value;

use crate::cli::shell::{ctl, one_replica};

const COMMANDS: [&[&str]; 2] = [&["shell", "shop"], &["query", "shop", "-"]];
const EXPORT: &str = "PRAGMA defer_foreign_keys=TRUE;\n";
const POSTS: &str = "CREATE TABLE posts(user REFERENCES users ON DELETE CASCADE);\n";
const USERS: &str = "CREATE TABLE users(id INTEGER PRIMARY KEY, name);\n";
const REPLACING: &str = "CREATE TABLE users(id INTEGER PRIMARY KEY ON CONFLICT REPLACE);\n";

fn fixture(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("support/fixtures/dumps/{name}.sql"));
    std::fs::read_to_string(path).expect("missing fixture")
}

fn reset(cluster: &Cluster, sql: &str) {
    assert!(cluster.replica(1).put("/v1/db/shop/file", &database_bytes(sql)).status < 300);
}

/// The names of all objects, and the rows of all tables and views. Tools reformat definitions, and versions differ in their statistics
/// and full-text segments.
fn rows(file: &[u8]) -> Vec<String> {
    let copy = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&copy, file).unwrap();
    let connection = Connection::open(&copy).unwrap();
    let select = |sql: &str| -> Vec<Vec<Value>> {
        let mut statement = connection.prepare(sql).unwrap();
        let columns = statement.column_count();
        statement
            .query_map([], |row| (0..columns).map(|at| row.get(at)).collect())
            .unwrap()
            .map(Result::unwrap)
            .collect()
    };
    let mut found = Vec::new();
    let objects = "SELECT s.name, coalesce(l.type, s.type) FROM sqlite_schema s LEFT JOIN pragma_table_list l USING (name) \
                   WHERE name NOT GLOB 'sqlite_stat*'";
    for object in select(objects) {
        let [Value::Text(name), Value::Text(kind)] = &object[..] else { panic!("{object:?}") };
        let sql = match kind.as_str() {
            "table" | "view" => format!("SELECT * FROM \"{name}\""),
            "virtual" => format!("SELECT rowid, * FROM {name}('wren OR flies')"),
            _ => "SELECT 1".to_owned(),
        };
        found.extend(select(&sql).iter().map(|row| format!("{kind} {name}: {row:?}")));
    }
    found.sort();
    found
}

fn content(cluster: &Cluster) -> Vec<String> {
    rows(&cluster.replica(1).get("/v1/db/shop/file").expect(200).body)
}

#[test]
fn dumps_load_with_the_rows_of_their_source() {
    let cluster = one_replica();
    for (source, tools) in [
        ("relations", &["sqlite3", "d1", "turso", "rqlite"][..]),
        ("features", &["sqlite3", "d1", "rqlite"]),
        ("infinity", &["turso"]),
        ("nul", &["d1", "turso"]),
        ("search", &["sqlite3"]),
    ] {
        let expected = rows(&database_bytes(&fixture(source)));
        for tool in tools {
            // `query` sends the file to /script as it is.
            for command in COMMANDS {
                reset(&cluster, "VACUUM");
                ctl(&cluster, 0, command, &fixture(&format!("written/{source}.{tool}")));
                assert_eq!(content(&cluster), expected, "{source} {tool} {command:?}");
            }
        }
    }
}

#[test]
fn dump_that_cannot_load_names_the_cure_and_leaves_nothing() {
    let cluster = one_replica();
    reset(&cluster, "VACUUM");
    let orphan = format!("{EXPORT}{POSTS}INSERT INTO posts VALUES(2);\n{USERS}INSERT INTO users VALUES(1, 'Ann');");
    for (text, expected) in [
        (fixture("written/search.rqlite"), "upload a binary backup"),
        (orphan.clone(), "a row of posts has no parent in users"),
        (orphan.clone(), "PRAGMA foreign_keys=OFF"),
        (format!("{EXPORT}{POSTS}INSERT INTO posts VALUES(2);"), "no parent in users"),
        (
            format!("{EXPORT}{USERS}CREATE TRIGGER g INSTEAD OF INSERT ON v BEGIN SELECT 1; END;"),
            "line 3: no such table",
        ),
        (format!("{EXPORT}{REPLACING}INSERT INTO users VALUES(1); INSERT INTO users VALUES(1);"), "in a transaction"),
        (format!("{EXPORT}{USERS}INSERT INTO users VALUES(1, 'An"), "unexpected end of input"),
    ] {
        for command in COMMANDS {
            let refused = ctl(&cluster, 1, command, &text);
            assert!(refused.errors.contains(expected), "{text}: {refused:?}");
            assert_eq!(content(&cluster), [""; 0], "{text}");
        }
    }
}

#[test]
fn export_into_a_database_with_tables_needs_foreign_keys_off() {
    let cluster = one_replica();
    let other = "CREATE TABLE other(x);";
    let export = fixture("written/relations.d1");
    for command in COMMANDS {
        reset(&cluster, other);
        let refused = ctl(&cluster, 1, command, &export);
        assert!(refused.errors.contains("put PRAGMA foreign_keys=OFF; at its top"), "{refused:?}");
        ctl(&cluster, 0, command, &format!("PRAGMA foreign_keys=OFF;\n{export}"));
        assert_eq!(content(&cluster), rows(&database_bytes(&format!("{other}{}", fixture("relations")))));
    }
}

/// A handwritten file for D1 starts with the same PRAGMA.
#[test]
fn keys_and_triggers_act_on_statements_after_an_export() {
    let cluster = one_replica();
    let start = format!("{EXPORT}{USERS}{POSTS}INSERT INTO users VALUES(1, 'Ann'); INSERT INTO posts VALUES(1);");
    for rest in [
        "DELETE FROM users;",
        "INSERT OR REPLACE INTO users VALUES(1, 'Bob');",
        "REPLACE INTO users VALUES(1, 'Bob');",
        "CREATE TABLE likes(user REFERENCES users ON UPDATE CASCADE); INSERT INTO users VALUES(5, 5); INSERT INTO likes VALUES(5);
         INSERT INTO users VALUES(5, 'Bob') ON CONFLICT DO UPDATE SET id = 2;",
        "CREATE TRIGGER g AFTER INSERT ON users BEGIN DELETE FROM users WHERE id = 1; END; INSERT INTO users VALUES(2, 'Bob');",
        "CREATE TABLE bounds(inf PRIMARY KEY, sup); INSERT INTO bounds(inf, sup) VALUES(1, 'inf');
         INSERT INTO bounds VALUES(1, 2) ON CONFLICT DO UPDATE SET sup = inf;",
        // D1 and SQLite allow a broken key while its table is empty.
        "CREATE TABLE unused(name REFERENCES users(name));",
    ] {
        let text = format!("{start}{rest}");
        for command in COMMANDS {
            reset(&cluster, "VACUUM");
            ctl(&cluster, 0, command, &text);
            assert_eq!(content(&cluster), rows(&database_bytes(&format!("PRAGMA foreign_keys=ON; {text}"))), "{rest}");
        }
    }
}

#[test]
fn export_may_have_a_table_that_replaces_rows() {
    let cluster = one_replica();
    reset(&cluster, "VACUUM");
    let text = format!("{EXPORT}{POSTS}INSERT INTO posts VALUES(1); {REPLACING}INSERT INTO users VALUES(1);");
    ctl(&cluster, 0, COMMANDS[0], &text);
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM posts JOIN users ON user = id"), 1);
}

/// tursodb 0.6.0 stores `users` in `sqlite_sequence` for a table `Users`.
#[test]
fn counters_of_tables_with_capitals_are_kept() {
    let cluster = one_replica();
    let dump = fixture("written/relations.turso");
    assert!(dump.contains("CREATE TABLE users"));
    for command in COMMANDS {
        reset(&cluster, "VACUUM");
        let dump = dump.replace("CREATE TABLE users", "CREATE TABLE Users");
        ctl(&cluster, 0, command, &format!("{dump}INSERT INTO Users(name) VALUES('new');"));
        assert_eq!(cluster.replica(1).value("shop", "SELECT id FROM Users WHERE name = 'new'"), 10);
    }
}

/// tursodb 0.6.0 writes 2.0 as `2`. The guide warns of this.
#[test]
fn whole_reals_from_turso_depend_on_their_column() {
    let cluster = one_replica();
    reset(&cluster, "VACUUM");
    ctl(&cluster, 0, COMMANDS[0], &fixture("written/whole-real.turso"));
    assert_eq!(
        cluster.replica(1).value("shop", "SELECT typeof(untyped) || ' ' || typeof(typed) FROM t"),
        "integer real"
    );
}

/// sqlite3 3.53.4 and rqlite 8.36.0 omit the rest. The guide warns of this.
#[test]
fn text_from_sqlite3_and_rqlite_ends_at_its_first_nul() {
    let cluster = one_replica();
    for tool in ["sqlite3", "rqlite"] {
        reset(&cluster, "VACUUM");
        ctl(&cluster, 0, COMMANDS[0], &fixture(&format!("written/nul.{tool}")));
        assert_eq!(cluster.replica(1).value("shop", "SELECT hex(x) FROM t"), "61", "{tool}");
    }
}

/// The shell would otherwise split it into several scripts.
#[test]
fn long_export_is_loaded_whole() {
    let cluster = one_replica();
    reset(&cluster, "VACUUM");
    let name = "n".repeat(300);
    let posts: String = (1..=3_000).map(|id| format!("INSERT INTO posts VALUES({id});\n")).collect();
    let users: String = (1..=3_000).map(|id| format!("INSERT INTO users VALUES({id}, '{name}');\n")).collect();
    let text = format!("{EXPORT}{POSTS}{posts}{USERS}{users}SELECT count(*) FROM posts JOIN users ON user = id;");
    assert!(ctl(&cluster, 0, COMMANDS[0], &text).out.contains("3000"));
}
