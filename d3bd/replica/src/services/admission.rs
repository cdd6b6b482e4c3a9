//! Admits requests under their client's fair share. It never affects a write that is already in the log.

use std::time::{Duration, Instant};

use d3b::fair_share::Capacity;
use d3b::{ApiError, Client};
use d3b_engine::Readers;
use d3b_engine::reader::{Cost, Work};

use super::reads::Reads;
use super::request::client;
use crate::tasks::fair_share::PermitPool;

/// The overhead of a request, apart from its size.
const ONE_REQUEST: Cost = Cost { cpu: Duration::ZERO, requests: 1, bytes: 0 };

/// Charges requests to their clients, and delays those that have had their share of CPU time. Each delay is at most a second.
pub struct Admission {
    readers: Readers,
    /// Connections are charged to an address, which many clients can share. So their requests have fair shares too.
    requests: PermitPool,
}

impl Admission {
    /// Requests can occupy 15/16 of `connections_max`, which leaves some for probes.
    #[must_use]
    pub fn new(reads: &Reads, connections_max: u64) -> Admission {
        let requests = PermitPool::new("request permits", Capacity::from(connections_max * 3 / 4));
        Admission { readers: reads.readers.clone(), requests }
    }

    /// Admits the current request. Returns the time of its arrival, if [`Admission::note_response`] needs that.
    ///
    /// # Errors
    ///
    /// Returns `overloaded` if the client has too many requests in progress.
    pub async fn admit(&self) -> Result<Option<Instant>, ApiError> {
        let Some(request) = client::current() else { return Ok(None) };
        let client = request.cpu.client();
        let permit = self.requests.take(client, 1).inspect_err(|_| self.count())?;
        request.permit.get_or_init(|| permit);
        if request.authorized().is_none() {
            self.count();
            return Ok(None);
        }
        let arrived_at = self.readers.activity.throttle.is_shared().then(Instant::now);
        let is_bulk = arrived_at.is_some() && self.requests.held_by(client) > 1;
        self.delay(client, ONE_REQUEST, if is_bulk { Work::Bulk } else { Work::Interactive }).await;
        Ok(arrived_at)
    }

    /// Records how long the client of the current request has waited.
    pub fn note_response(&self, arrived_at: Instant) {
        self.readers.activity.throttle.note_response(&client::current_client(), arrived_at);
    }

    /// Delays the response to a request that was denied, unless its client would then hold too many connections.
    pub async fn deny(&self, client: &Client) {
        match self.requests.take(client, 1) {
            Ok(_permit) => self.delay(client, ONE_REQUEST, Work::Bulk).await,
            Err(_) => self.count(),
        }
    }

    /// Counts a request that is never delayed, so that no client is charged for its overhead.
    pub fn count(&self) {
        self.readers.activity.throttle.note(&Client::Host, ONE_REQUEST, Work::Interactive);
    }

    /// Delays the next part of the current request's body, after one of `bytes`.
    pub async fn receive(&self, bytes: u64) {
        self.delay(&client::current_client(), Cost { bytes, ..Cost::default() }, Work::Bulk).await;
    }

    /// Charges the current request for a large response. The client's next request waits instead.
    pub fn charge_response(&self, bytes: u64) {
        let cost = Cost { bytes, ..Cost::default() };
        self.readers.activity.throttle.note(&client::current_client(), cost, Work::Interactive);
    }

    async fn delay(&self, client: &Client, cost: Cost, work: Work) {
        let pause = self.readers.activity.throttle.admit(client, cost, work);
        if !pause.is_zero() {
            // Boxed to keep every request's future small.
            Box::pin(tokio::time::sleep(pause)).await;
        }
    }
}
