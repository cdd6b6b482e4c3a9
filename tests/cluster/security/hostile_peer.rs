//! Malicious connections to the peer port, with and without the cluster key.
//!
//! This file reimplements the handshake and framing, so it also fails if their encoding changes. `D3B_EFFORT`
//! raises the number of connections, and `D3B_SEED` sets the seed.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use d3b::{ClusterId, ReplicaId, Slot, Ticket, effort};
use d3b_driver::PeerMessage;
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::types::{Ballot, Epoch, LogTime};
use d3b_tests::load::WriteLoad;
use d3b_tests::process::{is_alive, peak_memory, reset_peak_memory};
use d3b_tests::rng::Random;
use d3b_tests::workers::SetOnDrop;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use hmac::{Hmac, KeyInit as _, Mac as _};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::Sha256;

/// The cluster key.
const KEY: &[u8] = b"0123456789abcdef0123456789abcdef";
/// Maximum memory growth per replica, in bytes: two maximum-size frames plus slack.
const GROWTH_MAX: u64 = 192 << 20;

/// Total idle connections opened to two replicas, which exceeds their limit.
const IDLE_CONNECTIONS: usize = 700;

#[derive(Debug, Clone, Serialize)]
enum ForgedPurpose {
    Messages,
    _Http,
    Relay,
}

#[derive(Debug, Clone, Serialize)]
struct ForgedHello {
    magic: [u8; 4],
    purpose: ForgedPurpose,
    replica: ReplicaId,
    process: u64,
    cluster: Option<ClusterId>,
    http: String,
    nonce: [u8; 32],
}

#[derive(Debug, Deserialize)]
enum HelloResponse {
    Hello {
        replica: ReplicaId,
        process: u64,
        cluster: Option<ClusterId>,
        http: String,
        nonce: [u8; 32],
        proof: [u8; 32],
    },
    Rejected {
        reason: String,
    },
}

#[derive(Debug, Deserialize)]
enum ProofVerdict {
    Welcome,
    Rejected { reason: String },
}

/// Encodes a frame: length, version, body.
fn frame(version: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len() + 1).expect("body too large");
    [&length.to_le_bytes()[..], &[version], body].concat()
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    frame(1, &postcard::to_vec(value).expect("failed to serialize"))
}

/// Reads one frame, or returns `None` if the replica has closed the connection.
fn receive<T: for<'de> Deserialize<'de>>(stream: &mut TcpStream) -> Option<T> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).ok()?;
    let mut body = vec![0; usize::try_from(u32::from_le_bytes(length)).ok()?];
    stream.read_exact(&mut body).ok()?;
    postcard::from_bytes(body.get(1..)?).ok()
}

/// Sends bytes, ignoring errors because the replica may have closed the connection.
fn send(stream: &mut TcpStream, bytes: &[u8]) {
    let _ = stream.write_all(bytes);
}

fn hello(replica: u32, cluster: Option<ClusterId>, random: &mut Random) -> ForgedHello {
    let mut nonce = [0; 32];
    nonce[..8].copy_from_slice(&random.word().to_le_bytes());
    let http = "http://127.0.0.1:1".to_owned();
    ForgedHello {
        magic: *b"d3b\x01",
        purpose: ForgedPurpose::Messages,
        replica: ReplicaId(replica),
        process: 1,
        cluster,
        http,
        nonce,
    }
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("failed to connect to peer port");
    stream.set_read_timeout(Some(Duration::from_secs(10))).expect("failed to set socket option");
    stream
}

/// A handshake's result and the bytes it sent.
struct Handshake {
    stream: TcpStream,
    cluster: Option<ClusterId>,
    rejected: Option<String>,
    sent: Vec<u8>,
}

/// Performs the handshake as the replica named in `hello`, using `key`.
fn perform_handshake(address: SocketAddr, hello: &ForgedHello, key: &[u8]) -> Handshake {
    let mut stream = connect(address);
    let mut sent = encode(hello);
    send(&mut stream, &sent);
    let (replica, process, cluster, nonce) = match receive(&mut stream) {
        Some(HelloResponse::Hello { replica, process, cluster, nonce, http, proof }) => {
            assert!(http.starts_with("http://"), "{http}");
            assert_ne!(proof, [0; 32], "the server must prove that it has the key");
            (replica, process, cluster, nonce)
        }
        Some(HelloResponse::Rejected { reason }) => {
            return Handshake { stream, cluster: None, rejected: Some(reason), sent };
        }
        None => return Handshake { stream, cluster: None, rejected: Some("no response".to_owned()), sent },
    };
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts any key length");
    mac.update(b"d3b peer handshake v1\0connects");
    mac.update(&postcard::to_vec(&(hello, replica, process, cluster, nonce)).expect("failed to serialize"));
    let proof: [u8; 32] = mac.finalize().into_bytes().into();
    let proof = encode(&proof);
    send(&mut stream, &proof);
    sent.extend(proof);
    let rejected = match receive(&mut stream) {
        Some(ProofVerdict::Welcome) => None,
        Some(ProofVerdict::Rejected { reason }) => Some(reason),
        None => Some("no verdict".to_owned()),
    };
    Handshake { stream, cluster, rejected, sent }
}

