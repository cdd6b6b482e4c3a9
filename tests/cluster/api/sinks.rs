//! Webhook sinks, tested against loopback receivers.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use d3b::Code;
use d3b::api::sinks::{SinkChanged, SinkInfo, SinkList};
use d3b::tls::TlsIdentity;
use d3b_tests::{Cluster, ClusterOptions, wait_for, wait_until};
use hmac::{Hmac, KeyInit as _, Mac as _};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

use crate::security::tls::Authority;

/// How a receiver responds.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) enum Behavior {
    #[default]
    Accepts,
    Fails,
    Hangs,
    Redirects,
    /// Accepts the request and responds with a 1 GiB body.
    Floods,
}

#[derive(Debug, Clone)]
struct HookRequest {
    behavior: Behavior,
    headers: BTreeMap<String, String>,
    body: String,
}

/// A webhook receiver.
#[derive(Clone)]
pub(super) struct TestWebhook {
    pub url: String,
    behavior: Arc<Mutex<Behavior>>,
    requests: Arc<Mutex<Vec<HookRequest>>>,
}

impl TestWebhook {
    pub fn new(behavior: Behavior) -> TestWebhook {
        TestWebhook::listen(behavior, None)
    }

    fn listen(behavior: Behavior, tls: Option<Arc<ServerConfig>>) -> TestWebhook {
        let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind");
        let scheme = if tls.is_some() { "https" } else { "http" };
        let port = listener.local_addr().expect("failed to get local address").port();
        let url = format!("{scheme}://localhost:{port}/hook");
        let hook = TestWebhook { url, behavior: Arc::new(Mutex::new(behavior)), requests: Arc::default() };
        let listening = hook.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let hook = listening.clone();
                let tls = tls.clone();
                std::thread::spawn(move || match tls {
                    None => hook.serve(stream),
                    Some(tls) => {
                        hook.serve(StreamOwned::new(ServerConnection::new(tls).expect("TLS setup failed"), stream))
                    }
                });
            }
        });
        hook
    }

    fn serve(&self, stream: impl Read + Write) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        while stream.skip_until(b'\n')? > 0 {
            let lines = stream.by_ref().lines().map_while(Result::ok);
            let header = |line: String| line.split_once(": ").map(|(name, value)| (name.to_owned(), value.to_owned()));
            let headers: BTreeMap<String, String> = lines.map_while(header).collect();
            let length = headers.get("content-length").and_then(|length| length.parse().ok());
            let mut body = vec![0; length.ok_or(io::ErrorKind::UnexpectedEof)?];
            stream.read_exact(&mut body)?;
            let behavior = *self.behavior.lock().expect("a thread panicked");
            let body = String::from_utf8(body).expect("expected UTF-8 text");
            self.requests.lock().expect("a thread panicked").push(HookRequest { behavior, headers, body });
            let (head, length) = match behavior {
                Behavior::Accepts => ("200 OK", 2),
                Behavior::Fails => ("500 Oops", 2),
                Behavior::Redirects => ("307 Elsewhere\r\nLocation: /elsewhere", 0),
                Behavior::Floods => ("200 OK", 1 << 30),
                Behavior::Hangs => continue,
            };
            stream.get_mut().write_all(format!("HTTP/1.1 {head}\r\nContent-Length: {length}\r\n\r\n").as_bytes())?;
            io::copy(&mut io::repeat(b'x').take(length), stream.get_mut())?;
        }
        Ok(())
    }

    fn set_behavior(&self, behavior: Behavior) {
        *self.behavior.lock().expect("a thread panicked") = behavior;
    }

    fn requests(&self) -> Vec<HookRequest> {
        self.requests.lock().expect("a thread panicked").clone()
    }

    /// The lines this receiver has acknowledged.
    pub fn lines(&self) -> Vec<Value> {
        let taken =
            self.requests().into_iter().filter(|it| matches!(it.behavior, Behavior::Accepts | Behavior::Floods));
        let text: String = taken.map(|request| request.body).collect();
        serde_json::Deserializer::from_str(&text).into_iter().map(|line| line.expect("invalid JSON")).collect()
    }

    /// Waits until the acknowledged lines have the given `op` values.
    #[track_caller]
    fn wait_for_ops(&self, expected: &[&str]) {
        wait_until("the receiver has enough lines", || self.lines().len() >= expected.len());
        assert_eq!(self.lines().iter().map(|line| line["op"].clone()).collect::<Vec<_>>(), expected);
    }
}

