//! The peer transport: best-effort messages, and streams for fetching blobs.
//!
//! Each replica opens one connection to every other replica for sending messages, and receives on the connections that
//! the others open. Every connection starts with a handshake that authenticates both sides with the cluster key. If
//! certificates are configured, all traffic runs over TLS.
//!
//! A replica is the process that responds at its address. While there is one, connections from any other process with that ID,
//! such as a copy of its disk, are refused.

mod call;
pub(crate) mod frame;
mod handshake;
mod key;
mod link;
mod rejections;

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use d3b::backoff::Backoff;
use d3b::{ClusterId, ReplicaId, lock};
use d3b_driver::{DialFailure, DurabilityProof, PeerMessage};
use d3b_paxos::types::Configuration;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryFutureExt as _};
use rustix::net::sockopt;
use tokio::io::{AsyncBufReadExt as _, AsyncRead};
use tokio::net::TcpStream;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio_rustls::TlsStream;
use tokio_util::either::Either;

use crate::net::handshakes::Handshakes;
use crate::net::tls::Certificates;
pub(crate) use call::{call, respond};
use frame::FrameVersion;
pub(crate) use handshake::ConnectionPurpose;
use handshake::{HandshakeError, LocalIdentity, ProcessId, VerifiedPeer};
pub use key::{ClusterKey, KeyTooShort};
use rejections::{Subject, warn};

/// The highest supported peer protocol version. Two replicas use the highest version that both support. Version 2 added
/// message checksums.
pub(crate) const VERSION: u8 = 6;
/// Maximum number of bytes queued for one peer. Further messages are dropped.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The kernel closes a connection whose sent data stays unacknowledged for this long. Outgoing message connections use
/// [`Timeouts::silence`] instead.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(30);
/// A larger buffer is freed after use.
const BUFFER_BYTES_MAX: usize = 1 << 20;
/// Maximum number of incoming peer connections, excluding message connections.
const ACCEPTED_MAX: usize = 1_024;
/// Maximum number of pending handshakes.
const HANDSHAKES_MAX: usize = 64;
/// Maximum pause after a failure to accept a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Transport configuration.
pub struct PeerConfig {
    pub replica: ReplicaId,
    /// The highest protocol version to use. Always [`VERSION`], except in upgrade tests.
    pub version: u8,
    /// The secret that all replicas of the cluster share.
    pub key: ClusterKey,
    /// `None` for plain TCP.
    pub tls: Option<Arc<Certificates>>,
    /// This replica's HTTP address, advertised to peers in the handshake.
    pub http_address: String,
    /// The cluster ID, or `None` until it is known.
    pub cluster: watch::Receiver<Option<ClusterId>>,
    pub timeouts: Timeouts,
}

/// Timeouts after which a connection to an unresponsive peer is replaced.
///
/// TCP retransmits with exponential backoff, so after a network outage an old connection can stay silent for as long
/// again as the outage lasted, and a connection attempt for seconds. A new connection works immediately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// Connect timeout.
    pub dial: Duration,
    /// Timeout for the peer's TCP stack to acknowledge sent data.
    pub silence: Duration,
    /// The interval of [`PeerEvent::Receiving`].
    pub progress: Duration,
}

impl Timeouts {
    /// Derives timeouts from the election timeout. A network with a longer latency cannot sustain a leader anyway.
    #[must_use]
    pub fn for_elections(timeout: Duration) -> Timeouts {
        let between = |least: u64, most: u64, duration: Duration| {
            duration.clamp(Duration::from_millis(least), Duration::from_millis(most))
        };
        // The lower bounds leave time for TCP to retransmit the occasional lost packet.
        Timeouts {
            dial: between(500, 3_000, timeout),
            silence: between(1_000, 30_000, timeout * 3),
            progress: timeout / 12,
        }
    }
}

