//! The transport between two sides in one process.

use d3b::Ticket;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

struct Side {
    peers: PeerNetwork,
    heard: mpsc::UnboundedReceiver<PeerEvent>,
}

/// Both listeners are bound first, so that each side knows the other's port.
fn listeners() -> (TcpListener, TcpListener, BTreeMap<ReplicaId, String>) {
    let bind = || {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        listener
    };
    let one = bind();
    let two = bind();
    let address = |listener: &TcpListener| listener.local_addr().unwrap().to_string();
    let peers = BTreeMap::from([(ReplicaId(1), address(&one)), (ReplicaId(2), address(&two))]);
    (one, two, peers)
}

/// Long enough for a busy machine.
const PATIENCE: Patience = Patience { dial: Duration::from_secs(1), silence: Duration::from_secs(1) };

fn side(id: u32, listener: TcpListener, peers: &BTreeMap<ReplicaId, String>, on: &tokio::runtime::Handle) -> Side {
    patient_side((id, VERSION), listener, peers, on, PATIENCE)
}

fn patient_side(
    (id, version): (u32, u8),
    listener: TcpListener,
    peers: &BTreeMap<ReplicaId, String>,
    on: &tokio::runtime::Handle,
    patience: Patience,
) -> Side {
    let (hear, heard) = mpsc::unbounded_channel();
    let (_, cluster) = watch::channel(None);
    let config = PeerConfig {
        replica: ReplicaId(id),
        version,
        listener,
        peers: peers.clone(),
        key: ClusterKey::parse(b"the key of this test").unwrap(),
        tls: None,
        http_address: format!("http://h{id}"),
        cluster,
        patience,
        on_stream: Arc::new(|_| Box::pin(std::future::ready(()))),
        relays: mpsc::channel(1).0,
    };
    let on_event = move |event| match event {
        PeerEvent::Dialed { .. } | PeerEvent::Removed => {}
        PeerEvent::Message { .. } | PeerEvent::Reset { .. } => drop(hear.send(event)),
    };
    let peers = start(config, Arc::new(on_event), on);
    Side { peers, heard }
}

fn held() -> PeerMessage {
    PeerMessage::BlobHeld { digest: d3b::Digest::of(b"cat") }
}

async fn hears_a_message(side: &mut Side) -> ReplicaId {
    loop {
        if let PeerEvent::Message { from, .. } = side.heard.recv().await.unwrap() {
            return from;
        }
    }
}

async fn says_until_heard(from: &Side, to: &mut Side) -> ReplicaId {
    let mut again = tokio::time::interval(Duration::from_millis(20));
    loop {
        tokio::select! {
            heard = hears_a_message(to) => return heard,
            _ = again.tick() => {
                from.peers.send(to.peers.shared.replica, &held());
                from.peers.flush();
            }
        }
    }
}

#[test]
fn replicas_speak_the_newest_version_that_both_know() {
    let (one, two, peers) = listeners();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut newer = patient_side((1, VERSION + 1), one, &peers, runtime.handle(), PATIENCE);
    let mut older = side(2, two, &peers, runtime.handle());
    runtime.block_on(async {
        assert_eq!(says_until_heard(&newer, &mut older).await, ReplicaId(1));
        assert_eq!(says_until_heard(&older, &mut newer).await, ReplicaId(2));
    });
    let spoken = |side: &Side, to| side.peers.shared.link(ReplicaId(to)).unwrap().version.load(Ordering::Relaxed);
    assert_eq!((spoken(&newer, 2), spoken(&older, 1)), (VERSION, VERSION));
}

#[test]
fn messages_arrive_and_a_death_is_noticed_at_once() {
    let (one, two, peers) = listeners();
    let address: std::net::SocketAddr = peers[&ReplicaId(2)].parse().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut first = side(1, one, &peers, runtime.handle());
    let other = tokio::runtime::Runtime::new().unwrap();
    let mut second = side(2, two, &peers, other.handle());
    runtime.block_on(async {
        assert_eq!(says_until_heard(&first, &mut second).await, ReplicaId(1));
        assert_eq!(says_until_heard(&second, &mut first).await, ReplicaId(2));
        assert_eq!(first.peers.http_of(ReplicaId(2)).as_deref(), Some("http://h2"));
    });
    drop(second);
    other.shutdown_background();
    runtime.block_on(async {
        while !matches!(first.heard.recv().await.unwrap(), PeerEvent::Reset { replica: ReplicaId(2) }) {}
    });
    // It comes back at the same address, and its messages arrive again.
    let listener = loop {
        match TcpListener::bind(address) {
            Ok(listener) => break listener,
            Err(_) => std::thread::yield_now(),
        }
    };
    listener.set_nonblocking(true).unwrap();
    let mut second = side(2, listener, &peers, runtime.handle());
    runtime.block_on(async {
        assert_eq!(says_until_heard(&first, &mut second).await, ReplicaId(1));
    });
}

