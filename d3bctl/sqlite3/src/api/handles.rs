//! Maps the program's handles to the library's state, and defines the macro that exports functions.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::ffi::{CString, c_char, c_int, c_uint, c_void};
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use d3b::lock;
use libsqlite3_sys as ffi;

use super::status::Status;
use crate::connection::Connection;
use crate::error::{Error, Result};
use crate::local::library::real;
use crate::spares::{self, Spares};
use crate::statement::Statement;

pub(super) type Db = *mut ffi::sqlite3;
pub(super) type Stmt = *mut ffi::sqlite3_stmt;
pub(super) type Text = *const c_char;

type Registry = BTreeMap<usize, Arc<dyn Any + Send + Sync>>;

/// The state of linked handles, by address.
static REGISTRY: Mutex<Registry> = Mutex::new(BTreeMap::new());
/// Lets programs without linked databases skip the lock.
static IS_USED: AtomicBool = AtomicBool::new(false);

thread_local! {
    static HELD_ACROSS_FORK: Cell<Option<(MutexGuard<'static, Registry>, MutexGuard<'static, Spares>)>> = const { Cell::new(None) };
}

/// Keeps a child process from inheriting a global lock from a thread that it does not have.
pub(super) fn install_fork_handlers() {
    extern "C" fn before() {
        let _ = HELD_ACROSS_FORK.try_with(|held| held.set(Some((lock(&REGISTRY), spares::lock()))));
    }
    extern "C" fn after() {
        let _ = HELD_ACROSS_FORK.try_with(Cell::take);
    }
    // SAFETY: the handlers cannot unwind, and glibc removes them if this library is unloaded.
    unsafe { libc::pthread_atfork(Some(before), Some(after), Some(after)) };
}

/// Lets the registry hold state that is not thread-safe in itself.
pub(super) struct Shared<T>(pub T);

// SAFETY: the state is used only under its connection's mutex, or by one thread at a time if the program has disabled that.
unsafe impl<T> Send for Shared<T> {}
// SAFETY: as above.
unsafe impl<T> Sync for Shared<T> {}

pub(super) fn register<H, T: 'static>(handle: *mut H, state: Arc<Shared<T>>) {
    IS_USED.store(true, Ordering::Release);
    lock(&REGISTRY).insert(handle.addr(), state);
}

pub(super) fn unregister<H>(handle: *mut H) {
    // Dropped after the lock is released.
    let _state = lock(&REGISTRY).remove(&handle.addr());
}

pub(super) fn lookup<H, T: 'static>(handle: *mut H) -> Option<Arc<Shared<T>>> {
    if !IS_USED.load(Ordering::Acquire) {
        return None;
    }
    let state = Arc::clone(lock(&REGISTRY).get(&handle.addr())?);
    state.downcast().ok()
}

pub(super) type Tracer = unsafe extern "C" fn(c_uint, *mut c_void, *mut c_void, *mut c_void) -> c_int;
pub(super) type LegacyTracer = unsafe extern "C" fn(*mut c_void, Text);
pub(super) type Profiler = unsafe extern "C" fn(*mut c_void, Text, u64);

/// The program's trace callbacks, with their contexts.
#[derive(Clone, Copy, Default)]
pub(super) struct Tracing {
    /// The number is a mask of `SQLITE_TRACE_*` events.
    pub events: Option<(c_uint, Tracer, *mut c_void)>,
    pub legacy: Option<(LegacyTracer, *mut c_void)>,
    pub profile: Option<(Profiler, *mut c_void)>,
}

impl Tracing {
    pub fn emit(self, event: c_uint, subject: *mut c_void, detail: *mut c_void) {
        if let Some((_, callback, context)) = self.events.filter(|(mask, ..)| mask & event != 0) {
            // SAFETY: the program registered this callback with this context, and each caller passes the pointers that
            // `sqlite3_trace_v2` specifies for its event.
            unsafe { callback(event, context, subject, detail) };
        }
    }
}

