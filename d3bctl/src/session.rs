//! The session of one command: its settings, the client, and how requests are made and sent.

use std::io::Write as _;
use std::time::Duration;

use d3b::IdempotencyKey;
use d3b::api::{ClusterInfo, DatabaseList, ReplicaInfo};
use d3b::client::{Endpoint, HttpClient, Request, Response};
use serde::de::DeserializeOwned;

use crate::cli::TIMEOUT_MAX;
use crate::config::credentials::{self, Credentials};
use crate::config::settings::{ReadLevel, Settings};
use crate::error::{CliError, Exit, usage};
use crate::output::curl;
use crate::output::progress::Indicator;
use crate::signals;

/// The database that keeps the outcomes of uploading, dropping and restoring databases.
pub const CATALOGUE: &str = d3b::DatabaseName::CATALOGUE;

/// How long to wait for one particular replica to answer a simple question.
const QUICK_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
pub struct Session {
    pub settings: Settings,
    pub client: HttpClient,
}

impl Session {
    pub fn new(settings: Settings) -> Result<Session, CliError> {
        let agent = concat!("d3bctl/", env!("CARGO_PKG_VERSION"));
        let mut client = HttpClient::new(settings.endpoints.clone(), &settings.tls, agent);
        if settings.flags.verbose {
            client = client.with_trace(print_error);
        }
        if let Some(credentials) = &settings.credentials {
            client = client.with_authorization(&credentials.header()).map_err(usage)?;
        }
        Ok(Session { settings, client })
    }

    /// The same session with other credentials.
    pub fn with_credentials(&self, credentials: Credentials) -> Result<Session, CliError> {
        Session::new(self.settings.clone().with_credentials(credentials))
    }

    /// Says in the user's terms why the cluster has refused the credentials. Other errors stay as they are.
    pub fn explain(&self, error: CliError) -> CliError {
        credentials::explain(error, self.settings.credentials.as_ref(), &self.settings.endpoints)
    }

    /// A quick read at the level of the command.
    pub fn read(&self, segments: &[&str]) -> Request {
        self.at_level(Request::get(segments)).waiting(self.settings.wait(), true)
    }

    /// A read at the level of the command that may take long. Without `--timeout`, it may take `default`.
    pub fn long_read(&self, request: Request, default: Duration) -> Request {
        let probe = match self.settings.level {
            ReadLevel::Linearizable => "readyz",
            ReadLevel::Stale | ReadLevel::AtLeast(_) => "livez",
        };
        let timeout = self.settings.timeout;
        self.at_level(request).waiting(timeout.unwrap_or(default), timeout.is_some()).reading(probe)
    }

    fn at_level(&self, request: Request) -> Request {
        match self.settings.level {
            ReadLevel::Linearizable => request,
            ReadLevel::Stale => request.parameter("level", "stale"),
            ReadLevel::AtLeast(slot) => request.parameter("level", "at-least").parameter("slot", slot),
        }
    }

    /// A read that a replica answers from its own state, at no particular level.
    pub fn local(&self, segments: &[&str]) -> Request {
        Request::get(segments).waiting(self.settings.wait(), false)
    }

    /// A simple question to one particular replica, sent once.
    pub fn quick(&self, request: Request) -> Request {
        request.waiting(self.settings.wait().min(QUICK_MAX), false).once()
    }

    /// A write with an idempotency key. `db` is the database that keeps its outcome.
    pub fn change(&self, request: Request, db: &str) -> Request {
        request.write(&self.key(), db).waiting(self.settings.wait(), true)
    }

    /// Refuses `--idempotency-key`, for a command that makes several writes.
    pub fn refuse_key(&self) -> Result<(), CliError> {
        let cause = "--idempotency-key names one write, but this command makes several";
        if self.settings.key.is_some() { Err(usage(cause)) } else { Ok(()) }
    }

    /// The key of `--idempotency-key`, or a new one.
    pub fn key(&self) -> IdempotencyKey {
        self.settings.key.clone().unwrap_or_else(|| {
            IdempotencyKey::new(uuid::Uuid::now_v7().to_string()).expect("a UUID is printable ASCII")
        })
    }

