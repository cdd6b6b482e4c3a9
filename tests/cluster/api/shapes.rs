//! Shape subscriptions (live queries) over HTTP. `tests/compat/clients/electric` tests the real clients.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use d3b::Code;
use d3b_tests::http::TestResponse;
use d3b_tests::{Cluster, ClusterOptions, TestReplica, wait_until};
use hmac::{Hmac, KeyInit as _, Mac as _};
use serde_json::{Value, json};

/// A minimal shape protocol client.
struct ShapeClient {
    /// The request path, including the shape's parameters.
    path: String,
    /// The `offset` and `handle` parameters.
    position: String,
    rows: BTreeMap<String, Value>,
}

impl ShapeClient {
    fn new(parameters: &str) -> ShapeClient {
        let path = format!("/v1/db/shop/shape?{parameters}");
        ShapeClient { path, position: "offset=-1".to_owned(), rows: BTreeMap::new() }
    }

    fn next_path(&self, more: &str) -> String {
        format!("{}&{}{more}", self.path, self.position)
    }

    fn poll(&mut self, replica: &TestReplica, more: &str) -> TestResponse {
        let response = replica.get(&self.next_path(more)).expect(200);
        let [offset, handle] = ["electric-offset", "electric-handle"].map(|name| response.header(name).expect(name));
        self.position = format!("offset={offset}&handle={handle}");
        for message in response.json::<Vec<Value>>() {
            let Some(key) = message["key"].as_str().map(str::to_owned) else { continue };
            let operation = message["headers"]["operation"].as_str().expect("change has no operation");
            assert_eq!(self.rows.contains_key(&key), operation != "insert", "{message}");
            let row = self.rows.entry(key.clone()).or_insert(json!({}));
            message["value"]
                .as_object()
                .expect("expected a row")
                .iter()
                .for_each(|(name, value)| row[name] = value.clone());
            if operation == "delete" {
                self.rows.remove(&key);
            }
        }
        response
    }

    fn catch_up(&mut self, replica: &TestReplica) -> Value {
        while self.poll(replica, "").header("electric-up-to-date").is_none() {}
        self.rows.values().cloned().collect()
    }
}

/// Opens a server-sent event stream and returns its messages.
fn events(replica: &TestReplica, path: &str) -> impl Iterator<Item = Value> + use<> {
    let mut stream = TcpStream::connect(replica.address()).expect("failed to connect");
    write!(stream, "GET {path}&live=true&live_sse=true HTTP/1.1\r\nconnection: close\r\n\r\n")
        .expect("failed to send request");
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    lines.filter_map(|line| serde_json::from_str(line.strip_prefix("data: ")?).ok())
}

#[test]
fn each_request_can_use_a_different_replica() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY, n, padding)");
    let fill = "WITH RECURSIVE ids(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids LIMIT 40) \
                INSERT INTO t SELECT id, 0, printf('%.100000c', 'x') FROM ids";
    cluster.replica(1).run("shop", fill);
    let mut client = ShapeClient::new("table=t&where=n%3C%241&params%5B1%5D=3");
    let mut parts = 0;
    while !client.position.contains("_0&") {
        let path = client.next_path("");
        let replica = cluster.replica(1 + parts % 3);
        let part = client.poll(replica, "");
        assert!(part.header("cache-control").is_some_and(|value| value.starts_with("public, max-age=")));
        let tag = [("if-none-match", part.header("etag").expect("missing ETag"))];
        cluster.http.send("GET", &cluster.replica(2).url(&path), &tag, ()).expect(304);
        replica.run("shop", "UPDATE t SET n = n + 1 WHERE id IN (1, 39)");
        parts += 1;
    }
    assert!(parts > 3 && client.rows.len() == 40 && client.rows.values().all(|row| row["n"] == 0), "{parts} parts");
    client.catch_up(cluster.replica(3));
    assert_eq!(client.rows.len(), 38, "two rows no longer match the filter");

    let leader = cluster.leader();
    for id in 41..47 {
        if id == 44 {
            cluster.replica_mut(leader).kill();
        }
        let replica = cluster.replica(cluster.live()[id % 2]);
        std::thread::scope(|scope| {
            scope.spawn(|| client.poll(replica, "&live=true"));
            let insert = || replica.try_sql("shop", "REPLACE INTO t VALUES(?, 0, '')", json!([id])).status == 200;
            wait_until("the row is written", insert);
        });
        assert!(client.rows.contains_key(&id.to_string()));
    }
}