/// Runs `d3bctl` and returns its stdout.
#[track_caller]
fn d3bctl(cluster: &Cluster, words: &[&str]) -> String {
    let output = cluster.d3bctl_at(&cluster.live()).args(words).output().expect("failed to run d3bctl");
    assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("expected UTF-8 text")
}

/// Adds a sink to the `shop` database and returns its ID.
#[track_caller]
fn add(cluster: &Cluster, url: &str, flags: &[&str]) -> u64 {
    let response = d3bctl(cluster, &[&["-o", "json", "sink", "add", "shop", url], flags].concat());
    serde_json::from_str::<SinkChanged>(&response).expect("invalid JSON").id
}

fn list(cluster: &Cluster) -> Vec<SinkInfo> {
    cluster.replica(cluster.live()[0]).get("/v1/sinks").expect(200).json::<SinkList>().sinks
}

#[track_caller]
fn wait_for_sink(cluster: &Cluster, id: u64, holds: impl Fn(&SinkInfo) -> bool) -> SinkInfo {
    wait_for("the sink reaches the expected state", || {
        list(cluster).into_iter().find(|sink| sink.id == id && holds(sink))
    })
}

fn shop(replicas: u32) -> Cluster {
    let cluster = Cluster::with(ClusterOptions::replicas(replicas));
    cluster.create_with("shop", "t(n INTEGER PRIMARY KEY, x)");
    cluster
}

fn insert(cluster: &Cluster, n: u64) -> u64 {
    let writer = cluster.live()[n as usize % cluster.live().len()];
    let url = cluster.replica(writer).url("/v1/db/shop/query");
    let body = json!({ "sql": "INSERT INTO t(n) VALUES(?)", "args": [n] });
    let attempt = || cluster.http.try_post(&url, Some(&format!("row {n}")), &body).ok();
    wait_for("the row is written", || attempt().filter(|response| response.status == 200)).slot()
}

#[test]
fn delivery_fails_over_when_sender_is_killed() {
    let mut cluster = shop(3);
    let hook = TestWebhook::new(Behavior::Accepts);
    let id = add(&cluster, &hook.url, &[]);
    let slots: Vec<u64> = (1..=40).map(|n| insert(&cluster, n)).collect();
    wait_for_sink(&cluster, id, |sink| sink.next > slots[39]);
    let feed = cluster.replica(1).get(&format!("/v1/db/shop/changes?from={}&to={}", slots[0], slots[39])).body;
    let feed = String::from_utf8(feed).expect("expected UTF-8 text");
    let sent: String = hook.requests().into_iter().map(|request| request.body).collect();
    assert!(feed.strip_prefix(&sent).is_some_and(|rest| rest.lines().count() == 1), "{feed} {sent}");
    // Kill the sender while a request is in flight.
    (41..=60).for_each(|n| _ = insert(&cluster, n));
    hook.set_behavior(Behavior::Hangs);
    (61..=80).for_each(|n| _ = insert(&cluster, n));
    wait_until("a request hangs", || hook.requests().iter().any(|request| request.behavior == Behavior::Hangs));
    let before = hook.lines().len();
    let leader = cluster.leader();
    hook.set_behavior(Behavior::Accepts);
    cluster.replica_mut(leader).kill();
    (81..=100).for_each(|n| _ = insert(&cluster, n));
    cluster.revive(leader);
    let last = (101..=120).map(|n| insert(&cluster, n)).max().expect("expected a slot");
    wait_for_sink(&cluster, id, |sink| sink.next > last && sink.state == "idle");
    let rows: Vec<u64> = hook.lines().iter().map(|line| line["new"]["n"].as_u64().expect("expected a row")).collect();
    let again = rows[before];
    assert!((41..=before as u64 + 1).contains(&again), "delivery should resume near the last position: {rows:?}");
    assert_eq!(rows, (1..=before as u64).chain(again..=120).collect::<Vec<_>>());
    cluster.assert_same_everywhere();
}

