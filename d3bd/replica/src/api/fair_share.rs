//! Places and memory that clients share, by the rule of [`d3b::shares`].

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use d3b::shares::may_take;
use d3b::{ApiError, Client, Code};
use tokio::sync::oneshot;

/// A number of places, or an amount of memory, of which every client can have a share. Clones share it.
#[derive(Debug, Clone)]
pub struct Shares {
    pool: Arc<SharePool>,
}

#[derive(Debug)]
struct SharePool {
    /// What it consists of, in the words of users: "places for reads".
    what: &'static str,
    total: u64,
    state: Mutex<ShareQueue>,
}

#[derive(Debug)]
struct ShareQueue {
    /// What no client holds.
    free: u64,
    /// The clients that hold or wait for something.
    clients: HashMap<Client, ShareHolder>,
    /// The clients that wait, in the order of their turns.
    waiting: VecDeque<Client>,
}

#[derive(Debug, Default)]
struct ShareHolder {
    held: u64,
    /// In the order of arrival.
    requests: VecDeque<WaitingClient>,
}

#[derive(Debug)]
struct WaitingClient {
    amount: u64,
    /// Closed if the request has given up.
    answer: oneshot::Sender<Share>,
}

/// What a client has taken. It is given back when this is dropped.
#[derive(Debug)]
pub struct Share {
    pool: Arc<SharePool>,
    client: Client,
    amount: u64,
}

impl Shares {
    /// `what` names the places in messages, such as "places for reads".
    #[must_use]
    pub fn new(what: &'static str, total: u64) -> Shares {
        let state = ShareQueue { free: total, clients: HashMap::new(), waiting: VecDeque::new() };
        Shares { pool: Arc::new(SharePool { what, total, state: Mutex::new(state) }) }
    }

    /// Takes an amount for a client, if its share allows that now.
    ///
    /// # Errors
    /// `overloaded`, with what the client holds.
    pub fn take(&self, client: &Client, amount: u64) -> Result<Share, ApiError> {
        let taken = self.pool.lock().take(client, amount);
        if taken { Ok(self.share(client, amount)) } else { Err(self.pool.refusal(client)) }
    }

    /// Takes an amount for a client, and waits for it until the deadline. Clients that wait have their turns one after
    /// the other, however many requests each of them has.
    ///
    /// # Errors
    /// `overloaded`, with what the client holds.
    pub async fn wait(&self, client: &Client, amount: u64, deadline: Instant) -> Result<Share, ApiError> {
        let answer = {
            let mut state = self.pool.lock();
            if state.take(client, amount) {
                drop(state);
                return Ok(self.share(client, amount));
            }
            state.wait(client, amount)
        };
        match tokio::time::timeout_at(deadline.into(), answer).await {
            Ok(Ok(share)) => Ok(share),
            Ok(Err(_)) | Err(_) => Err(self.pool.refusal(client)),
        }
    }

    /// How much all clients hold.
    #[must_use]
    pub fn taken(&self) -> u64 {
        self.pool.total - self.pool.lock().free
    }

    fn share(&self, client: &Client, amount: u64) -> Share {
        Share { pool: Arc::clone(&self.pool), client: client.clone(), amount }
    }
}

impl Share {
    /// Takes more for the same client.
    ///
    /// # Errors
    /// `overloaded`, with what the client holds.
    pub fn grow(&mut self, more: u64) -> Result<(), ApiError> {
        let taken = self.pool.lock().take(&self.client, more);
        if !taken {
            return Err(self.pool.refusal(&self.client));
        }
        self.amount += more;
        Ok(())
    }

    /// How much it is.
    #[must_use]
    pub fn amount(&self) -> u64 {
        self.amount
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let pool = &self.pool;
        let granted = {
            let mut state = pool.lock();
            state.give_back(&self.client, self.amount);
            let granted = state.grant();
            let held = || state.clients.values().map(|holder| holder.held).sum::<u64>();
            debug_assert_eq!(state.free + held(), pool.total, "a share is free, or one client holds it");
            granted
        };
        for (client, amount, answer) in granted {
            // If the request has just given up, this drops the share again.
            drop(answer.send(Share { pool: Arc::clone(pool), client, amount }));
        }
    }
}

impl SharePool {
    fn lock(&self) -> MutexGuard<'_, ShareQueue> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn refusal(&self, client: &Client) -> ApiError {
        let what = self.what;
        let total = self.total;
        match self.lock().clients.get(client).map_or(0, |holder| holder.held) {
            0 => ApiError::new(Code::Overloaded, format!("other clients hold too many of the {total} {what}"))
                .with_hint("try again soon, or ask another replica"),
            held => ApiError::new(Code::Overloaded, format!("{client} holds {held} of {total} {what}"))
                .with_hint("the rest is for other clients: wait until some of these requests have ended"),
        }
    }
}