/// A linked connection.
pub(super) struct Linked {
    pub connection: Connection,
    /// NULL if the program has disabled SQLite's mutexes.
    pub mutex: *mut ffi::sqlite3_mutex,
    pub filename: Filename,
    pub statements: RefCell<HashMap<Stmt, Rc<Statement>>>,
    pub status: Cell<Status>,
    /// See `sqlite3_extended_result_codes`.
    pub has_extended_codes: Cell<bool>,
    /// The highest `SQLITE_TXN_*` state that a statement of the open transaction has needed.
    pub transaction_state: Cell<c_int>,
    pub tracing: Cell<Tracing>,
    /// Whether `sqlite3_close_v2` was called. The last statement then frees the connection.
    pub is_closed: Cell<bool>,
    /// A rowid that the program has set, and the cluster's value at that time.
    pub rowid_override: Cell<Option<(i64, i64)>>,
    /// Keeps a temporary database in existence.
    pub _lease: Option<Arc<dyn Any>>,
}

/// A [`sqlite3_filename`](https://www.sqlite.org/c3ref/filename.html).
pub(super) struct Filename(pub Text);

impl Filename {
    pub fn new(path: &CString) -> Filename {
        let none = c"".as_ptr();
        // SAFETY: SQLite copies the three C strings, and reads no parameters because their count is 0.
        Filename(unsafe { real!(sqlite3_create_filename(path.as_ptr(), none, none, 0, std::ptr::null_mut())) })
    }
}

impl Drop for Filename {
    fn drop(&mut self) {
        // SAFETY: the pointer came from `sqlite3_create_filename`, may be NULL, and is freed only here.
        unsafe { real!(sqlite3_free_filename(self.0)) };
    }
}

/// A linked connection whose mutex this thread holds. The mutex is recursive.
pub(super) struct Locked(Arc<Shared<Linked>>);

impl Locked {
    pub fn linked(&self) -> &Linked {
        &self.0.0
    }

    /// Sets or clears the connection's error, and returns the result code.
    pub fn report(&self, result: Result<()>) -> c_int {
        let failed = |error: &Error| Status { code: error.code, offset: error.offset };
        let status = result.as_ref().err().map(failed).unwrap_or_default();
        self.linked().status.set(status);
        // After `sqlite3_close_v2`, the handle can no longer store an error, so its result code is not reliable.
        self.schema.report(result);
        if self.linked().has_extended_codes.get() { status.code } else { status.code & 0xff }
    }

    /// Reports `SQLITE_ROW` or `SQLITE_DONE`, and returns it.
    pub fn report_step(&self, code: c_int) -> c_int {
        self.report(Ok(()));
        self.linked().status.set(Status { code, offset: None });
        code
    }

    /// Reports the result of a function of the real SQLite that has set or cleared the error itself, and returns it.
    pub fn adopt(&self, code: c_int) -> c_int {
        self.linked().status.take();
        code
    }

    /// Releases the mutex, and returns what keeps the state alive.
    pub fn unlock(self) -> impl Sized {
        Arc::clone(&self.0)
    }
}

impl Deref for Locked {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.linked().connection
    }
}

impl Drop for Locked {
    fn drop(&mut self) {
        // SAFETY: this thread entered the mutex when it created `self`. The connection is only freed after
        // `release_if_closed` has dropped its lock. SQLite ignores NULL.
        unsafe { real!(sqlite3_mutex_leave(self.linked().mutex)) };
    }
}

/// A pointer that may belong to a linked connection.
pub(super) trait Handle {
    type State;

    /// Returns `None` if the handle belongs to the real SQLite.
    fn state(self) -> Option<Self::State>;
}

impl Handle for Db {
    type State = Locked;

    fn state(self) -> Option<Locked> {
        let linked = lookup::<_, Linked>(self)?;
        // SAFETY: a connection is unregistered before it is freed, and the program must not close it during this call,
        // so its mutex is valid or NULL.
        unsafe { real!(sqlite3_mutex_enter(linked.0.mutex)) };
        Some(Locked(linked))
    }
}

/// A statement and its connection. The statement is released first, while the mutex is still held.
#[derive(derive_more::Deref)]
pub(super) struct LockedStatement {
    #[deref(forward)]
    pub statement: Rc<Statement>,
    pub db: Locked,
}

