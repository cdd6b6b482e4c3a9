//! The state around running SQL.
//!
//! SQLite calls into this crate through its allocator, its VFS and the hooks that the patches add. Most of those calls
//! name neither a connection nor a statement, so their inputs come from the calling thread's [`OperationContext`], and
//! what they observe goes into its [`Report`].
//!
//! Contexts nest: a job contains operations, which contain statements. An inner context inherits whatever it does not
//! set. Its report starts empty, and its events also count for the contexts around it. Nothing outlives
//! [`OperationContext::run`], so there is nothing to clear, and no outcome depends on what the thread ran before.
//!
//! * [`random`], `local_time`, [`txid`] and [`rowids`] replace the sources of nondeterminism, and [`client_functions`]
//!   supplies the results of a client's functions.
//! * [`limits`] and [`time_slice`] bound a statement's memory, work, time and writes. [`reservation`] bounds the rows that
//!   reads copy out of SQLite, and [`metered`] the maintenance that has to evaluate a user's schema.
//! * [`runs`] reports what each user statement has cost.

pub mod client_functions;
pub mod heap;
pub mod limits;
pub(crate) mod local_time;
pub mod metered;
pub mod random;
pub mod reservation;
pub mod rowids;
pub mod runs;
pub mod time_slice;
pub mod txid;

use std::cell::{Cell, RefCell};
use std::ffi::c_int;
use std::sync::Arc;
use std::time::Duration;

use d3b::TimeZone;

use crate::client_functions::Calls;
use crate::limits::{Failure, Meter};
use crate::random::{EntrySource, LastAscending};
use crate::rowids::NewRowid;
use crate::runs::StatementRun;
use crate::time_slice::TimeSlice;
use crate::txid::TxidSource;

thread_local! {
    /// The innermost scope, or null. It is on this thread's stack, and its real lifetime is shorter.
    static CURRENT: Cell<*const Scope<'static>> = const { Cell::new(std::ptr::null()) };
}

/// Pauses running SQL while its client has had its share of CPU time, or until the argument says that it must stop.
pub type Throttle<'a> = &'a dyn Fn(&dyn Fn() -> bool);

/// The inputs of SQL that runs on this thread. The default inherits everything.
#[derive(Clone, Copy, Default)]
pub struct OperationContext<'a> {
    /// Counts and limits memory, work and writes. Without one, nothing is limited.
    pub meter: Option<&'a Meter>,
    /// The job's time slice, which receives its heartbeats.
    pub slice: Option<&'a TimeSlice>,
    pub throttle: Option<Throttle<'a>>,
    /// Receives each user statement that has run.
    pub runs: Option<&'a dyn Fn(StatementRun)>,
    /// Decides whether `runs` receives a statement that has just run. By default it does.
    pub is_counted: Option<&'a dyn Fn() -> bool>,
    /// The [CPU time of the thread](time_slice::thread_cpu_time) at which SQLite's allocations begin to fail.
    pub cpu_deadline: Option<&'a Duration>,
    /// The log time and random seed. Without them, SQL sees the wall clock and system randomness.
    pub entry: Option<&'a EntrySource>,
    /// Converts times to and from local time. Without one, that fails.
    pub time_zone: Option<&'a TimeZone>,
    /// Makes `d3b_txid()` available.
    pub txid: Option<TxidSource>,
    /// Chooses the generated rowids. It must not panic or run SQL.
    pub rowids: Option<&'a dyn Fn(NewRowid<'_>) -> i64>,
    /// The client's functions, for one run of one statement.
    pub calls: Option<&'a RefCell<Calls>>,
    /// Whether writes may use the [disk reserve](crate::disk_space), because they free space.
    pub uses_reserve: bool,
    /// Whether non-integer results of math functions are one ULP higher, to simulate another math library.
    pub rounds_up: bool,
    /// Whether COMMIT is a [dry run](crate::commit_check).
    pub is_dry_run: bool,
    /// Whether the preupdate hook must see every deleted row, so that `DELETE FROM t` cannot just free the table's pages.
    pub captures_rows: bool,
    /// Whether `PRAGMA quick_check` [ends after the pages](crate::records::check_pages).
    pub checks_only_pages: bool,
    /// Whether SQLite is compiling an expired statement again. Those steps go to the meter, not to the statement.
    pub is_recompiling: bool,
    /// Whether a [virtual table](crate::modules) is writing its buffers. Its SQL counts as a running user statement.
    pub is_in_module: bool,
}

