//! Creates the first account from `auth.initial_admin` and `auth.initial_password_file`.
//!
//! Every replica with these settings tries, as an unauthenticated client. The state machine accepts such a client only
//! while there are no accounts, so exactly one attempt succeeds. The last admin cannot be deleted, so the settings
//! never take effect again.

use std::time::{Duration, Instant};

use d3b::{AccessChange, AccountName, ApiError, Author, Client, Code, Counters, Digest, Identity, Rights};
use d3b_replica::{Handle, Next, Worker, WriteOptions};

use super::passwords::{Passwords, check_length};
use crate::Result;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The admin to create in a cluster that has no accounts.
#[derive(Clone, derive_more::Debug)]
pub struct InitialAdmin {
    name: AccountName,
    #[debug(skip)]
    password: String,
}

impl InitialAdmin {
    /// Takes the password from the contents of a file, which may end with a newline.
    pub(crate) fn new(name: AccountName, contents: &str) -> Result<InitialAdmin> {
        let password = contents.trim_end_matches(['\r', '\n']);
        if password.contains(['\r', '\n']) {
            return Err(ApiError::new(Code::BadRequest, "the file must contain only the password, on one line"));
        }
        check_length(password)?;
        Ok(InitialAdmin { name, password: password.to_owned() })
    }

    /// Retries until the cluster has an account.
    pub(crate) async fn ensure(self, handle: Handle) {
        let step = async move || {
            self.create_if_first(&handle).await?;
            Ok(Next::Done)
        };
        Worker::new("initial-admin").backoff(RETRY_INTERVAL, RETRY_INTERVAL).quiet().run(step).await;
    }

    async fn create_if_first(&self, handle: &Handle) -> Result<()> {
        let deadline = Instant::now() + ATTEMPT_TIMEOUT;
        // A replica that is catching up may not have applied the first account yet.
        handle.read_index(deadline).await?;
        if !handle.accounts().await?.by_name.is_empty() {
            return Ok(());
        }
        let password = Passwords::default().hash(&Client::of(&Identity::Anyone, None), self.password.clone()).await?;
        let change = AccessChange::CreateAccount { name: self.name.clone(), password, rights: Rights::ADMIN };
        let options = WriteOptions {
            busy_timeout: None,
            extension: Duration::ZERO,
            key: None,
            request: Digest::of(b"initial admin"),
            author: Ok(Author::anyone(None)),
            deadline,
            counters: Counters::default(),
        };
        handle.change_access(change, options).await?;
        tracing::info!(account = %self.name, "created the initial admin");
        Ok(())
    }
}