/// Starts three replicas that use [`KEY`].
fn cluster_with_key(directory: &Path) -> Cluster {
    let key = directory.join("key");
    std::fs::write(&key, KEY).expect("failed to write file");
    Cluster::with(ClusterOptions::default().flag("--cluster-key-file", &key.display().to_string()))
}

fn peer_address(cluster: &Cluster, id: u32) -> SocketAddr {
    let info = cluster.replica(id).cluster_info();
    let member =
        info.replicas.into_iter().find(|member| member.id == id).expect("replica missing from its own member list");
    member.peer.parse().expect("invalid address")
}

fn wait_for_log_line(cluster: &Cluster, id: u32, what: &[&str]) {
    wait_until(&format!("the log of replica {id} contains {what:?}"), || {
        cluster.replica(id).output().lines().any(|line| what.iter().all(|word| line.contains(word)))
    });
}

/// Sends garbage before the handshake, or attempts an invalid handshake.
fn attack_before_handshake(address: SocketAddr, random: &mut Random) {
    match random.below(7) {
        0 => {
            let length = usize::try_from(random.below(5_000)).expect("value out of range");
            let garbage: Vec<u8> = (0..length).map(|_| random.word().to_le_bytes()[0]).collect();
            send(&mut connect(address), &garbage);
        }
        1 => {
            let length = *random.pick(&[0, 1, 4 << 10, (4 << 10) + 1, 64 << 20, u32::MAX]);
            send(&mut connect(address), &length.to_le_bytes());
        }
        2 => {
            let version = random.word().to_le_bytes()[0] | 2;
            let body = postcard::to_vec(&hello(2, None, random)).expect("failed to serialize");
            send(&mut connect(address), &frame(version, &body));
        }
        3 => {
            let mut bytes = encode(&hello(2, None, random));
            bytes.truncate(usize::try_from(random.below(bytes.len() as u64)).expect("value out of range"));
            send(&mut connect(address), &bytes);
        }
        4 => {
            let mut bytes = encode(&hello(2, None, random));
            let index = usize::try_from(random.below(bytes.len() as u64)).expect("value out of range");
            bytes[index] ^= random.word().to_le_bytes()[0] | 1;
            send(&mut connect(address), &bytes);
        }
        5 => send(&mut connect(address), b"GET /v1/cluster HTTP/1.1\r\nHost: d3b\r\n\r\n"),
        _ => {
            // A joining replica may use any ID. With the key it is accepted, but its messages are ignored until it is a
            // member.
            let unknown = u32::try_from(random.below(100)).expect("value out of range") + 4;
            let wrong = b"another key of the same length..";
            assert!(perform_handshake(address, &hello(unknown, None, random), wrong).rejected.is_some());
            let mut handshake = perform_handshake(address, &hello(unknown, None, random), KEY);
            assert_eq!(handshake.rejected, None);
            let cluster = handshake.cluster.expect("missing cluster ID");
            attack_after_handshake(&mut handshake.stream, cluster, random);
        }
    }
}

