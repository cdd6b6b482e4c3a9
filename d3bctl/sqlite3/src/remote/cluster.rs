//! HTTP requests for one database.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::time::Duration;

use d3b::client::{Body, ClientError, HttpClient, Method, Request, Response};
use d3b::marker::{Access, Marker};
use d3b::session::{KEEP_ALIVE_INTERVAL, StreamTransaction};
use d3b::{DatabaseName, IdempotencyKey};
use uuid::{NoContext, Timestamp, Uuid};

use super::heartbeat::Heartbeat;
use super::spool::Spool;
use crate::error::{Error, Result};
use crate::spares;

/// How long a replica may be silent before it is presumed dead. Every request is safe to repeat on the next one.
const RESPONSE_TIMEOUT: Duration = KEEP_ALIVE_INTERVAL.saturating_mul(3);
/// The same for a request about a whole database.
const SLOW_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns a unique ID. Unlike `Uuid::now_v7`, it takes no lock that a forked process could inherit.
pub(crate) fn unique_id() -> Uuid {
    Uuid::new_v7(Timestamp::now(NoContext))
}

pub(super) fn new_key() -> IdempotencyKey {
    IdempotencyKey::new(unique_id().to_string()).expect("a UUID is a valid key")
}

fn slow(request: Request) -> Request {
    request.waiting(SLOW_TIMEOUT, false).probing("readyz").once()
}

pub(crate) struct Cluster {
    pub database: DatabaseName,
    pub access: Access,
    /// The replica that responded last comes first. It has no sockets, because each request borrows some.
    client: RefCell<HttpClient>,
    heartbeat: RefCell<Heartbeat>,
}

/// The sockets of a response. Keep them until its body has been read.
pub(super) struct Loan<'a> {
    client: Option<HttpClient>,
    access: &'a Access,
}

impl Loan<'_> {
    /// Returns a reader for a response of unknown length. It keeps the sockets, so dropping it can cancel the query by closing them.
    pub fn spool(mut self, response: Response) -> io::Result<Box<dyn BufRead>> {
        let client = self.client.take().expect("only this method and dropping end a loan");
        Ok(Box::new(BufReader::with_capacity(64 << 10, Spool::start(response, client)?)))
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        if let Some(client) = self.client.take() {
            spares::lock().put_client(self.access.clone(), client);
        }
    }
}

impl Cluster {
    /// Reads the credentials. Does not connect yet.
    pub fn new(marker: &Marker) -> Result<Cluster> {
        Cluster::with_access(marker.database.clone(), marker.access()?)
    }

    /// Like [`Cluster::new`], with credentials that have been read.
    pub fn with_access(database: DatabaseName, access: Access) -> Result<Cluster> {
        let spare = spares::lock().new_client(&access);
        let client = RefCell::new(spare.map_or_else(|| access.client(), Ok)?);
        Ok(Cluster { database, access, client, heartbeat: RefCell::new(Heartbeat::new()) })
    }

    /// Keeps `transaction` from timing out, in place of the previous one.
    pub(super) fn keep_alive(&self, transaction: Option<&StreamTransaction>) {
        self.heartbeat.borrow_mut().follow(transaction, &self.client.borrow(), &self.database);
    }

    /// Makes the next request start with another replica.
    pub(super) fn rotate(&self) {
        self.client.replace_with(|client| client.avoiding(&client.endpoints()[0]));
    }

    pub(super) fn request(&self, method: Method, route: &[&str]) -> Request {
        Request::new(method, &[&["v1", "db", self.database.as_str()], route].concat())
    }

    /// Builds a request for a Hrana 3 endpoint.
    pub(super) fn hrana(&self, endpoint: &str, json: String) -> Request {
        let request = self.request(Method::POST, &["v3", endpoint]).header("d3b-extensions", "library");
        let request = request.body("application/json", Body::bytes(json));
        request.waiting(RESPONSE_TIMEOUT * self.client.borrow().endpoints().len() as u32, false)
    }

    /// Builds the request for a statement. Only one that `may_commit` can fail with an unknown outcome.
    pub(super) fn cursor(&self, json: String, key: Option<&IdempotencyKey>, may_commit: bool) -> Request {
        let request = self.hrana("cursor", json);
        // An autocommit read has no key, and may pause between its rows. Every other response is kept alive.
        let Some(key) = key else { return request };
        let request = request.read_timeout(RESPONSE_TIMEOUT);
        if may_commit {
            request.write(key, self.database.as_str())
        } else {
            request.header("idempotency-key", key.as_str())
        }
    }

    pub(super) fn send(&self, request: Request) -> Result<(Response, Loan<'_>), ClientError> {
        let spare = spares::lock().take_client(&self.access);
        let mut loan = Loan { client: spare, access: &self.access };
        let client = loan.client.get_or_insert_with(|| self.client.borrow().renewed());
        client.prefer(&self.client.borrow().endpoints()[0]);
        let response = client.send(&request)?;
        client.prefer(response.endpoint());
        self.client.borrow_mut().prefer(response.endpoint());
        Ok((response, loan))
    }

    /// Writes a current copy of the database to `file`. Returns whether it has suspended indexes.
    pub fn download(&self, file: &mut File) -> Result<bool> {
        let request = self.request(Method::GET, &["file"]);
        let (mut response, _loan) = self.send(slow(request))?;
        io::copy(&mut response, file).map_err(|error| Error::io(format_args!("download failed: {error}")))?;
        Ok(response.header("d3b-suspended-indexes").is_some())
    }

    /// Creates or replaces the database. An empty body creates an empty one.
    pub fn upload(&self, body: Body) -> Result<()> {
        self.change(self.request(Method::PUT, &["file"]).body("application/octet-stream", body))
    }

    pub fn delete(&self) -> Result<()> {
        self.change(self.request(Method::DELETE, &[]))
    }

    fn change(&self, request: Request) -> Result<()> {
        let request = request.write(&new_key(), DatabaseName::catalogue().as_str());
        self.send(slow(request))?;
        Ok(())
    }
}