impl Handle for Stmt {
    type State = LockedStatement;

    fn state(self) -> Option<LockedStatement> {
        // SAFETY: the handle is NULL or a statement that is not finalized: either this library holds it, or the program
        // passed it to a function that requires this.
        let db = IS_USED.load(Ordering::Acquire).then(|| unsafe { real!(sqlite3_db_handle(self)) })?.state()?;
        let statement = Rc::clone(db.linked().statements.borrow().get(&self)?);
        Some(LockedStatement { statement, db })
    }
}

/// The return type of an exported function.
pub(super) trait Return {
    /// What the function returns after a panic.
    const FAILURE: Self;
}

macro_rules! failures {
    ($($type:ty = $value:expr),*) => { $(impl Return for $type { const FAILURE: $type = $value; })* };
}

failures!(() = (), c_int = ffi::SQLITE_INTERNAL, i64 = 0, f64 = 0.0);

impl<T> Return for *const T {
    const FAILURE: Self = std::ptr::null();
}

impl<T> Return for *mut T {
    const FAILURE: Self = std::ptr::null_mut();
}

/// Keeps a panic from unwinding into C.
pub(super) fn catch<R: Return>(body: impl FnOnce() -> R) -> R {
    catch_unwind(AssertUnwindSafe(body)).unwrap_or(R::FAILURE)
}

/// Exports functions. `real` is a closure that passes the same arguments to the real SQLite.
///
/// With `|state, real|`, the body runs only if the first argument is a linked [`Handle`]. With `|real|`, it always runs.
macro_rules! export {
    ($(fn $name:ident($($parameter:tt)*) -> $result:ty = |$($binding:pat_param),+| $body:expr;)+) => {
        $($crate::api::handles::export!(@one $name($($parameter)*) -> $result = [$($binding),+] $body);)+
    };
    (@one $name:ident($handle:ident: $handle_type:ty $(, $argument:ident: $type:ty)*) -> $result:ty =
        [$state:pat, $real:pat] $body:expr) => {
        $crate::api::handles::export!(@one $name($handle: $handle_type $(, $argument: $type)*) -> $result = [real] {
            let Some($state) = $crate::api::handles::Handle::state($handle) else { return real() };
            let $real = real;
            $body
        });
    };
    (@one $name:ident($($argument:ident: $type:ty),*) -> $result:ty = [$real:pat] $body:expr) => {
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            // SAFETY: the program upholds the contract of SQLite's function of this name, which is all that a body may
            // rely on. `address` is that function, and has the same signature.
            $crate::api::handles::catch(|| unsafe {
                let $real = || {
                    let address = $crate::local::library::address!($name);
                    std::mem::transmute::<*mut std::ffi::c_void, unsafe extern "C" fn($($type),*) -> $result>(address)($($argument),*)
                };
                $body
            })
        }
    };
}

pub(super) use export;

/// Like `strnlen`, for UTF-16. Both lengths are in bytes.
///
/// # Safety
///
/// `text` must be readable up to its terminator or for `bytes_max` bytes, whichever comes first.
pub(super) unsafe fn utf16_length(text: *const c_void, bytes_max: usize) -> usize {
    // SAFETY: guaranteed by the caller. The read needs no alignment.
    2 * (0..bytes_max / 2).take_while(|at| unsafe { text.cast::<u16>().add(*at).read_unaligned() } != 0).count()
}

/// Converts terminated UTF-16, or `length` bytes of it if that is not negative.
///
/// # Safety
///
/// `text` must be NULL, or readable up to its terminator or for `length` bytes.
pub(super) unsafe fn utf16(text: *const c_void, length: i64) -> String {
    // SAFETY: the index is below the length, or not past the terminator. The read needs no alignment.
    let unit = |index| unsafe { text.cast::<u16>().add(index).read_unaligned() };
    let count = if text.is_null() { Ok(0) } else { usize::try_from(length) };
    // SAFETY: without a length, the text is terminated.
    let bytes = count.unwrap_or_else(|_| unsafe { utf16_length(text, usize::MAX) });
    let units: Vec<u16> = (0..bytes / 2).map(unit).collect();
    String::from_utf16_lossy(&units)
}