#[test]
fn a_peer_that_accepts_and_stays_silent_is_dialled_again() {
    let (one, two, peers) = listeners();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let patience = Patience { dial: Duration::from_secs(1), silence: Duration::from_millis(20) };
    let mut first = patient_side((1, VERSION), one, &peers, runtime.handle(), patience);
    // The peer behaves like a stopped process: the kernel accepts connections for it.
    two.set_nonblocking(false).unwrap();
    let silent: Vec<_> = (0..3).map(|_| two.accept().unwrap()).collect();
    // Silence is not a refusal.
    assert!(first.heard.try_recv().is_err(), "silence was reported as the end of a process");
    drop(silent);
}

/// The peer has replaced a connection, but the packets that close the old one were lost.
#[test]
fn the_end_of_an_older_connection_says_nothing_about_a_peer_that_has_a_newer_one() {
    let (one, two, peers) = listeners();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut first = side(1, one, &peers, runtime.handle());
    let two_says = Myself {
        replica: ReplicaId(2),
        version: VERSION,
        cluster: None,
        http: String::new(),
        key: ClusterKey::parse(b"the key of this test").unwrap(),
    };
    let connect = async || {
        let mut stream = TcpStream::connect(&peers[&ReplicaId(1)]).await.unwrap();
        let limit = Duration::from_secs(60);
        handshake::connect(&mut stream, &two_says, VERSION, ConnectionPurpose::Messages, ReplicaId(1), limit)
            .await
            .unwrap();
        stream.write_all(&frame::encode(&held())).await.unwrap();
        stream
    };
    runtime.block_on(async {
        // The first message of each connection is received before the next connection is opened.
        let mut older = connect().await;
        assert_eq!(hears_a_message(&mut first).await, ReplicaId(2));
        let mut newer = connect().await;
        assert_eq!(hears_a_message(&mut first).await, ReplicaId(2));
        older.shutdown().await.unwrap();
        // The replica closes its side once it has noticed the end.
        assert_eq!(older.read(&mut [0]).await.unwrap(), 0);
        newer.write_all(&frame::encode(&held())).await.unwrap();
        let next = first.heard.recv().await.unwrap();
        assert!(matches!(next, PeerEvent::Message { .. }), "{next:?}");
        drop(newer);
        let next = first.heard.recv().await.unwrap();
        assert!(matches!(next, PeerEvent::Reset { .. }), "{next:?}");
    });
    drop(two);
}

#[test]
fn silent_connections_keep_no_replica_out() {
    let (one, two, peers) = listeners();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut first = side(1, one, &peers, runtime.handle());
    let connect = || std::net::TcpStream::connect(&peers[&ReplicaId(1)]).unwrap();
    let crowd: Vec<_> = (0..2 * ACCEPTED_MAX).map(|_| connect()).collect();
    let second = side(2, two, &peers, runtime.handle());
    runtime.block_on(async {
        assert_eq!(says_until_heard(&second, &mut first).await, ReplicaId(2));
    });
    // Room was made by closing the oldest handshakes, not by their timeout: the newest one is still open.
    let youngest = crowd.last().unwrap();
    youngest.set_nonblocking(true).unwrap();
    assert_eq!(youngest.peek(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
}

#[test]
fn a_peer_that_is_not_there_costs_no_memory() {
    let (one, two, peers) = listeners();
    drop(two);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let first = side(1, one, &peers, runtime.handle());
    let command = bytes::Bytes::from(vec![0; 1 << 20]);
    for id in 0..200 {
        first.peers.send(ReplicaId(2), &PeerMessage::Forward { ticket: Ticket(id), command: command.clone() });
        first.peers.flush();
    }
    let waiting = first.peers.shared.link(ReplicaId(2)).expect("it is a member").bytes.load(Ordering::Relaxed);
    assert!(waiting <= QUEUE_BYTES_MAX, "{waiting} bytes wait");
}
