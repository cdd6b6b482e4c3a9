//! The request that a task serves: its account, whether its client is still connected, and whether it was cancelled.

use std::os::fd::RawFd;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use d3b::access::Accounts;
use d3b::{Author, Client, Code, Rejection, Rights};
use tokio_util::sync::CancellationToken;

use d3b::time::now_ms;

/// How often a long request checks whether its client is still connected.
const LOOK: Duration = Duration::from_millis(250);

tokio::task_local! {
    static REQUEST: Arc<ClientRequest>;
}

/// A request of a client.
#[derive(Debug)]
pub struct ClientRequest {
    /// The id that its answer and the log have.
    pub id: String,
    pub author: Author,
    /// What the author might do when the request arrived; `None` if it needs no rights.
    rights: Option<Rights>,
    /// Whose share it uses of what is limited.
    client: Client,
    link: ClientLink,
}

/// The two ways in which a client gives a request up: it closes the connection, or it cancels the request.
#[derive(Debug)]
pub struct ClientLink {
    socket: RawFd,
    /// Made when it is first needed. Most requests end before that.
    cancelled: OnceLock<CancellationToken>,
}

impl ClientLink {
    /// The caller must keep the socket open until the whole answer is sent, also if the answer is a stream.
    #[must_use]
    pub fn new(socket: RawFd) -> ClientLink {
        ClientLink { socket, cancelled: OnceLock::new() }
    }

    /// The same for a request that its client can reset, as in HTTP/2.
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
        ClientRequest { id, author, rights, client, link }
    }

    pub(super) fn cancel(&self) {
        self.link.token().cancel();
    }
}

/// Does the work of a request.
pub fn serve<R>(request: ClientRequest, work: impl Future<Output = R>) -> impl Future<Output = R> {
    REQUEST.scope(Arc::new(request), work)
}

/// Does work that outlives the request of this task. It uses the shares of the same client.
pub fn detach<R>(work: impl Future<Output = R>) -> impl Future<Output = R> {
    // The kernel never reports a negative socket as closed.
    serve(ClientRequest::new(String::new(), Author::anyone(None), current_client(), None, ClientLink::new(-1)), work)
}

/// The request of this task.
pub(super) fn current() -> Option<Arc<ClientRequest>> {
    REQUEST.try_with(Arc::clone).ok()
}

/// Whose share the work of this task uses.
pub(super) fn current_client() -> Client {
    REQUEST.try_with(|request| request.client.clone()).unwrap_or(Client::Host)
}

/// The request for which a streamed answer is made. Another task sends the answer, and makes it on the way.
#[derive(Debug)]
pub struct Answering(Option<Arc<ClientRequest>>);

impl Answering {
    /// The answer to the request of this task.
    #[must_use]
    pub fn begin() -> Answering {
        Answering(current())
    }

    /// Does a part of the work, as a part of the request.
    pub fn work<R>(&self, work: impl FnOnce() -> R) -> R {
        match &self.0 {
            Some(request) => REQUEST.sync_scope(Arc::clone(request), work),
            None => work(),
        }
    }
}

/// Refuses to begin or to go on with anything for a request that was cancelled.
pub(super) fn check(request: Option<&ClientRequest>) -> Result<(), Rejection> {
    if request.and_then(|request| request.link.cancelled.get()).is_some_and(CancellationToken::is_cancelled) {
        return Err(Rejection::new(Code::Cancelled, "the request was cancelled"));
    }
    Ok(())
}

/// Refuses a request if its author has lost rights since it arrived, as far as this replica knows now.
pub(super) fn check_rights(request: Option<&ClientRequest>, accounts: &Accounts) -> Result<(), Rejection> {
    let Some(request) = request.filter(|request| request.author.checked_at < accounts.changed) else { return Ok(()) };
    let Some(before) = &request.rights else { return Ok(()) };
    match accounts.rights_of(&request.author, now_ms()) {
        Some(rights) if rights.include_all_of(before) => Ok(()),
        Some(_) => Err(Rejection::new(Code::Forbidden, "the account has lost rights since the request arrived")
            .with_hint("send it again, if the account may still do it")),
        None => Err(Rejection::new(
            Code::Unauthorized,
            "the account, its password or its token was changed or deleted since the request arrived",
        )),
    }
}

/// Waits until a request is cancelled.
pub(super) async fn cancelled(request: Option<&ClientRequest>) {
    match request {
        Some(request) => request.link.token().cancelled().await,
        None => std::future::pending().await,
    }
}

/// Waits until a request is cancelled, or until its client has closed its side of the connection. A client that only
/// shuts down its sending side looks the same. Such a client still gets its answer if the request takes less than
/// [`LOOK`].
pub(super) async fn gone(request: Option<&ClientRequest>) {
    while tokio::time::timeout(LOOK, cancelled(request)).await.is_err() {
        if request.is_some_and(|request| is_closed(request.link.socket)) {
            return;
        }
    }
}

fn is_closed(socket: RawFd) -> bool {
    let mut poll = libc::pollfd { fd: socket, events: libc::POLLRDHUP, revents: 0 };
    // SAFETY: the structure outlives the call, which does not wait, and changes nothing about the socket.
    let found = unsafe { libc::poll(&raw mut poll, 1, 0) };
    found > 0 && poll.revents != 0
}