#[test]
fn preserves_types_and_refetches_after_schema_change() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(größe INT8, done BOOLEAN, data JSON, bytes)");
    replica.run("shop", "INSERT INTO t VALUES(9007199254740993, 1, 'no JSON', x'00ff'), ('many', 0, '[1]', 9e999)");
    let mut client = ShapeClient::new("table=public.T");
    let schema = client.poll(replica, "").header("electric-schema").expect("expected a schema").to_owned();
    assert!(schema.contains(r#""gr\u00f6\u00dfe":{"type":"integer"}"#), "{schema}");
    let expected = json!([
        { "rowid": 1, "größe": "9007199254740993", "done": "true", "data": "\"no JSON\"", "bytes": "\\x00ff" },
        { "rowid": 2, "größe": "many", "done": "false", "data": "[1]", "bytes": "Infinity" },
    ]);
    assert_eq!(client.catch_up(replica), expected);

    let mut streams = [(); 2].map(|()| events(replica, &client.next_path("")));
    streams
        .iter_mut()
        .for_each(|stream| assert_eq!(stream.next().expect("expected an event")["headers"]["control"], "up-to-date"));
    let slot = replica.try_sql("shop", "UPDATE t SET bytes = 1 WHERE done", json!([])).expect(200).slot();
    for stream in &mut streams {
        let update = stream.find(|message| message["key"] == "1").expect("expected an event");
        assert_eq!(
            (&update["value"], &update["headers"]["txids"]),
            (&json!({ "rowid": 1, "bytes": 1 }), &json!([slot]))
        );
    }
    replica.run("shop", "ALTER TABLE t DROP data");
    streams.into_iter().for_each(|stream| assert!(stream.count() > 0, "the stream should end after up-to-date"));
    for more in ["", "&live=true", "&live=true&live_sse=true"] {
        let rejection = replica.get(&client.next_path(more)).expect(409);
        assert_eq!(rejection.json::<Value>()[0]["headers"]["control"], "must-refetch");
        assert!(!client.position.ends_with(rejection.header("electric-handle").expect("missing handle header")));
    }
    replica.get("/v1/db/shop/shape?table=t&offset=99999999_0&handle=0123abcd-1-0").expect(409);
    replica.get("/v1/db/shop/shape?table=t&offset=1_0").expect_error(Code::BadRequest);
    replica.get("/v1/db/shop/shape?table=t&offset=-1&where=data").expect_error(Code::SqlError);
}

#[test]
fn shape_token_grants_only_its_shapes() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY, owner, secret)");
    replica.run("shop", "INSERT INTO t VALUES(1, 'ann', 's'), (2, 'bob', 's')");
    replica.run("shop", "CREATE TABLE other(x)");
    replica
        .post("/v1/accounts", &json!({ "account": "ada", "password": "a long password", "role": "admin" }))
        .expect(201);
    let as_ada = |arguments: &[&str]| {
        let output = cluster
            .d3bctl()
            .env("D3B_PASSWORD", "a long password")
            .args(["--as", "ada", "-o", "line"])
            .args(arguments)
            .output();
        let output = output.expect("failed to run d3bctl");
        let text = |bytes| String::from_utf8(bytes).expect("expected UTF-8 text").trim().to_owned();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    };
    assert!(as_ada(&["token", "create", "--shape", "shop/t WHERE ownr = 1"]).unwrap_err().contains("no such column"));
    let token = as_ada(&["token", "create", "--shape", "shop/t(owner) WHERE owner = 'ann'"]).expect("expected a token");
    let with = |token: &str, path: &str| {
        cluster.http.send("GET", &replica.url(path), &[("authorization", &format!("Bearer {token}"))], ())
    };

    let mut client = ShapeClient::new(&format!("table=t&token={token}"));
    assert_eq!(client.catch_up(replica), json!([{ "id": 1, "owner": "ann" }]));
    let first = "/v1/db/shop/shape?offset=-1&table=t";
    let response = with(&token, first).expect(200);
    assert!(response.header("cache-control").is_some_and(|value| value.starts_with("private")));
    assert!(response.header("vary").is_some_and(|names| names.contains("authorization")));
    replica.get(&client.next_path("&subset__where=secret")).expect_error(Code::SqlError);
    for path in
        ["db/shop/shape?offset=-1&table=other", "db/shop/query?sql=SELECT+1", "db/shop/changes", "tokens", "log"]
    {
        with(&token, &format!("/v1/{path}")).expect_error(Code::Forbidden);
    }
    let ordinary = as_ada(&["token", "create"]).expect("expected a token");
    replica.get(&format!("{first}&token={ordinary}")).expect_error(Code::BadRequest);

    let printed = as_ada(&["token", "create", "--signing-key"]).expect("expected a key");
    let (id, key) = printed.split_once(' ').expect("expected an ID and a key");
    let sign = |key: &str, exp: u64| {
        let claims = json!({ "exp": exp, "shapes": [{ "db": "shop", "table": "t", "where": "id = 2" }] });
        let signed =
            [json!({ "alg": "HS256", "kid": id }), claims].map(|it| URL_SAFE_NO_PAD.encode(it.to_string())).join(".");
        let mac = Hmac::<sha2::Sha256>::new_from_slice(key.as_bytes())
            .expect("HMAC accepts any key length")
            .chain_update(&signed);
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(mac.finalize().into_bytes()))
    };
    for rejected in [sign("another key", u32::MAX.into()), sign(key, 1), key.to_owned()] {
        with(&rejected, first).expect_error(Code::Unauthorized);
    }
    let mut client = ShapeClient::new(&format!("table=t&columns=owner&token={}", sign(key, u32::MAX.into())));
    assert_eq!(client.catch_up(replica), json!([{ "id": 2, "owner": "bob" }]));
    let mut stream = events(replica, &client.next_path(""));
    stream.next().expect("expected up-to-date");
    as_ada(&["token", "delete", id]).expect("failed to delete");
    as_ada(&["query", "shop", "UPDATE t SET owner = 'cid'"]).expect("write failed");
    assert_eq!(stream.next(), None);
    replica.get(&client.next_path("")).expect_error(Code::Unauthorized);
}
