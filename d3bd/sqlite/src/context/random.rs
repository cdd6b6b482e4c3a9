//! Deterministic `random()` and `randomblob()`, seeded per entry so that every replica generates the same values.

use std::cell::Cell;

use d3b::Digest;
use rusqlite::ffi;

use crate::context;

/// The clock and the random number generator of a log entry, or of one statement of a transaction.
#[derive(Debug)]
pub struct EntrySource {
    pub(crate) time_ms: u64,
    generator: Cell<u64>,
}

impl EntrySource {
    /// `time_ms` is the log time, in milliseconds since the Unix epoch.
    pub fn new(time_ms: u64, seed: u64) -> EntrySource {
        EntrySource { time_ms, generator: Cell::new(seed) }
    }

    fn next(&self) -> u64 {
        let mut state = self.generator.get();
        let bits = d3b::splitmix64(&mut state);
        self.generator.set(state);
        bits
    }
}

/// The last argument and result of [`ascending`].
pub(crate) type LastAscending = Cell<Option<(u64, u128)>>;

/// The next random value of the current entry, or else of SQLite's generator.
pub(crate) fn next() -> u64 {
    context::get(|context| context.entry.map(EntrySource::next)).unwrap_or_else(|| {
        let mut bytes = [0_u8; 8];
        // SAFETY: the buffer has that length.
        unsafe { ffi::sqlite3_randomness(8, bytes.as_mut_ptr().cast()) };
        u64::from_le_bytes(bytes)
    })
}

/// Random bits for an ID that is created at `time_ms`. The generator has only 64 bits of state, so hashing in the time
/// confines collisions to one millisecond. The hash also keeps an ID from revealing that state.
pub(crate) fn for_id(time_ms: u64) -> u128 {
    u128::from_le_bytes(Digest::of([next(), next(), time_ms].map(u64::to_le_bytes).as_flattened()).truncated())
}

/// A random number that exceeds the previous one of this entry or read if `time_ms` is the same. It fits into 74 bits
/// for at least 2^33 calls. See method 2 in <https://www.rfc-editor.org/rfc/rfc9562#section-6.2>.
pub(crate) fn ascending(time_ms: u64) -> u128 {
    let bits = for_id(time_ms);
    context::with_last_ascending(|last| {
        let value = match last.get() {
            Some((time, last)) if time == time_ms => last + 1 + bits % (1 << 40),
            _ => bits % (1 << 73),
        };
        last.set(Some((time_ms, value)));
        value
    })
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;
    use crate::context::OperationContext;

    const DRAW: &str = "SELECT random() || ' ' || hex(randomblob(11)) || ' ' || random()";

    fn draw(connection: &Connection, sql: &str) -> String {
        connection.query_row(sql, [], |row| row.get::<_, rusqlite::types::Value>(0)).map(|v| format!("{v:?}")).unwrap()
    }

    fn seeded<T>(seed: u64, work: impl FnOnce() -> T) -> T {
        OperationContext { entry: Some(&EntrySource::new(0, seed)), ..OperationContext::default() }.run(work).0
    }

    fn connection() -> Connection {
        Connection::open_in_memory().unwrap()
    }

    #[test]
    fn same_seed_gives_same_sequence() {
        let one = connection();
        let other = connection();
        let drawn = [7, 7, 8].map(|seed| seeded(seed, || draw(&one, DRAW)));
        assert_eq!(drawn[0], drawn[1]);
        assert_ne!(drawn[0], drawn[2]);
        seeded(7, || {
            assert_eq!(draw(&other, DRAW), drawn[0]);
            assert_ne!(draw(&other, DRAW), drawn[0], "the sequence advances");
        });
    }

    #[test]
    fn uses_system_randomness_outside_entries() {
        let connection = connection();
        assert_ne!(draw(&connection, DRAW), draw(&connection, DRAW));
    }

    #[test]
    fn defaults_triggers_and_order_by_use_the_seed() {
        let connection = connection();
        connection
            .execute_batch(
                "CREATE TABLE t(x, r DEFAULT (random()));
                 CREATE TABLE l(r);
                 CREATE TRIGGER a AFTER INSERT ON t BEGIN INSERT INTO l VALUES(random()); END;",
            )
            .unwrap();
        let run = || {
            connection.execute_batch("DELETE FROM t; DELETE FROM l; INSERT INTO t(x) VALUES(1), (2), (3)").unwrap();
            let list = "SELECT group_concat(x || r) FROM (SELECT * FROM t ORDER BY random())";
            draw(&connection, list) + &draw(&connection, "SELECT group_concat(r) FROM l")
        };
        assert_eq!(seeded(3, run), seeded(3, run));
    }

    #[test]
    fn randomblob_lengths() {
        let connection = connection();
        for (argument, expected) in
            [("0", 1), ("-5", 1), ("NULL", 1), ("'12abc'", 12), ("9", 9), ("3.9", 3), ("'x'", 1)]
        {
            let sql = format!("SELECT length(randomblob({argument}))");
            assert_eq!(draw(&connection, &sql), format!("Integer({expected})"), "{argument}");
        }
        assert!(connection.query_row("SELECT randomblob(9223372036854775807)", [], |_| Ok(())).is_err());
    }
}