#[test]
fn bad_receivers_are_isolated_and_lose_nothing() {
    let cluster = shop(1);
    let replica = cluster.replica(1);
    let hooks = [Behavior::Hangs, Behavior::Fails, Behavior::Redirects, Behavior::Floods].map(TestWebhook::new);
    let [hanging, failing, redirecting, _] = hooks.each_ref().map(|hook| add(&cluster, &hook.url, &[]));
    // More rows than fit in one request.
    replica.run(
        "shop",
        "WITH s(n) AS (VALUES(1) UNION SELECT n + 1 FROM s WHERE n < 3000) INSERT INTO t SELECT n, n FROM s",
    );
    hooks[3].wait_for_ops(&["insert"; 3000]);
    let has_failed =
        |text: &'static str| move |sink: &SinkInfo| sink.problem.as_ref().is_some_and(|it| it.contains(text));
    wait_for_sink(&cluster, failing, has_failed("500"));
    wait_for_sink(&cluster, redirecting, has_failed("redirects"));
    wait_for_sink(&cluster, hanging, |sink| sink.backlog_bytes > 3000 && sink.backlog_since.is_some());
    wait_until("the metrics report the failing sinks", || {
        String::from_utf8_lossy(&replica.get("/metrics").body).contains("\nd3b_sinks_failing 2\n")
    });
    for command in [&["status"][..], &["-o", "table", "cluster", "status"]] {
        assert!(d3bctl(&cluster, command).contains("sinks: 4, 2 failing, 0 paused; backlog of up to"), "{command:?}");
    }
    hooks[1].set_behavior(Behavior::Accepts);
    hooks[1].wait_for_ops(&["insert"; 3000]);
    assert!(hooks[1].lines().iter().zip(1..).all(|(line, n)| line["new"]["n"] == n));
    let attempts = hooks[1].requests();
    assert_eq!(
        (&attempts[0].headers["webhook-id"], &attempts[0].body),
        (&attempts[1].headers["webhook-id"], &attempts[1].body)
    );
    let pending = hooks[0].requests();
    assert!(
        pending.iter().all(|request| request.body == pending[0].body),
        "later batches must not overtake a hanging request"
    );
}

#[test]
fn busy_sinks_share_limited_connections() {
    // Sinks may use half of the connections.
    let cluster = Cluster::with(ClusterOptions::replicas(1).flag("--connections-max", "16"));
    cluster.create_with("shop", "t(n)");
    let hooks = [Behavior::Accepts; 10].map(TestWebhook::new);
    hooks.iter().for_each(|hook| _ = add(&cluster, &hook.url, &[]));
    wait_until("every receiver gets rows during continuous writes", || {
        cluster.replica(1).run("shop", "INSERT INTO t VALUES(1)");
        hooks.iter().all(|hook| !hook.requests().is_empty())
    });
}

/// One log entry reports the progress of at most 128 sinks.
#[test]
fn progress_of_many_sinks_is_recorded() {
    let cluster = shop(1);
    let hook = TestWebhook::new(Behavior::Accepts);
    for n in 0..150 {
        let sink = json!({ "url": format!("{}/{n}", hook.url) });
        cluster.replica(1).post("/v1/db/shop/sinks", &sink).expect(201);
    }
    let slot = insert(&cluster, 1);
    wait_until("every sink has recorded its delivery", || list(&cluster).iter().all(|sink| sink.next > slot));
}

#[test]
fn idle_sink_does_not_write_to_log() {
    let cluster = shop(1);
    let quiet = TestWebhook::new(Behavior::Accepts);
    let busy = TestWebhook::new(Behavior::Accepts);
    let replica = cluster.replica(1);
    cluster.create_with("other", "t(n)");
    let idle: SinkChanged = replica.post("/v1/db/other/sinks", &json!({ "url": quiet.url })).expect(201).json();
    let id = add(&cluster, &busy.url, &[]);
    let slot = insert(&cluster, 1);
    wait_for_sink(&cluster, id, |sink| sink.next > slot && sink.state == "idle");
    let log: Value = replica.get(&format!("/v1/log?from={}", slot + 1)).expect(200).json();
    let mut reports = log["entries"].as_array().expect("expected a list").iter();
    assert!(reports.all(|it| it["change"].as_str().is_some_and(|it| it.starts_with(&format!("sink {id} ")))), "{log}");
    assert_eq!((list(&cluster)[0].next, quiet.requests().len()), (idle.slot + 1, 0));
}

