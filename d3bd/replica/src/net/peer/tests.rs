//! Tests of the transport, with both ends in one process.

use d3b::Ticket;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

struct Side {
    peers: Arc<PeerNetwork>,
    received: mpsc::UnboundedReceiver<PeerEvent>,
}

/// Binds both listeners first, so that each side can be given the other's port.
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
const TIMEOUTS: Timeouts =
    Timeouts { dial: Duration::from_secs(1), silence: Duration::from_secs(1), progress: Duration::from_secs(1) };

fn side(id: u32, listener: TcpListener, peers: &BTreeMap<ReplicaId, String>, on: &tokio::runtime::Handle) -> Side {
    side_with(id, VERSION, listener, peers, on, TIMEOUTS)
}

fn side_with(
    id: u32,
    version: u8,
    listener: TcpListener,
    peers: &BTreeMap<ReplicaId, String>,
    on: &tokio::runtime::Handle,
    timeouts: Timeouts,
) -> Side {
    let (sender, received) = mpsc::unbounded_channel();
    let (_, cluster) = watch::channel(None);
    let config = PeerConfig {
        replica: ReplicaId(id),
        version,

        key: ClusterKey::parse(b"the key of this test").unwrap(),
        tls: None,
        http_address: format!("http://h{id}"),
        cluster,
        timeouts,
    };
    let on_event = move |event| match event {
        PeerEvent::Dialed { .. } | PeerEvent::Receiving(_) | PeerEvent::Removed => {}
        PeerEvent::Message { .. } | PeerEvent::Reset(_) => drop(sender.send(event)),
    };
    let network = start(config, Arc::new(on_event), on);
    network.listen(listener, Arc::new(|_, _, _| Box::pin(std::future::ready(()))));
    network.connect_with(peers);
    Side { peers: network, received }
}

fn held() -> PeerMessage {
    PeerMessage::BlobHeld { digest: d3b::Digest::of(b"cat") }
}

async fn receive_message(side: &mut Side) -> ReplicaId {
    loop {
        if let PeerEvent::Message { from, .. } = side.received.recv().await.unwrap() {
            return from;
        }
    }
}

async fn send_until_received(from: &Side, to: &mut Side) -> ReplicaId {
    let mut again = tokio::time::interval(Duration::from_millis(20));
    loop {
        tokio::select! {
            received = receive_message(to) => return received,
            _ = again.tick() => {
                from.peers.send(to.peers.replica(), &held());
                from.peers.flush();
            }
        }
    }
}

#[test]
fn negotiates_highest_common_version() {
    let (one, two, peers) = listeners();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut newer = side_with(1, VERSION + 1, one, &peers, runtime.handle(), TIMEOUTS);
    let mut older = side(2, two, &peers, runtime.handle());
    runtime.block_on(async {
        assert_eq!(send_until_received(&newer, &mut older).await, ReplicaId(1));
        assert_eq!(send_until_received(&older, &mut newer).await, ReplicaId(2));
    });
    let negotiated = |side: &Side, to| side.peers.link(ReplicaId(to)).unwrap().version.load(Ordering::Relaxed);
    assert_eq!((negotiated(&newer, 2), negotiated(&older, 1)), (VERSION, VERSION));
}

/// The process at the observed IP address may be a copy, whose original is down.
#[cfg(target_os = "linux")]
#[test]
fn tries_observed_address_only_if_the_named_host_does_not_refuse() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for (host, is_reached) in [("localhost", false), ("gone.invalid", true)] {
        let (one, two, mut peers) = listeners();
        let port = two.local_addr().unwrap().port();
        let elsewhere = TcpListener::bind(("127.0.0.2", port)).unwrap();
        elsewhere.set_nonblocking(true).unwrap();
        drop(two);
        peers.insert(ReplicaId(2), format!("{host}:{port}"));
        let first = side(1, one, &peers, runtime.handle());
        // It cannot connect, so the observed address stays as it is set here.
        let _copy = side(2, elsewhere, &BTreeMap::from([(ReplicaId(1), "127.0.0.1:1".to_owned())]), runtime.handle());
        first.peers.suggest_addresses(&BTreeMap::from([(ReplicaId(2), [127, 0, 0, 2].into())]));
        let connected = runtime.block_on(first.peers.connect(ReplicaId(2), ConnectionPurpose::Membership));
        assert_eq!(connected.is_ok(), is_reached, "{host}");
    }
}