/// An event from the transport.
#[derive(Debug)]
pub enum PeerEvent {
    Message {
        from: ReplicaId,
        message: PeerMessage,
    },
    /// Data has been arriving for a while, without a pause between two messages.
    Receiving(ReplicaId),
    /// A connection to or from the peer was closed or refused, so its process may be down. Silence alone does not
    /// trigger this event; the driver has its own timeouts.
    Reset(ReplicaId),
    /// An attempt to open the message connection to the peer has finished.
    Dialed {
        peer: ReplicaId,
        address: String,
        /// The error, or `None` on success.
        failure: Option<DialFailure>,
    },
    /// A peer reports that this replica was removed from the cluster.
    Removed,
}

/// A peer connection: plain TCP (`Left`) or TLS (`Right`).
pub type PeerStream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// Serves an incoming stream that does not carry messages, until the stream ends.
pub(crate) type OnStream =
    Arc<dyn Fn(ConnectionPurpose, ReplicaId, PeerStream) -> BoxFuture<'static, ()> + Send + Sync>;

/// Opens an authenticated HTTP stream to a peer.
pub type Connect = Arc<dyn Fn(ReplicaId) -> BoxFuture<'static, std::io::Result<PeerStream>> + Send + Sync>;

/// An event callback. Must not block.
pub type OnEvent = Arc<dyn Fn(PeerEvent) + Send + Sync>;

/// The transport.
pub struct PeerNetwork {
    config: PeerConfig,
    process: ProcessId,
    /// Links to all other members, and to the replicas configured at startup.
    outgoing: Mutex<BTreeMap<ReplicaId, Arc<Outgoing>>>,
    runtime: tokio::runtime::Handle,
    https: Mutex<BTreeMap<ReplicaId, String>>,
    /// The IP address from which each peer last connected. It is dialed if the peer's host name does not lead to it, as
    /// when a DNS cache still has the address of its previous container.
    observed: Mutex<BTreeMap<ReplicaId, IpAddr>>,
    /// Number of message connections that each peer has opened. A peer uses only its latest one.
    incoming_counts: Mutex<BTreeMap<ReplicaId, u64>>,
    /// The latest known chosen configuration.
    configuration: watch::Sender<Option<Configuration>>,
    /// Limits the incoming connections to [`ACCEPTED_MAX`].
    accepted: Arc<Semaphore>,
    events: OnEvent,
}

/// The link to one peer.
struct Outgoing {
    address: String,
    /// Whether the last connection used the peer's observed IP address instead of its host name.
    prefers_observed: AtomicBool,
    /// The protocol version in use with this peer. Features of newer versions must not be sent.
    version: AtomicU8,
    queue: mpsc::UnboundedSender<Vec<u8>>,
    state: Arc<LinkState>,
    /// Notified when the peer connects to this replica, which proves it reachable and cuts the reconnect backoff short.
    came: Notify,
    /// The last process that was refused as a duplicate. It must not take over while the original restarts.
    duplicate: Mutex<Option<ProcessId>>,
}

/// The part of a link that its task shares.
#[derive(Default)]
struct LinkState {
    /// Number of bytes queued, or dequeued but not yet written.
    bytes: AtomicUsize,
    line: Mutex<FrameSink>,
    /// The process at the other end of the message connection, while there is one.
    reached: watch::Sender<Option<Reached>>,
    /// Notified when another process with the peer's ID connects, although `reached` is only a guess.
    doubted: Notify,
}

#[derive(Debug, Clone, Copy)]
struct Reached {
    process: ProcessId,
    /// Whether it responded at the peer's address, and not only at an observed one.
    is_at_address: bool,
}

impl Reached {
    /// Returns whether this proves that `process` is not the replica.
    fn excludes(self, process: ProcessId) -> bool {
        self.is_at_address && self.process != process
    }
}

/// The write side of a connection.
#[derive(Default)]
struct FrameSink {
    /// Frames that the next flush writes in one call.
    frames: Vec<u8>,
    is_connected: bool,
    /// A second descriptor for the non-blocking socket. Senders write to it directly, which avoids waking the link's task.
    /// With TLS, all writes go through that task, which owns the session.
    direct: Option<std::net::TcpStream>,
}

