//! Tests of libsql's ALTER COLUMN.

use super::*;

#[test]
fn alter_column_converts_and_validates_rows() {
    play(
        &mut Lab::with_database("shop"),
        "CREATE TABLE u(id integer PRIMARY KEY, name text UNIQUE, n text CHECK(n IN (12, 13)), CHECK(u.id > 0))
         CREATE TABLE p(u REFERENCES u ON DELETE CASCADE, other) && CREATE INDEX by_n ON u(n)
         CREATE TRIGGER g AFTER UPDATE ON u BEGIN DELETE FROM p; END
         INSERT INTO u VALUES(1, NULL, '12') && INSERT INTO p VALUES(1, 7) && ALTER TABLE u ADD COLUMN late DEFAULT 1
         ALTER TABLE `u` ALTER COLUMN \"n\" TO \"n\" integer NOT NULL DEFAULT 3;
         ALTER TABLE u ALTER COLUMN late TO late DEFAULT 2
         INSERT INTO u(id) VALUES(2)
         SELECT typeof(n), n, late, (SELECT count(*) FROM p) FROM u ORDER BY id => integer|12|1|1 integer|3|2|1
         ALTER TABLE u ALTER COLUMN name TO name text UNIQUE NOT NULL !> NOT NULL constraint failed
         INSERT INTO u(id) VALUES(3)
         ALTER TABLE u ALTER COLUMN n TO n integer UNIQUE !> UNIQUE
         ALTER TABLE u ALTER COLUMN id TO id integer !> PRIMARY KEY
         ALTER TABLE u ALTER COLUMN n TO m !> cannot rename a column
         ALTER TABLE u ALTER COLUMN q TO q !> no such column
         ALTER TABLE p ALTER COLUMN other TO other REFERENCES u(id) !> FOREIGN KEY
         ALTER TABLE p ALTER COLUMN other TO other REFERENCES sqlite_d3b_state !> d3b's internal tables
         UPDATE u SET n = 5 && SELECT count(*) FROM p => 0
         INSERT INTO p VALUES(9, 9) !> FOREIGN KEY
         CREATE TABLE k(c TEXT PRIMARY KEY) && CREATE TABLE l(c TEXT, FOREIGN KEY(c) REFERENCES k)
         INSERT INTO k VALUES('01') && INSERT INTO l VALUES('01')
         ALTER TABLE l ALTER COLUMN c TO c INTEGER !> FOREIGN KEY
         CREATE TABLE w(k PRIMARY KEY, v) WITHOUT ROWID && INSERT INTO w VALUES(1, 'a')
         ALTER TABLE w ALTER COLUMN v TO v COLLATE NOCASE && SELECT k FROM w WHERE v = 'A' => 1
         PRAGMA integrity_check => ok",
    );
}

#[test]
fn alter_column_names_the_missing_object() {
    let mut lab = Lab::with_database("shop");
    play(&mut lab, "CREATE TABLE t(a)");
    for (text, reason, name) in [
        ("ALTER TABLE u ALTER COLUMN a TO a", d3b::Reason::NoSuchTable, "u"),
        ("ALTER TABLE t ALTER COLUMN b TO b", d3b::Reason::NoSuchColumn, "b"),
    ] {
        let rejection = rejected(&lab.one(sql("shop", &[text])));
        assert_eq!((rejection.reason, rejection.name.as_deref()), (Some(reason), Some(name)));
    }
}
