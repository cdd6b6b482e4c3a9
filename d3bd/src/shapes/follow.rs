//! Responses without an end: lines that are sent as this replica applies entries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use d3b::{ApiError, Slot};
use d3b_replica::Share;
use tokio::sync::watch;
use warp::reply::Response;

use crate::api::context::{Call, Head, draining};
use crate::auth::access::{Authenticator, Caller, Permission};
use crate::server::streams;

/// After this time without a line, the client is told that the connection still works.
const QUIET_MAX: Duration = Duration::from_secs(15);
/// The pause after new entries, so that a busy cluster does not make many followers read for each batch of entries.
const PAUSE: Duration = Duration::from_millis(10);

/// What a client follows.
pub(crate) trait Lines: Send + 'static {
    /// The lines that have come since the last call, for a caller who may have lost rights since; empty if there are none.
    fn read(&mut self, caller: &Caller, applied: Slot) -> impl Future<Output = Result<Bytes, ApiError>> + Send;

    /// Whether the client has got everything that it asked for.
    fn is_complete(&self) -> bool {
        false
    }

    /// What is sent to a client for whom nothing came for some time.
    fn quiet(&self) -> Bytes;

    /// The last line, which says from where to go on. `problem` is what ends the response; `None` if the client has everything
    /// or the daemon stops.
    fn last(&self, problem: Option<&ApiError>) -> Bytes;
}

/// Answers a call with lines. `need` is what the operation demands.
///
/// # Errors
/// `overloaded` if the client follows too much already.
pub(crate) fn response(call: &Call, need: Permission, lines: impl Lines) -> Result<Response, ApiError> {
    let following = Following {
        _place: call.shared.followers.take(&call.caller.client(), 1)?,
        lines,
        admitted: Admitted::new(call, need),
        progress: call.handle().progress(),
        drain: call.shared.drain.clone(),
    };
    Ok(streams::response(futures_util::stream::unfold(Some(following), |following| async {
        let mut following = following?;
        match following.next().await {
            Ok(Some(lines)) => Some((Ok(lines), Some(following))),
            end => Some((Ok(following.lines.last(end.as_ref().err())), None)),
        }
    })))
}

/// A client that follows lines.
struct Following<L> {
    lines: L,
    admitted: Admitted,
    progress: watch::Receiver<Slot>,
    drain: watch::Receiver<bool>,
    _place: Share,
}

impl<L: Lines> Following<L> {
    /// Waits for the next lines. `None` if the client has everything, or the daemon stops.
    async fn next(&mut self) -> Result<Option<Bytes>, ApiError> {
        let mut is_quiet = false;
        loop {
            let applied = *self.progress.borrow_and_update();
            match self.lines.read(self.admitted.caller().await?, applied).await? {
                lines if !lines.is_empty() => return Ok(Some(lines)),
                _ if self.lines.is_complete() => return Ok(None),
                _ if is_quiet => return Ok(Some(self.lines.quiet())),
                _ => {}
            }
            tokio::select! {
                () = draining(self.drain.clone()) => return Ok(None),
                changed = self.progress.changed() => match changed {
                    Ok(()) => tokio::time::sleep(PAUSE).await,
                    Err(_) => return Ok(None),
                },
                () = tokio::time::sleep(QUIET_MAX) => is_quiet = true,
            }
        }
    }
}

/// The caller of a request that lasts long enough to lose its rights.
pub(crate) struct Admitted {
    gate: Arc<Authenticator>,
    need: Permission,
    head: Arc<Head>,
    caller: Caller,
}

impl Admitted {
    pub fn new(call: &Call, need: Permission) -> Admitted {
        Admitted {
            gate: Arc::clone(&call.shared.gate),
            need,
            head: Arc::clone(&call.head),
            caller: call.caller.clone(),
        }
    }

    /// Checks the rights again if the accounts have changed, or the token has expired.
    pub async fn caller(&mut self) -> Result<&Caller, ApiError> {
        if !self.caller.is_checked_by(&*self.gate.accounts().await?) {
            let Head { uri, headers, .. } = &*self.head;
            self.caller = self.gate.admit(self.caller.sender(), self.need, uri, headers).await?;
        }
        Ok(&self.caller)
    }
}