impl Outgoing {
    fn line(&self) -> MutexGuard<'_, FrameSink> {
        self.state.line.lock().expect("mutex poisoned")
    }

    /// Writes as much of the buffered frames as possible without blocking, and queues the rest.
    fn flush(&self) {
        let mut line = self.line();
        if line.frames.is_empty() {
            return;
        }
        let mut frames = std::mem::take(&mut line.frames);
        // Frames in the queue were sent earlier, so they go first.
        let direct = line.direct.as_ref().filter(|_| self.state.bytes.load(Ordering::Acquire) == 0);
        // Treat an error as a zero-length write. The link's task will also see it and reconnect.
        let written = direct.and_then(|mut connection| connection.write(&frames).ok()).unwrap_or(0);
        if written == frames.len() {
            if frames.capacity() <= BUFFER_BYTES_MAX {
                frames.clear();
                line.frames = frames;
            }
            return;
        }
        frames.drain(..written);
        let length = frames.len();
        self.state.bytes.fetch_add(length, Ordering::AcqRel);
        if self.queue.send(frames).is_err() {
            self.state.bytes.fetch_sub(length, Ordering::AcqRel);
        }
    }
}

/// Creates the transport. See [`PeerNetwork::connect_with`] and [`PeerNetwork::listen`].
pub fn start(config: PeerConfig, events: OnEvent, runtime: &tokio::runtime::Handle) -> Arc<PeerNetwork> {
    Arc::new(PeerNetwork {
        config,
        process: ProcessId::from_le_bytes(d3b::random_bytes()),
        outgoing: Mutex::default(),
        runtime: runtime.clone(),
        https: Mutex::default(),
        observed: Mutex::default(),
        incoming_counts: Mutex::default(),
        configuration: watch::Sender::new(None),
        accepted: Arc::new(Semaphore::new(ACCEPTED_MAX)),
        events,
    })
}

impl PeerNetwork {
    pub(crate) fn replica(&self) -> ReplicaId {
        self.config.replica
    }

    /// Returns the IP address from which each peer last connected.
    pub(crate) fn observed(&self) -> BTreeMap<ReplicaId, IpAddr> {
        lock(&self.observed).clone()
    }

    /// Adopts the addresses that another replica has observed, for the peers that this one is not connected to.
    pub(crate) fn suggest_addresses(&self, addresses: &BTreeMap<ReplicaId, IpAddr>) {
        for (id, address) in addresses {
            if self.link(*id).is_some_and(|link| !link.line().is_connected) {
                lock(&self.observed).insert(*id, *address);
            }
        }
    }

    /// Sets the list of peers, opening links to new ones and closing links to any not listed.
    pub fn connect_with(self: &Arc<Self>, peers: &BTreeMap<ReplicaId, String>) {
        let mut outgoing = self.outgoing.lock().expect("mutex poisoned");
        // Dropping the queue ends the link's task.
        outgoing.retain(|id, link| peers.get(id) == Some(&link.address));
        for (id, address) in peers.iter().filter(|(id, _)| **id != self.config.replica) {
            if outgoing.contains_key(id) {
                continue;
            }
            let (queue, waiting) = mpsc::unbounded_channel();
            let link = Outgoing {
                address: address.clone(),
                prefers_observed: AtomicBool::new(false),
                duplicate: Mutex::default(),
                version: AtomicU8::new(self.config.version),
                queue,
                state: Arc::default(),
                came: Notify::new(),
            };
            let link_end = link::QueueReceiver { waiting, state: Arc::clone(&link.state) };
            outgoing.insert(*id, Arc::new(link));
            self.runtime.spawn(link::keep_connected(Arc::clone(self), *id, address.clone(), link_end));
        }
    }

    /// Sets the chosen configuration. Members send nothing to a removed replica, so the handshake notifies it of its removal.
    pub fn set_configuration(&self, configuration: Configuration) {
        self.configuration.send_replace(Some(configuration));
    }

