//! Sample databases and files.

use std::io::Read;
use std::path::Path;

use d3b::{Digest, Hasher};
use rusqlite::Connection;

/// Creates a database file in rollback journal mode and runs `sql` in it.
#[track_caller]
pub fn make_database(path: &Path, sql: &str) {
    let connection = Connection::open(path).expect("failed to open database");
    connection.execute_batch(sql).expect("SQL failed");
    connection.close().expect("failed to close database");
}

/// Returns the contents of a file created by [`make_database`].
#[track_caller]
pub fn database_bytes(sql: &str) -> Vec<u8> {
    let directory = tempfile::tempdir().expect("failed to create temp directory");
    let path = directory.path().join("sample.sqlite3");
    make_database(&path, sql);
    std::fs::read(&path).expect("failed to read database file")
}

/// A sample schema with tables, an index, a view, a trigger and a few rows.
pub const SHOP: &str = "
    CREATE TABLE users(id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, joined TEXT DEFAULT CURRENT_TIMESTAMP);
    CREATE TABLE orders(id INTEGER PRIMARY KEY AUTOINCREMENT, user INTEGER NOT NULL REFERENCES users(id), total REAL);
    CREATE INDEX orders_by_user ON orders(user);
    CREATE VIEW spending AS SELECT name, sum(total) AS total FROM users JOIN orders ON user = users.id GROUP BY name;
    CREATE TRIGGER no_gifts BEFORE INSERT ON orders WHEN new.total <= 0 BEGIN SELECT raise(ABORT, 'no gifts'); END;
    INSERT INTO users(name) VALUES('Ann'), ('Bob'), ('Cy');
    INSERT INTO orders(user, total) VALUES(1, 9.5), (2, 20), (1, 0.5);";

/// Dumps a database file's schema and rows as text.
#[track_caller]
pub fn dump(file: &[u8]) -> String {
    let directory = tempfile::tempdir().expect("failed to create temp directory");
    let path = directory.path().join("dump.sqlite3");
    std::fs::write(&path, file).expect("failed to write copy");
    let connection = Connection::open(&path).expect("failed to open database");
    let texts = |sql: &str| -> Vec<String> {
        let mut statement = connection.prepare(sql).expect("SQL failed");
        // TEXT values may contain invalid UTF-8.
        let escaped =
            |bytes: &[u8]| std::str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string(), str::to_owned);
        let rows = statement.query_map([], |row| Ok(escaped(row.get_ref(0)?.as_bytes()?))).expect("query failed");
        rows.collect::<Result<_, _>>().expect("expected strings")
    };
    let mut out = texts("SELECT type || ' ' || name || ' ' || coalesce(sql, '') FROM sqlite_schema ORDER BY 1");
    for table in texts("SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite_%' ORDER BY 1") {
        let columns = texts(&format!("SELECT name FROM pragma_table_info('{table}') ORDER BY cid"));
        let quoted: Vec<String> = columns.iter().map(|column| format!("quote(\"{column}\")")).collect();
        let mut rows = texts(&format!("SELECT {} FROM \"{table}\"", quoted.join(" || ',' || ")));
        rows.sort();
        out.extend(rows.into_iter().map(|row| format!("{table}: {row}")));
    }
    out.join("\n")
}

/// A seeded pseudorandom byte stream of any length that uses constant memory.
#[derive(Debug, Clone)]
pub struct Noise {
    state: u64,
    left: u64,
}

impl Noise {
    pub fn new(seed: u64, length: u64) -> Noise {
        Noise { state: seed | 1, left: length }
    }

    pub fn digest(mut self) -> Digest {
        let mut hasher = Hasher::new();
        let mut buffer = vec![0; 1 << 16];
        loop {
            match self.read(&mut buffer).expect("reading noise cannot fail") {
                0 => return hasher.finish(),
                length => hasher.update(&buffer[..length]),
            }
        }
    }

    pub fn bytes(mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.read_to_end(&mut bytes).expect("reading noise cannot fail");
        bytes
    }
}

impl Read for Noise {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let length = usize::try_from(self.left).unwrap_or(usize::MAX).min(buffer.len());
        for piece in buffer[..length].chunks_mut(8) {
            // xorshift64
            self.state ^= self.state << 13;
            self.state ^= self.state >> 7;
            self.state ^= self.state << 17;
            piece.copy_from_slice(&self.state.to_le_bytes()[..piece.len()]);
        }
        self.left -= length as u64;
        Ok(length)
    }
}
