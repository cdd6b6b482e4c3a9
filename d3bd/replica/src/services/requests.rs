//! Lists and ends the statements and transactions that are in progress on this replica.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use d3b::api::{RunningRequest, WaitState};
use d3b::{ApiError, Code, Identity, Role};
use d3b_driver::Event;

use super::driver::DriverClient;
use super::reads::Reads;
use super::request::statements::{RunningStatement, StatementKind, StatementList};
use super::transactions::executor::Executor;
use crate::tasks::worker::{Next, Worker};

/// How long the leader may take to return a write that has been waiting for a lock.
const WITHDRAW_TIMEOUT: Duration = Duration::from_millis(1_500);
const WITHDRAW_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often running work is authorized again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The work in progress.
pub struct Requests {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) statements: Arc<StatementList>,
    pub(crate) executor: Arc<Executor>,
}

impl Requests {
    /// Lists the work whose author satisfies `is_visible`, oldest first.
    #[must_use]
    pub fn list(&self, is_visible: impl Fn(&Identity) -> bool) -> Vec<RunningRequest> {
        let status = self.driver.status();
        let describe = |statement: Arc<RunningStatement>| {
            let (holds_lock, state) = match statement.kind {
                StatementKind::Transaction(id) => self.executor.decide(|host, _| host.describe(id))?,
                StatementKind::Write(ticket) => (false, status.lock_waits.get(&ticket).map(|_| WaitState::LockWait)),
                StatementKind::Read | StatementKind::InTransaction => (false, None),
            };
            statement.describe().map(|it| RunningRequest { holds_lock, state: state.unwrap_or(it.state), ..it })
        };
        self.statements.find(|request| is_visible(&request.author.identity)).into_iter().filter_map(describe).collect()
    }

    /// Ends the work that request `id` has started, if its author satisfies `is_visible`.
    ///
    /// # Errors
    ///
    /// Returns `not-found` if there is none, or `precondition` if it includes a write that may have been proposed.
    pub async fn cancel(&self, id: &str, is_visible: impl Fn(&Identity) -> bool) -> Result<(), ApiError> {
        let found = self.statements.find(|request| request.id == id && is_visible(&request.author.identity));
        if found.is_empty() {
            let detail = format!("request {id} is not running on replica {}", self.driver.replica);
            return Err(ApiError::new(Code::NotFound, detail).with_hint(
                "it has finished or is running on another replica; a request ID starts with its replica's ID",
            ));
        }
        for statement in &found {
            if !(self.end(statement, "it was killed") && self.confirm_end(statement).await) {
                return Err(ApiError::new(Code::Precondition, "cannot cancel a write that may have been proposed")
                    .with_hint("its outcome will appear in the log; see d3bctl log tail"));
            }
        }
        Ok(())
    }

    /// Starts to end a statement or transaction. Returns false if only the log can decide about it.
    fn end(&self, statement: &RunningStatement, cause: &str) -> bool {
        let cancel = || statement.request.iter().for_each(|request| request.cancel(cause));
        match statement.kind {
            StatementKind::Transaction(id) => self.executor.decide(|host, now| host.cancel(now, id, cause)),
            StatementKind::Write(ticket) if self.driver.status().lock_waits.contains(&ticket) => {
                cancel();
                self.driver.send(Event::CancelLockWait(ticket)).is_ok()
            }
            StatementKind::Write(_) => false,
            StatementKind::Read | StatementKind::InTransaction => {
                cancel();
                true
            }
        }
    }

    /// The leader may still propose a write that it is holding, if the lock is released first.
    async fn confirm_end(&self, statement: &RunningStatement) -> bool {
        let deadline = Instant::now() + WITHDRAW_TIMEOUT;
        while matches!(statement.kind, StatementKind::Write(_)) && !statement.is_withdrawn.load(Relaxed) {
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(WITHDRAW_POLL_INTERVAL).await;
        }
        true
    }

    /// Keeps ending the work of clients that may no longer read its database.
    pub(crate) async fn end_revoked(self: Arc<Self>) {
        let step = async move || {
            for statement in self.statements.find(|request| request.authorized().is_some()) {
                if let Err(error) = self.check_access(&statement).await
                    && matches!(error.code, Code::Unauthorized | Code::Forbidden)
                {
                    self.end(&statement, &error.detail);
                }
            }
            Ok(Next::After(RECHECK_INTERVAL))
        };
        Worker::new("revocations").run(step).await;
    }

    async fn check_access(&self, statement: &RunningStatement) -> Result<(), ApiError> {
        let Some(request) = statement.request.as_deref() else { return Ok(()) };
        let accounts = self.reads.local_accounts().await?;
        // Expiry does not count, because a transaction may continue with a newer token.
        let may_read =
            || accounts.rights_of(&request.author, 0).is_some_and(|it| it.include(Role::Reader, &statement.db));
        if request.author.checked_at < accounts.changed && !may_read() {
            return Err(ApiError::new(Code::Unauthorized, "its credentials or rights were revoked"));
        }
        self.reads.recheck(Some(request), Some(&statement.db)).await
    }
}