    /// Buffers a message until the next [`PeerNetwork::flush`]. The message is dropped if the peer is disconnected or
    /// its queue is full.
    pub fn send(&self, to: ReplicaId, message: &PeerMessage) {
        let Some(outgoing) = self.link(to) else { return };
        let mut line = outgoing.line();
        let before = line.frames.len();
        let has_checksums = outgoing.version.load(Ordering::Relaxed) >= 2;
        let version = if has_checksums { FrameVersion::Checked } else { FrameVersion::Plain };
        frame::encode_to(&mut line.frames, message, version);
        let length = line.frames.len() - before;
        let waiting = outgoing.state.bytes.load(Ordering::Relaxed) + before;
        if length > frame::BODY_MAX || waiting + length > QUEUE_BYTES_MAX {
            line.frames.truncate(before);
        }
    }

    /// Sends messages that depend on a durable log write. `_proof` shows that the write has completed.
    pub fn send_dependent(&self, _proof: &impl DurabilityProof, messages: Vec<(ReplicaId, PeerMessage)>) {
        for (to, message) in messages {
            self.send(to, &message);
        }
    }

    /// Writes all messages that were sent since the last flush.
    pub fn flush(&self) {
        for link in self.outgoing.lock().expect("mutex poisoned").values() {
            link.flush();
        }
    }

    /// Returns the HTTP address that a replica advertised in its latest handshake.
    #[must_use]
    pub fn http_of(&self, replica: ReplicaId) -> Option<String> {
        if replica == self.replica() {
            return Some(self.config.http_address.clone());
        }
        lock(&self.https).get(&replica).cloned()
    }

    /// Starts accepting connections on a non-blocking listener.
    pub(crate) fn listen(self: &Arc<Self>, listener: TcpListener, on_stream: OnStream) {
        self.runtime.spawn(accept_all(Arc::clone(self), listener, on_stream));
    }

    /// Returns a function that opens streams for `purpose`.
    pub(crate) fn connector(self: &Arc<Self>, purpose: ConnectionPurpose) -> Connect {
        debug_assert!(purpose != ConnectionPurpose::Messages, "a peer only uses the latest message connection");
        let network = Arc::clone(self);
        Arc::new(move |to| {
            let network = Arc::clone(&network);
            Box::pin(async move { Ok(network.connect(to, purpose).await.map_err(std::io::Error::other)?.0) })
        })
    }

    fn myself(&self) -> LocalIdentity {
        LocalIdentity {
            replica: self.config.replica,
            process: self.process,
            version: self.config.version,
            cluster: *self.config.cluster.borrow(),
            http: self.config.http_address.clone(),
            key: self.config.key.clone(),
        }
    }

    async fn connect(
        &self,
        to: ReplicaId,
        purpose: ConnectionPurpose,
    ) -> Result<(PeerStream, Reached), HandshakeError> {
        let link = self.link(to).ok_or(HandshakeError::Unexpected(to))?;
        let observed = lock(&self.observed).get(&to).copied();
        let port = link.address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        let observed = observed.zip(port).filter(|_| link.address.parse::<SocketAddr>().is_err());
        let Some(observed) = observed.map(|address| SocketAddr::from(address).to_string()) else {
            return self.connect_at(to, purpose, &link, &link.address).await;
        };
        let prefers_observed = link.prefers_observed.load(Ordering::Relaxed);
        if prefers_observed && let Ok(stream) = self.connect_at(to, purpose, &link, &observed).await {
            return Ok(stream);
        }
        let by_name = self.connect_at(to, purpose, &link, &link.address).await;
        // A host that refuses the connection still has the name. Its replica is down, and the other process may be a copy.
        let is_refusal = |error: &HandshakeError| match error {
            HandshakeError::Frame(frame::FrameError::Io(error)) => error.kind() == ErrorKind::ConnectionRefused,
            _ => false,
        };
        if by_name.as_ref().is_err_and(|error| !is_refusal(error))
            && !prefers_observed
            && let Ok(stream) = self.connect_at(to, purpose, &link, &observed).await
        {
            tracing::info!("connected to replica {to} at {observed}, because {} does not lead to it", link.address);
            link.prefers_observed.store(true, Ordering::Relaxed);
            return Ok(stream);
        }
        link.prefers_observed.store(false, Ordering::Relaxed);
        by_name
    }

