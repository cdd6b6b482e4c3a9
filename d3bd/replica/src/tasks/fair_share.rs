//! A semaphore with per-client fair-share limits, as defined by [`d3b::fair_share`].

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use d3b::fair_share::Capacity;
use d3b::{ApiError, Client, Code, lock};
use foldhash::HashMap;
use tokio::sync::oneshot;

/// A pool of permits that limits how many each client may hold. Clones refer to the same pool.
#[derive(Debug, Clone)]
pub struct PermitPool(Arc<Mutex<PoolState>>);

#[derive(Debug)]
struct PoolState {
    /// Name of the resource in error messages, such as "read permits".
    what: &'static str,
    capacity: Capacity,
    /// Permits held by all clients.
    taken: u64,
    /// Clients that hold or are waiting for permits.
    clients: HashMap<Client, ClientState>,
    /// Waiting clients, in round-robin order.
    waiting: VecDeque<Client>,
}

#[derive(Debug, Default)]
struct ClientState {
    held: u64,
    /// Pending requests in arrival order.
    requests: VecDeque<Waiter>,
}

#[derive(Debug)]
struct Waiter {
    amount: u64,
    /// Closed if the request was abandoned.
    reply: oneshot::Sender<Permit>,
}

/// One or more acquired permits, released on drop.
#[derive(Debug)]
pub struct Permit {
    pool: PermitPool,
    client: Client,
    amount: u64,
}

impl PermitPool {
    /// Creates a pool of permits. `what` names them in error messages, such as "read permits".
    #[must_use]
    pub fn new(what: &'static str, capacity: impl Into<Capacity>) -> PermitPool {
        let state = PoolState {
            what,
            capacity: capacity.into(),
            taken: 0,
            clients: HashMap::default(),
            waiting: VecDeque::new(),
        };
        PermitPool(Arc::new(Mutex::new(state)))
    }

    /// Acquires `amount` permits for `client` without waiting.
    ///
    /// # Errors
    ///
    /// Returns `overloaded` if that would exceed the client's fair-share limit.
    pub fn take(&self, client: &Client, amount: u64) -> Result<Permit, ApiError> {
        let taken = self.lock().take(client, amount);
        if taken { Ok(self.permit(client, amount)) } else { Err(self.overloaded(client, amount)) }
    }

    /// Acquires `amount` permits for `client`, waiting until `deadline`. Waiting clients are served round-robin,
    /// regardless of how many requests each has queued.
    ///
    /// # Errors
    ///
    /// Returns `overloaded` if the deadline passes, or at once if `amount` is more than half of the pool.
    pub async fn wait(&self, client: &Client, amount: u64, deadline: Instant) -> Result<Permit, ApiError> {
        let reply = {
            let mut state = self.lock();
            if state.take(client, amount) {
                drop(state);
                return Ok(self.permit(client, amount));
            }
            if !state.capacity.admits(0, amount, 0) {
                drop(state);
                return Err(self.overloaded(client, amount));
            }
            state.wait(client, amount)
        };
        match tokio::time::timeout_at(deadline.into(), reply).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(self.overloaded(client, amount)),
        }
    }

    /// Whether [`PermitPool::take`] would succeed.
    #[must_use]
    pub fn has_room(&self, client: &Client, amount: u64) -> bool {
        let state = self.lock();
        state.capacity.admits_client(client, state.clients.get(client).map_or(0, |it| it.held), amount, state.taken)
    }

    /// Returns the number of permits that `client` holds.
    #[must_use]
    pub fn held_by(&self, client: &Client) -> u64 {
        self.lock().clients.get(client).map_or(0, |it| it.held)
    }

    /// Returns the number of permits held by all clients.
    #[must_use]
    pub fn taken(&self) -> u64 {
        self.lock().taken
    }

    fn permit(&self, client: &Client, amount: u64) -> Permit {
        Permit { pool: self.clone(), client: client.clone(), amount }
    }

    fn lock(&self) -> MutexGuard<'_, PoolState> {
        lock(&self.0)
    }

    fn overloaded(&self, client: &Client, amount: u64) -> ApiError {
        crate::metrics::THROTTLED.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let state = self.lock();
        let PoolState { what, capacity, .. } = *state;
        let total = capacity.shared;
        match state.clients.get(client).map_or(0, |holder| holder.held) {
            _ if !capacity.admits(0, amount, 0) => {
                ApiError::new(Code::Overloaded, format!("the request needs {amount} of {total} {what}"))
                    .with_hint("one client can hold half; send or select less data at a time")
            }
            0 => ApiError::new(Code::Overloaded, format!("other clients hold too many of the {total} {what}"))
                .with_hint("retry shortly, or use another replica"),
            held => ApiError::new(Code::Overloaded, format!("{client} holds {held} of {total} {what}"))
                .with_hint("the remainder is reserved for other clients; wait for some of your requests to finish"),
        }
    }
}

