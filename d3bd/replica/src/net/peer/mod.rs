//! The transport between replicas: messages, which may be lost, and streams on which blobs are fetched.
//!
//! Each replica opens one connection to every other replica and sends its messages on it. It receives messages on the
//! connections that the others open. A connection begins with a handshake in which both sides prove that they know the
//! cluster's key. With certificates, TLS carries all of that.

mod frame;
mod handshake;
mod key;
mod link;
mod rejections;

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use d3b::{ClusterId, ReplicaId};
use d3b_driver::PeerMessage;
use d3b_paxos::types::Configuration;
use futures_util::future::BoxFuture;
use rustix::net::sockopt;
use tokio::io::AsyncRead;
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio_rustls::TlsStream;
use tokio_util::either::Either;

use crate::net::handshakes::Handshakes;
use crate::net::tls::Certificates;
use crate::storage::log::Durable;
use frame::FrameVersion;
use handshake::{ConnectionPurpose, HandshakeError, Myself, VerifiedPeer};
pub use key::{ClusterKey, KeyTooShort};
use rejections::{RecentWarnings, Who};

/// The newest version of the protocol between replicas. Two replicas speak the newest one that both know. Since
/// version 2, messages have checksums.
pub(crate) const VERSION: u8 = 2;
/// How many bytes may wait for one peer. Further messages are lost.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// A connection is closed when sent bytes stay unacknowledged for this long; the kernel measures it. Outgoing
/// connections for messages use [`Patience::silence`] instead.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(30);
/// A larger buffer is freed after use.
const LINE_BYTES_KEPT: usize = 1 << 20;
/// How many connections from peers may be open beside those for messages.
const ACCEPTED_MAX: usize = 1_024;
/// How many connections may be open whose handshake is not finished.
const HANDSHAKES_MAX: usize = 64;

/// Settings of the transport.
pub struct PeerConfig {
    pub replica: ReplicaId,
    /// The newest version of the protocol that this replica speaks: [`VERSION`], except in tests of updates.
    pub version: u8,
    /// The listener for peers; non-blocking.
    pub listener: TcpListener,
    /// The peer address of every replica of the cluster. The own one is ignored.
    pub peers: BTreeMap<ReplicaId, String>,
    /// The secret that all replicas of the cluster share.
    pub key: ClusterKey,
    /// `None` for plain TCP.
    pub tls: Option<Arc<Certificates>>,
    /// The address at which this replica serves HTTP. The handshake tells it to the peers.
    pub http_address: String,
    /// The id of the cluster; `None` until this replica knows it.
    pub cluster: watch::Receiver<Option<ClusterId>>,
    pub patience: Patience,
    /// Serves the streams on which peers fetch blobs.
    pub on_stream: OnStream,
    /// Takes the streams on which peers pass requests of their clients on.
    pub relays: mpsc::Sender<PeerStream>,
}

/// How long a connection to a silent peer is kept before it is replaced.
///
/// TCP doubles the time between retransmissions. After a network failure, an old connection would therefore stay silent
/// for as long again as the failure lasted, and an attempt to connect for seconds. A new connection works at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Patience {
    /// How long the peer's machine may take to accept a connection.
    pub dial: Duration,
    /// How long the peer's machine may take to acknowledge a message.
    pub silence: Duration,
}

impl Patience {
    /// Values that suit an election timeout: a network that is slower than that cannot keep a leader anyway.
    #[must_use]
    pub fn for_elections(timeout: Duration) -> Patience {
        let between = |least: u64, most: u64, duration: Duration| {
            duration.clamp(Duration::from_millis(least), Duration::from_millis(most))
        };
        // The lower bounds allow for packets that get lost on a good network: TCP needs a moment to send them again.
        Patience { dial: between(500, 3_000, timeout), silence: between(1_000, 30_000, timeout * 3) }
    }
}