/// Sends malicious frames after a successful handshake.
fn attack_after_handshake(stream: &mut TcpStream, cluster: ClusterId, random: &mut Random) {
    let envelope = |random: &mut Random, ballot: Ballot| {
        let message = match random.below(3) {
            0 => Message::Prepare { ballot, from: Slot(1) },
            1 => Message::Nack { ballot, promised: ballot, want: Slot(u64::MAX), round: u64::MAX },
            _ => Message::Accept {
                ballot,
                start: Slot(u64::MAX),
                entries: Vec::new(),
                commit: Slot(0),
                round: 0,
                time: LogTime::default(),
            },
        };
        PeerMessage::Paxos(Envelope { cluster, epoch: Epoch(0), from: ReplicaId(2), to: ReplicaId(1), message })
    };
    match random.below(8) {
        0 => {
            let garbage: Vec<u8> = (0..200).map(|_| random.word().to_le_bytes()[0]).collect();
            send(stream, &frame(1, &garbage));
        }
        1 => send(stream, &frame(7, b"of another build")),
        2 => send(stream, &u32::MAX.to_le_bytes()),
        3 => {
            let mut bytes = encode(&envelope(random, Ballot { round: 1 << 60, replica: ReplicaId(2) }));
            bytes.truncate(bytes.len() - 1);
            send(stream, &bytes);
        }
        4 => {
            let message = envelope(random, Ballot { round: 1, replica: ReplicaId(2) });
            let body = postcard::to_vec(&message).expect("failed to serialize");
            send(stream, &frame(1, &[&body[..], b"more"].concat()));
        }
        5 => {
            // Each message is dropped or rejected, and none is retained in memory.
            for _ in 0..2_000 {
                let message = envelope(random, Ballot { round: u64::MAX, replica: ReplicaId(2) });
                send(stream, &encode(&message));
            }
        }
        6 => send(
            stream,
            &encode(&PeerMessage::Forward {
                ticket: Ticket(1),
                command: vec![0xaa; 1 << 20].into(),
                need: d3b_driver::Need::Write,
                hold_ms: None,
            }),
        ),
        _ => {
            // An incomplete frame.
            send(stream, &(60_u32 << 20).to_le_bytes());
            send(stream, &[1; 1_000]);
        }
    }
}

#[test]
fn survives_malicious_peer_traffic() {
    let seed = effort::replayed_seed().unwrap_or(1);
    let rounds = effort::count(300, 3_000);
    let mut random = Random::new(seed);
    let directory = tempfile::tempdir().expect("failed to create temp directory");
    let cluster = cluster_with_key(directory.path());
    let pids: Vec<u32> = cluster.ids().into_iter().map(|id| cluster.replica(id).pid()).collect();
    let load = WriteLoad::start(&cluster, 3);
    load.wait_for_more(20);
    let before: Vec<u64> = pids.iter().map(|pid| peak_memory(*pid)).collect();
    pids.iter().for_each(|pid| reset_peak_memory(*pid));
    let address = peer_address(&cluster, 1);

    // Another process cannot pass for replica 2, even with the key. This one finds out that replica's process ID.
    assert!(perform_handshake(address, &hello(2, None, &mut random), KEY).rejected.is_some());
    let mut probe = connect(peer_address(&cluster, 2));
    send(&mut probe, &encode(&hello(3, None, &mut random)));
    let Some(HelloResponse::Hello { process, .. }) = receive(&mut probe) else { panic!("replica 2 has not responded") };
    let as_second = |cluster, random: &mut Random| ForgedHello { process, ..hello(2, cluster, random) };

    // The handshake succeeds with the key, but cannot be replayed on another connection.
    let first = perform_handshake(address, &as_second(None, &mut random), KEY);
    assert_eq!(first.rejected, None);
    let ours = first.cluster.expect("missing cluster ID");
    let mut replayed = connect(address);
    send(&mut replayed, &first.sent);
    assert!(matches!(receive(&mut replayed), Some(HelloResponse::Hello { .. })));
    let verdict = receive(&mut replayed);
    assert!(matches!(verdict, Some(ProofVerdict::Rejected { .. })), "replayed handshake was not rejected: {verdict:?}");
    let wrong = perform_handshake(address, &hello(3, Some(ours), &mut random), b"another key of the same length..");
    assert!(wrong.rejected.is_some());
    let foreign = perform_handshake(address, &hello(3, Some(ClusterId([9; 16])), &mut random), KEY);
    assert!(foreign.rejected.is_some());

    for _ in 0..rounds {
        if random.percent(60) {
            attack_before_handshake(address, &mut random);
        } else {
            let mut handshake = perform_handshake(address, &as_second(Some(ours), &mut random), KEY);
            assert_eq!(handshake.rejected, None, "the correct key must be accepted");
            attack_after_handshake(&mut handshake.stream, ours, &mut random);
        }
    }

    // The cluster stayed available throughout.
    load.wait_for_more(20);
    let record = load.finish();
    record.verify_everywhere(&cluster);
    for (pid, before) in pids.iter().zip(before) {
        assert!(is_alive(*pid), "process {pid} exited");
        let after = peak_memory(*pid);
        assert!(after < before + GROWTH_MAX, "process {pid} grew from {before} to {after} bytes");
    }
    wait_for_log_line(&cluster, 1, &["WARN", "127.0.0.1", "has a different cluster key"]);
    wait_for_log_line(&cluster, 1, &["WARN", "127.0.0.1", "belongs to cluster"]);
    wait_for_log_line(&cluster, 1, &["WARN", "replica 2", "frame"]);
    wait_for_log_line(&cluster, 1, &["WARN", "peer=2", "invalid consensus message"]);
}