/// What happened in an [`OperationContext`] that SQLite's results do not show.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// SQL read the clock, or asked for the time zone.
    pub has_read_clock: bool,
    /// The result of `d3b_txid()`, if SQL called it.
    pub txid: Option<u64>,
    /// SQLite rolled back a failed statement's changes.
    pub is_undone: bool,
    /// A statement stopped because of `OR FAIL`, `ON CONFLICT FAIL` or `RAISE(FAIL)`, which keep its earlier changes.
    pub is_kept: bool,
    /// The [size](crate::records) of the rows that SQLite removed by freeing whole tables, unseen by the preupdate hook.
    pub cleared_bytes: u64,
    /// The cost of freeing tables and indexes, in bytes of copying. It has not been charged.
    pub clearing_work: u64,
    /// SQLite computed an entry of a vector index.
    pub has_indexed_vector: bool,
    /// An FTS5 table ran [the `delete` command](https://sqlite.org/fts5.html#the_delete_command).
    pub has_full_text_delete: bool,
    /// An FTS5 table ran any other write.
    pub has_other_full_text_write: bool,
    /// A [missing collation](crate::missing) whose stub compared values.
    pub missing_collation: Option<Arc<str>>,
    /// A dry run of COMMIT passed SQLite's checks.
    pub has_passed_dry_run: bool,
    /// Why an allocation failed, unless it only exceeded the operation's limit.
    pub allocation_failure: Option<Failure>,
    /// A write found the disk full.
    pub is_disk_full: bool,
    /// A temporary file would have exceeded its limit.
    pub is_temporary_full: bool,
    /// The temporary files of a client or a database would have exceeded their total limit.
    pub are_files_full: bool,
    /// A transaction overlay would have exceeded its limit on modified pages.
    pub is_overlay_full: bool,
    /// A read failed with an OS error.
    pub has_failed_read: bool,
    /// A write failed. SQLite does not report that during a rollback.
    pub has_failed_write: bool,
}

/// An installed context.
struct Scope<'a> {
    /// Includes the inherited parts, so that lookups take constant time.
    context: OperationContext<'a>,
    /// Belongs to the entry, or else to the outermost context.
    last_ascending: &'a LastAscending,
    report: &'a RefCell<Report>,
    outer: Option<&'a Scope<'a>>,
}

impl<'a> OperationContext<'a> {
    /// Runs `work` in this context, and returns its result with the report.
    pub fn run<T>(self, work: impl FnOnce() -> T) -> (T, Report) {
        let report = RefCell::default();
        let last_ascending = LastAscending::default();
        let value = with_scope(|outer| {
            let scope = Scope {
                context: outer.map_or(self, |outer| self.within(&outer.context)),
                last_ascending: outer.filter(|_| self.entry.is_none()).map_or(&last_ascending, |it| it.last_ascending),
                report: &report,
                outer,
            };
            let previous = CURRENT.replace(std::ptr::from_ref(&scope).cast());
            let _guard = scopeguard::guard(previous, |previous| CURRENT.set(previous));
            work()
        });
        (value, report.into_inner())
    }