#[test]
fn delivers_messages_and_detects_peer_exit() {
    let (one, two, peers) = listeners();
    let address: std::net::SocketAddr = peers[&ReplicaId(2)].parse().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut first = side(1, one, &peers, runtime.handle());
    let other = tokio::runtime::Runtime::new().unwrap();
    let mut second = side(2, two, &peers, other.handle());
    runtime.block_on(async {
        assert_eq!(send_until_received(&first, &mut second).await, ReplicaId(1));
        assert_eq!(send_until_received(&second, &mut first).await, ReplicaId(2));
        assert_eq!(first.peers.http_of(ReplicaId(2)).as_deref(), Some("http://h2"));
    });
    drop(second);
    drop(other);
    runtime
        .block_on(async { while !matches!(first.received.recv().await.unwrap(), PeerEvent::Reset(ReplicaId(2))) {} });
    // The peer restarts at the same address and receives messages again.
    let listener = loop {
        match TcpListener::bind(address) {
            Ok(listener) => break listener,
            Err(_) => std::thread::yield_now(),
        }
    };
    listener.set_nonblocking(true).unwrap();
    let mut second = side(2, listener, &peers, runtime.handle());
    runtime.block_on(async {
        assert_eq!(send_until_received(&first, &mut second).await, ReplicaId(1));
    });
}

#[test]
fn redials_silent_peer() {
    let (one, two, peers) = listeners();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let timeouts = Timeouts { silence: Duration::from_millis(20), ..TIMEOUTS };
    let mut first = side_with(1, VERSION, one, &peers, runtime.handle(), timeouts);
    // Simulate a suspended process: the kernel still accepts its connections.
    two.set_nonblocking(false).unwrap();
    let silent: Vec<_> = (0..3).map(|_| two.accept().unwrap()).collect();
    // Silence is not a reset.
    assert!(first.received.try_recv().is_err(), "silence was reported as a connection reset");
    drop(silent);
}

/// The peer has replaced a connection, but the packets closing the old one were lost.
#[test]
fn closing_superseded_connection_is_not_a_reset() {
    let (one, two, peers) = listeners();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut first = side(1, one, &peers, runtime.handle());
    let identity = LocalIdentity {
        process: 1,
        replica: ReplicaId(2),
        version: VERSION,
        cluster: None,
        http: String::new(),
        key: ClusterKey::parse(b"the key of this test").unwrap(),
    };
    let connect = async || {
        let mut stream = TcpStream::connect(&peers[&ReplicaId(1)]).await.unwrap();
        let limit = Duration::from_secs(60);
        handshake::connect(&mut stream, &identity, VERSION, ConnectionPurpose::Messages, Some(ReplicaId(1)), limit)
            .await
            .unwrap();
        stream.write_all(&frame::encode(&held())).await.unwrap();
        stream
    };
    runtime.block_on(async {
        // Receive each connection's first message before opening the next.
        let mut older = connect().await;
        assert_eq!(receive_message(&mut first).await, ReplicaId(2));
        let mut newer = connect().await;
        assert_eq!(receive_message(&mut first).await, ReplicaId(2));
        older.shutdown().await.unwrap();
        // The replica closes its side once it sees EOF.
        assert_eq!(older.read(&mut [0]).await.unwrap(), 0);
        newer.write_all(&frame::encode(&held())).await.unwrap();
        let next = first.received.recv().await.unwrap();
        assert!(matches!(next, PeerEvent::Message { .. }), "{next:?}");
        drop(newer);
        let next = first.received.recv().await.unwrap();
        assert!(matches!(next, PeerEvent::Reset(_)), "{next:?}");
    });
    drop(two);
}

#[test]
fn idle_connections_do_not_lock_out_replicas() {
    let (one, two, peers) = listeners();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut first = side(1, one, &peers, runtime.handle());
    let connect = || std::net::TcpStream::connect(&peers[&ReplicaId(1)]).unwrap();
    let crowd: Vec<_> = (0..2 * ACCEPTED_MAX).map(|_| connect()).collect();
    let second = side(2, two, &peers, runtime.handle());
    runtime.block_on(async {
        assert_eq!(send_until_received(&second, &mut first).await, ReplicaId(2));
    });
    // The oldest handshakes were evicted rather than timed out: the newest is still open.
    let youngest = crowd.last().unwrap();
    youngest.set_nonblocking(true).unwrap();
    assert_eq!(youngest.peek(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
}

#[test]
fn queue_for_unreachable_peer_is_bounded() {
    let (one, two, peers) = listeners();
    drop(two);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let first = side(1, one, &peers, runtime.handle());
    let command = bytes::Bytes::from(vec![0; 1 << 20]);
    for id in 0..200 {
        first.peers.send(
            ReplicaId(2),
            &PeerMessage::Forward {
                ticket: Ticket(id),
                command: command.clone(),
                need: d3b_driver::Need::Write,
                hold_ms: None,
            },
        );
        first.peers.flush();
    }
    let waiting = first.peers.link(ReplicaId(2)).expect("replica 2 is a member").state.bytes.load(Ordering::Relaxed);
    assert!(waiting <= QUEUE_BYTES_MAX, "{waiting} bytes are queued");
}
