//! SQLite's process-wide memory accounting, in a process where no other test allocates much.

use std::path::Path;
use std::time::Duration;

use d3b_sqlite::heap::{Retained, SqliteBaseline};
use rusqlite::{Connection, ffi};

const MIB: usize = 1 << 20;

/// Reads the whole database on a new thread. Returns the connection, and how many whole MiB it has cached.
fn read(path: &Path) -> (Connection, usize) {
    let scan = || {
        let start = SqliteBaseline::now();
        let connection = Connection::open(path).unwrap();
        connection.execute_batch("PRAGMA cache_size = 100000").unwrap();
        connection.query_row("SELECT sum(length(x)) FROM t", [], |_| Ok(())).unwrap();
        let mut retained = Retained::default();
        retained.update(start);
        (connection, retained.bytes() / MIB)
    };
    std::thread::scope(|scope| scope.spawn(scan).join().unwrap())
}

#[test]
fn page_caches_share_the_soft_heap_limit() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let create =
        "CREATE TABLE t AS WITH n(x) AS (SELECT zeroblob(4000) UNION ALL SELECT x FROM n LIMIT 2048) SELECT x FROM n";
    Connection::open(&file).unwrap().execute_batch(create).unwrap();
    // SAFETY: SQLite only stores the number.
    unsafe { ffi::sqlite3_soft_heap_limit64(12 * MIB as i64) };
    // The count must not drift, although threads end and another one frees their memory.
    for _ in 0..50 {
        let cached = [(); 3].map(|()| read(file.path())).map(|(_, mib)| mib);
        assert!(matches!(cached, [8, 2..=4, 0]), "{cached:?}");
    }
}

#[test]
fn allocations_take_no_process_wide_mutex() {
    for id in [ffi::SQLITE_MUTEX_STATIC_MEM, ffi::SQLITE_MUTEX_STATIC_PMEM] {
        let connection = Connection::open_in_memory().unwrap();
        let (sender, result) = std::sync::mpsc::channel();
        let write = move || sender.send(connection.execute_batch("CREATE TABLE t AS SELECT zeroblob(10000)"));
        // SAFETY: the ID is that of a static mutex, which is always valid.
        let mutex = unsafe { ffi::sqlite3_mutex_alloc(id) };
        std::thread::scope(|scope| {
            // SAFETY: as above.
            unsafe { ffi::sqlite3_mutex_enter(mutex) };
            let writer = scope.spawn(write);
            let written = result.recv_timeout(Duration::from_secs(60));
            // SAFETY: this thread holds it.
            unsafe { ffi::sqlite3_mutex_leave(mutex) };
            writer.join().unwrap().unwrap();
            assert_eq!(written, Ok(Ok(())));
        });
    }
}
