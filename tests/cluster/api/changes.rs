//! Change data capture: the change feed.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use d3b::Code;
use d3b_tests::process::ChildProcess;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::{Value, json};

/// Streams a table's changes with `d3bctl watch` while the leader is killed.
#[test]
fn feed_is_complete_across_leader_failure() {
    const ROWS: u64 = 300;
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(n INTEGER PRIMARY KEY)");
    cluster.create_with("other", "t(n)");
    let mut command = cluster.d3bctl();
    command.args(["watch", "--keep", "shop", "t", "-o", "ndjson"]);
    let mut watch = command.stdout(Stdio::piped()).spawn().expect("failed to run d3bctl");
    let seen: Arc<Mutex<Vec<Value>>> = Arc::default();
    let reader = {
        let seen = Arc::clone(&seen);
        let out = BufReader::new(watch.stdout.take().expect("stream is piped"));
        std::thread::spawn(move || {
            for line in out.lines() {
                let line = serde_json::from_str(&line.expect("expected UTF-8 text")).expect("invalid JSON line");
                seen.lock().expect("a thread panicked").push(line);
            }
        })
    };
    wait_until("change capture is enabled", || {
        let url = cluster.replica(1).url("/v1/db/shop/changes?to=1");
        cluster.http.get(&url).status == 200
    });
    let leader = cluster.leader();
    for n in 1..=ROWS {
        if n == ROWS / 3 {
            cluster.replica_mut(leader).kill();
        }
        if n == ROWS * 2 / 3 {
            cluster.revive(leader);
        }
        let writer = cluster.live()[n as usize % cluster.live().len()];
        let url = cluster.replica(writer).url("/v1/db/shop/query");
        let body = json!({ "sql": "INSERT INTO t VALUES(?)", "args": [n] });
        wait_until("the row is written", || {
            cluster.http.try_post(&url, Some(&format!("row {n}")), &body).is_ok_and(|response| response.status == 200)
        });
        cluster.replica(writer).try_sql("other", "INSERT INTO t VALUES(1)", json!([]));
    }
    let last = || seen.lock().expect("a thread panicked").last().map(|line| line["new"]["n"].clone());
    wait_until("the last row is received", || last() == Some(json!(ROWS)));
    watch.kill().expect("failed to kill process");
    watch.wait().expect("failed to wait for process");
    reader.join().expect("a thread panicked");
    let rows: Vec<Value> =
        seen.lock().expect("a thread panicked").iter().map(|line| line["new"]["n"].clone()).collect();
    assert_eq!(json!(rows), json!((1..=ROWS).collect::<Vec<_>>()), "rows must arrive exactly once and in order");
}

#[test]
fn bounded_watch_continues_after_its_replica_shuts_down() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(n)");
    let enabled_at = cluster.replica(2).put("/v1/db/shop/changes", b"").expect(200).slot();
    let (from, to) = (enabled_at + 1, enabled_at + 20);
    let mut command = cluster.d3bctl();
    command.args(["watch", "shop", "-o", "ndjson", "--from", &from.to_string(), "--to", &to.to_string()]);
    let mut watch = ChildProcess::spawn(command.stdout(Stdio::piped()));
    let lines = BufReader::new(watch.child().stdout.take().expect("stream is piped")).lines();
    let mut slots = lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap()["slot"].as_u64());
    let insert =
        |cluster: &Cluster| cluster.replica(2).try_sql("shop", "INSERT INTO t VALUES(1)", json!([])).expect(200).slot();
    assert_eq!(Some(Some(insert(&cluster))), slots.next());
    cluster.replica_mut(1).stop();
    let written: Vec<_> = (0..20).map(|_| insert(&cluster)).filter(|slot| *slot <= to).map(Some).collect();
    assert!(!written.is_empty());
    assert_eq!(slots.collect::<Vec<_>>(), written);
    assert!(watch.wait_for_exit().success());
}

