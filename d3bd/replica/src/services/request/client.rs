//! Task-local request context: the author, the client connection and cancellation.

use std::os::fd::RawFd;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use d3b::access::Accounts;
use d3b::time::now_ms;
use d3b::{ApiError, Author, Client, Code, Rejection, Rights, lock};
use d3b_engine::reader::{CancelToken, CpuAccount};
use futures_util::{Stream, StreamExt as _};
use tokio_util::sync::CancellationToken;

use crate::tasks::fair_share::{Permit, PermitPool};

/// How often a long-running request checks whether its client is still connected.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long to wait for a permit if the request has no deadline.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The kernel never reports a negative socket as closed.
const NO_SOCKET: RawFd = -1;

tokio::task_local! {
    static REQUEST: Arc<ClientRequest>;
}

/// Each clone is one unit of a database's concurrency.
pub(crate) type DatabasePermit = Arc<()>;

/// Context of one client request.
#[derive(Debug)]
pub struct ClientRequest {
    /// Request ID, included in the response and in log messages.
    pub id: String,
    pub author: Author,
    /// The author's rights when the request arrived, or `None` if the request requires none.
    rights: Option<Rights>,
    /// Names the client whose fair-share limits apply.
    pub(crate) cpu: CpuAccount,
    link: ClientLink,
    /// The error of a request that the server has cancelled.
    cause: OnceLock<Box<Rejection>>,
    /// Its latest read. A streamed result is only polled while the client receives it, so it cannot interrupt itself.
    read: Mutex<Option<CancelToken>>,
    /// Set when the request is [admitted](crate::Admission), and held until its response has been produced.
    pub(crate) permit: OnceLock<Permit>,
    /// Likewise, if its database has limits. The transaction that it starts shares it.
    pub(crate) database_permit: OnceLock<Arc<DatabasePermit>>,
}

/// Detects that a client has abandoned a request, by disconnecting or by cancelling it.
#[derive(Debug)]
pub struct ClientLink {
    socket: RawFd,
    /// Created lazily, because most requests finish without needing it.
    cancelled: OnceLock<CancellationToken>,
}

impl ClientLink {
    /// Creates a link for `socket`. The caller must keep the socket open until the entire response, streamed or not,
    /// has been sent.
    #[must_use]
    pub fn new(socket: RawFd) -> ClientLink {
        ClientLink { socket, cancelled: OnceLock::new() }
    }

    /// Like [`Self::new`], for a request that the client can reset, as in HTTP/2.
    #[must_use]
    pub fn resettable(socket: RawFd, reset: CancellationToken) -> ClientLink {
        ClientLink { socket, cancelled: reset.into() }
    }

    fn token(&self) -> &CancellationToken {
        self.cancelled.get_or_init(CancellationToken::new)
    }
}

impl ClientRequest {
    #[must_use]
    pub fn new(id: String, author: Author, client: Client, rights: Option<Rights>, link: ClientLink) -> ClientRequest {
        ClientRequest {
            id,
            author,
            rights,
            cpu: CpuAccount::new(client),
            link,
            cause: OnceLock::new(),
            read: Mutex::default(),
            permit: OnceLock::new(),
            database_permit: OnceLock::new(),
        }
    }

    /// Describes work that has no request, such as a write whose request has ended.
    pub(crate) fn unconnected(id: String, author: Author) -> ClientRequest {
        ClientRequest::new(id, author, Client::Host, None, ClientLink::new(NO_SOCKET))
    }

    /// Returns the author, unless the request requires no rights.
    pub(crate) fn authorized(&self) -> Option<&Author> {
        self.rights.as_ref().map(|_| &self.author)
    }

    /// Returns the context for work that may outlive this request and its connection, such as a transaction.
    pub(crate) fn fork(&self) -> ClientRequest {
        let link = ClientLink::new(NO_SOCKET);
        let client = self.cpu.client().clone();
        let fork = ClientRequest::new(self.id.clone(), self.author.clone(), client, self.rights.clone(), link);
        ClientRequest { database_permit: self.database_permit.clone(), ..fork }
    }

    /// Makes the request fail with `cancelled`.
    pub(crate) fn cancel(&self, cause: &str) {
        self.cause
            .get_or_init(|| Box::new(Rejection::new(Code::Cancelled, format!("the request was cancelled: {cause}"))));
        self.link.token().cancel();
        lock(&self.read).iter().for_each(CancelToken::cancel);
    }

    /// Lets [`ClientRequest::cancel`] interrupt a read. Afterwards, [`check`] whether that is too late.
    pub(crate) fn set_read(&self, read: CancelToken) {
        *lock(&self.read) = Some(read);
    }
}

/// Runs `work` with `request` as the current request.
pub fn serve<R>(request: ClientRequest, work: impl Future<Output = R>) -> impl Future<Output = R> {
    REQUEST.scope(Arc::new(request), work)
}

/// Runs work that outlives the current request, with its ID and rights. It does not count toward its database's concurrency.
pub fn detach<R>(work: impl Future<Output = R>) -> impl Future<Output = R> {
    let fork =
        current().map_or_else(|| ClientRequest::unconnected(String::new(), Author::anyone(None)), |it| it.fork());
    serve(ClientRequest { database_permit: OnceLock::new(), ..fork }, work)
}