impl Permit {
    /// Acquires `more` additional permits for the same client.
    ///
    /// # Errors
    ///
    /// Returns `overloaded` if that would exceed the client's fair-share limit.
    pub fn grow(&mut self, more: u64) -> Result<(), ApiError> {
        let taken = self.pool.lock().take(&self.client, more);
        if !taken {
            return Err(self.pool.overloaded(&self.client, more));
        }
        self.amount += more;
        Ok(())
    }

    /// Returns the number of permits held.
    #[must_use]
    pub fn amount(&self) -> u64 {
        self.amount
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let pool = &self.pool;
        let granted = {
            let mut state = pool.lock();
            state.release(&self.client, self.amount);
            let granted = state.grant();
            let held = || state.clients.values().map(|holder| holder.held).sum::<u64>();
            debug_assert_eq!(held(), state.taken, "every permit that is taken is held by one client");
            granted
        };
        for (client, amount, reply) in granted {
            // If the request was just abandoned, this releases the permit again.
            drop(reply.send(Permit { pool: pool.clone(), client, amount }));
        }
    }
}

impl PoolState {
    fn take(&mut self, client: &Client, amount: u64) -> bool {
        let admits = |held| self.capacity.admits_client(client, held, amount, self.taken);
        match self.clients.get_mut(client) {
            Some(holder) if admits(holder.held) => holder.held += amount,
            None if admits(0) => {
                self.clients.insert(client.clone(), ClientState { held: amount, requests: VecDeque::new() });
            }
            Some(_) | None => return false,
        }
        self.taken += amount;
        true
    }

    fn release(&mut self, client: &Client, amount: u64) {
        self.taken -= amount;
        if let Some(holder) = self.clients.get_mut(client) {
            holder.held -= amount;
            if holder.held == 0 && holder.requests.is_empty() {
                self.clients.remove(client);
            }
        } else {
            debug_assert_eq!(amount, 0, "a client is registered while it holds permits");
        }
    }

    fn wait(&mut self, client: &Client, amount: u64) -> oneshot::Receiver<Permit> {
        let (reply, receiver) = oneshot::channel();
        let requests = &mut self.clients.entry(client.clone()).or_default().requests;
        if requests.is_empty() {
            debug_assert!(!self.waiting.contains(client), "a client gets one turn per round");
            self.waiting.push_back(client.clone());
        }
        // Purge abandoned requests only before the queue would grow, to amortize the cost.
        if requests.len() == requests.capacity() {
            requests.retain(|request| !request.reply.is_closed());
        }
        requests.push_back(Waiter { amount, reply });
        receiver
    }

