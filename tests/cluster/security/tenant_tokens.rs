//! Tenant tokens and signing keys. `tests/compat/clients/jwt/` signs them with real libraries and every algorithm.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use d3b::Code;
use d3b::api::access::{CreatedToken, TokenList};
use d3b::api::{DatabaseInfo, OpenedTransaction};
use d3b::time::now_ms;
use d3b_tests::raw::{connect, read_to_end};
use d3b_tests::{Cluster, ClusterOptions, TestResponse, wait_until};
use rcgen::{KeyPair, SigningKey as _};
use serde_json::{Value, json};

use super::access::AuthCluster;
use super::escalation::{mint, sign};
use crate::api::websocket::TestSocket;
use crate::backup::continuous::TestBucket;
use crate::cli::shell::run;

const INSERT: &str = "INSERT INTO orders(user, total) VALUES(1, 4111)";
const COUNT: &str = "SELECT count(*) FROM orders WHERE total = 4111";

fn start() -> AuthCluster {
    AuthCluster::with(ClusterOptions::replicas(1))
}

pub(crate) fn new_key(auth: &AuthCluster) -> CreatedToken {
    mint(auth, &auth.root, &json!({ "signing_key": true }))
}

pub(crate) fn claims(db: &str, role: &str) -> Value {
    json!({ "db": db, "role": role, "exp": now_ms() / 1_000 + 3_600 })
}

fn generation(auth: &AuthCluster, db: &str) -> u64 {
    auth.get(&auth.root, &format!("/v1/db/{db}")).expect(200).json::<DatabaseInfo>().token_generation
}

/// Signs a token that earlier revocations do not affect.
pub(crate) fn sign_current(auth: &AuthCluster, key: &CreatedToken, db: &str, role: &str) -> String {
    let mut claims = claims(db, role);
    claims["generation"] = generation(auth, db).into();
    sign(key, &claims)
}

#[track_caller]
fn check_error(response: &TestResponse, code: Code, cause: &str) {
    let error = response.expect_error(code);
    assert!(error.detail.contains(cause) && error.hint.is_some(), "{error:?}");
}

pub(crate) fn open(auth: &AuthCluster, token: &str, line: &str, headers: &str) -> TcpStream {
    let mut stream = connect(auth.cluster.replica(1).address());
    let head = format!("{line} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\nConnection: close\r\n");
    write!(stream, "{head}{headers}\r\n").expect("failed to send request");
    stream
}

/// Starts a request and waits until it has been admitted. The result sends the body and returns the status.
fn admitted(auth: &AuthCluster, token: &str, line: &str, body: Value) -> impl FnOnce() -> Option<u16> + use<> {
    let body = body.to_string();
    let mut stream = open(auth, token, line, &format!("Expect: 100-continue\r\nContent-Length: {}\r\n", body.len()));
    let mut interim = [0; 25];
    stream.read_exact(&mut interim).expect("expected an interim response");
    assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
    move || {
        // Fails if the request has timed out.
        let _ = stream.write_all(body.as_bytes());
        read_to_end(&mut stream, Duration::from_secs(120)).status()
    }
}

/// Finishes admitted requests. On an overloaded machine, the server may have stopped waiting for a body.
#[track_caller]
fn check_statuses<const N: usize>(requests: [impl FnOnce() -> Option<u16>; N], expected: [u16; N]) {
    for (finish, expected) in requests.into_iter().zip(expected) {
        let status = finish();
        assert!(status.is_some_and(|status| [expected, 408].contains(&status)), "expected {expected}, got {status:?}");
    }
}

/// A write, a linearizable read and a transaction on `shop`, admitted but not executed yet.
fn in_flight(auth: &AuthCluster, token: &str) -> [impl FnOnce() -> Option<u16> + use<>; 3] {
    [
        ("POST /v1/db/shop/query", json!({ "sql": "CREATE TABLE intruder(x)" })),
        ("POST /v1/db/shop/query", json!({ "sql": "SELECT name FROM sqlite_schema" })),
        ("POST /v1/db/shop/transactions", json!({ "mode": "immediate" })),
    ]
    .map(|(line, body)| admitted(auth, token, line, body))
}