/// What the transport tells the replica.
#[derive(Debug)]
pub enum PeerEvent {
    Message {
        from: ReplicaId,
        message: PeerMessage,
    },
    /// A connection from or to the peer ended or was refused, so the peer's process may be dead. Silence alone does not
    /// cause this event: the driver has timeouts for that.
    Reset {
        replica: ReplicaId,
    },
    /// An attempt to open the connection for messages to the peer has ended.
    Dialed {
        peer: ReplicaId,
        address: String,
        /// Why it failed; `None` if it succeeded.
        failure: Option<String>,
    },
    /// A peer reports that this replica was removed from the cluster.
    Removed,
}

/// A connection between replicas: plain TCP on the left, or TLS on the right.
pub type PeerStream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// Serves a stream on which a peer fetches blobs, until the stream ends.
pub type OnStream = Arc<dyn Fn(PeerStream) -> BoxFuture<'static, ()> + Send + Sync>;

/// What takes the streams of peers that are not for messages.
type Takers = (OnStream, mpsc::Sender<PeerStream>);

/// Handles an event. It must not block.
pub type OnEvent = Arc<dyn Fn(PeerEvent) + Send + Sync>;

/// The handle to the transport; clones share it.
#[derive(Clone)]
pub struct PeerNetwork {
    shared: Arc<NetworkState>,
}

struct NetworkState {
    replica: ReplicaId,
    version: u8,
    key: ClusterKey,
    tls: Option<Arc<Certificates>>,
    http_address: String,
    cluster: watch::Receiver<Option<ClusterId>>,
    patience: Patience,
    /// The links to all other members, and to the replicas that were named at the start.
    outgoing: Mutex<BTreeMap<ReplicaId, Arc<Outgoing>>>,
    runtime: tokio::runtime::Handle,
    https: Mutex<BTreeMap<ReplicaId, String>>,
    /// How many connections for messages each peer has opened. The peer uses only the latest one.
    heard_on: Mutex<BTreeMap<ReplicaId, u64>>,
    /// The newest chosen configuration that this replica knows.
    configuration: watch::Sender<Option<Configuration>>,
    complaints: Mutex<RecentWarnings>,
    events: OnEvent,
}

/// The link to one peer.
struct Outgoing {
    address: String,
    /// The version of the protocol in which this replica speaks to the peer. What only newer versions know must not be sent.
    version: AtomicU8,
    queue: mpsc::UnboundedSender<Vec<u8>>,
    /// The bytes that are in the queue, or were taken from it and are not written yet.
    bytes: Arc<AtomicUsize>,
    line: Arc<Mutex<FrameSink>>,
    /// Notified when the peer has connected to this replica. Attempts to connect to it then stop waiting, because it is
    /// reachable.
    came: Notify,
}

/// The write side of a connection.
#[derive(Default)]
struct FrameSink {
    /// Frames that the next flush writes in one call.
    frames: Vec<u8>,
    connection: Option<LineEnd>,
}

/// How frames get into a connection.
enum LineEnd {
    /// Senders write to it directly, which saves waking the link's task.
    Direct(Arc<OwnedWriteHalf>),
    /// The link's task writes everything, because only one task can encrypt.
    Queue,
}

impl FrameSink {
    fn direct(&self) -> Option<&OwnedWriteHalf> {
        match &self.connection {
            Some(LineEnd::Direct(connection)) => Some(connection),
            Some(LineEnd::Queue) | None => None,
        }
    }
}