#[test]
fn quiet_feed_gets_heartbeats_while_other_databases_are_written() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    ["quiet", "busy"].iter().for_each(|db| cluster.create_with(db, "t(n)"));
    replica.put("/v1/db/quiet/changes", b"").expect(200);
    let mut feed = TcpStream::connect(replica.address()).expect("failed to connect");
    feed.write_all(b"GET /v1/db/quiet/changes HTTP/1.1\r\nHost: localhost\r\n\r\n").expect("failed to send");
    feed.set_read_timeout(Some(Duration::from_secs(1))).expect("failed to set timeout");
    let mut lines = BufReader::new(feed).lines();
    wait_until("the feed has a heartbeat", || {
        replica.run("busy", "INSERT INTO t VALUES(1)");
        lines.next().expect("the feed has ended").is_ok_and(|line| line.starts_with(r#"{"next":"#))
    });
}

#[test]
fn changes_include_rows_and_account() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY, name, data)");
    let path = "/v1/db/shop/changes";
    replica.get(path).expect_error(Code::Precondition);
    let enabled_at = replica.put(path, b"").expect(200).slot();
    replica.run("shop", "INSERT INTO t VALUES(1, 'Ann', x'00ff')");
    replica.run("shop", "UPDATE t SET name = 'Anna'");
    replica.run("shop", "ALTER TABLE t DROP COLUMN data");
    let last = replica.try_sql("shop", "DELETE FROM t", json!([])).expect(200).slot();

    let lines = |query: &str| -> Vec<Value> {
        let text = replica.get(&format!("{path}?{query}")).expect(200).text();
        let mut lines: Vec<Value> =
            text.lines().map(|line| serde_json::from_str(line).expect("invalid JSON")).collect();
        assert_eq!(lines.pop(), Some(json!({"end": true, "next": last + 1})));
        for line in &mut lines {
            let line = line.as_object_mut().expect("expected an object");
            assert!(line.remove("time").is_some() && line.remove("account").is_some());
        }
        lines
    };
    let ann = json!({"id": 1, "name": "Ann", "data": {"$blob": "AP8="}});
    let anna = json!({"id": 1, "name": "Anna", "data": {"$blob": "AP8="}});
    let all = json!([
        {"slot": enabled_at + 1, "table": "t", "op": "insert", "new": ann},
        {"slot": enabled_at + 2, "table": "t", "op": "update", "old": ann, "new": anna},
        {"slot": enabled_at + 3, "op": "schema"},
        {"slot": enabled_at + 3, "table": "t", "op": "resync"},
        {"slot": last, "table": "t", "op": "delete", "old": {"id": 1, "name": "Anna"}},
    ]);
    assert_eq!(json!(lines(&format!("from={}&to={last}", enabled_at + 1))), all);
    assert_eq!(json!(lines(&format!("from={}&to={last}&table=u", enabled_at + 1))), json!([all[2]]));
    let first = replica.get(&format!("{path}?from={0}&to={0}", enabled_at + 1)).expect(200).text();
    let end = json!({"end": true, "next": enabled_at + 2}).to_string();
    assert_eq!(first.lines().nth(1), Some(&*end), "resuming must not skip the changes after `to`");
    replica.get(&format!("{path}?from={enabled_at}&to={last}")).expect_error(Code::SlotCompacted);

    let url = replica.url(&format!("{path}?to={last}"));
    let headers = [("accept", "text/event-stream"), ("last-event-id", &last.to_string())];
    let events = cluster.http.send("GET", &url, &headers, ureq::SendBody::none()).expect(200);
    assert_eq!(events.header("content-type"), Some("text/event-stream"));
    let text = events.text();
    let history = events.header("d3b-history").expect("missing history header");
    assert!(text.starts_with(&format!("id: {last}@{history}\ndata: {{\"account\":null,")), "{text}");
    assert!(text.ends_with("\n\n"), "{text}");
    assert!(text.contains(&format!("event: end\nid: {}@{history}\n", last + 1)), "{text}");
    let headers = [("accept", "text/event-stream"), ("last-event-id", &format!("{}@{history}", last + 1))];
    let reconnected = cluster.http.send("GET", &url, &headers, ureq::SendBody::none()).expect(204);
    assert_eq!(reconnected.header("cache-control"), Some("no-store"));

    let output =
        cluster.d3bctl().args(["log", "show", &(enabled_at + 2).to_string()]).output().expect("failed to run d3bctl");
    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.contains(r#""update t id=1 name=\"Ann\" -> \"Anna\"""#), "{output}");
    let entry: Value = replica.get(&format!("/v1/log/{}", enabled_at + 2)).expect(200).json();
    let steps = ["written", "chosen", "applied"].map(|step| entry["steps"][step].as_str().expect("expected a time"));
    assert!(steps.is_sorted(), "{steps:?}");
    assert!(output.contains(&format!("applied {}", &steps[2][11..23])), "{output}");
    replica.delete(path).expect(200);
    replica.get(path).expect_error(Code::Precondition);
}