    /// Connects to `target`. The peer's certificate must be valid for the link's address in any case.
    async fn connect_at(
        &self,
        to: ReplicaId,
        purpose: ConnectionPurpose,
        link: &Outgoing,
        target: &str,
    ) -> Result<(PeerStream, Reached), HandshakeError> {
        let Timeouts { dial, silence, .. } = self.config.timeouts;
        let stream = loop {
            tokio::select! {
                // If both are ready, prefer the established connection.
                biased;
                stream = tokio::time::timeout(dial, TcpStream::connect(target)) => {
                    break stream.map_err(|_| HandshakeError::Silent)??;
                }
                // The peer just connected to this replica, so it is reachable. This attempt's packets were probably
                // lost; redial instead of waiting for TCP to retransmit.
                () = self.came(to) => {}
            }
        };
        // The handshake takes two round trips, and up to two more with TLS.
        let unacknowledged_max = if purpose == ConnectionPurpose::Messages { silence } else { UNACKNOWLEDGED_MAX };
        prepare(&stream, unacknowledged_max)?;
        let mut stream = match &self.config.tls {
            None => Either::Left(stream),
            Some(tls) => {
                let secured = async { Ok(tls.connect_peer(stream, &link.address).await?) };
                Either::Right(Box::new(handshake::within(silence * 2, secured).await?))
            }
        };
        let version = link.version.load(Ordering::Relaxed);
        let myself = self.myself();
        let result = handshake::connect(&mut stream, &myself, version, purpose, Some(to), silence * 2).await;
        if let Err(HandshakeError::Version { theirs, .. }) = &result {
            // Use a mutually supported version for the next attempt.
            link.version.store(self.config.version.min(*theirs), Ordering::Relaxed);
        }
        let peer = result?;
        // A replica without a cluster is joining, and may still change its ID.
        if peer.dialer_removed && myself.cluster.is_some() {
            (self.events)(PeerEvent::Removed);
        }
        lock(&self.https).insert(peer.replica, peer.http);
        if target != link.address && *lock(&link.duplicate) == Some(peer.process) {
            return Err(HandshakeError::Unexpected(to));
        }
        Ok((stream, Reached { process: peer.process, is_at_address: target == link.address }))
    }

    /// Returns the address of a replica if another process than `process` responds there.
    fn original(&self, replica: ReplicaId, process: ProcessId) -> Option<String> {
        let link = self.link(replica)?;
        let reached = (*link.state.reached.borrow())?;
        if reached.process != process && !reached.is_at_address {
            // The original may be back at its address.
            link.prefers_observed.store(false, Ordering::Relaxed);
            link.state.doubted.notify_waiters();
        }
        reached.excludes(process).then(|| {
            *lock(&link.duplicate) = Some(process);
            link.address.clone()
        })
    }

    /// Records the HTTP address advertised by an incoming connection. Two new replicas may briefly claim the same ID,
    /// so an address learned by dialing a member takes precedence.
    fn note_claimed_address(&self, replica: ReplicaId, http: String) {
        let is_member = self.link(replica).is_some();
        let mut addresses = lock(&self.https);
        if !is_member || !addresses.contains_key(&replica) {
            addresses.insert(replica, http);
        }
    }

    fn link(&self, to: ReplicaId) -> Option<Arc<Outgoing>> {
        self.outgoing.lock().expect("mutex poisoned").get(&to).cloned()
    }

    /// Resets the negotiated version, so that the next connection tries the highest one first.
    fn forget_version(&self, peer: ReplicaId) {
        if let Some(link) = self.link(peer) {
            link.version.store(self.config.version, Ordering::Relaxed);
        }
    }