impl Outgoing {
    fn line(&self) -> MutexGuard<'_, FrameSink> {
        self.line.lock().expect("no panic while held")
    }

    /// Writes the collected frames as far as the connection accepts them now. The rest goes into the queue.
    fn flush(&self) {
        let mut line = self.line();
        if line.frames.is_empty() {
            return;
        }
        let mut frames = std::mem::take(&mut line.frames);
        // Frames in the queue were sent earlier, so they go first.
        let direct = line.direct().filter(|_| self.bytes.load(Ordering::Acquire) == 0);
        // An error counts as nothing written. The link's task notices it too and replaces the connection.
        let written = direct.and_then(|connection| connection.try_write(&frames).ok()).unwrap_or(0);
        if written == frames.len() {
            if frames.capacity() <= LINE_BYTES_KEPT {
                frames.clear();
                line.frames = frames;
            }
            return;
        }
        frames.drain(..written);
        let length = frames.len();
        self.bytes.fetch_add(length, Ordering::AcqRel);
        if self.queue.send(frames).is_err() {
            self.bytes.fetch_sub(length, Ordering::AcqRel);
        }
    }
}

/// Starts to accept connections and to connect to the peers.
pub fn start(config: PeerConfig, events: OnEvent, runtime: &tokio::runtime::Handle) -> PeerNetwork {
    let PeerConfig { replica, version, listener, peers, key, tls, http_address, cluster, patience, on_stream, relays } =
        config;
    let shared = Arc::new(NetworkState {
        replica,
        version,
        key,
        tls,
        http_address,
        cluster,
        patience,
        outgoing: Mutex::default(),
        runtime: runtime.clone(),
        https: Mutex::default(),
        heard_on: Mutex::default(),
        configuration: watch::Sender::new(None),
        complaints: Mutex::default(),
        events,
    });
    runtime.spawn(accept_all(Arc::clone(&shared), listener, (on_stream, relays)));
    let transport = PeerNetwork { shared };
    transport.connect_with(&peers);
    transport
}

impl PeerNetwork {
    /// Sets the other replicas of the cluster. Links to new ones are opened, and links to all others are closed.
    pub fn connect_with(&self, peers: &BTreeMap<ReplicaId, String>) {
        let mut outgoing = self.shared.outgoing.lock().expect("no panic while held");
        // Dropping the queue ends the link's task.
        outgoing.retain(|id, link| peers.get(id) == Some(&link.address));
        for (id, address) in peers.iter().filter(|(id, _)| **id != self.shared.replica) {
            if outgoing.contains_key(id) {
                continue;
            }
            let (queue, waiting) = mpsc::unbounded_channel();
            let link = Outgoing {
                address: address.clone(),
                version: AtomicU8::new(self.shared.version),
                queue,
                bytes: Arc::default(),
                line: Arc::default(),
                came: Notify::new(),
            };
            let link_end =
                link::QueueReceiver { waiting, bytes: Arc::clone(&link.bytes), line: Arc::clone(&link.line) };
            outgoing.insert(*id, Arc::new(link));
            self.shared.runtime.spawn(link::keep_connected(Arc::clone(&self.shared), *id, address.clone(), link_end));
        }
    }

    /// Sets the chosen configuration. Members send nothing to a removed replica, so the handshake notifies it of its removal.
    pub fn set_configuration(&self, configuration: Configuration) {
        self.shared.configuration.send_replace(Some(configuration));
    }

    /// Sends a message with the next [`PeerNetwork::flush`]. The message is lost if the peer is not connected, or its queue is full.
    pub fn send(&self, to: ReplicaId, message: &PeerMessage) {
        let Some(outgoing) = self.shared.link(to) else { return };
        let mut line = outgoing.line();
        let before = line.frames.len();
        let has_checksums = outgoing.version.load(Ordering::Relaxed) >= 2;
        frame::encode_to(
            &mut line.frames,
            message,
            if has_checksums { FrameVersion::Checked } else { FrameVersion::Plain },
        );
        let length = line.frames.len() - before;
        let waiting = outgoing.bytes.load(Ordering::Relaxed) + before;
        if length > frame::BODY_MAX || waiting + length > QUEUE_BYTES_MAX {
            line.frames.truncate(before);
        }
    }

    /// Sends messages which say that something is on disk. The caller must have the proof of that.
    pub fn send_dependent(&self, _proof: &Durable, messages: Vec<(ReplicaId, PeerMessage)>) {
        for (to, message) in messages {
            self.send(to, &message);
        }
    }