    /// A client for one member of the cluster, whose HTTP address may be unknown.
    pub fn client_of(&self, replica: &ReplicaInfo) -> Result<HttpClient, CliError> {
        let endpoint: Option<Endpoint> = replica.http.as_ref().and_then(|http| http.parse().ok());
        let endpoint = endpoint.ok_or_else(|| Exit::Timeout.error("its HTTP address is not known"))?;
        Ok(self.client.only(&endpoint))
    }

    /// Asks one member of the cluster a simple question, and parses the answer.
    pub fn ask<T: DeserializeOwned>(&self, replica: &ReplicaInfo, request: Request) -> Result<T, CliError> {
        Ok(self.send_with(&self.client_of(replica)?, &self.quick(request))?.json()?)
    }

    /// Sends a read.
    pub fn send(&self, request: &Request) -> Result<Response, CliError> {
        self.send_with(&self.client, request)
    }

    /// Sends a read with another client than that of the session.
    pub fn send_with(&self, client: &HttpClient, request: &Request) -> Result<Response, CliError> {
        self.show_curl(client, request, &[]);
        Ok(client.send(request)?)
    }

    /// Sends a read that a replica answers from its own state, and parses the answer.
    pub fn get<T: DeserializeOwned>(&self, segments: &[&str]) -> Result<T, CliError> {
        Ok(self.send(&self.local(segments))?.json()?)
    }

    /// The cluster, as the replica sees it that answers first.
    pub fn cluster(&self) -> Result<ClusterInfo, CliError> {
        self.get(&["v1", "cluster"])
    }

    /// The names of the databases, for suggestions: the first thousand.
    pub fn database_names(&self) -> Result<Vec<String>, CliError> {
        let request = self.quick(Request::get(&["v1", "db"]).parameter("limit", "1000"));
        let list: DatabaseList = self.client.send(&request)?.json()?;
        Ok(list.databases.into_iter().map(|database| database.name).collect())
    }

    /// Sends a write. With `--dry-run` it only shows the request, and returns `None`.
    pub fn write(&self, request: &Request) -> Result<Option<Response>, CliError> {
        self.write_with(&self.client, request, &[])
    }

    /// Sends a write with a large body, and shows its progress. The cluster may take `wait` after the last byte.
    pub fn upload(
        &self,
        request: Request,
        message: String,
        wait: Duration,
        curl: &[String],
    ) -> Result<Option<Response>, CliError> {
        let progress = Indicator::bytes(&self.settings, message, Some(request.body.length()));
        let request = request.waiting(self.settings.timeout.unwrap_or(wait.min(TIMEOUT_MAX)), true);
        self.write_with(&self.client, &request.probing("readyz").reporting(progress.setter()), curl)
    }

    /// Sends a write with another client. `curl` are the arguments with which curl sends the body, if it is not in memory.
    pub fn write_with(
        &self,
        client: &HttpClient,
        request: &Request,
        curl: &[String],
    ) -> Result<Option<Response>, CliError> {
        self.show_curl(client, request, curl);
        let endpoint = &client.endpoints()[0];
        if self.settings.flags.dry_run {
            let length = request.body.length();
            let line = format!("would send: {} {endpoint}{} ({length} bytes)\n", request.method, request.target);
            std::io::stdout().write_all(line.as_bytes()).map_err(CliError::Output)?;
            return Ok(None);
        }
        signals::set_pending_write(request.key.as_ref().map(|key| key.hint(endpoint.as_str())));
        let answer = client.send(request);
        signals::set_pending_write(None);
        Ok(Some(answer?))
    }

    fn show_curl(&self, client: &HttpClient, request: &Request, curl: &[String]) {
        if self.settings.flags.show_curl {
            print_error(&curl::command(&client.endpoints()[0], &self.settings.curl_options, request, curl));
        }
    }

    /// Prints a note for people, which is not part of the output.
    pub fn note(&self, text: &str) {
        if !self.settings.flags.quiet && (self.settings.interactive || self.settings.flags.verbose) {
            print_error(text);
        }
    }
}

/// Prints a line to standard error.
pub fn print_error(line: &str) {
    // There is nowhere to report that standard error is closed.
    let _ = writeln!(std::io::stderr(), "{line}");
}
