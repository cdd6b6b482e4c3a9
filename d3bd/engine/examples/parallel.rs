//! Measures how many inserts per second one engine applies to several databases, with worker threads and without them.
//!
//! `cargo run --release -p d3b-engine --example parallel -- [DIRECTORY] [WORKERS] [ROUNDS] [DATABASES]...`
//!
//! Both engines run in this process, in turns. The result is the median of the ratios in each round, with the lowest
//! and the highest one. The environment variable `CONNECTIONS` sets how many databases may be open,
//! and `HELD` how many inserts a transaction may have that stays open after a call.
//!
//! On a busy machine the elapsed time says little. So the processor time per insert is printed too: that of the calling
//! thread, which workers can only reduce, and that of all threads.

use std::path::{Path, PathBuf};
use std::time::Instant;

use d3b::entry::ChosenEntry;
use d3b::{
    Arguments, CatalogueChange, Command, DatabaseName, Digest, FileId, IdempotencyKey, InsertMode, KeyedOperation,
    Operation, Origin, ReplicaId, Serial, Slot, Statement, Ticket, Value, command,
};
use d3b_engine::{Blobs, EXECUTION, Engine, Options};

/// The number of inserts in one turn, and the maximum numbers of entries in one call.
const INSERTS: usize = 16_384;
const BATCHES: [usize; 3] = [16, 128, 1_024];

/// The default numbers of databases.
const DATABASES: &[usize] = &[1, 2, 8];

struct NoBlobs;

impl Blobs for NoBlobs {
    fn path(&self, _digest: &Digest) -> Option<PathBuf> {
        None
    }

    fn set_aside(&self, _digest: &Digest) {}
}

/// An engine, and the last slot of its log.
struct MeasuredEngine {
    engine: Engine,
    slot: u64,
}

impl MeasuredEngine {
    fn new(directory: &Path, workers: usize, databases: usize) -> MeasuredEngine {
        let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
        let (connections_max, held_entries) = (number("CONNECTIONS", 64), number("HELD", 0));
        let options = Options { workers, connections_max, held_entries, ..Options::default() };
        let engine = Engine::open(directory, options).expect("the directory can be used");
        let mut replica = MeasuredEngine { engine, slot: 0 };
        for database in 0..databases {
            let create = Operation::Catalogue(CatalogueChange::Upload {
                name: name(database),
                owner: String::new(),
                file_id: FileId::new(format!("{database}.sqlite3")).expect("it is valid"),
                blob: None,
                mode: InsertMode::CreateOnly,
            });
            let table = sql(database, "CREATE TABLE t(id INTEGER PRIMARY KEY, x TEXT)", vec![]);
            replica.apply(&[create, table].map(|operation| encoded(operation, database)), 16);
        }
        replica
    }

    /// Applies commands, `batch` in a call.
    fn apply(&mut self, commands: &[Vec<u8>], batch: usize) -> Measurement {
        let (began, caller, all) = (Instant::now(), caller_ns(), all_ns());
        for part in commands.chunks(batch) {
            let entries = part.iter().enumerate().map(|(index, command)| ChosenEntry {
                slot: Slot(self.slot + 1 + index as u64),
                time_ms: 1_700_000_000_000 + self.slot,
                seed: self.slot,
                execution: EXECUTION,
                budget: None,
                command: Some(command),
                voided: false,
            });
            let entries: Vec<_> = entries.collect();
            let progress = self.engine.apply(&entries, &NoBlobs).expect("the replica goes on");
            assert!(progress.applied.iter().all(|applied| matches!(applied.outcome, Some(Ok(_)))));
            assert_eq!(progress.applied.len(), part.len());
            self.slot += part.len() as u64;
        }
        let count = commands.len() as f64;
        let per_insert = |from, to| (to - from) as f64 / 1_000.0 / count;
        Measurement {
            per_second: count / began.elapsed().as_secs_f64(),
            caller_us: per_insert(caller, caller_ns()),
            all_us: per_insert(all, all_ns()),
        }
    }
}

/// The measurements of a turn.
#[derive(Clone, Copy)]
struct Measurement {
    per_second: f64,
    caller_us: f64,
    all_us: f64,
}

/// The processor time of a thread, in nanoseconds.
fn used_ns(thread: &Path) -> u64 {
    let text = std::fs::read_to_string(thread.join("schedstat")).expect("the system tells");
    text.split_whitespace().next().and_then(|number| number.parse().ok()).expect("it begins with a number")
}

fn caller_ns() -> u64 {
    used_ns(Path::new("/proc/thread-self"))
}