    /// Grants free permits to waiting clients, round-robin.
    fn grant(&mut self) -> Vec<(Client, u64, oneshot::Sender<Permit>)> {
        let mut granted = Vec::new();
        // Number of consecutive waiting clients that could not be served.
        let mut skipped = 0;
        while self.taken < self.capacity.shared + self.capacity.reserve
            && skipped < self.waiting.len()
            && let Some(client) = self.waiting.pop_front()
        {
            let holder = self.clients.get_mut(&client).expect("a waiting client is registered");
            debug_assert!(!holder.requests.is_empty(), "a client waits only while it has requests");
            while holder.requests.pop_front_if(|request| request.reply.is_closed()).is_some() {}
            let fits = |next: &mut Waiter| self.capacity.admits_client(&client, holder.held, next.amount, self.taken);
            match holder.requests.pop_front_if(fits) {
                Some(Waiter { amount, reply }) => {
                    holder.held += amount;
                    self.taken += amount;
                    granted.push((client.clone(), amount, reply));
                    skipped = 0;
                }
                None => skipped += usize::from(!holder.requests.is_empty()),
            }
            if !holder.requests.is_empty() {
                self.waiting.push_back(client);
            } else if holder.held == 0 {
                self.clients.remove(&client);
            }
        }
        granted
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::{Pin, pin};
    use std::task::{Context, Poll, Waker};
    use std::time::Duration;

    use super::*;

    fn client(number: u8) -> Client {
        Client::Address([10, 0, 0, number].into())
    }

    fn poll<F: Future>(future: Pin<&mut F>) -> Option<F::Output> {
        match future.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    }

    fn later() -> Instant {
        Instant::now() + Duration::from_secs(600)
    }

    #[test]
    fn limits_client_to_half_and_releases_on_drop() {
        let permits = PermitPool::new("read permits", 8);
        assert_eq!(permits.take(&client(1), 5).unwrap_err().detail, "the request needs 5 of 8 read permits");
        let mut held: Vec<Permit> = (0..4).map(|_| permits.take(&client(1), 1).unwrap()).collect();
        let overloaded = permits.take(&client(1), 1).unwrap_err();
        assert_eq!((overloaded.code, overloaded.retry_after), (Code::Overloaded, Some(1)));
        assert_eq!(overloaded.detail, "address 10.0.0.1 holds 4 of 8 read permits");
        let mut other = permits.take(&client(2), 1).unwrap();
        other.grow(1).unwrap();
        assert_eq!((other.amount(), permits.taken()), (2, 6));
        assert!(other.grow(1).is_err());
        let overloaded = permits.take(&client(3), 3).unwrap_err();
        assert_eq!(overloaded.detail, "other clients hold too many of the 8 read permits");
        held.clear();
        drop(other);
        assert_eq!((permits.taken(), permits.lock().clients.len()), (0, 0));
    }

    #[tokio::test]
    async fn serves_waiting_clients_round_robin() {
        let permits = PermitPool::new("permits", 1);
        let busy = client(1);
        let other = client(2);
        let first = permits.take(&busy, 1).unwrap();
        let [mut many, mut more] = [(); 2].map(|()| Box::pin(permits.wait(&busy, 1, later())));
        let mut one = pin!(permits.wait(&other, 1, later()));
        assert!(poll(many.as_mut()).is_none() && poll(more.as_mut()).is_none() && poll(one.as_mut()).is_none());
        drop(first);
        let second = poll(many.as_mut()).unwrap().unwrap();
        assert!(poll(more.as_mut()).is_none() && poll(one.as_mut()).is_none());
        drop(second);
        let third = poll(one.as_mut()).expect("served before the busy client's last request").unwrap();
        drop(third);
        drop(poll(more.as_mut()).unwrap().unwrap());
        assert_eq!((permits.taken(), permits.lock().clients.len()), (0, 0));
    }

    #[tokio::test]
    async fn abandoned_requests_do_not_block_others() {
        let permits = PermitPool::new("permits", 2);
        assert!(poll(pin!(permits.wait(&client(1), 2, later()))).expect("it can never be granted").is_err());
        let first = permits.take(&client(1), 1).unwrap();
        let overloaded = permits.wait(&client(1), 1, Instant::now()).await.unwrap_err();
        assert_eq!(overloaded.detail, "address 10.0.0.1 holds 1 of 2 permits");
        let second = permits.take(&client(2), 1).unwrap();
        let third = client(3);
        let mut granted = Box::pin(permits.wait(&third, 1, later()));
        assert!(poll(granted.as_mut()).is_none());
        drop(first);
        assert_eq!(permits.taken(), 2, "the permit is granted to the waiting client");
        drop(granted);
        drop(second);
        assert_eq!((permits.taken(), permits.lock().clients.len()), (0, 0));
    }
}