    /// Writes all messages that were sent since the last flush.
    pub fn flush(&self) {
        for link in self.shared.outgoing.lock().expect("no panic while held").values() {
            link.flush();
        }
    }

    /// The address at which a peer serves HTTP, as it said in its latest handshake.
    #[must_use]
    pub fn http_of(&self, replica: ReplicaId) -> Option<String> {
        self.shared.https.lock().expect("no panic while held").get(&replica).cloned()
    }

    /// Opens a stream on which the peer serves its blobs by HTTP.
    ///
    /// # Errors
    /// The peer cannot be reached, or the handshake fails.
    pub async fn open_stream(&self, to: ReplicaId) -> std::io::Result<PeerStream> {
        self.shared.connect(to, ConnectionPurpose::Http).await.map_err(|error| std::io::Error::other(error.to_string()))
    }

    /// Opens a stream on which the peer answers requests of this replica's clients.
    ///
    /// # Errors
    /// The peer cannot be reached, or the handshake fails.
    pub async fn open_relay(&self, to: ReplicaId) -> std::io::Result<PeerStream> {
        self.shared
            .connect(to, ConnectionPurpose::Relay)
            .await
            .map_err(|error| std::io::Error::other(error.to_string()))
    }
}

impl NetworkState {
    fn myself(&self) -> Myself {
        Myself {
            replica: self.replica,
            version: self.version,
            cluster: *self.cluster.borrow(),
            http: self.http_address.clone(),
            key: self.key.clone(),
        }
    }

    async fn connect(&self, to: ReplicaId, purpose: ConnectionPurpose) -> Result<PeerStream, HandshakeError> {
        let link = self.link(to).ok_or(HandshakeError::Unexpected(to))?;
        let Patience { dial, silence } = self.patience;
        let stream = loop {
            tokio::select! {
                // If both are ready, the new connection is used.
                biased;
                stream = tokio::time::timeout(dial, TcpStream::connect(&link.address)) => {
                    break stream.map_err(|_| HandshakeError::Silent)??;
                }
                // The peer has just connected to this replica, so it is reachable. The packets of this attempt were
                // probably lost, and TCP would send them again only after a pause.
                () = self.came(to) => {}
            }
        };
        // The handshake takes two round trips, and up to two more with TLS.
        let unacknowledged_max = if purpose == ConnectionPurpose::Messages { silence } else { UNACKNOWLEDGED_MAX };
        prepare(&stream, unacknowledged_max)?;
        let mut stream = match &self.tls {
            None => Either::Left(stream),
            Some(tls) => {
                let secured = async { Ok(tls.connect_peer(stream, &link.address).await?) };
                Either::Right(Box::new(handshake::within(silence * 2, secured).await?))
            }
        };
        let version = link.version.load(Ordering::Relaxed);
        let myself = self.myself();
        let met = handshake::connect(&mut stream, &myself, version, purpose, to, silence * 2).await;
        if let Err(HandshakeError::Version { theirs, .. }) = &met {
            // The next attempt uses a version that both know.
            link.version.store(self.version.min(*theirs), Ordering::Relaxed);
        }
        let peer = met?;
        // A replica without a cluster is joining, and may still change its ID.
        if peer.dialer_removed && myself.cluster.is_some() {
            (self.events)(PeerEvent::Removed);
        }
        self.https.lock().expect("no panic while held").insert(peer.replica, peer.http);
        Ok(stream)
    }

    /// Notes the HTTP address of a replica that has connected to this one. Two new replicas may claim the same id for a
    /// moment, so what this replica has found at the address of a member counts more.
    fn note_claimed_address(&self, replica: ReplicaId, http: String) {
        let is_member = self.link(replica).is_some();
        let mut addresses = self.https.lock().expect("no panic while held");
        if !is_member || !addresses.contains_key(&replica) {
            addresses.insert(replica, http);
        }
    }

