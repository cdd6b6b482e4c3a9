//! A command's session: its settings, its HTTP client, and helpers to build and send requests.

use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use d3b::api::{ClusterInfo, DatabaseList, ReplicaInfo};
use d3b::client::{Endpoint, HttpClient, Method, Request, Response};
use d3b::{Code, IdempotencyKey};
use serde::de::DeserializeOwned;

use crate::cli::{Globals, ReadLevel, TIMEOUT_MAX};
use crate::config::contexts;
use crate::config::credentials::Credentials;
use crate::config::settings::Settings;
use crate::error::{CliError, Exit, Result, usage};
use crate::output::{curl, progress};
use crate::signals;

/// The database that stores the outcomes of database uploads, drops and restores.
pub const CATALOGUE: &str = d3b::DatabaseName::CATALOGUE;

/// Timeout for a simple request to one specific replica.
const QUICK_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
pub struct Session {
    pub settings: Settings,
    pub client: HttpClient,
}

impl Session {
    /// Creates a session.
    ///
    /// # Errors
    ///
    /// Returns a usage error if the credentials are not a valid header value.
    pub fn new(settings: Settings) -> Result<Session> {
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

    /// Creates a session from the global options and the selected context, prompting for a password if necessary.
    ///
    /// # Errors
    ///
    /// Fails if an option is invalid, or if the context or the credentials cannot be read.
    pub fn open(globals: &Globals) -> Result<Session> {
        Session::authenticated(Settings::anonymous(&contexts::complete(globals)?)?)
    }

    /// Like [`Session::open`], for options that have been completed and validated.
    pub(crate) fn authenticated(settings: Settings) -> Result<Session> {
        Session::new(Settings { credentials: Credentials::of(&settings.flags, &settings.endpoints)?, ..settings })
    }

    /// Returns a copy of the session with different credentials.
    ///
    /// # Errors
    ///
    /// Fails like [`Session::new`].
    pub fn with_credentials(&self, credentials: Credentials) -> Result<Session> {
        Session::new(Settings { credentials: Some(credentials), ..self.settings.clone() })
    }

    /// Builds a short read at the command's consistency level.
    pub fn read(&self, segments: &[&str]) -> Request {
        self.at_level(Request::get(segments)).waiting(self.settings.wait(), true)
    }

    /// Builds a potentially slow read at the command's consistency level. `default` applies if `--timeout` is not set.
    pub fn long_read(&self, request: Request, default: Duration) -> Request {
        let probe = if self.settings.level == ReadLevel::Linearizable { "readyz" } else { "livez" };
        self.slow(self.at_level(request), default).reading(probe)
    }

    /// Sets the timeout of a slow request. Without `--timeout`, it is `default`, and the replica applies its own limit.
    pub fn slow(&self, request: Request, default: Duration) -> Request {
        request.waiting(self.settings.wait_or(default), self.settings.flags.timeout.is_some())
    }

    fn at_level(&self, request: Request) -> Request {
        match self.settings.level {
            ReadLevel::Linearizable => request,
            ReadLevel::Stale => request.parameter("level", "stale"),
            ReadLevel::AtLeast => request.parameter("level", "at-least").optional("slot", self.settings.flags.slot),
        }
    }

    /// Builds a read that takes no consistency level, such as one of a replica's local state.
    pub fn local(&self, segments: &[&str]) -> Request {
        Request::get(segments).waiting(self.settings.wait(), false)
    }

    /// Configures a simple request to one specific replica, without retries.
    pub fn quick(&self, request: Request) -> Request {
        request.waiting(self.settings.wait().min(QUICK_MAX), false).once()
    }

    /// Marks a request as a write with an idempotency key. `db` stores its outcome.
    pub fn change(&self, request: Request, db: &str) -> Request {
        request.write(&self.key(), db).waiting(self.settings.wait(), true)
    }

    /// Returns the `--idempotency-key` value, or a new key.
    pub fn key(&self) -> IdempotencyKey {
        self.settings.flags.idempotency_key.clone().unwrap_or_else(|| {
            IdempotencyKey::new(uuid::Uuid::now_v7().to_string()).expect("a UUID is printable ASCII")
        })
    }

    /// Returns a session whose requests all go to one endpoint.
    #[must_use]
    pub fn only(&self, endpoint: &Endpoint) -> Session {
        Session { settings: self.settings.clone(), client: self.client.only(endpoint) }
    }

    /// Returns a session for one cluster member.
    ///
    /// # Errors
    ///
    /// Fails if the member's HTTP address is unknown.
    pub fn member(&self, replica: &ReplicaInfo) -> Result<Session> {
        let endpoint: Option<Endpoint> = replica.http.as_ref().and_then(|http| http.parse().ok());
        let endpoint = endpoint.ok_or_else(|| Exit::Timeout.error("the replica's HTTP address is unknown"))?;
        Ok(self.only(&endpoint))
    }

    /// Sends a simple request to one cluster member and parses the response.
    ///
    /// # Errors
    ///
    /// Fails if the address is unknown, the request fails, or the response is not a `T`.
    pub fn ask<T: DeserializeOwned>(&self, replica: &ReplicaInfo, request: Request) -> Result<T> {
        self.member(replica)?.fetch(&self.quick(request))
    }

    /// Sends a read.
    ///
    /// # Errors
    ///
    /// Fails like [`HttpClient::send`].
    pub fn send(&self, request: &Request) -> Result<Response> {
        self.show_curl(request, &[]);
        Ok(self.client.send(request)?)
    }

    /// Sends a read and parses the response.
    ///
    /// # Errors
    ///
    /// Fails if the request fails or the response is not a `T`.
    pub fn fetch<T: DeserializeOwned>(&self, request: &Request) -> Result<T> {
        Ok(self.send(request)?.json()?)
    }

    /// Like [`Session::fetch`], and also returns a session for the replica that has responded.
    pub(crate) fn fetch_pinned<T: DeserializeOwned>(&self, request: &Request) -> Result<(Session, T)> {
        let response = self.send(request)?;
        Ok((self.only(response.endpoint()), response.json()?))
    }

    /// Like [`Session::send`], but returns `None` if the server responds with the error `absent`.
    pub(crate) fn find(&self, request: &Request, absent: Code) -> Result<Option<Response>> {
        match self.send(request) {
            Err(error) if error.is(absent) => Ok(None),
            sent => sent.map(Some),
        }
    }

    /// Sends a [local](Session::local) read and parses the response.
    ///
    /// # Errors
    ///
    /// Fails if the request fails or the response is not a `T`.
    pub fn get<T: DeserializeOwned>(&self, segments: &[&str]) -> Result<T> {
        self.fetch(&self.local(segments))
    }

    /// Returns the cluster as seen by the first replica that responds.
    ///
    /// # Errors
    ///
    /// Fails like [`Session::get`].
    pub fn cluster(&self) -> Result<ClusterInfo> {
        self.get(&["v1", "cluster"])
    }

    /// Returns the endpoints for a long-running program. A single endpoint is followed by the other voters that are
    /// reachable from here, so that the program can fail over.
    pub fn failover_endpoints(&self) -> Vec<String> {
        let mut endpoints = self.settings.endpoints.clone();
        let ask = |client: &HttpClient| -> Option<ClusterInfo> {
            client.send(&self.quick(Request::get(&["v1", "cluster"]))).ok()?.json().ok()
        };
        if let [given] = self.settings.endpoints.as_slice()
            && let Some(own) = ask(&self.client)
        {
            let others = own.replicas.iter().filter(|it| it.id != own.replica && it.role == "voter" && it.reachable);
            let others = others.filter_map(|replica| replica.http.as_ref()?.parse::<Endpoint>().ok());
            // Behind a tunnel or a proxy, a member's address may lead to another cluster.
            let is_same_cluster =
                |other: &Endpoint| ask(&self.client.only(other)).is_some_and(|it| it.cluster == own.cluster);
            endpoints.extend(others.filter(|other| other.is_https() == given.is_https() && is_same_cluster(other)));
        }
        endpoints.iter().map(ToString::to_string).collect()
    }

    /// Returns the first thousand database names, for suggestions.
    ///
    /// # Errors
    ///
    /// Fails like [`Session::get`].
    pub fn database_names(&self) -> Result<Vec<String>> {
        let request = self.quick(Request::get(&["v1", "db"]).parameter("limit", "1000"));
        let list: DatabaseList = self.client.send(&request)?.json()?;
        Ok(list.databases.into_iter().map(|database| database.name).collect())
    }

    /// Sends a write. With `--dry-run`, prints the request and returns `None`.
    ///
    /// # Errors
    ///
    /// Fails like [`HttpClient::send`].
    pub fn write(&self, request: &Request) -> Result<Option<Response>> {
        self.write_with(request, &[])
    }

    /// Sends a `DELETE` request as an idempotent write to `db`. Returns `None` in a dry run.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Session::write`].
    pub fn delete(&self, segments: &[&str], db: &str) -> Result<Option<Response>> {
        self.write(&self.change(Request::new(Method::DELETE, segments), db))
    }

    /// Sends a write with a large body and shows progress. `wait` is the default timeout after the last byte.
    ///
    /// # Errors
    ///
    /// Fails like [`HttpClient::send`].
    pub fn upload(&self, request: Request, message: &str, wait: Duration, curl: &[&str]) -> Result<Option<Response>> {
        let progress = progress::bytes(&self.settings, message, Some(request.body.length()));
        let request = request.waiting(self.settings.wait_or(wait.min(TIMEOUT_MAX)), true);
        let report = Arc::new(move |sent| progress.set_position(sent));
        self.write_with(&request.probing("readyz").reporting(report), curl)
    }

    /// Sends a write. `curl` holds the curl arguments for the body, if it should not be printed inline.
    ///
    /// # Errors
    ///
    /// Fails like [`HttpClient::send`].
    pub fn write_with(&self, request: &Request, curl: &[&str]) -> Result<Option<Response>> {
        self.show_curl(request, curl);
        let endpoint = &self.client.endpoints()[0];
        if self.settings.flags.dry_run {
            let length = request.body.length();
            let line = format!("would send: {} {endpoint}{} ({length} bytes)\n", request.method, request.target);
            std::io::stdout().write_all(line.as_bytes()).map_err(CliError::Output)?;
            return Ok(None);
        }
        signals::set_pending_write(request.key.as_ref().map(|key| key.hint(endpoint.as_str())));
        let response = self.client.send(request);
        signals::set_pending_write(None);
        Ok(Some(response?))
    }

    fn show_curl(&self, request: &Request, curl: &[&str]) {
        if self.settings.flags.show_curl {
            print_error(&curl::command(&self.client.endpoints()[0], &self.settings, request, curl));
        }
    }

    /// Prints an informational message to standard error, unless quiet or non-interactive.
    pub fn note(&self, text: &str) {
        if !self.settings.flags.quiet && (self.settings.interactive || self.settings.flags.verbose) {
            print_error(text);
        }
    }
}

/// Prints a line to standard error.
pub fn print_error(line: &str) {
    // If standard error is closed, there is nowhere to report that.
    let _ = writeln!(std::io::stderr(), "{line}");
}
