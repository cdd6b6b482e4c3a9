//! Unbounded streaming responses that emit lines as this replica applies entries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use d3b::{ApiError, Slot};
use d3b_replica::Permit;
use tokio::sync::watch;
use warp::reply::Response;

use crate::Result;
use crate::api::context::{Head, RequestContext, Shared};
use crate::auth::access::{Caller, Permission};
use crate::server::streams;

/// A heartbeat is sent after this much silence.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// Pause after new entries, so that subscribers on a busy cluster do not each read once per batch.
const PAUSE: Duration = Duration::from_millis(10);

/// A source of lines for a streaming response.
pub(crate) trait Lines: Send + 'static {
    /// Returns the lines added since the last call, or an empty buffer. The caller's permissions may have changed since
    /// then.
    fn read(&mut self, caller: &Caller, applied: Slot) -> impl Future<Output = Result<Bytes>> + Send;

    /// Whether the client has received everything it requested.
    fn is_complete(&self) -> bool {
        false
    }

    /// The heartbeat to send when the stream is idle.
    fn heartbeat(&self) -> Bytes;

    /// The final line, which tells the client where to resume. `error` is `None` if the stream is complete or the
    /// daemon is shutting down.
    fn last(&self, error: Option<&ApiError>) -> Bytes;
}

/// Streams `lines` as the response. `need` is the permission that the caller must keep for the duration.
///
/// # Errors
///
/// Returns `overloaded` if the client has too many subscriptions.
pub(crate) fn response(ctx: &RequestContext, need: Permission, lines: impl Lines) -> Result<Response> {
    let subscription = Subscription {
        _permit: ctx.shared.subscribers.take(&ctx.caller.client(), 1)?,
        lines,
        auth: AuthGuard::new(ctx, need),
        progress: ctx.services().reads.progress.clone(),
    };
    Ok(streams::response(futures_util::stream::unfold(Some(subscription), |subscription| async {
        let mut subscription = subscription?;
        // A fast client never makes the socket wait.
        tokio::task::yield_now().await;
        match subscription.next().await {
            Ok(Some(lines)) => Some((Ok(lines), Some(subscription))),
            end => Some((Ok(subscription.lines.last(end.as_ref().err())), None)),
        }
    })))
}

/// The state of one streaming response.
struct Subscription<L> {
    lines: L,
    auth: AuthGuard,
    progress: watch::Receiver<Slot>,
    _permit: Permit,
}

impl<L: Lines> Subscription<L> {
    /// Waits for more lines. Returns `None` if the stream is complete or the daemon is shutting down.
    async fn next(&mut self) -> Result<Option<Bytes>> {
        let mut is_idle = false;
        // The entries of other databases do not postpone it.
        let heartbeat_at = tokio::time::Instant::now() + HEARTBEAT_INTERVAL;
        loop {
            let applied = *self.progress.borrow_and_update();
            match self.lines.read(self.auth.caller().await?, applied).await? {
                lines if !lines.is_empty() => return Ok(Some(lines)),
                _ if self.lines.is_complete() => return Ok(None),
                _ if is_idle => return Ok(Some(self.lines.heartbeat())),
                _ => {}
            }
            tokio::select! {
                () = self.auth.shared.drain.cancelled() => return Ok(None),
                changed = self.progress.changed() => match changed {
                    Ok(()) => tokio::time::sleep(PAUSE).await,
                    Err(_) => return Ok(None),
                },
                () = tokio::time::sleep_until(heartbeat_at) => is_idle = true,
            }
        }
    }
}

/// The caller of a long-running request, whose access may be revoked while it runs.
pub(crate) struct AuthGuard {
    shared: Arc<Shared>,
    need: Permission,
    head: Arc<Head>,
    caller: Caller,
}

impl AuthGuard {
    pub fn new(ctx: &RequestContext, need: Permission) -> AuthGuard {
        AuthGuard { shared: Arc::clone(&ctx.shared), need, head: Arc::clone(&ctx.head), caller: ctx.caller.clone() }
    }

    /// Returns the caller, re-authenticating first if the accounts changed or the token expired.
    ///
    /// # Errors
    ///
    /// Fails if the accounts cannot be read or the caller is no longer authorized.
    pub async fn caller(&mut self) -> Result<&Caller> {
        if !self.caller.is_current_for(&*self.shared.authenticator.accounts().await?) {
            let Head { uri, headers, .. } = &*self.head;
            self.caller = self.shared.authenticator.admit(self.caller.sender(), self.need, uri, headers).await?;
        }
        Ok(&self.caller)
    }
}