    fn link(&self, to: ReplicaId) -> Option<Arc<Outgoing>> {
        self.outgoing.lock().expect("no panic while held").get(&to).cloned()
    }

    /// The next connection to a peer begins with the newest version.
    fn forget_version(&self, peer: ReplicaId) {
        if let Some(link) = self.link(peer) {
            link.version.store(self.version, Ordering::Relaxed);
        }
    }

    /// Waits until the peer connects to this replica.
    async fn came(&self, peer: ReplicaId) {
        match self.link(peer) {
            Some(link) => link.came.notified().await,
            None => std::future::pending().await,
        }
    }

    /// Counts a new connection for messages, and returns its number.
    fn count_connection(&self, of: ReplicaId) -> u64 {
        let mut counts = self.heard_on.lock().expect("no panic while held");
        let count = counts.entry(of).or_default();
        *count += 1;
        *count
    }

    fn complain(&self, who: Who, address: Option<SocketAddr>, error: &HandshakeError) {
        self.complaints.lock().expect("no panic while held").complain(who, address, error);
    }
}

/// Sets up a socket so that messages leave at once, and the connection ends if the peer's machine is gone or accepts
/// nothing.
fn prepare(stream: &TcpStream, unacknowledged_max: Duration) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(10))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(5))?;
    sockopt::set_tcp_keepcnt(stream, 3)?;
    give_up_after(stream, unacknowledged_max)
}

/// Ends a connection when sent bytes stay unacknowledged for this long. Only Linux has this option. Elsewhere the
/// connection ends when no more bytes can be written.
fn give_up_after(stream: &TcpStream, unacknowledged: Duration) -> std::io::Result<()> {
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(stream, u32::try_from(unacknowledged.as_millis()).unwrap_or(u32::MAX))?;
    #[cfg(not(target_os = "linux"))]
    let _ = (stream, unacknowledged);
    Ok(())
}