fn all_ns() -> u64 {
    let threads = std::fs::read_dir("/proc/self/task").expect("the system tells");
    threads.map(|thread| used_ns(&thread.expect("it can be listed").path())).sum()
}

fn name(database: usize) -> DatabaseName {
    DatabaseName::new(format!("db{database}")).expect("it is valid")
}

fn sql(database: usize, text: &str, arguments: Vec<Value>) -> Operation {
    let statement = Statement { sql: text.to_owned(), arguments: Arguments::Positional(arguments), expect: None };
    Operation::Sql { db: name(database), statements: vec![statement], deferred_foreign_keys: false, media: None }
}

/// An encoded command as a replica proposes it for a client that sent no idempotency key.
fn encoded(operation: Operation, ticket: usize) -> Vec<u8> {
    use std::sync::atomic::{AtomicU64, Ordering};
    static NUMBERS: AtomicU64 = AtomicU64::new(1);
    let number = NUMBERS.fetch_add(1, Ordering::Relaxed);
    let key = format!("key {number}");
    let keyed = KeyedOperation {
        request: Digest::of(key.as_bytes()),
        key: IdempotencyKey::new(key).expect("it is valid"),
        operation,
    };
    let origin = Origin { replica: ReplicaId(1), incarnation: 1, ticket: Ticket(ticket as u64) };
    let serial = matches!(keyed.operation, Operation::Sql { .. }).then_some(Serial { number, oldest: number });
    command::encode(&Command { origin, author: None, serial, counters: d3b::Counters::default(), keyed })
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn main() {
    let mut arguments = std::env::args().skip(1);
    let parent = arguments.next().map_or_else(std::env::temp_dir, PathBuf::from);
    let workers = arguments.next().map_or(1, |text| text.parse().expect("a number"));
    let rounds = arguments.next().map_or(7, |text| text.parse().expect("a number"));
    let named: Vec<usize> = arguments.map(|text| text.parse().expect("a number")).collect();
    let spreads = if named.is_empty() { DATABASES.to_vec() } else { named };
    let most = spreads.iter().copied().max().unwrap_or(1);
    let directories = [0, 1].map(|_| tempfile::tempdir_in(&parent).expect("a directory can be made"));
    let mut alone = MeasuredEngine::new(directories[0].path(), 0, most);
    let mut shared = MeasuredEngine::new(directories[1].path(), workers, most);
    println!("databases, in a call: inserts a second without and with {workers} workers, ratio (lowest, highest);");
    println!("    microseconds of an insert on the calling thread and on all, without workers and with them");
    for databases in spreads {
        for batch in BATCHES {
            let (mut without, mut with) = (Vec::new(), Vec::new());
            for round in 0..=rounds {
                let text = "INSERT INTO t(x) VALUES(?)";
                let value = || vec![Value::Text("a hundred bytes or so ".repeat(5))];
                let insert = |number| encoded(sql(number % databases, text, value()), number);
                let commands: Vec<Vec<u8>> = (0..INSERTS).map(insert).collect();
                let mut turns = [(&mut alone, &mut without), (&mut shared, &mut with)];
                if round % 2 == 1 {
                    turns.reverse();
                }
                for (replica, turns) in turns {
                    let turn = replica.apply(&commands, batch);
                    replica.engine.checkpoint().expect("the replica goes on");
                    // The first round is a warm-up.
                    if round > 0 {
                        turns.push(turn);
                    }
                }
            }
            show(databases, batch, &without, &with);
        }
    }
}

fn show(databases: usize, batch: usize, without: &[Measurement], with: &[Measurement]) {
    let of = |turns: &[Measurement], what: fn(&Measurement) -> f64| median(turns.iter().map(what).collect());
    let speed = |turns: &[Measurement]| of(turns, |turn| turn.per_second);
    let cost = |turns: &[Measurement]| (of(turns, |turn| turn.caller_us), of(turns, |turn| turn.all_us));
    let ratios: Vec<f64> =
        with.iter().zip(without).map(|(with, without)| with.per_second / without.per_second).collect();
    let (lowest, highest) = ratios.iter().fold((f64::MAX, 0_f64), |(low, high), one| (low.min(*one), high.max(*one)));
    let ((caller, all), (caller_with, all_with)) = (cost(without), cost(with));
    println!(
        "{databases}, {batch:4}: {:6.0} {:6.0}, {:.2} ({lowest:.2}, {highest:.2}); \
         {caller:.1} and {all:.1}, {caller_with:.1} and {all_with:.1}",
        speed(without),
        speed(with),
        median(ratios),
    );
}
