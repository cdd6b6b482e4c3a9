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

/// Signs a shape token as an application would.
fn jwt(key_id: &str, key: &str, claims: &Value) -> String {
    let header = json!({ "alg": "HS256", "kid": key_id });
    let signed = [&header, claims].map(|it| URL_SAFE_NO_PAD.encode(it.to_string())).join(".");
    let mac = Hmac::<sha2::Sha256>::new_from_slice(key.as_bytes()).expect("HMAC accepts any key length");
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(mac.chain_update(&signed).finalize().into_bytes()))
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
fn converts_jsonb_and_bytea_in_snapshots_and_changes() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(id JSONB PRIMARY KEY, data JSONB, bytes BLOB, name TEXT BINARY)");
    replica.run("shop", "INSERT INTO t VALUES(jsonb('[]'), jsonb('{a: 1}'), 'a', 'a')");
    let mut client = ShapeClient::new("table=t");
    let schema = client.poll(replica, "").header("electric-schema").expect("expected a schema").to_owned();
    assert!(schema.contains(r#""bytes":{"type":"bytea"}"#), "{schema}");
    let expected = |data, bytes| json!([{ "id": r#""\\x0b""#, "data": data, "bytes": bytes, "name": "a" }]);
    assert_eq!(client.catch_up(replica), expected(r#"{"a":1}"#, "\\x61"));
    replica.run("shop", "UPDATE t SET data = jsonb_set(data, '$.a', 2), bytes = x'00'");
    assert_eq!(client.catch_up(replica), expected(r#"{"a":2}"#, "\\x00"));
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
    assert_eq!(client.poll(replica, "").header("vary"), Some("origin"), "a public response must not vary by cookie");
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
        jwt(id, key, &json!({ "exp": exp, "shapes": [{ "db": "shop", "table": "t", "where": "id = 2" }] }))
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

/// Builds the path of a request for the table `t`. The default offset is -1.
fn shape_path(parameters: &[(&str, &str)]) -> String {
    let encode = |text: &str| text.bytes().map(|byte| format!("%{byte:02X}")).collect::<String>();
    let mut all = BTreeMap::from([("table", "t"), ("offset", "-1")]);
    all.extend(parameters.iter().copied());
    let pairs: Vec<String> = all.iter().map(|(name, value)| format!("{name}={}", encode(value))).collect();
    format!("/v1/db/shop/shape?{}", pairs.join("&"))
}

/// The rows in a response to a shape or subset request.
fn values(response: TestResponse) -> Vec<Value> {
    let body: Value = response.expect(200).json();
    let messages = body.get("data").unwrap_or(&body).as_array().expect("expected messages");
    messages.iter().filter_map(|message| message.get("value").cloned()).collect()
}

fn ids(response: TestResponse) -> Vec<u64> {
    values(response).iter().map(|row| row["id"].as_u64().expect("expected an ID")).collect()
}

/// The parameters that resume after a response.
fn position(response: &TestResponse) -> [(&'static str, &str); 2] {
    ["offset", "handle"].map(|name| (name, response.header(&format!("electric-{name}")).expect(name)))
}

/// Covers the query parameters in Electric's OpenAPI document, `electric-api.yaml`.
#[test]
fn every_electric_parameter_has_an_effect_or_is_rejected() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY, a TEXT, b TEXT)");
    replica.run("shop", "INSERT INTO t VALUES(1, 'x', 'p'), (2, 'y', 'q')");
    let get = |parameters: &[(&str, &str)]| replica.get(&shape_path(parameters));
    let first = get(&[]).expect(200);
    replica.run("shop", "UPDATE t SET a = 'z' WHERE id = 2");
    let resume = |more: &[(&str, &str)]| get(&[&position(&first), more].concat());

    for (parameters, expected) in [
        (&[("offset", "now")][..], &[][..]),
        (&[("log", "changes_only")], &[]),
        (&[("log", "full")], &[1, 2]),
        (&[("where", "a = 'x'")], &[1]),
        (&[("where", "a = $1"), ("params[1]", "z")], &[2]),
        (&[("subset__where", "a = 'x'"), ("subset__where_expr", "{}")], &[1]),
        (&[("subset__where", "a = $1"), ("subset__params", r#"{"1":"z"}"#)], &[2]),
        (&[("subset__order_by", "a DESC"), ("subset__order_by_expr", "[]")], &[2, 1]),
        (&[("subset__order_by", "a"), ("subset__limit", "1")], &[1]),
        (&[("subset__order_by", "a"), ("subset__offset", "1")], &[2]),
        // Applications add their own parameters for proxies.
        (&[("tenant", "7"), ("cache-buster", "1")], &[1, 2]),
    ] {
        assert_eq!(ids(get(parameters)), expected, "{parameters:?}");
    }
    assert_eq!(values(get(&[("columns", "id,a")]))[0], json!({ "id": 1, "a": "x" }));
    assert_eq!(values(get(&[("queryable_columns", "id,b")]))[0], json!({ "id": 1, "b": "p" }));
    assert_eq!(values(resume(&[("replica", "default")])), [json!({ "id": 2, "a": "z" })]);
    assert_eq!(values(resume(&[("replica", "full")])), [json!({ "id": 2, "a": "z", "b": "q" })]);
    assert!(resume(&[("live", "true"), ("cursor", "1")]).expect(200).header("electric-cursor").is_some());
    assert_eq!(events(replica, &shape_path(&position(&first))).next().expect("expected an event")["key"], "2");
    resume(&[("handle", "another")]).expect(409);
    get(&[("table", "other.t")]).expect_error(Code::NotFound);

    for (name, value, cause) in [
        ("secret", "s", "not supported"),
        ("api_secret", "s", "not supported"),
        ("live", "true", "initial snapshot"),
        ("live_sse", "true", "requires live"),
        ("experimental_live_sse", "true", "requires live"),
        ("log", "some", "some"),
        ("replica", "some", "some"),
        ("params", "[1]", "invalid query parameter"),
        ("queryable_columns", "", "list of names"),
        ("subset__group_by", "a", "group_by"),
        ("subset__where_expr", "{}", "equivalent SQL"),
        ("subset__params", r#"{"1":null}"#, "parameter 1"),
    ] {
        let detail = get(&[(name, value)]).expect_error(Code::BadRequest).detail;
        assert!(detail.contains(cause), "{name}: {detail}");
    }
    let body = json!({ "where": "a > $1", "params": { "1": "a" }, "order_by": "a DESC", "limit": 1, "offset": 1 });
    assert_eq!(ids(replica.post(&shape_path(&[]), &body)), [1]);
    replica.post(&shape_path(&[("subset__limit", "1")]), &body).expect_error(Code::BadRequest);
    replica.post(&shape_path(&[]), &json!({ "orderBy": "a" })).expect_error(Code::BadRequest);
}

#[test]
fn queryable_columns_hide_the_other_columns() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY, name TEXT, data, salary INTEGER)");
    replica.run("shop", "INSERT INTO t VALUES(1, 'Ann', '[1]', 70), (2, 'Bo', 'no JSON', 50)");
    let get = |more: &[(&str, &str)]| {
        replica.get(&shape_path(&[&[("queryable_columns", "id,name,data"), ("where", "salary > 60")], more].concat()))
    };
    assert_eq!(values(get(&[])), [json!({ "id": 1, "name": "Ann", "data": "[1]" })]);
    let subset = get(&[("columns", "name"), ("subset__where", "data ->> 0 = 1")]);
    assert_eq!(values(subset), [json!({ "id": 1, "name": "Ann" })]);
    for hidden in [("columns", "salary"), ("subset__where", "salary > 65"), ("subset__order_by", "t.salary")] {
        assert!(get(&[hidden]).error().detail.contains("column"), "{hidden:?}");
    }
    assert!(!get(&[("columns", "typo")]).expect(400).text().contains("salary"));
    assert!(get(&[("queryable_columns", "name")]).error().detail.contains("primary key column id"));
}

/// The expected rows and orders were compared with PostgreSQL 18.6 from conda-forge (locale C.UTF-8, time zone UTC), by
/// running each filter as a prepared statement. There, `at` and `since` were `timestamptz`, `score` was `float8`, and
/// `tags` was `text[]`. Comments mark the exceptions. PostgreSQL accepts some of the filters that d3b rejects.
#[test]
fn filters_select_the_same_rows_as_postgres() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    let columns = "name TEXT, done BOOLEAN, flag INTEGER, at DATETIME, day DATE, score REAL, loose, tags JSON";
    cluster.create_with("shop", &format!("t(id INTEGER PRIMARY KEY, {columns})"));
    for statement in [
        "CREATE TABLE m(item INTEGER, who TEXT, since DATETIME, team TEXT)",
        "INSERT INTO m VALUES(1, 'ann', '2026-01-02T13:00:00+01:00', 'a'), (2, 'bo', NULL, 'b'), (NULL, 'bo', NULL, NULL), \
                             (3, '7', NULL, 'b')",
        "CREATE TABLE teams(name TEXT, open BOOLEAN)",
        "INSERT INTO teams VALUES('a', 0), ('b', 1)",
        "CREATE TABLE untyped(x)",
        "INSERT INTO untyped VALUES(123), (0.1), (9e999), ('a[*]'), ('a' || char(0)), (x'00ff')",
    ] {
        replica.run("shop", statement);
    }
    let cases: &[(&str, &str, &[u64])] = &[
        ("at > $1", "2026-01-02T10:00:00.000Z", &[1, 4]),
        ("at = $1", "2026-01-02 13:00:00+01", &[1, 4]),
        ("at BETWEEN '2026-01-02' AND $1", "2026-01-02T08:00:00.000001Z", &[2]),
        ("at = ANY($1)", "{2026-01-02T12:00:00.000Z}", &[1, 4]),
        ("at IS NULL", "", &[3]),
        ("day >= $1", "2026-01-02T10:00:00.000Z", &[1, 4]),
        ("CAST(at AS DATE) = $1 AND id < 3", "2026-01-02", &[1, 2]),
        (r#"$1 = "done""#, "true", &[1]),
        ("done = 'true' OR $1", "false", &[1]),
        ("(score > 0.3) = $1", "false", &[2]),
        ("name ILIKE $1", "éMI%", &[1]),
        ("name LIKE $1", "_MILE", &[]),
        ("name NOT LIKE $1", "50\\%", &[1, 3, 4]),
        ("name LIKE '%' || $1 || '%'", "[*]", &[4]),
        ("name LIKE '50!%' ESCAPE '!'", "", &[2]),
        ("LOWER(name) = $1", "émile", &[1]),
        ("UPPER(name) IN ($1, 'ÉMILE')", "123", &[1, 3]),
        ("COALESCE(name, '') = $1", "123", &[3]),
        ("COALESCE(score, '0') > $1", "0.3333333333333333", &[1]),
        ("LENGTH(name) = $1", "5", &[1]),
        ("score * 2 - -1e-1 > $1", "1.00", &[1]),
        ("NOT (id = ANY($1))", "{1,NULL}", &[]),
        ("name = ANY($1)", r#"{"123","a,\"b"}"#, &[3]),
        ("id = ANY($1)", "{}", &[]),
        ("$1 = ANY(tags)", "ann", &[1]),
        ("$1 = ANY(tags)", "7", &[2]),
        ("NOT $1 = ANY(tags)", "ann", &[2]),
        ("name NOT ILIKE $1", "%É%", &[2, 3, 4]),
        ("name > $1", "a", &[1, 4]),
        ("CONCAT(name, flag) = $1", "a[*]", &[4]),
        ("done IS NOT TRUE", "", &[2, 3, 4]),
        ("flag IS DISTINCT FROM $1", "0", &[1, 4]),
        ("id / 2 = $1", "1", &[2, 3]),
        ("id IN (SELECT item FROM m WHERE who = $1)", "7", &[3]),
        ("id = ANY(SELECT DISTINCT m.item FROM public.m WHERE who = $1 OR who = 'ann' AND item > 0)", "bo", &[1, 2]),
        ("id NOT IN (SELECT item FROM m WHERE who = $1)", "ann", &[2, 3, 4]),
        ("id NOT IN (SELECT item FROM m WHERE who = $1)", "bo", &[]),
        ("flag NOT IN (SELECT item FROM m WHERE who = $1)", "nobody", &[1, 2, 3, 4]),
        ("at IN (SELECT since FROM m) AND NOT id = $1", "1", &[4]),
        ("name IN (SELECT who FROM m) OR id = $1", "4", &[4]),
        ("id IN (SELECT item FROM m WHERE team IN (SELECT name FROM teams WHERE open = $1))", "true", &[2, 3]),
        ("id IN (SELECT item FROM m WHERE NOT EXISTS (SELECT * FROM teams WHERE name = team AND open))", "", &[1]),
        ("EXISTS (SELECT 1 FROM m AS x WHERE x.item = t.id AND x.who = $1)", "bo", &[2]),
        ("NOT EXISTS (SELECT 1 FROM m x WHERE who = $1 AND flag = item)", "bo", &[1, 2, 3, 4]),
        ("done OR EXISTS (SELECT 1 FROM teams WHERE name = $1)", "c", &[1]),
        ("$1 IN (SELECT who FROM m) AND id < 3", "7", &[1, 2]),
        // PostgreSQL rejects the following, or has no such column type or function.
        (r#""flag" = $1"#, "true", &[1]),
        ("CASE flag WHEN $1 THEN name ELSE 'x' END <> 'x'", "true", &[1]),
        ("loose = $1", "7", &[1, 2]),
        ("loose <> $1", "7", &[3]),
        ("loose = $1", "\\x00ff", &[3]),
        ("$1 IN (SELECT value FROM json_each(tags))", "7", &[2]),
        ("EXISTS (SELECT 1 FROM json_each(t.tags) AS tag WHERE tag.value LIKE $1 AND id > 1)", "ann%", &[2]),
        ("EXISTS (SELECT 1 FROM json_each(tags) WHERE value IN (SELECT who FROM m WHERE team = $1))", "a", &[1]),
        ("tags ->> 0 = '7' -- comment", "", &[2]),
        ("tags ->> 0 = '007' OR loose = '7e0'", "", &[]),
        ("name IN (SELECT x FROM untyped)", "", &[4]),
        ("score IN (SELECT x FROM untyped) OR loose IN (SELECT x FROM untyped)", "", &[2, 3]),
        ("loose IN (SELECT CAST(who AS INTEGER) FROM m)", "", &[1, 2]),
        // PostgreSQL selects every row. Here, a token for one name must not match its look-alikes.
        ("lower(char(0x212A)) = 'k' OR upper(char(0x17F)) = 'S'", "", &[]),
    ];
    let get = |filter: &str, value: &str, more: &[(&str, &str)]| {
        replica.get(&shape_path(&[&[("where", filter), ("params[1]", value)], more].concat()))
    };
    let empty: Vec<TestResponse> = cases.iter().map(|(filter, value, _)| get(filter, value, &[]).expect(200)).collect();
    let rows = r#"INSERT INTO t VALUES
        (1, 'Émile', 1, 1, '2026-01-02 12:00:00', '2026-01-02', 0.5, 7, '["ann", "bo"]'),
        (2, '50%', 0, 0, '2026-01-02T11:00:00.000001+03:00', '2026-01-01', 0.1, '7', jsonb('[7, "anna"]')),
        (3, '123', 0, 0, NULL, NULL, NULL, x'00ff', '[null]'),
        (4, 'a[*]', NULL, NULL, 1767355200000, julianday('2026-01-03'), NULL, NULL, NULL)"#;
    replica.run("shop", rows);
    for ((filter, value, expected), empty) in cases.iter().zip(&empty) {
        assert_eq!(ids(get(filter, value, &[])), *expected, "snapshot of {filter}");
        assert_eq!(ids(get(filter, value, &position(empty))), *expected, "changes of {filter}");
    }
    for (order, expected) in
        [("at, id", [2, 1, 4, 3]), ("at DESC, id", [3, 1, 4, 2]), ("at NULLS FIRST, id", [3, 2, 1, 4])]
    {
        assert_eq!(ids(replica.get(&shape_path(&[("subset__order_by", order)]))), expected, "{order}");
    }

    let nested = format!("{}1{}", "(".repeat(200), ")".repeat(200));
    for (filter, cause) in [
        ("flag > '2026-01-02T10:00:00.000Z'", "valid number"),
        ("done = 'maybe'", "valid boolean"),
        ("at > 'yesterday'", "valid ISO 8601 timestamp"),
        ("at > name", "neither ISO 8601"),
        ("day + 1 > at", "applies + to a date"),
        ("lower(name) = 123", "mixes text"),
        ("name LIKE 'a\\'", "escape character"),
        ("'a' = ANY(score)", "not a JSON array"),
        ("id = ANY($1)", "needs an array"),
        ("id = 1)", "found )"),
        ("(id = 1", "expected )"),
        ("name = 'x''", "unterminated quote"),
        ("id = 1;", "semicolon"),
        ("id = #b", "no value for #b"),
        ("id::int = 1", "syntax error"),
        ("id = (SELECT 1)", "subquery"),
        ("id IN t", "subquery"),
        ("id IN (SELECT item FROM m JOIN teams ON team = name)", "subquery"),
        ("id IN (SELECT item FROM m LIMIT 1)", "subquery"),
        ("id IN (SELECT max(item) FROM m)", "aggregate"),
        ("id IN (SELECT item FROM m WHERE random() > 0)", "non-deterministic"),
        ("id IN (SELECT item FROM m WHERE since < datetime('now'))", "current time"),
        ("id IN (SELECT item FROM m WHERE since < CURRENT_TIMESTAMP)", "non-deterministic"),
        ("id IN (SELECT item FROM m WHERE item > flag)", "outer column flag"),
        ("EXISTS (SELECT 1 FROM m WHERE item = id AND who = 'ann' OR who = 'bo')", "subquery"),
        ("id IN (SELECT who FROM m)", "mixes text"),
        ("name IN (SELECT who COLLATE NOCASE FROM m)", "COLLATE in the result"),
        ("id IN (SELECT slot FROM sqlite_d3b_state)", "does not exist"),
        ("name IN (SELECT name FROM pragma_table_info('t'))", "subquery"),
        ("id = $2", "no value for $2"),
        (&nested, "levels deep"),
    ] {
        let detail = get(filter, "1", &[]).error().detail;
        assert!(detail.contains(cause), "{filter}: {detail}");
    }
    let repeated =
        json!({ "where": format!("name IN ({})", ["$1"; 20].join(",")), "params": { "1": "x".repeat(50_000) } });
    replica.post(&shape_path(&[]), &repeated).expect_error(Code::TooLarge);
}

#[test]
fn subqueries_compare_like_queries() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    let columns = "id INTEGER PRIMARY KEY, a TEXT, b INT, c, u UUID, j JSON, n TEXT COLLATE NOCASE";
    cluster.create_with("shop", &format!("t({columns})"));
    replica.run("shop", &format!("CREATE TABLE m({columns})"));
    replica.run("shop", "CREATE TABLE s(id INTEGER PRIMARY KEY, c ANY) STRICT");
    let rows = r#"WITH v(x) AS (VALUES (7), ('7'), ('007'), (7.5), ('7.5'), ('7x'), ('x'), ('X'), (x'37'), (NULL))
        INSERT INTO t SELECT NULL, x, x, x, x, json_object('p', iif(typeof(x) = 'blob', 0, x)), x FROM v"#;
    replica.run("shop", rows);
    replica.run("shop", "INSERT INTO m SELECT * FROM t WHERE id IN (1, 2, 5, 7)");
    replica.run("shop", "INSERT INTO s SELECT id, c FROM m");

    let mut filters = Vec::new();
    for wanted in ["m.id = 1", "m.id IN (2, 5, 7)"] {
        for left in ["a", "b", "c", "u", "n", "j ->> 'p'", "c COLLATE NOCASE", "CAST(n AS TEXT)"] {
            for right in ["a FROM m", "b FROM m", "c FROM m", "u FROM m", "n FROM m", "j ->> 'p' FROM m", "c FROM s m"]
            {
                filters.push(format!("{left} NOT IN (SELECT {right} WHERE {wanted})"));
            }
        }
    }
    for equality in ["m.n = t.a", "t.a = m.n", "m.a = t.n", "t.n = m.a", "m.n = t.c", "m.u = t.n", "t.n = m.u"] {
        filters.push(format!("NOT EXISTS (SELECT 1 FROM m WHERE {equality})"));
    }
    for filter in filters {
        let shape = replica.get(&shape_path(&[("where", &filter)]));
        if shape.status != 200 {
            assert!(shape.error().detail.contains("mixes text"), "{filter}: {}", shape.text());
            continue;
        }
        let rows: Vec<[u64; 1]> = ids(shape).into_iter().map(|id| [id]).collect();
        assert_eq!(
            json!(rows),
            replica.run("shop", &format!("SELECT id FROM t WHERE {filter} ORDER BY id")),
            "{filter}"
        );
    }
}

/// A filter is checked as a partial index, which needs a name of its own.
#[test]
fn filters_work_with_any_table_name() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY)");
    for table in ["i", "j", &"n".repeat(1_024)] {
        replica.run("shop", &format!("CREATE TABLE {table}(id INTEGER PRIMARY KEY)"));
        replica.run("shop", &format!("INSERT INTO {table} VALUES(1), (2)"));
        assert_eq!(ids(replica.get(&shape_path(&[("table", table), ("where", "abs(id) = 2")]))), [2]);
    }
}

#[test]
fn errors_name_the_next_step() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY)");
    for (path, expected) in [
        ("shape?table=t", "start with offset=-1"),
        ("changes?from=3", "enable it with PUT /v1/db/shop/changes"),
        ("query?sql=SELECT+data+FROM+sqlite_dbpage", "sqlite_dbpage is not available"),
    ] {
        let error = replica.get(&format!("/v1/db/shop/{path}")).text();
        assert!(error.contains(expected), "{path}: {error}");
    }
}

#[test]
fn subscriber_refetches_only_when_a_subquery_result_changes() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY, project INTEGER)");
    let run = |statements: &str| statements.split(';').for_each(|statement| drop(replica.run("shop", statement)));
    run("INSERT INTO t VALUES(1, 1), (2, 2), (3, 3);
         CREATE TABLE teams(id INTEGER PRIMARY KEY, project INTEGER);
         INSERT INTO teams VALUES(1, 1), (2, 2), (3, 1);
         CREATE TABLE members(team INTEGER REFERENCES teams ON DELETE CASCADE, user TEXT);
         INSERT INTO members VALUES(1, 'ann')");
    let filter = "project IN (SELECT project FROM teams WHERE id IN (SELECT team FROM members WHERE user = 'ann'))";
    let subscribe = |expected: &[&str]| {
        let mut client = ShapeClient::new(&format!("table=t&where={}", filter.replace(' ', "+").replace('=', "%3D")));
        client.catch_up(replica);
        assert_eq!(client.rows.keys().collect::<Vec<_>>(), expected);
        let mut stream = events(replica, &client.next_path(""));
        stream.next().expect("expected up-to-date");
        (client, stream.filter(|message| message.get("key").is_some()))
    };

    let (mut client, mut stream) = subscribe(&["1"]);
    run("INSERT INTO members VALUES(2, 'bo'), (3, 'ann'); UPDATE t SET project = 1 WHERE id = 3");
    assert_eq!(stream.next().expect("the result is unchanged")["key"], "3");
    assert_eq!(client.catch_up(replica).as_array().map(Vec::len), Some(2));

    for (change, expected) in [
        ("INSERT INTO members VALUES(2, 'ann')", &["1", "2", "3"][..]),
        ("DELETE FROM teams WHERE project = 1", &["2"]),
        ("UPDATE teams SET project = 1", &["1", "3"]),
        ("DROP TABLE members; CREATE TABLE members AS SELECT 2 AS team, 'bo' AS user", &[]),
        ("UPDATE members SET user = 'ann'", &["1", "3"]),
    ] {
        run(change);
        assert_eq!(stream.next(), None, "{change}");
        for more in ["", "&live=true"] {
            replica.get(&client.next_path(more)).expect(409);
        }
        assert!(replica.get(&client.next_path("")).text().contains("subquery"), "{change}");
        (client, stream) = subscribe(expected);
    }

    run("WITH RECURSIVE ids(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids LIMIT 6) \
         INSERT INTO members SELECT 9, printf('%d%.100000c', id, 'x') FROM ids");
    let large = shape_path(&[("where", "CAST(id AS TEXT) IN (SELECT user FROM members)")]);
    replica.get(&large).expect_error(Code::TooLarge);
}

#[test]
fn only_the_filter_of_a_shape_token_reads_other_tables() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY, project INTEGER, tags, value, path)");
    replica.run("shop", "INSERT INTO t VALUES(1, 1, '[7]', '[1]', '[1]'), (2, 2, 'no JSON', '[1]', '[1]')");
    replica.run("shop", "CREATE TABLE members AS SELECT 1 AS project, 'ann' AS user, 'hunter2' AS password");
    replica.run("shop", "CREATE VIRTUAL TABLE json_each USING fts5(value)");
    let in_subset = [("subset__where", "project IN (SELECT project FROM members)")];
    replica.get(&shape_path(&in_subset)).expect_error(Code::BadRequest);
    replica.get(&shape_path(&[])).expect(200);

    let account = json!({ "account": "ada", "password": "a long password", "role": "admin" });
    replica.post("/v1/accounts", &account).expect(201);
    let basic = format!("Basic {}", base64::engine::general_purpose::STANDARD.encode("ada:a long password"));
    let as_ada = |path: &str, body: Value| -> Value {
        let headers = [("authorization", basic.as_str()), ("content-type", "application/json")];
        cluster.http.send("POST", &replica.url(path), &headers, body.to_string()).json()
    };
    let key = as_ada("/v1/tokens", json!({ "signing_key": true }));
    let [id, key] = ["id", "token"].map(|name| key[name].as_str().expect("expected a string"));
    let sign = |filter: &str| {
        jwt(id, key, &json!({ "shapes": [{ "db": "shop", "table": "t", "columns": ["tags"], "where": filter }] }))
    };
    let token = sign("project IN (SELECT project FROM members WHERE user = 'ann')");
    let get = |more: &[(&str, &str)]| replica.get(&shape_path(&[&[("token", token.as_str())], more].concat()));

    for parameter in ["where", "subset__where", "subset__order_by"] {
        assert_eq!(ids(get(&[(parameter, "7 IN (SELECT value FROM json_each(tags))")])), [1], "{parameter}");
        for (probe, cause) in [
            ("EXISTS (SELECT 1 FROM members WHERE password > 'h')", "must not read a table"),
            ("EXISTS (SELECT 1 FROM missing)", "must not read a table"),
            ("id + 1 IN (SELECT id FROM t)", "must not read a table"),
            (
                "EXISTS (SELECT 1 FROM json_each(tags) WHERE 1 IN (SELECT project FROM members))",
                "must not read a table",
            ),
            ("EXISTS (SELECT 1 FROM json_each(tags), members)", "unsupported subquery"),
            ("EXISTS (SELECT 1 FROM json_each(path))", "no such column"),
            ("EXISTS (SELECT 1 FROM json_each(tags) WHERE t.value = '[1]')", "no such column"),
            ("1 IN (SELECT project FROM json_each(tags))", "no such column"),
        ] {
            let detail = get(&[(parameter, probe)]).error().detail;
            assert!(detail.contains(cause), "{parameter}={probe}: {detail}");
        }
    }
    let failing = sign("project IN (SELECT project FROM members WHERE json_extract('{}', password))");
    let detail = get(&[("token", &failing)]).expect_error(Code::SqlError).detail;
    assert!(!detail.contains("hunter2"), "{detail}");

    let first = get(&[]).expect(200);
    let mut stream = events(replica, &shape_path(&[&position(&first)[..], &[("token", token.as_str())]].concat()));
    stream.next().expect("expected up-to-date");
    as_ada("/v1/db/shop/query", json!({ "sql": "DELETE FROM members" }));
    as_ada("/v1/db/shop/query", json!({ "sql": "INSERT INTO t(project) VALUES(1)" }));
    assert_eq!(stream.find(|message| message.get("key").is_some()), None);
    get(&position(&first)).expect(409);
    assert!(ids(get(&[])).is_empty());
}

/// Electric's client discards its rows only if its stream gets status 409, and applies subsets in order of arrival.
#[test]
fn concurrent_subsets_leave_no_stale_rows() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY)");
    replica.run("shop", "CREATE TABLE m AS SELECT 1 AS id");
    let get =
        |more: &[(&str, &str)]| replica.get(&shape_path(&[&[("where", "id IN (SELECT id FROM m)")], more].concat()));
    let subset = |position: &[(&str, &str)]| get(&[position, &[("subset__where", "true")]].concat()).expect(200);

    let refetch = get(&position(&subset(&[("offset", "now")]))).expect(409);
    let restart = [("offset", "now"), ("handle", refetch.header("electric-handle").expect("missing handle"))];
    let first = subset(&restart);
    let slot = replica.try_sql("shop", "INSERT INTO t VALUES(1), (2)", json!([])).expect(200).slot();
    let second = subset(&position(&first));
    let changes = get(&position(&second)).expect(200).json::<Value>();
    let xmax: u64 = second.json::<Value>()["metadata"]["xmax"].as_str().and_then(|it| it.parse().ok()).expect("xmax");
    assert!(changes[0]["headers"]["txids"][0].as_u64() >= Some(xmax), "the client would skip slot {slot}");

    replica.run("shop", "INSERT INTO m VALUES(2)");
    let stale = [subset(&restart), subset(&position(&second))];
    replica.run("shop", "DELETE FROM m WHERE id = 2");
    for response in stale {
        get(&position(&response)).expect(409);
        assert_eq!(ids(response), [1, 2]);
    }
}

/// Electric's client sends its first subset requests concurrently, and resumes from the last response.
#[test]
fn first_subset_replays_recent_changes() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY)");
    replica.get(&shape_path(&[])).expect(200);
    replica.run("shop", "INSERT INTO t VALUES(1)");
    replica.run("shop", "ALTER TABLE t ADD v");
    replica.run("shop", "INSERT INTO t(id) VALUES(2)");
    let replayed = |more: &[(&str, &str)]| {
        let subset = replica.get(&shape_path(&[&[("offset", "now"), ("subset__where", "id = 0")], more].concat()));
        ids(replica.get(&shape_path(&[&position(&subset.expect(200)), more].concat())))
    };
    assert_eq!(replayed(&[]), [2]);

    let account = json!({ "account": "ada", "password": "a long password", "role": "admin" });
    replica.post("/v1/accounts", &account).expect(201);
    let basic = format!("Basic {}", base64::engine::general_purpose::STANDARD.encode("ada:a long password"));
    let as_ada = |path: &str, body: Value| -> Value {
        let headers = [("authorization", basic.as_str()), ("content-type", "application/json")];
        cluster.http.send("POST", &replica.url(path), &headers, body.to_string()).json()
    };
    let shapes = json!([{ "db": "shop", "table": "t" }]);
    let stored = as_ada("/v1/tokens", json!({ "shapes": shapes }));
    let key = as_ada("/v1/tokens", json!({ "signing_key": true }));
    as_ada("/v1/db/shop/query", json!({ "sql": "INSERT INTO t(id) VALUES(3)" }));
    let text = |value: &Value| value.as_str().expect("expected a string").to_owned();
    let issued_at = |iat: Value| jwt(&text(&key["id"]), &text(&key["token"]), &json!({ "shapes": shapes, "iat": iat }));
    let now_ms = d3b::time::now_ms();
    // No token reads changes that may predate it.
    for (token, expected) in [
        (text(&stored["token"]), &[3][..]),
        (issued_at(json!(1)), &[2, 3]),
        (issued_at(json!(now_ms / 1_000)), &[]),
        (issued_at(json!(now_ms / 1_000 + 1)), &[]),
        (issued_at(Value::Null), &[]),
    ] {
        assert_eq!(replayed(&[("token", &token)]), expected);
    }
}