#[test]
fn sink_follows_renamed_database() {
    let cluster = shop(1);
    let hook = TestWebhook::new(Behavior::Accepts);
    add(&cluster, &hook.url, &[]);
    cluster.replica(1).run("shop", "INSERT INTO t(n) VALUES(1)");
    hook.wait_for_ops(&["insert"]);
    d3bctl(&cluster, &["rename", "shop", "store"]);
    cluster.replica(1).run("store", "DELETE FROM t");
    hook.wait_for_ops(&["insert", "delete"]);
}

#[test]
fn replaced_database_keeps_its_sinks() {
    let cluster = shop(1);
    let [source, target] = [(); 2].map(|()| TestWebhook::new(Behavior::Accepts));
    add(&cluster, &target.url, &[]);
    d3bctl(&cluster, &["rename", "shop", "live"]);
    cluster.create_with("shop", "t(n)");
    add(&cluster, &source.url, &[]);
    d3bctl(&cluster, &["branch", "shop", "live", "--replace"]);
    target.wait_for_ops(&["gap"]);
    cluster.replica(1).run("shop", "INSERT INTO t VALUES(1)");
    source.wait_for_ops(&["insert"]);
    d3bctl(&cluster, &["rename", "shop", "live", "--replace"]);
    cluster.replica(1).run("live", "DELETE FROM t");
    target.wait_for_ops(&["gap", "gap", "delete"]);
    source.wait_for_ops(&["insert", "dropped"]);
}

#[test]
fn receiver_is_notified_of_gaps() {
    let cluster = shop(1);
    let hook = TestWebhook::new(Behavior::Accepts);
    let replica = cluster.replica(1);
    add(&cluster, &hook.url, &[]);
    replica.delete("/v1/db/shop/changes").expect_error(Code::Precondition);
    replica.run("shop", "INSERT INTO t VALUES(1, zeroblob(9000000)), (2, zeroblob(9000000))");
    hook.wait_for_ops(&["resync"]);
    replica.put("/v1/db/shop/file", b"").expect(200);
    replica.run("shop", "CREATE TABLE t(n)");
    hook.wait_for_ops(&["resync", "gap", "schema"]);

    let directory = tempfile::tempdir().expect("directory I/O failed");
    let backup = directory.path().join("all.d3b").display().to_string();
    d3bctl(&cluster, &["backup", &backup]);
    replica.delete("/v1/db/shop").expect(200);
    cluster.create_with("shop", "t(n)");
    replica.put("/v1/db/shop/changes", b"").expect(200);
    insert(&cluster, 1);
    wait_until("the sink is removed", || list(&cluster).is_empty());
    hook.wait_for_ops(&["resync", "gap", "schema", "dropped"]);
    drop(cluster);

    let copy = Cluster::with(ClusterOptions::replicas(1));
    d3bctl(&copy, &["restore", &backup]);
    let position = insert(&copy, 1);
    let id = list(&copy)[0].id;
    wait_for_sink(&copy, id, |sink| sink.state == "paused" && sink.backlog_bytes > 0);
    assert_eq!(hook.lines().len(), 4, "a restored sink must stay paused");
    d3bctl(&copy, &["sink", "resume", &id.to_string()]);
    hook.wait_for_ops(&["resync", "gap", "schema", "dropped", "gap", "insert"]);
    let lines = hook.lines();
    assert!(lines[3]["slot"].as_u64() < lines[4]["slot"].as_u64() && lines[5]["slot"] == position, "{lines:?}");
    let requests = hook.requests();
    let last = &requests.last().expect("expected a request").headers;
    assert_eq!(last["d3b-position"], format!("{}.0", lines[4]["slot"]));
    assert_eq!(Some(&*last["d3b-history"]), copy.replica(1).get("/v1/db/shop").header("d3b-history"));
    assert_ne!(last["d3b-history"], requests[0].headers["d3b-history"]);
    d3bctl(&copy, &["sink", "remove", &id.to_string()]);
    copy.replica(1).delete("/v1/db/shop/changes").expect(200);
}