/// Runs `work` with the rights of the current request, even if that has been cancelled.
pub(crate) async fn despite_cancellation<R>(work: impl Future<Output = R>) -> R {
    match current() {
        Some(request) => serve(request.fork(), work).await,
        None => work.await,
    }
}

/// Returns the current task's request.
pub(crate) fn current() -> Option<Arc<ClientRequest>> {
    REQUEST.try_with(Arc::clone).ok()
}

/// Returns the client whose fair-share limits apply to the current task.
pub(crate) fn current_client() -> Client {
    REQUEST.try_with(|request| request.cpu.client().clone()).unwrap_or(Client::Host)
}

/// Acquires one permit for the current task's client.
pub(crate) async fn acquire_permit(pool: &PermitPool, deadline: Option<Instant>) -> Result<Permit, ApiError> {
    let deadline = deadline.unwrap_or_else(|| Instant::now() + PERMIT_TIMEOUT);
    pool.wait(&current_client(), 1, deadline).await
}

/// Wraps a stream so that it holds a permit until dropped.
pub(crate) fn holding<T>(permit: Permit, stream: impl Stream<Item = T> + Send) -> impl Stream<Item = T> + Send {
    stream.map(move |item| {
        let _ = &permit;
        item
    })
}

/// Carries the request context into a streamed response, which another task produces as it sends it.
#[derive(Debug)]
pub struct StreamContext(Option<Arc<ClientRequest>>);

impl StreamContext {
    /// Captures the current task's request.
    #[must_use]
    pub fn begin() -> StreamContext {
        StreamContext(current())
    }

    /// Runs `work` in the context of the captured request.
    pub fn work<R>(&self, work: impl FnOnce() -> R) -> R {
        match &self.0 {
            Some(request) => REQUEST.sync_scope(Arc::clone(request), work),
            None => work(),
        }
    }
}

/// Fails if the request has been cancelled.
pub(crate) fn check(request: Option<&ClientRequest>) -> Result<(), Rejection> {
    if request.and_then(|request| request.link.cancelled.get()).is_some_and(CancellationToken::is_cancelled) {
        return Err(request.and_then(|it| it.cause.get()).map_or_else(stopped_waiting, |cause| (**cause).clone()));
    }
    Ok(())
}

/// Fails if `accounts` shows that the author has lost rights since the request arrived.
pub(crate) fn check_rights(request: Option<&ClientRequest>, accounts: &Accounts) -> Result<(), Rejection> {
    let Some(request) = request.filter(|request| request.author.checked_at < accounts.changed) else { return Ok(()) };
    let Some(before) = &request.rights else { return Ok(()) };
    match accounts.rights_of(&request.author, now_ms()) {
        Some(rights) if rights.include_all_of(before) => Ok(()),
        Some(_) => Err(Rejection::new(Code::Forbidden, "the account's rights were reduced after the request arrived")
            .with_hint("retry the request if the account is still authorized")),
        None => Err(Rejection::new(
            Code::Unauthorized,
            "the account, its password or its token was changed or deleted after the request arrived",
        )),
    }
}

/// Waits until a request is cancelled.
pub(crate) async fn cancelled(request: Option<&ClientRequest>) {
    match request {
        Some(request) => request.link.token().cancelled().await,
        None => std::future::pending().await,
    }
}

/// Waits until the request is cancelled or the client disconnects. A half-closed connection is indistinguishable from a
/// closed one, but such a client still receives a response if the request takes less than [`POLL_INTERVAL`].
pub(crate) async fn gone(request: Option<&ClientRequest>) {
    while tokio::time::timeout(POLL_INTERVAL, cancelled(request)).await.is_err() {
        if request.is_some_and(|request| is_closed(request.link.socket)) {
            return;
        }
    }
}

/// The error for work that ends because its client is [`gone`].
pub(crate) fn stopped_waiting() -> Rejection {
    Rejection::new(Code::Cancelled, "the client stopped waiting for the response")
}

/// Whether the client has closed `socket`, even if some of its data is still unread.
#[must_use]
pub fn is_closed(socket: RawFd) -> bool {
    #[cfg(target_os = "linux")]
    let events = libc::POLLRDHUP;
    // macOS has no POLLRDHUP. It reports POLLHUP to callers that poll for input.
    #[cfg(not(target_os = "linux"))]
    let events = libc::POLLIN;
    ready_events(socket, events) & !libc::POLLIN != 0
}

/// Whether `socket` has unread data or an unread end of stream, which the runtime may not have noticed yet.
#[must_use]
pub fn is_readable(socket: RawFd) -> bool {
    ready_events(socket, libc::POLLIN) & libc::POLLIN != 0
}

fn ready_events(socket: RawFd, events: libc::c_short) -> libc::c_short {
    let mut poll = libc::pollfd { fd: socket, events, revents: 0 };
    // SAFETY: `poll` outlives the call, which neither blocks nor modifies the socket.
    let found = unsafe { libc::poll(&raw mut poll, 1, 0) };
    if found > 0 { poll.revents } else { 0 }
}
