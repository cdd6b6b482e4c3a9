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