/// A subscriber receives no more changes once its account is deleted.
#[test]
fn feed_ends_when_account_is_deleted() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(n)");
    replica.put("/v1/db/shop/changes", b"").expect(200);
    let password = "correct horse battery";
    let basic = |name: &str| {
        let pair = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, format!("{name}:{password}"));
        format!("Basic {pair}")
    };
    let send = |method: &str, path: &str, body: &Value| {
        let headers = [("authorization", &*basic("root")), ("content-type", "application/json")];
        cluster.http.send(method, &replica.url(path), &headers, body.to_string().as_bytes())
    };
    let account = |name: &str, role: &str| json!({"account": name, "password": password, "role": role});
    replica.post("/v1/accounts", &account("root", "admin")).expect(201);
    send("POST", "/v1/accounts", &account("ann", "reader")).expect(201);
    let mut stream = TcpStream::connect(replica.address()).expect("failed to connect");
    stream.set_read_timeout(Some(Duration::from_secs(60))).expect("failed to set timeout");
    let request =
        format!("GET /v1/db/shop/changes HTTP/1.1\r\nHost: localhost\r\nAuthorization: {}\r\n\r\n", basic("ann"));
    std::io::Write::write_all(&mut stream, request.as_bytes()).expect("failed to send request");
    let mut lines = BufReader::new(stream).lines().map(|line| line.expect("timed out reading the response"));
    let mut until = |text: &str| lines.find(|line| line.contains(text)).expect("expected line not found");
    until("200 OK");
    let insert = |n: u64| send("POST", "/v1/db/shop/query", &json!({"sql": "INSERT INTO t VALUES(?)", "args": [n]}));
    insert(41).expect(200);
    until("\"n\":41");
    let url = replica.url("/v1/accounts/ann");
    let headers = [("authorization", &*basic("root"))];
    cluster.http.send("DELETE", &url, &headers, ureq::SendBody::none()).expect(200);
    insert(42).expect(200);
    let last = until("\"n");
    assert!(last.contains("unauthorized") && !last.contains("42,"), "{last}");
}

/// The original schema service stored its accounts in a `users` table that clients read and write directly.
#[test]
fn original_users_table_is_supported() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    let raw = |sql: &str, args: Value| replica.post("/", &json!({"table": "schemas", "query": sql, "args": args}));
    let insert = "INSERT INTO users (username, email, password, created) VALUES (?,?,?,?)";
    raw(insert, json!(["ann", "ann@example.org", "hash", "2026-01-01"])).expect(200);
    raw("UPDATE users SET email = ? WHERE username = ?", json!(["a@example.org", "ann"])).expect(200);
    let found: Value = raw("SELECT * FROM users WHERE username = ?", json!(["ann"])).expect(200).json();
    let ann = json!({"username": "ann", "email": "a@example.org", "password": "hash", "created": "2026-01-01"});
    assert_eq!(found, json!([ann]));
    raw("DELETE FROM tables", json!([])).expect_error(Code::StatementDenied);
    raw("DROP TABLE users", json!([])).expect_error(Code::StatementDenied);
    let account = json!({"account": "root", "password": "correct horse battery", "role": "admin"});
    replica.post("/v1/accounts", &account).expect(201);
    raw(insert, json!(["bob", "", "", ""])).expect_error(Code::Unauthorized);
}

/// Every line repeats the long column name, so this small entry is sent in several chunks.
#[test]
fn entry_sent_in_chunks_is_complete() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create_with("shop", &format!("t(n INTEGER PRIMARY KEY, {})", "c".repeat(10_000)));
    let from = replica.put("/v1/db/shop/changes", b"").expect(200).slot() + 1;
    let fill =
        "WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s LIMIT 250) INSERT INTO t(n) SELECT n FROM s";
    replica.run("shop", fill);
    let to = replica.try_sql("shop", "INSERT INTO t(n) VALUES(251)", json!([])).expect(200).slot();
    let body = replica.get(&format!("/v1/db/shop/changes?from={from}&to={to}")).expect(200).body;
    let text = String::from_utf8(body).expect("expected UTF-8 text");
    let mut lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).expect("invalid JSON")).collect();
    assert_eq!(lines.pop().expect("expected at least one line")["end"], true);
    let rows: Vec<Value> = lines.iter().map(|line| line["new"]["n"].clone()).collect();
    assert_eq!(json!(rows), json!((1..=251).collect::<Vec<_>>()));
}

/// Each module reserves its own suffixes. A table with another module's suffix is an ordinary table.
#[test]
fn captures_tables_named_like_shadow_tables() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create("shop");
    let from = replica.put("/v1/db/shop/changes", b"").expect(200).slot() + 1;
    let cases = [
        ("places", "rtree(id, x0, x1)", "(1, 2, 3)", "places_data"),
        ("docs", "fts5(body)", "('text')", "docs_stat"),
        ("Old_Docs", "\"FTS4\"(body)", "('text')", "old_docs_config"),
    ];
    let mut to = from;
    for (name, module, row, table) in cases {
        replica.run("shop", &format!("CREATE VIRTUAL TABLE {name} USING {module}"));
        replica.run("shop", &format!("INSERT INTO {name} VALUES{row}"));
        replica.run("shop", &format!("CREATE TABLE {table}(n)"));
        to = replica.try_sql("shop", &format!("INSERT INTO {table} VALUES(1)"), json!([])).expect(200).slot();
    }
    let feed = replica.get(&format!("/v1/db/shop/changes?from={from}&to={to}")).expect(200).text();
    let lines = feed.lines().map(|line| serde_json::from_str::<Value>(line).expect("invalid JSON"));
    let tables: Vec<Value> = lines.filter_map(|line| line.get("table").cloned()).collect();
    assert_eq!(tables, cases.map(|case| case.3));
}