#[test]
fn relay_requires_key_by_default() {
    let data_home = tempfile::tempdir().expect("failed to create temp directory");
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(1));
    cluster.replica_mut(1).set_environment("XDG_DATA_HOME", data_home.path());
    cluster.start_all();
    let address = peer_address(&cluster, 1);
    let account = json!({"account": "root", "password": "a long password", "role": "admin"});
    cluster.replica(1).post("/v1/accounts", &account).expect(201);

    let list_accounts_as_operator = |key: &[u8]| {
        let hello = ForgedHello { purpose: ForgedPurpose::Relay, ..hello(2, None, &mut Random::new(1)) };
        let mut stream = perform_handshake(address, &hello, key).stream;
        let client =
            json!({"sender": {"is_local": true, "is_operator": true, "is_encrypted": false}, "request_id": "1"});
        let head = format!("Host: peer\r\nConnection: close\r\nd3b-relayed-for: {client}");
        send(&mut stream, format!("GET /v1/accounts HTTP/1.1\r\n{head}\r\n\r\n").as_bytes());
        let mut response = String::new();
        // A rejected connection may be reset.
        let _ = stream.read_to_string(&mut response);
        response
    };
    for wrong in [&b""[..], b"authenticated by mutual TLS", KEY] {
        assert_eq!(list_accounts_as_operator(wrong), "");
    }
    let key = std::fs::read(data_home.path().join("d3b/cluster.key")).expect("failed to read generated key");
    assert!(list_accounts_as_operator(key.trim_ascii()).contains("\"root\""));
}

#[test]
fn replicas_without_usable_home_share_key() {
    let temp = tempfile::tempdir().expect("failed to create temp directory");
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(2));
    // One home directory is not writable; the other is the data directory, as in the package and the container image.
    for (id, home) in [(1, "/dev/null".into()), (2, cluster.replica(2).data_dir.clone())] {
        cluster.replica_mut(id).set_environment("XDG_DATA_HOME", home);
        cluster.replica_mut(id).set_environment("TMPDIR", temp.path());
    }
    cluster.start_all();
    cluster.create("shop");

    cluster.replica_mut(1).kill();
    cluster.replica_mut(1).set_environment("TMPDIR", "/dev/null");
    cluster.replica_mut(1).start();
    assert!(!cluster.replica_mut(1).wait_for_exit().success());
    wait_for_log_line(&cluster, 1, &["cannot create a cluster key", "--cluster-key-file"]);
}

/// Whether the connection is still open.
fn is_open(stream: &TcpStream) -> bool {
    stream.set_nonblocking(true).expect("failed to set socket option");
    stream.peek(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

#[test]
fn idle_connections_do_not_block_peers() {
    let directory = tempfile::tempdir().expect("failed to create temp directory");
    let mut cluster = cluster_with_key(directory.path());
    cluster.create("shop");
    let others: Vec<SocketAddr> = [1, 2].into_iter().map(|id| peer_address(&cluster, id)).collect();
    let stop = AtomicBool::new(false);
    let saturated = AtomicBool::new(false);
    std::thread::scope(|scope| {
        // Keep more connections open than the replicas accept, replacing any that are closed.
        scope.spawn(|| {
            let mut idle: Vec<TcpStream> = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                if idle.len() >= IDLE_CONNECTIONS {
                    saturated.store(true, Ordering::Relaxed);
                    idle.retain(is_open);
                }
                for address in &others {
                    idle.extend(TcpStream::connect_timeout(address, Duration::from_millis(20)).ok());
                }
            }
        });
        let _end = SetOnDrop(&stop);
        wait_until("both replicas have too many connections", || saturated.load(Ordering::Relaxed));
        // Replica 3 can reconnect after a restart, and the cluster then works without replica 1.
        cluster.replica_mut(3).kill();
        cluster.replica_mut(3).start_ready();
        cluster.replica_mut(1).kill();
        for n in 0..10 {
            assert_eq!(cluster.replica(3).sql("shop", "SELECT ?", json!([n])), json!([[n]]));
        }
    });
}