#[test]
fn tenant_token_reaches_only_its_database() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    let read_replica = cluster.join_reader();
    let auth = AuthCluster::on(cluster);
    let key = new_key(&auth);
    let [reader, writer, admin] = ["reader", "writer", "admin"].map(|role| sign(&key, &claims("shop", role)));
    let post = |token: &str, path: &str, body: Value| auth.send(1, token, "POST", path, &body);

    auth.send(1, &writer, "PUT", "/v1/db/shop/changes", &json!({})).expect(200);
    let slot = auth.sql(&writer, "shop", INSERT).expect(200).slot();
    let changes = auth.get(&reader, &format!("/v1/db/shop/changes?from={slot}&to={slot}")).expect(200).text();
    assert!(changes.contains(r#""account":"root/shop""#), "{changes}");
    check_error(&auth.sql(&reader, "shop", INSERT), Code::Forbidden, "the token is reader of shop");
    check_error(&auth.sql(&admin, "other", COUNT), Code::Forbidden, "database other, but the token is admin of shop");
    for table in ["other", "schemas"] {
        post(&admin, "/", json!({ "table": table, "query": "SELECT 1", "args": [] })).expect_error(Code::Forbidden);
    }
    auth.send(1, &writer, "PUT", "/v1/db/shop/media/cat", &json!("a cat")).expect(201);
    auth.get(&reader, "/v1/db/shop/media/cat").expect(200);
    assert_eq!(TestSocket::greeted(auth.cluster.replica(1), &reader).value(COUNT), "1");
    let shape = "/v1/db/shop/shape?table=orders&offset=-1";
    assert!(auth.get(&reader, shape).expect(200).header("cache-control").is_some_and(|it| it.starts_with("private")));
    auth.get("", &format!("{shape}&token={reader}")).expect_error(Code::BadRequest);
    wait_until("the read replica knows the key", || {
        auth.send(read_replica, &reader, "GET", "/v1/session", &Value::Null).status == 200
    });
    auth.send(read_replica, &writer, "POST", "/v1/db/shop/query", &json!({ "sql": INSERT })).expect(200);
    let list: Value = auth.get(&admin, "/v1/db?sort=bytes").expect(200).json();
    assert_eq!((&list["databases"][0]["name"], &list["databases"][1]), (&json!("shop"), &Value::Null));

    // The token gains nothing from its key's account, which is a cluster admin and becomes the owner.
    for route in ["branches", "rename"] {
        post(&admin, &format!("/v1/db/shop/{route}"), json!({ "name": "copy" })).expect_error(Code::Forbidden);
    }
    post(&admin, "/v1/tokens", json!({ "account": "root" })).expect_error(Code::Forbidden);
    auth.send(1, &admin, "PUT", "/v1/db/shop/quota", &json!({ "size": null })).expect_error(Code::Forbidden);
    auth.create(&admin, "shop").expect(200);
    assert_eq!(auth.get(&reader, "/v1/db/shop").expect(200).json::<DatabaseInfo>().owner, "root");
    auth.sql(&writer, "shop", "VACUUM ERASE").expect_error(Code::Forbidden);
    auth.create(&writer, "shop").expect_error(Code::Forbidden);

    // A token never exceeds the account of its key.
    let web = auth.account("web", "writer", &["shop"]);
    let key = mint(&auth, &web, &json!({ "signing_key": true }));
    for (db, role) in [("shop", "admin"), ("other", "reader")] {
        check_error(&auth.sql(&sign(&key, &claims(db, role)), db, "SELECT 1"), Code::Forbidden, "web cannot grant");
        post(&web, "/v1/tokens", json!({ "db": db, "role": role })).expect_error(Code::Forbidden);
    }
    let requests = in_flight(&auth, &sign(&key, &claims("shop", "writer")));
    auth.send(1, &auth.root, "PATCH", "/v1/accounts/web", &json!({ "role": "reader" })).expect(200);
    check_statuses(requests, [403, 401, 401]);
}

#[test]
fn rejections_name_the_cause() {
    let auth = start();
    let key = new_key(&auth);
    let check = |token: &str, cause: &str| check_error(&auth.sql(token, "shop", COUNT), Code::Unauthorized, cause);
    for (claim, value, cause) in [
        ("exp", json!(1), "it expired at 1970-01-01T00:00:01"),
        ("exp", Value::Null, r#""exp" claim is missing"#),
        ("exp", json!(now_ms()), r#""exp" claim must be a number of seconds"#),
        ("nbf", json!(u32::MAX), "not valid before 2106"),
        ("generation", json!("7"), "must be the database's token_generation"),
        ("generation", json!(now_ms() + 3_600_000), "does not have token generation"),
        ("db", Value::Null, r#""db" claim is missing"#),
        ("db", json!(["shop"]), r#"must be a database name, not ["shop"]"#),
        ("db", json!("schemas"), "must be a database name"),
        ("role", Value::Null, r#""role" claim is missing"#),
        ("role", json!("root"), "must be reader, writer or admin"),
    ] {
        let mut claims = claims("shop", "reader");
        claims[claim] = value;
        check(&sign(&key, &claims), cause);
    }
    let valid = claims("shop", "reader");
    check(&sign(&CreatedToken { id: "key-1".to_owned(), ..key.clone() }, &valid), r#"unknown signing key "key-1""#);
    check(&sign(&CreatedToken { token: "guess".to_owned(), ..key.clone() }, &valid), "signature does not match");
    check("a.b", "malformed JWT");

    let pair = KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("failed to generate key");
    let register =
        |pem: &str| auth.send(1, &auth.root, "POST", "/v1/tokens", &json!({ "signing_key": true, "public_key": pem }));
    check_error(&register(&pair.serialize_pem()), Code::BadRequest, "public key in PEM format");
    let public: CreatedToken = register(&pair.public_key_pem()).expect(201).json();
    assert_eq!(public.token, "");
    let header = json!({ "alg": "EdDSA", "kid": public.id });
    let input = [&header, &valid].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let with_signature = |message: &str| {
        format!("{input}.{}", URL_SAFE_NO_PAD.encode(pair.sign(message.as_bytes()).expect("failed to sign")))
    };
    auth.sql(&with_signature(&input), "shop", COUNT).expect(200);
    check(&with_signature("something else"), "signature does not match");
    check(&sign(&CreatedToken { id: public.id, ..key.clone() }, &valid), "only accepts the algorithm EdDSA");

    for path in ["/v1/tokens", "/v1/log?args=true&limit=1000", "/v1/admin/debug"] {
        assert!(!auth.get(&auth.root, path).expect(200).text().contains(&key.token), "{path}");
    }
}

#[test]
fn only_a_valid_token_that_can_write_stops_a_commit() {
    let auth = AuthCluster::with(ClusterOptions::replicas(1).flag("--lock-idle-timeout", "600s"));
    let [key, old_key] = [(); 2].map(|()| new_key(&auth));
    let [reader, writer] = ["reader", "writer"].map(|role| sign(&key, &claims("shop", role)));
    let revoked = sign(&old_key, &claims("shop", "writer"));
    auth.send(1, &auth.root, "DELETE", &format!("/v1/tokens/{}", old_key.id), &Value::Null).expect(200);
    let post = |path: &str, body| auth.send(1, &writer, "POST", &format!("/v1/db/shop/{path}"), &body);
    let begin = |mode| post("transactions", json!({ "mode": mode })).json::<OpenedTransaction>().transaction;
    let roll_back =
        |token, id: &str| auth.send(1, token, "DELETE", &format!("/v1/db/shop/transactions/{id}"), &Value::Null);
    for (token, status, commits) in [(&writer, 204, false), (&revoked, 401, true), (&reader, 204, true)] {
        let [holder, id] = ["immediate", "concurrent"].map(begin);
        let run = |sql| post(&format!("query?transaction={id}"), json!({ "sql": sql }));
        run(INSERT).expect(200);
        std::thread::scope(|scope| {
            let commit = scope.spawn(|| post(&format!("transactions/{id}/commit?timeout=60s"), json!({})));
            wait_until("the commit is waiting for the lock", || run("SELECT 1").text().contains("being committed"));
            roll_back(token, &id).expect(status);
            roll_back(&writer, &holder).expect(204);
            assert_eq!(commit.join().expect("a thread panicked").status == 200, commits);
        });
    }
    assert_eq!(auth.sql(&reader, "shop", COUNT).rows(), json!([[2]]));
}

#[test]
fn rotation_revokes_tokens_requests_and_streams() {
    let auth = start();
    let ctl = |token: &str, line: &str| {
        let mut command = auth.cluster.d3bctl();
        let printed = run(command.env("D3B_TOKEN", token).args(["--yes", "-o", "table"]).args(line.split(' ')), "");
        assert_eq!(printed.code, 0, "{line}: {printed:?}");
        printed.out.trim().to_owned()
    };
    let key = new_key(&auth);
    let token = sign(&key, &claims("shop", "writer"));
    let unrelated = ctl(&auth.root, "token create --db shop --role writer");
    assert!(ctl(&token, "whoami").contains("root/shop, writer of shop"));
    ctl(&token, "watch shop --keep --to 1");
    ctl(&token, "watch shop --to 1");

    let mut streams = BufReader::new(open(&auth, &token, "GET /v1/db/shop/changes", ""));
    let mut status = String::new();
    streams.read_line(&mut status).expect("expected a response");
    assert!(status.contains("200"), "{status}");
    let mut socket = TestSocket::greeted(auth.cluster.replica(1), &token);
    let requests = in_flight(&auth, &token);

    let printed = ctl(&auth.root, &format!("token rotate {}", key.id));
    check_statuses(requests, [401; 3]);
    auth.sql(&unrelated, "shop", INSERT).expect(200);
    let mut rest = String::new();
    streams.read_to_string(&mut rest).expect("the stream must end");
    assert!(rest.contains("unknown signing key") && !rest.contains("4111"), "{rest}");
    let select = json!({ "type": "execute", "stream_id": 0, "stmt": { "sql": COUNT } });
    assert_eq!(socket.call(select)["error"]["code"], "UNAUTHORIZED");

    let (id, secret) = printed.split_once(' ').expect("expected an ID and a secret");
    let key = CreatedToken { id: id.to_owned(), token: secret.to_owned(), ..key };
    auth.sql(&sign(&key, &claims("shop", "reader")), "shop", COUNT).expect(200);
    let list: TokenList = auth.get(&auth.root, "/v1/tokens").expect(200).json();
    let keys: Vec<&str> = list.tokens.iter().filter(|it| it.algorithm.is_some()).map(|it| it.id.as_str()).collect();
    assert_eq!(keys, [id]);
    let web = auth.account("web", "admin", &["shop"]);
    auth.send(1, &web, "POST", &format!("/v1/tokens/{id}/rotate"), &json!({})).expect_error(Code::NotFound);
}

#[test]
fn idle_stream_ends_when_its_token_expires() {
    let auth = start();
    let key = new_key(&auth);
    auth.send(1, &auth.root, "PUT", "/v1/db/shop/changes", &Value::Null).expect(200);
    // On a slow machine, the token may expire before the stream has started.
    let stream = d3b_tests::wait_for("the stream has started", || {
        let token = sign(&key, &json!({ "db": "shop", "role": "reader", "exp": now_ms() / 1_000 + 3 }));
        let mut lines = BufReader::new(open(&auth, &token, "GET /v1/db/shop/changes", "")).lines();
        lines.next()?.ok()?.contains("200").then_some(lines)
    });
    // Enough for the headers and a few heartbeats.
    const LINES_MAX: usize = 40;
    let lines: Vec<String> = stream.take(LINES_MAX).collect::<Result<_, _>>().expect("the stream must end");
    assert!(lines.len() < LINES_MAX && lines.concat().contains("it expired at"), "{lines:?}");
}

#[test]
fn token_survives_rollback_but_not_name_reuse() {
    let bucket = TestBucket::new();
    let mut auth = AuthCluster::with(ClusterOptions::replicas(1).flag("--backup-url", &bucket.url()));
    let backed_up = || auth.get(&auth.root, "/v1/cluster").json::<Value>()["backup"]["slot"].as_u64();
    wait_until("the first backup exists", || backed_up().is_some());
    let key = new_key(&auth);
    let old = sign(&key, &claims("shop", "admin"));
    let slot = auth.sql(&old, "shop", INSERT).expect(200).slot();
    auth.sql(&old, "shop", INSERT).expect(200);
    auth.send(1, &old, "POST", "/v1/db/shop/rollback", &json!({ "slot": slot })).expect(200);
    assert_eq!(auth.sql(&old, "shop", COUNT).expect(200).rows(), json!([[1]]));

    let mut outdated = vec![sign(&key, &json!({ "db": "shop", "role": "reader", "exp": u32::MAX }))];
    for (method, path) in [("POST", "/v1/db/shop/rename"), ("DELETE", "/v1/db/shop")] {
        let token = sign_current(&auth, &key, "shop", "admin");
        let requests = in_flight(&auth, &token);
        let rollback = admitted(&auth, &token, "POST /v1/db/shop/rollback", json!({ "slot": slot }));
        auth.send(1, &auth.root, method, path, &json!({ "name": "moved" })).expect(200);
        auth.create(&token, "shop").expect_error(Code::Unauthorized);
        auth.create(&auth.root, "shop").expect(201);
        check_statuses(requests, [401; 3]);
        check_statuses([rollback], [401]);
        outdated.push(token);
    }
    let current = sign_current(&auth, &key, "shop", "reader");
    let check = |auth: &AuthCluster| {
        for token in &outdated {
            check_error(&auth.get(token, "/v1/db/shop?level=stale"), Code::Unauthorized, "dropped or renamed");
        }
        assert_eq!(auth.sql(&current, "shop", "SELECT name FROM sqlite_schema").expect(200).rows(), json!([]));
    };
    // An account change prunes only the releases that precede every key.
    new_key(&auth);
    auth.cluster.kill_all();
    auth.cluster.start_all();
    auth.cluster.wait_ready();
    check(&auth);

    let archive = auth.get(&auth.root, "/v1/backup").expect(200).body;
    drop(auth);
    let restored = AuthCluster { cluster: Cluster::with(ClusterOptions::replicas(1)), root: String::new() };
    let url = restored.cluster.replica(1).url("/v1/restore");
    restored.cluster.http.send("POST", &url, &[], archive.as_slice()).expect(200);
    check(&restored);
}

#[test]
fn relayed_request_keeps_the_scope_of_its_token() {
    let mut auth = AuthCluster::with(ClusterOptions::replicas(3));
    let token = sign(&new_key(&auth), &claims("shop", "writer"));
    // A replica with another SQLite version relays every request for a database.
    let relaying = auth.cluster.replica_mut(3);
    relaying.stop();
    relaying.set_environment("D3B_TEST_RELEASES_AHEAD", "1");
    relaying.start();
    wait_until("the replica is relaying", || {
        auth.get(&auth.root, "/v1/cluster").json::<Value>()["replicas"][2]["relays"] == true
    });
    auth.cluster.replica_mut(3).wait_ready();
    wait_until("the replica knows the key", || auth.send(3, &token, "GET", "/v1/session", &Value::Null).status == 200);
    let insert =
        |table: &str| auth.send(3, &token, "POST", "/", &json!({ "table": table, "query": INSERT, "args": [] }));
    insert("shop").expect(200);
    // Only the serving replica reads the body, which names the database.
    insert("other").expect_error(Code::Forbidden);
}

#[test]
fn shape_token_does_not_reach_a_later_database_with_its_name() {
    let auth = start();
    let shapes = json!([{ "db": "shop", "table": "orders" }]);
    let key = new_key(&auth);
    let signed = || sign(&key, &json!({ "shapes": shapes, "generation": generation(&auth, "shop") }));
    let stored = || mint(&auth, &auth.root, &json!({ "shapes": shapes })).token;
    let status = |token: String| auth.get(&token, "/v1/db/shop/shape?table=orders&offset=-1").status;
    let earlier = [signed(), stored()];
    let subset =
        admitted(&auth, &signed(), "POST /v1/db/shop/shape?table=orders&offset=-1", json!({ "where": "1 = 1" }));
    for (from, to) in [("shop", "moved"), ("other", "shop")] {
        auth.send(1, &auth.root, "POST", &format!("/v1/db/{from}/rename"), &json!({ "name": to })).expect(200);
    }
    assert_eq!(earlier.map(status), [401, 401]);
    wait_until("new tokens work", || [signed(), stored()].map(status) == [200, 200]);
    check_statuses([subset], [401]);

    // A 401 would reveal the generation.
    let web = auth.account("web", "reader", &["moved"]);
    let web_key = mint(&auth, &web, &json!({ "signing_key": true }));
    auth.send(1, &auth.root, "DELETE", "/v1/db/shop/tokens", &Value::Null).expect(200);
    let elsewhere = sign(&key, &json!({ "shapes": [{ "db": "moved", "table": "orders" }] }));
    assert_eq!([elsewhere, sign(&web_key, &json!({ "shapes": shapes }))].map(status), [403, 403]);
}

#[test]
fn revocation_does_not_depend_on_the_clock_of_the_signer() {
    let auth = start();
    let key = new_key(&auth);
    let shape = "/v1/db/shop/shape?table=orders&offset=-1";
    auth.send(1, &auth.root, "PUT", "/v1/db/shop/changes", &json!({})).expect(200);
    for _ in 0..2 {
        let mut tokens = Vec::new();
        for mut claims in [claims("shop", "reader"), json!({ "shapes": [{ "db": "shop", "table": "orders" }] })] {
            claims["generation"] = generation(&auth, "shop").into();
            for iat in [Value::Null, json!(1), json!(now_ms() / 1_000 + 2), json!(now_ms() / 1_000 + 600)] {
                claims["iat"] = iat;
                tokens.push(sign(&key, &claims));
            }
        }
        tokens.iter().for_each(|token| _ = auth.get(token, shape).expect(200));
        auth.send(1, &auth.root, "DELETE", "/v1/db/shop/tokens", &Value::Null).expect(200);
        let mut guess = claims("shop", "reader");
        guess["generation"] = (now_ms() + 30_000).into();
        tokens.push(sign(&key, &guess));
        let needed = format!("\"generation\": {}", generation(&auth, "shop"));
        for token in &tokens {
            let error = auth.get(token, shape).expect_error(Code::Unauthorized);
            assert!(error.hint.as_ref().is_some_and(|hint| hint.ends_with(&needed)), "{error:?}");
        }
    }
    wait_until("a newer key needs no claim", || {
        auth.get(&sign(&new_key(&auth), &claims("shop", "reader")), shape).status == 200
    });
}

#[test]
fn lagging_replica_accepts_a_new_generation() {
    let mut auth = AuthCluster::with(ClusterOptions::replicas(3));
    let key = new_key(&auth);
    let recreate = |auth: &AuthCluster| {
        wait_until("it is dropped", || auth.send(1, &auth.root, "DELETE", "/v1/db/shop", &Value::Null).status < 500);
        auth.create(&auth.root, "shop").expect(201);
        sign_current(auth, &key, "shop", "reader")
    };
    let read = |auth: &AuthCluster, token: &str| auth.send(3, token, "GET", "/v1/db/shop", &Value::Null).status;
    let first = recreate(&auth);
    wait_until("the replica knows the first generation", || read(&auth, &first) == 200);
    auth.cluster.replica_mut(3).pause();
    let second = recreate(&auth);
    auth.cluster.replica_mut(3).resume();
    wait_until("the replica has caught up", || {
        let status = read(&auth, &second);
        assert_ne!(status, 401);
        status == 200
    });
    assert_eq!(read(&auth, &first), 401);
}