#[test]
fn requests_use_tls_and_signatures_and_secrets_stay_hidden() {
    let cluster = shop(1);
    let authority = Authority::new();
    let replica = cluster.replica(1);
    let node =
        TlsIdentity::read(&authority.path("node.crt"), &authority.path("node.key")).expect("expected a certificate");
    let tls = ServerConfig::builder_with_provider(d3b::tls::provider()).with_protocol_versions(rustls::ALL_VERSIONS);
    let tls = tls
        .expect("TLS setup failed")
        .with_no_client_auth()
        .with_single_cert(node.chain, node.key)
        .expect("expected a key");
    let hook = TestWebhook::listen(Behavior::Accepts, Some(Arc::new(tls)));
    let secret = authority.path("secret");
    let ca = authority.path("ca.crt");
    std::fs::write(&secret, format!("whsec_{}\n", "hush".repeat(8))).expect("file I/O failed");
    let secret = secret.display().to_string();
    let ca = ca.display().to_string();
    let url = format!("{}?key=hush", hook.url);
    let flags = ["--format", "debezium", "--header", "Authorization: Bearer hush", "--secret-file", &secret];
    let without_ca = add(&cluster, &url, &flags);
    add(&cluster, &url, &[&flags[..], &["--receiver-ca", &ca]].concat());
    insert(&cluster, 1);
    replica.run("shop", "DELETE FROM t");
    hook.wait_for_ops(&["c", "d"]);
    let HookRequest { headers, body, .. } = hook.requests().remove(0);
    let signer =
        Hmac::<sha2::Sha256>::new_from_slice(&BASE64_STANDARD.decode("hush".repeat(8)).expect("invalid base64"));
    let signed = signer
        .expect("expected a key")
        .chain_update(format!("{}.{}.{body}", headers["webhook-id"], headers["webhook-timestamp"]));
    assert_eq!(headers["webhook-signature"], format!("v1,{}", BASE64_STANDARD.encode(signed.finalize().into_bytes())));
    assert_eq!(headers["authorization"], "Bearer hush");
    wait_for_sink(&cluster, without_ca, |sink| sink.problem.as_ref().is_some_and(|it| it.contains("untrusted CA")));
    let tables = "/v1/db/schemas/query?sql=SELECT%20CAST(target%20AS%20TEXT)%20FROM%20sqlite_d3b_sinks";
    for path in
        ["/v1/sinks", "/v1/log?args=true", "/v1/cluster", "/metrics", "/v1/admin/debug", "/v1/db/schemas/file", tables]
    {
        assert!(!replica.get(path).body.windows(4).any(|bytes| bytes == b"hush"), "{path}");
    }
}

/// An older build would skip the entry, and its catalogue would diverge.
#[cfg(debug_assertions)]
#[test]
fn rejects_sinks_until_all_members_support_them() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1).environment("D3B_TEST_EXECUTION", "1"));
    cluster.create("shop");
    let add = |cluster: &Cluster| cluster.replica(1).post("/v1/db/shop/sinks", &json!({ "url": "http://localhost:9" }));
    add(&cluster).expect_error(Code::Precondition);
    cluster.replica(1).get("/v1/db/shop/changes").expect_error(Code::Precondition);
    cluster.replica_mut(1).stop();
    cluster.replica_mut(1).set_environment("D3B_TEST_EXECUTION", "2");
    cluster.replica_mut(1).start_ready();
    wait_until("the sink is added", || add(&cluster).status == 201);
}

/// The type is the one that the column had when the row changed.
#[test]
fn debezium_events_have_booleans() {
    let cluster = shop(1);
    let replica = cluster.replica(1);
    replica.run("shop", "CREATE TABLE flags(twice AS (n * 2), paid BOOLEAN, sent bool, n INTEGER)");
    let hook = TestWebhook::new(Behavior::Fails);
    add(&cluster, &hook.url, &["--format", "debezium"]);
    replica.run("shop", "INSERT INTO flags VALUES(TRUE, NULL, 1)");
    replica.run("shop", "UPDATE flags SET sent = FALSE");
    replica.run("shop", "DROP TABLE flags");
    hook.set_behavior(Behavior::Accepts);
    hook.wait_for_ops(&["c", "u", "m"]);
    let dropped = hook.lines().remove(2);
    assert_eq!([&dropped["message"]["prefix"], &dropped["source"]["table"]], ["d3b.resync", "flags"]);
    let update = hook.lines().remove(1);
    assert_eq!(update["before"], json!({"paid": true, "sent": null, "n": 1}));
    assert_eq!(update["after"], json!({"paid": true, "sent": false, "n": 1}));
}