    fn within(self, outer: &OperationContext<'a>) -> OperationContext<'a> {
        OperationContext {
            meter: self.meter.or(outer.meter),
            slice: self.slice.or(outer.slice),
            throttle: self.throttle.or(outer.throttle),
            runs: self.runs.or(outer.runs),
            is_counted: self.is_counted.or(outer.is_counted),
            cpu_deadline: self.cpu_deadline.or(outer.cpu_deadline),
            entry: self.entry.or(outer.entry),
            time_zone: self.time_zone.or(outer.time_zone),
            txid: self.txid.or(outer.txid),
            rowids: self.rowids.or(outer.rowids),
            calls: self.calls.or(outer.calls),
            uses_reserve: self.uses_reserve || outer.uses_reserve,
            rounds_up: self.rounds_up || outer.rounds_up,
            is_dry_run: self.is_dry_run || outer.is_dry_run,
            captures_rows: self.captures_rows || outer.captures_rows,
            is_recompiling: self.is_recompiling || outer.is_recompiling,
            is_in_module: self.is_in_module || outer.is_in_module,
            checks_only_pages: self.checks_only_pages || outer.checks_only_pages,
        }
    }
}

/// Runs `work` in a context that inherits everything, to get a report about `work` alone.
pub fn observe<T>(work: impl FnOnce() -> T) -> (T, Report) {
    OperationContext::default().run(work)
}

/// Runs `work` in a time zone, or else in that of the current context.
pub fn in_time_zone<T>(time_zone: Option<&TimeZone>, work: impl FnOnce() -> T) -> T {
    if time_zone.is_none() { work() } else { OperationContext { time_zone, ..OperationContext::default() }.run(work).0 }
}

/// Records an event in the reports of the current context and of all contexts around it.
pub fn note(event: impl Fn(&mut Report)) {
    with_scope(|scope| {
        std::iter::successors(scope, |scope| scope.outer).for_each(|scope| event(&mut scope.report.borrow_mut()));
    });
}

/// Called by FTS5 for each row that a statement writes.
#[unsafe(no_mangle)]
extern "C" fn d3b_full_text_write(is_delete_command: c_int) {
    note(|report| match is_delete_command {
        0 => report.has_other_full_text_write = true,
        _ => report.has_full_text_delete = true,
    });
}

/// Reads the current context's report so far. Returns `None` outside of any context.
pub(crate) fn with_report<T>(read: impl FnOnce(&Report) -> T) -> Option<T> {
    with_scope(|scope| scope.map(|scope| read(&scope.report.borrow())))
}

/// Reads a part of the current context. Returns `None` outside of any context.
pub(crate) fn get<T>(read: impl FnOnce(&OperationContext<'_>) -> Option<T>) -> Option<T> {
    with_scope(|scope| read(&scope?.context))
}

/// Whether a flag of the current context is set.
pub(crate) fn is_set(flag: impl FnOnce(&OperationContext<'_>) -> bool) -> bool {
    with_scope(|scope| scope.is_some_and(|scope| flag(&scope.context)))
}

pub(crate) fn with_last_ascending<T>(work: impl FnOnce(&LastAscending) -> T) -> T {
    with_scope(|scope| work(scope.map_or(&LastAscending::default(), |scope| scope.last_ascending)))
}

fn with_scope<T>(work: impl FnOnce(Option<&Scope<'_>>) -> T) -> T {
    // SAFETY: only `run` installs a scope, and its guard removes it before the scope or anything that it borrows ends.
    // This call is nested in that `run`, on the same thread. `work` accepts any lifetime, so it cannot keep a reference.
    work(unsafe { CURRENT.get().as_ref() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_counts_for_enclosing_contexts_but_not_for_later_ones() {
        note(|report| report.is_disk_full = true);
        let ((first, second), outer) =
            observe(|| (observe(|| note(|report| report.is_kept = true)).1, observe(|| ()).1));
        assert_eq!(first, Report { is_kept: true, ..Report::default() });
        assert_eq!(second, Report::default());
        assert_eq!(outer, first);
    }

    #[test]
    fn an_inner_context_inherits_what_it_does_not_set() {
        let (early, late) = (EntrySource::new(1, 0), EntrySource::new(2, 0));
        let seen = || (crate::vfs::now_ms(), is_set(|context| context.uses_reserve));
        OperationContext { entry: Some(&early), uses_reserve: true, ..OperationContext::default() }.run(|| {
            assert_eq!(OperationContext { entry: Some(&late), ..OperationContext::default() }.run(seen).0, (2, true));
            assert_eq!(observe(seen).0, (1, true));
        });
        assert!(!seen().1);
    }

    #[test]
    fn a_panic_removes_the_context_and_keeps_its_events() {
        let (is_inherited, report) = observe(|| {
            let context = OperationContext { rounds_up: true, ..OperationContext::default() };
            let fail = || {
                note(|report| report.has_failed_read = true);
                panic!("requested by the test");
            };
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| context.run(fail))).unwrap_err();
            is_set(|context| context.rounds_up)
        });
        assert!(!is_inherited);
        assert!(report.has_failed_read);
    }
}