    /// Waits until the peer connects to this replica.
    async fn came(&self, peer: ReplicaId) {
        match self.link(peer) {
            Some(link) => link.came.notified().await,
            None => std::future::pending().await,
        }
    }

    /// Registers a new incoming message connection and returns its sequence number.
    fn count_connection(&self, of: ReplicaId) -> u64 {
        let mut counts = lock(&self.incoming_counts);
        let count = counts.entry(of).or_default();
        *count += 1;
        *count
    }
}

/// Disables Nagle's algorithm, and enables keepalives and timeouts to detect a dead or stuck peer.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
fn prepare(stream: &TcpStream, unacknowledged_max: Duration) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(10))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(5))?;
    sockopt::set_tcp_keepcnt(stream, 3)?;
    // Elsewhere, the write timeout closes a connection whose data stays unacknowledged.
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(stream, u32::try_from(unacknowledged_max.as_millis()).unwrap_or(u32::MAX))?;
    Ok(())
}

async fn accept_all(network: Arc<PeerNetwork>, listener: TcpListener, on_stream: OnStream) {
    let listener = match tokio::net::TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => return tracing::error!(%error, "cannot listen for peer connections"),
    };
    let mut handshakes = Handshakes::new(HANDSHAKES_MAX);
    let mut backoff = Backoff::new(ACCEPT_PAUSE, ACCEPT_PAUSE);
    loop {
        match listener.accept().await {
            Ok((stream, address)) => {
                if let Some(gone) = handshakes.evict_if_full() {
                    warn(Subject::Unauthenticated(gone.ip()), &HandshakeError::Evicted);
                }
                let accepting = tokio::spawn(accept_one(Arc::clone(&network), stream, address, Arc::clone(&on_stream)));
                handshakes.add(address, accepting.abort_handle());
            }
            Err(error) => {
                // Probably out of file descriptors. Wait for other connections to close.
                tracing::warn!(%error, recurring = true, "failed to accept a peer connection");
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}

/// Performs the handshake and, if it succeeds, spawns a task for the connection.
async fn accept_one(network: Arc<PeerNetwork>, stream: TcpStream, address: SocketAddr, on_stream: OnStream) {
    let remote = Subject::Unauthenticated(address.ip());
    if let Err(error) = prepare(&stream, UNACKNOWLEDGED_MAX) {
        return warn(remote, &error.into());
    }
    // A caller that came through a load balancer learns this replica's own IP address from the response.
    if let Ok(local) = stream.local_addr() {
        lock(&network.observed).insert(network.config.replica, local.ip().to_canonical());
    }
    let secured = async {
        Ok(match &network.config.tls {
            None => Either::Left(stream),
            Some(tls) => Either::Right(Box::new(tls.accept_peer(stream).await?)),
        })
    };
    let mut stream = match handshake::within(handshake::TIMEOUT, secured).await {
        Ok(stream) => stream,
        Err(error) => return warn(remote, &error),
    };
    // Admit members that this replica has not learned about yet, and joining replicas that have no cluster. The driver
    // decides which of their messages to honor.
    let ours = *network.config.cluster.borrow();
    let expected = |id: ReplicaId, theirs: Option<ClusterId>| {
        id != network.config.replica
            && (network.link(id).is_some() || (ours.is_some() && theirs.is_none_or(|it| ours == Some(it))))
    };
    let is_removed = |id| was_removed(network.configuration.borrow().as_ref(), id);
    let original = |id, process| network.original(id, process);
    let (peer, purpose) = match handshake::accept(&mut stream, &network.myself(), expected, is_removed, original).await
    {
        Ok(known) => known,
        // Members keep dialing the replica that had this address.
        Err(HandshakeError::Unassigned) => return,
        // The dialer hung up, for example because it expected another replica here. It logs the reason.
        Err(HandshakeError::Frame(frame::FrameError::Io(error))) if error.kind() == ErrorKind::UnexpectedEof => return,
        Err(error) => return warn(remote, &error),
    };
    let subject = Subject::Replica(peer.replica);
    match purpose {
        // Message connections are exempt from the limit, so that client load cannot block consensus.
        ConnectionPurpose::Messages => {
            lock(&network.observed).insert(peer.replica, address.ip().to_canonical());
            let serve = async move { serve_messages(&network, stream, peer).await };
            tokio::spawn(serve.map_err(move |error| warn(subject, &error)));
        }
        // These have their own limit.
        ConnectionPurpose::Membership => drop(tokio::spawn(on_stream(purpose, peer.replica, stream))),
        ConnectionPurpose::Http | ConnectionPurpose::Relay | ConnectionPurpose::Database => {
            let Ok(permit) = Arc::clone(&network.accepted).try_acquire_owned() else {
                return warn(subject, &HandshakeError::TooManyConnections);
            };
            network.note_claimed_address(peer.replica, peer.http);
            tokio::spawn(on_stream(purpose, peer.replica, stream).map(|()| drop(permit)));
        }
    }
}

/// IDs are never reused, so a non-member ID below `next_id` can never become a member.
fn was_removed(configuration: Option<&Configuration>, id: ReplicaId) -> bool {
    configuration.is_some_and(|it| id < it.next_id && !it.members.contains_key(&id))
}

/// Serves an authenticated message connection until it closes.
async fn serve_messages(network: &PeerNetwork, stream: PeerStream, peer: VerifiedPeer) -> Result<(), HandshakeError> {
    network.note_claimed_address(peer.replica, peer.http);
    let number = network.count_connection(peer.replica);
    if let Some(outgoing) = network.link(peer.replica) {
        outgoing.came.notify_waiters();
    }
    let mut configuration = network.configuration.subscribe();
    let removed = async { configuration.wait_for(|it| was_removed(it.as_ref(), peer.replica)).await.is_ok() };
    let reached = network.link(peer.replica).map(|link| link.state.reached.subscribe());
    let is_duplicate = async {
        let Some(mut reached) = reached else { return false };
        reached.wait_for(|it| it.is_some_and(|it| it.excludes(peer.process))).await.is_ok()
    };
    let result = tokio::select! {
        biased;
        // This says nothing about the process that has the address.
        true = is_duplicate => return Ok(()),
        result = receive_messages(network, peer.replica, stream) => result,
        // Close the connection, so that the peer reconnects and learns of its removal in the handshake.
        _ = removed, if !peer.dialer_removed => Ok(()),
    };
    // If the peer has already opened a newer connection, the end of this one does not indicate a failure.
    if lock(&network.incoming_counts).get(&peer.replica) == Some(&number) {
        (network.events)(PeerEvent::Reset(peer.replica));
    }
    result
}

/// Receives a peer's messages. A closed connection is not an error, but a malformed frame is.
async fn receive_messages(
    network: &PeerNetwork,
    from: ReplicaId,
    stream: impl AsyncRead + Unpin,
) -> Result<(), HandshakeError> {
    // No chunk bypasses a buffer of this size, so it is only empty between two messages if the peer has paused.
    let mut stream = tokio::io::BufReader::with_capacity(2 * frame::CHUNK_BYTES, stream);
    let mut body = Vec::new();
    while stream.fill_buf().await.is_ok_and(|bytes| !bytes.is_empty()) {
        let mut reported_at = Instant::now();
        let mut on_chunk = || {
            if reported_at.elapsed() >= network.config.timeouts.progress {
                reported_at = Instant::now();
                (network.events)(PeerEvent::Receiving(from));
            }
        };
        while !stream.buffer().is_empty() {
            match frame::read_with_progress(&mut stream, frame::BODY_MAX, &mut body, &mut on_chunk).await {
                Ok(message) => (network.events)(PeerEvent::Message { from, message }),
                Err(frame::FrameError::Io(_)) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