#[test]
fn changes_carry_transaction_id_and_order() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).flag("--default-database", "shop"));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY)");
    replica.run("shop", "CREATE TABLE u(id INTEGER PRIMARY KEY)");
    let mut clients = ["/v1/shape?table=t", "/v1/db/shop/v1/shape?table=u"]
        .map(|path| ShapeClient { path: path.to_owned(), ..ShapeClient::new("") });
    replica.get("/v1/shape?table=none&offset=-1").expect_error(Code::NotFound);
    replica.try_sql("shop", "SELECT d3b_txid()", json!([])).expect_error(Code::SqlError);
    replica.run("shop", "CREATE VIEW v AS SELECT d3b_txid()");
    replica.try_sql("shop", "INSERT INTO t SELECT * FROM v", json!([])).expect_error(Code::SqlError);
    clients.iter_mut().for_each(|client| drop(client.catch_up(replica)));

    let opened: Value = replica.post("/v1/db/shop/transactions", &json!({})).expect(201).json();
    let id = opened["transaction"].as_str().expect("expected a transaction ID");
    let run = |sql| replica.post(&format!("/v1/db/shop/query?transaction={id}"), &json!({ "sql": sql })).expect(200);
    let txid = run("SELECT d3b_txid()").rows()[0][0].as_u64().expect("expected an integer");
    assert!((1 << 52..1 << 53).contains(&txid));
    // The first write moves the transaction to this newer state.
    let other = replica.run("shop", "INSERT INTO t VALUES(9) RETURNING d3b_txid()")[0][0].clone();
    assert_ne!(other, txid);
    run("INSERT INTO t VALUES(1), (2)");
    assert_eq!(run("INSERT INTO u VALUES(1) RETURNING d3b_txid()").rows(), json!([[txid]]));
    run("UPDATE t SET id = 3 WHERE id = 1");
    let slot = replica.post(&format!("/v1/db/shop/transactions/{id}/commit"), &json!({})).expect(200).slot();

    let [t, u] = clients.each_mut().map(|client| client.poll(replica, "").json::<Value>());
    assert_eq!(t[0]["headers"]["txids"][1], other);
    let in_order = [&t[1], &t[2], &u[0], &t[3], &t[4]].map(|message| &message["headers"]);
    assert!(in_order.iter().all(|headers| headers["txids"] == json!([slot, txid])), "{in_order:?}");
    assert!(in_order.is_sorted_by(|one, next| one["op_position"].as_u64() < next["op_position"].as_u64()));

    cluster.create_with("other", "t(n)");
    let elsewhere = cluster.replica(1).try_sql("other", "INSERT INTO t VALUES(1)", json!([])).expect(200).slot();
    let idle: Value = clients[0].poll(replica, "").json();
    let seen = idle[0]["headers"]["global_last_seen_lsn"].as_str().and_then(|lsn| lsn.parse().ok());
    assert!(seen >= Some(elsewhere), "{idle}");
}

#[test]
fn clients_of_quiet_shape_share_an_offset() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY)");
    replica.run("shop", "CREATE TABLE busy(x)");
    let mut clients = [(); 2].map(|()| ShapeClient::new("table=t"));
    clients.iter_mut().for_each(|client| drop(client.catch_up(replica)));
    let mut poll_between_writes = |more| {
        for client in &mut clients {
            replica.run("shop", "INSERT INTO busy VALUES(1)");
            client.poll(replica, more);
        }
        assert_eq!(clients[0].position, clients[1].position);
        clients[0].position.clone()
    };
    let first = poll_between_writes("");
    replica.run("shop", "INSERT INTO t VALUES(1)");
    let changed = poll_between_writes("&live=true");
    assert_ne!(changed, first);
    assert_eq!(poll_between_writes(""), changed);
    // The offset must keep up with the feed's retention.
    replica.run("shop", "INSERT INTO busy VALUES(zeroblob(300000))");
    assert_ne!(poll_between_writes(""), changed);
}