async fn accept_all(shared: Arc<NetworkState>, listener: TcpListener, takers: Takers) {
    let listener = match tokio::net::TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => return tracing::error!(%error, "cannot listen for connections from peers"),
    };
    let places = Arc::new(Semaphore::new(ACCEPTED_MAX));
    let mut handshakes = Handshakes::new(HANDSHAKES_MAX);
    loop {
        match listener.accept().await {
            Ok((stream, address)) => {
                if let Some(gone) = handshakes.make_room() {
                    shared.complain(Who::Stranger(gone.ip()), Some(gone), &HandshakeError::GaveWay);
                }
                let shared = Arc::clone(&shared);
                let takers = takers.clone();
                let accepting = tokio::spawn(accept_one(shared, stream, address, Arc::clone(&places), takers));
                handshakes.add(address, accepting.abort_handle());
            }
            Err(error) => {
                // Probably there are no file descriptors left, so that other connections must close first.
                shared.complain(Who::Anybody, None, &error.into());
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Runs the handshake, and starts a task for the connection if the other side is a replica.
async fn accept_one(
    shared: Arc<NetworkState>,
    stream: TcpStream,
    address: SocketAddr,
    places: Arc<Semaphore>,
    takers: Takers,
) {
    let stranger = Who::Stranger(address.ip());
    if let Err(error) = prepare(&stream, UNACKNOWLEDGED_MAX) {
        return shared.complain(stranger, Some(address), &error.into());
    }
    let secured = match &shared.tls {
        None => Ok(Either::Left(stream)),
        Some(tls) => {
            let secured = async { Ok(Either::Right(Box::new(tls.accept_peer(stream).await?))) };
            handshake::within(handshake::TIMEOUT, secured).await
        }
    };
    let mut stream = match secured {
        Ok(stream) => stream,
        Err(error) => return shared.complain(stranger, Some(address), &error),
    };
    // Members that this replica does not know yet may connect, and so may replicas that are joining and have no
    // cluster. The driver decides what their messages may do.
    let ours = *shared.cluster.borrow();
    let expected = |id: ReplicaId, theirs: Option<ClusterId>| {
        id != shared.replica
            && (shared.link(id).is_some() || (ours.is_some() && theirs.is_none_or(|it| ours == Some(it))))
    };
    let is_removed = |id| was_removed(shared.configuration.borrow().as_ref(), id);
    let (peer, purpose) = match handshake::accept(&mut stream, &shared.myself(), expected, is_removed).await {
        Ok(known) => known,
        Err(error) => return shared.complain(stranger, Some(address), &error),
    };
    let who = Who::Replica(peer.replica);
    let place = match purpose {
        // What clients ask for must not keep replicas from agreeing.
        ConnectionPurpose::Messages => None,
        ConnectionPurpose::Http | ConnectionPurpose::Relay => match places.try_acquire_owned() {
            Ok(place) => Some(place),
            Err(_) => return shared.complain(who, Some(address), &HandshakeError::Crowded),
        },
    };
    tokio::spawn(async move {
        if let Err(error) = serve_connection(&shared, stream, peer, purpose, &takers).await {
            shared.complain(who, Some(address), &error);
        }
        drop(place);
    });
}

/// IDs are never reused, so an ID below `next_id` that is not a member's will never be one.
fn was_removed(configuration: Option<&Configuration>, id: ReplicaId) -> bool {
    configuration.is_some_and(|it| id < it.next_id && !it.members.contains_key(&id))
}

/// Receives a replica's messages, or serves it blobs, until the connection ends.
async fn serve_connection(
    shared: &NetworkState,
    stream: PeerStream,
    peer: VerifiedPeer,
    purpose: ConnectionPurpose,
    (on_stream, relays): &Takers,
) -> Result<(), HandshakeError> {
    shared.note_claimed_address(peer.replica, peer.http);
    match purpose {
        ConnectionPurpose::Http => {
            on_stream(stream).await;
            Ok(())
        }
        // If too many wait, the peer finds this one closed, and asks another replica.
        ConnectionPurpose::Relay => {
            let _ = relays.try_send(stream);
            Ok(())
        }
        ConnectionPurpose::Messages => {
            let number = shared.count_connection(peer.replica);
            if let Some(outgoing) = shared.link(peer.replica) {
                outgoing.came.notify_waiters();
            }
            let receiving = async {
                match stream {
                    Either::Left(stream) => receive_messages(shared, peer.replica, stream).await,
                    Either::Right(stream) => receive_messages(shared, peer.replica, stream).await,
                }
            };
            let mut configuration = shared.configuration.subscribe();
            let removed = async { configuration.wait_for(|it| was_removed(it.as_ref(), peer.replica)).await.is_ok() };
            let result = tokio::select! {
                biased;
                result = receiving => result,
                // The peer reconnects, and learns of its removal in the handshake.
                _ = removed, if !peer.dialer_removed => Ok(()),
            };
            // If the peer has a newer connection, it has replaced this one itself. The end of this one then says
            // nothing about the peer.
            if shared.heard_on.lock().expect("no panic while held").get(&peer.replica) == Some(&number) {
                (shared.events)(PeerEvent::Reset { replica: peer.replica });
            }
            result
        }
    }
}

/// Receives a peer's messages. The end of its connection is no error, but a malformed frame is.
async fn receive_messages(
    shared: &NetworkState,
    from: ReplicaId,
    stream: impl AsyncRead + Unpin,
) -> Result<(), HandshakeError> {
    let mut stream = tokio::io::BufReader::with_capacity(64 << 10, stream);
    let mut body = Vec::new();
    loop {
        match frame::read(&mut stream, frame::BODY_MAX, &mut body).await {
            Ok(message) => (shared.events)(PeerEvent::Message { from, message }),
            Err(frame::FrameError::Io(_)) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests;