impl ShareQueue {
    fn take(&mut self, client: &Client, amount: u64) -> bool {
        match self.clients.get_mut(client) {
            Some(holder) if may_take(holder.held, amount, self.free) => holder.held += amount,
            None if may_take(0, amount, self.free) => {
                self.clients.insert(client.clone(), ShareHolder { held: amount, requests: VecDeque::new() });
            }
            Some(_) | None => return false,
        }
        self.free -= amount;
        true
    }

    fn give_back(&mut self, client: &Client, amount: u64) {
        self.free += amount;
        if let Some(holder) = self.clients.get_mut(client) {
            holder.held -= amount;
            if holder.held == 0 && holder.requests.is_empty() {
                self.clients.remove(client);
            }
        }
    }

    fn wait(&mut self, client: &Client, amount: u64) -> oneshot::Receiver<Share> {
        let (answer, receiver) = oneshot::channel();
        let requests = &mut self.clients.entry(client.clone()).or_default().requests;
        if requests.is_empty() {
            self.waiting.push_back(client.clone());
        }
        // Removing those that have given up costs little if it happens rarely.
        if requests.len() == requests.capacity() {
            requests.retain(|request| !request.answer.is_closed());
        }
        requests.push_back(WaitingClient { amount, answer });
        receiver
    }

    /// Takes what is free for those who wait, in turns.
    fn grant(&mut self) -> Vec<(Client, u64, oneshot::Sender<Share>)> {
        let mut granted = Vec::new();
        // How many of the clients that still wait could take nothing since the last one that could.
        let mut refused = 0;
        while self.free > 0
            && refused < self.waiting.len()
            && let Some(client) = self.waiting.pop_front()
        {
            let Some(holder) = self.clients.get_mut(&client) else { continue };
            while holder.requests.front().is_some_and(|request| request.answer.is_closed()) {
                holder.requests.pop_front();
            }
            let next = holder.requests.front();
            let fits = next.is_some_and(|next| may_take(holder.held, next.amount, self.free));
            match if fits { holder.requests.pop_front() } else { None } {
                Some(WaitingClient { amount, answer }) => {
                    holder.held += amount;
                    self.free -= amount;
                    granted.push((client.clone(), amount, answer));
                    refused = 0;
                }
                None => refused += usize::from(!holder.requests.is_empty()),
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
    fn a_client_gets_half_and_gives_it_back() {
        let shares = Shares::new("places for reads", 8);
        let mut held: Vec<Share> = (0..4).map(|_| shares.take(&client(1), 1).unwrap()).collect();
        let refusal = shares.take(&client(1), 1).unwrap_err();
        assert_eq!((refusal.code, refusal.retry_after), (Code::Overloaded, Some(1)));
        assert_eq!(refusal.detail, "the address 10.0.0.1 holds 4 of 8 places for reads");
        let mut other = shares.take(&client(2), 1).unwrap();
        other.grow(1).unwrap();
        assert_eq!((other.amount(), shares.taken()), (2, 6));
        assert!(other.grow(1).is_err());
        let refusal = shares.take(&client(3), 3).unwrap_err();
        assert_eq!(refusal.detail, "other clients hold too many of the 8 places for reads");
        held.clear();
        drop(other);
        assert_eq!((shares.taken(), shares.pool.lock().clients.len()), (0, 0));
    }

    #[tokio::test]
    async fn clients_that_wait_have_turns() {
        let shares = Shares::new("turns", 1);
        let busy = client(1);
        let other = client(2);
        let first = shares.take(&busy, 1).unwrap();
        let [mut many, mut more] = [(); 2].map(|()| Box::pin(shares.wait(&busy, 1, later())));
        let mut one = pin!(shares.wait(&other, 1, later()));
        assert!(poll(many.as_mut()).is_none() && poll(more.as_mut()).is_none() && poll(one.as_mut()).is_none());
        drop(first);
        let second = poll(many.as_mut()).unwrap().unwrap();
        assert!(poll(more.as_mut()).is_none() && poll(one.as_mut()).is_none());
        drop(second);
        let third = poll(one.as_mut()).expect("it comes before the last request of the other client").unwrap();
        drop(third);
        drop(poll(more.as_mut()).unwrap().unwrap());
        assert_eq!((shares.taken(), shares.pool.lock().clients.len()), (0, 0));
    }

    #[tokio::test]
    async fn those_who_give_up_do_not_get_in_the_way() {
        let shares = Shares::new("places", 2);
        let first = shares.take(&client(1), 1).unwrap();
        let refusal = shares.wait(&client(1), 1, Instant::now()).await.unwrap_err();
        assert_eq!(refusal.detail, "the address 10.0.0.1 holds 1 of 2 places");
        let second = shares.take(&client(2), 1).unwrap();
        let third = client(3);
        let mut granted = Box::pin(shares.wait(&third, 1, later()));
        assert!(poll(granted.as_mut()).is_none());
        drop(first);
        assert_eq!(shares.taken(), 2, "it is taken for the client that waits");
        drop(granted);
        drop(second);
        assert_eq!((shares.taken(), shares.pool.lock().clients.len()), (0, 0));
    }
}
