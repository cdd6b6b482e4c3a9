//! Creates the first account from `auth.initial_admin` and `auth.initial_password_file`.
//!
//! Every replica with these settings tries, as an unauthenticated client. The state machine accepts such a client only
//! while there are no accounts, so exactly one attempt succeeds. The last admin cannot be deleted, so the settings
//! never take effect again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::{AccessChange, AccountName, Author, Client, Identity, Rights};
use d3b_replica::{Next, Services, Worker, WriteOptions};

use super::passwords::{Passwords, check_length};
use crate::{Result, bad_request};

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
            return Err(bad_request("the file must contain only the password, on one line"));
        }
        check_length(password)?;
        Ok(InitialAdmin { name, password: password.to_owned() })
    }

    /// Retries until the cluster has an account.
    pub(crate) async fn ensure(self, services: Arc<Services>) {
        let step = async move || {
            self.create_if_first(&services).await?;
            Ok(Next::Done)
        };
        Worker::new("initial-admin").backoff(RETRY_INTERVAL, RETRY_INTERVAL).quiet().run(step).await;
    }

    async fn create_if_first(&self, services: &Services) -> Result<()> {
        let deadline = Instant::now() + ATTEMPT_TIMEOUT;
        // A replica that is catching up may not have applied the first account yet.
        services.reads.read_index(deadline).await?;
        if !services.reads.local_accounts().await?.by_name.is_empty() {
            return Ok(());
        }
        let password = Passwords::default().hash(&Client::of(&Identity::Anyone, None), self.password.clone()).await?;
        let change = AccessChange::CreateAccount { name: self.name.clone(), password, rights: Rights::ADMIN };
        let options = WriteOptions::new(Author::anyone(None), deadline);
        services.writes.change_access(change, options).await?;
        tracing::info!(account = %self.name, "created the initial admin");
        Ok(())
    }
}
