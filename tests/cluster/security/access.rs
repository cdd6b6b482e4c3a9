//! Accounts, roles and tokens are enforced on every endpoint, and changes take effect on all replicas immediately.

use std::io::Write as _;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::{Output, Stdio};

use d3b::Code;
use d3b::api::access::{AccessChanged, AccountList, CreatedToken, SessionInfo, TokenList};
use d3b::api::{DatabaseInfo, DatabaseList, LogPage, RequestKind, RequestList};
use d3b_tests::sample::{SHOP, database_bytes};
use d3b_tests::{Cluster, ClusterOptions, TestResponse, wait_for, wait_until};
use serde_json::{Value, json};
use ureq::SendBody;

use super::escalation::sign;
use super::tenant_tokens::{claims, new_key};
use crate::limits::slow_queries::{LASTING, PAUSE, PAUSE_VARIABLE};

pub(crate) const PASSWORD: &str = "correct horse battery";

/// A cluster with authentication enabled.
pub(crate) struct AuthCluster {
    pub(crate) cluster: Cluster,
    /// A token for the admin account `root`.
    pub(crate) root: String,
}

impl AuthCluster {
    /// Starts a cluster with the databases `shop` and `other` and the account `root`.
    fn new(replicas: u32) -> AuthCluster {
        AuthCluster::with(ClusterOptions::replicas(replicas))
    }

    pub(crate) fn with(options: ClusterOptions) -> AuthCluster {
        AuthCluster::on(Cluster::with(options))
    }

    pub(crate) fn on(cluster: Cluster) -> AuthCluster {
        for name in ["shop", "other"] {
            cluster.replica(1).put(&format!("/v1/db/{name}/file"), &database_bytes(SHOP)).expect(201);
        }
        let account = json!({"account": "root", "password": PASSWORD, "role": "admin"});
        cluster.replica(1).post("/v1/accounts", &account).expect(201);
        let mut auth = AuthCluster { cluster, root: String::new() };
        auth.root = auth.login("root");
        auth
    }

    /// Creates a token using the account's password.
    pub(crate) fn login(&self, account: &str) -> String {
        let basic = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, format!("{account}:{PASSWORD}"));
        let headers = [("authorization", format!("Basic {basic}"))];
        let url = self.cluster.replica(1).url("/v1/tokens");
        let headers: Vec<(&str, &str)> = headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let created: CreatedToken = self.cluster.http.send("POST", &url, &headers, "{}").expect(201).json();
        created.token
    }

    /// Creates an account and returns a token for it.
    pub(crate) fn account(&self, name: &str, role: &str, databases: &[&str]) -> String {
        let body = json!({"account": name, "password": PASSWORD, "role": role, "databases": databases});
        self.send(1, &self.root, "POST", "/v1/accounts", &body).expect(201);
        self.login(name)
    }

    /// Sends a request with a bearer token, or unauthenticated if the token is empty.
    pub(crate) fn send(&self, replica: u32, token: &str, method: &str, path: &str, body: &Value) -> TestResponse {
        let authorization = format!("Bearer {token}");
        let mut headers = vec![("content-type", "application/json")];
        headers.extend((!token.is_empty()).then_some(("authorization", authorization.as_str())));
        let url = self.cluster.replica(replica).url(path);
        if matches!(method, "GET" | "DELETE") {
            self.cluster.http.send(method, &url, &headers, SendBody::none())
        } else {
            self.cluster.http.send(method, &url, &headers, body.to_string().as_bytes())
        }
    }

    /// Creates an empty database.
    pub(crate) fn create(&self, token: &str, db: &str) -> TestResponse {
        let url = self.cluster.replica(1).url(&format!("/v1/db/{db}/file"));
        let token = format!("Bearer {token}");
        self.cluster.http.send("PUT", &url, &[("authorization", &token)], SendBody::none())
    }

    pub(crate) fn get(&self, token: &str, path: &str) -> TestResponse {
        self.send(1, token, "GET", path, &Value::Null)
    }

    pub(crate) fn sql(&self, token: &str, db: &str, sql: &str) -> TestResponse {
        self.send(1, token, "POST", &format!("/v1/db/{db}/query"), &json!({ "sql": sql }))
    }
}

/// Calls every API operation with every kind of caller. The expected results are a table in the documentation, so
/// changing a rule requires changing that table.
#[test]
fn permissions_match_documented_table() {
    let auth = AuthCluster::new(1);
    let callers = [
        ("unauthenticated", String::new()),
        ("monitor", auth.account("monitor", "monitor", &[])),
        ("reader of another database", auth.account("stranger", "reader", &["other"])),
        ("reader", auth.account("reader", "reader", &["shop"])),
        ("writer", auth.account("writer", "writer", &["shop"])),
        ("database admin", auth.account("owner", "admin", &["shop"])),
        ("cluster admin", auth.root.clone()),
        ("tenant token (writer)", sign(&new_key(&auth), &claims("shop", "writer"))),
    ];
    let document: Value = auth.get("", "/openapi.json").expect(200).json();
    let mut table = format!(
        "| operation |{}\n|---|{}\n",
        callers.each_ref().map(|(who, _)| format!(" {who} |")).concat(),
        "---|".repeat(callers.len())
    );
    for (path, operations) in document["paths"].as_object().expect("expected an object") {
        let concrete: Vec<&str> = path
            .split('/')
            .map(|segment| match segment {
                "{db}" => "shop",
                segment if segment.starts_with('{') => "1",
                segment => segment,
            })
            .collect();
        // No operation accepts this parameter, so an authorized caller gets an error instead of changing anything.
        let concrete = format!("{}?nothing=1", concrete.join("/"));
        for (method, operation) in operations.as_object().expect("expected an object") {
            let method = method.to_ascii_uppercase();
            let is_for_owners = operation["x-needs"].as_str().is_some_and(|needs| needs.starts_with("owner"));
            table += &format!("| `{method} {path}` |");
            for (who, token) in &callers {
                table += match auth.send(1, token, &method, &concrete, &json!({})).status {
                    401 => " 401 |",
                    403 => " 403 |",
                    _ if is_for_owners && *who == "writer" => " if owner |",
                    _ => " yes |",
                };
            }
            table.push('\n');
        }
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guides/access-control.md");
    let page = std::fs::read_to_string(path).expect("failed to read page");
    let (text, documented) = page.split_at(page.find("| operation |").expect("permission table not found"));
    if std::env::var_os("D3B_WRITE_MANUAL").is_some() {
        std::fs::write(path, format!("{text}{table}")).expect("failed to write page");
        return;
    }
    assert!(
        documented == table,
        "docs/guides/access-control.md is out of date; regenerate it with D3B_WRITE_MANUAL=1. Expected:\n{table}"
    );
}

#[test]
fn reader_cannot_write_through_any_endpoint() {
    let auth = AuthCluster::new(1);
    let reader = auth.account("ann", "reader", &[]);
    let insert = "INSERT INTO orders(user, total) VALUES(1, 1)";
    auth.sql(&reader, "shop", "SELECT count(*) FROM orders").expect(200);
    auth.sql(&reader, "shop", insert).expect_error(Code::Forbidden);
    let raw = json!({"table": "shop", "query": insert, "args": []});
    auth.send(1, &reader, "POST", "/", &raw).expect_error(Code::Forbidden);
    let batch = json!({"statements": [{ "sql": insert }]});
    auth.send(1, &reader, "POST", "/v1/db/shop/batch", &batch).expect_error(Code::Forbidden);

    let execute = |sql: &str| json!({"type": "execute", "stmt": { "sql": sql }});
    let pipeline = json!({"requests": [execute("SELECT 1"), execute(insert), execute("BEGIN"), execute(insert), execute("COMMIT")]});
    let response: Value = auth.send(1, &reader, "POST", "/v1/db/shop/v3/pipeline", &pipeline).expect(200).json();
    let types: Vec<&str> =
        response["results"].as_array().expect("expected results").iter().filter_map(|it| it["type"].as_str()).collect();
    assert_eq!((types[0], types[1], types[4]), ("ok", "error", "error"), "{response}");

    let started: Value = auth.send(1, &reader, "POST", "/v1/db/shop/transactions", &json!({})).expect(201).json();
    let id = started["transaction"].as_str().expect("expected an ID");
    auth.send(1, &reader, "POST", &format!("/v1/db/shop/query?transaction={id}"), &json!({ "sql": insert }))
        .expect(200);
    let commit = format!("/v1/db/shop/transactions/{id}/commit");
    auth.send(1, &reader, "POST", &commit, &json!({})).expect_error(Code::Forbidden);
    let count = auth.sql(&reader, "shop", "SELECT count(*) FROM orders").expect(200).rows();
    let before = auth.sql(&auth.root, "other", "SELECT count(*) FROM orders").expect(200).rows();
    assert_eq!(count, before);

    // Even an account that can read all databases cannot read credentials.
    for sql in ["SELECT * FROM sqlite_d3b_accounts", "SELECT secret FROM sqlite_d3b_tokens"] {
        let response = auth.sql(&reader, "schemas", sql);
        let text = response.text();
        assert!(!text.contains("argon2") && !text.contains("$blob"), "{text}");
    }
    let copy = auth.get(&auth.root, "/v1/db/schemas/file").expect(200).body;
    assert!(!copy.windows(6).any(|window| window == b"argon2"));
}

#[test]
fn reader_runs_several_reads_in_one_request() {
    let auth = AuthCluster::new(1);
    let reader = auth.account("ann", "reader", &["shop"]);
    let post = |path: &str, body: &Value| auth.send(1, &reader, "POST", &format!("/v1/db/{path}"), body);
    let reads = json!({"statements": [{"sql": "SELECT 1"}, {"sql": "SELECT 2"}]});
    let response: Value = post("shop/batch?read_only=true", &reads).expect(200).json();
    assert_eq!(response["results"][1]["rows"], json!([[2]]), "{response}");
    post("shop/batch", &reads).expect_error(Code::Forbidden);
    post("other/batch?read_only=true", &reads).expect_error(Code::Forbidden);
    let write = json!({"statements": [{"sql": "DELETE FROM orders"}]});
    post("shop/batch?read_only=true", &write).expect_error(Code::StatementDenied);

    // This is how libsql clients send a batch.
    let batch = |begin: &str, last: &str| {
        let after = |step: u32, sql: &str| json!({"stmt": { "sql": sql }, "condition": {"type": "ok", "step": step}});
        let failed = json!({"type": "not", "cond": {"type": "ok", "step": 3}});
        let rollback = json!({"stmt": {"sql": "ROLLBACK"}, "condition": failed});
        let steps =
            [json!({"stmt": { "sql": begin }}), after(0, "SELECT 1"), after(1, last), after(2, "COMMIT"), rollback];
        let pipeline = json!({"requests": [{"type": "batch", "batch": { "steps": steps }}, {"type": "close"}]});
        post("shop/v3/pipeline", &pipeline).expect(200).json::<Value>()["results"][0]["response"]["result"].take()
    };
    for begin in ["BEGIN DEFERRED", "BEGIN IMMEDIATE", "BEGIN TRANSACTION READONLY"] {
        let result = batch(begin, "SELECT 2");
        assert_eq!(result["step_errors"], json!([null, null, null, null, null]), "{begin}: {result}");
        assert_eq!(result["step_results"][2]["rows"][0][0]["value"], "2", "{begin}: {result}");
        let result = batch(begin, "DELETE FROM orders");
        assert_eq!(result["step_errors"][3]["code"], "FORBIDDEN", "{begin}: {result}");
    }
}

#[test]
fn former_writer_learns_the_outcomes_of_its_transactions() {
    let auth = AuthCluster::new(1);
    auth.sql(&auth.root, "shop", "CREATE TABLE t(n)").expect(200);
    let token = auth.account("ann", "writer", &["shop"]);
    let send = |method, path: &str, body| auth.send(1, &token, method, &format!("/v1/db/shop/{path}"), &body);
    let begin = || {
        let id = send("POST", "transactions", json!({})).json::<d3b::api::OpenedTransaction>().transaction;
        send("POST", &format!("query?transaction={id}"), json!({"sql": "INSERT INTO t VALUES(1)"})).expect(200);
        id
    };
    let commit = |id| send("POST", &format!("transactions/{id}/commit"), json!({}));
    let roll_back = |id| send("DELETE", &format!("transactions/{id}"), Value::Null);
    let committed = begin();
    let slot = commit(&committed).expect(200).slot();
    let open = begin();
    auth.send(1, &auth.root, "PATCH", "/v1/accounts/ann", &json!({"role": "reader"})).expect(200);
    assert_eq!(commit(&committed).expect(200).slot(), slot);
    assert_eq!(roll_back(&committed).expect_error(Code::Precondition).effect, d3b::Effect::Kept);
    roll_back(&open).expect(204);
    assert!(commit(&open).expect_error(Code::TransactionNotFound).settled);
    assert_eq!(auth.sql(&token, "shop", "SELECT n FROM t").rows(), json!([[1]]));
}

#[test]
fn database_is_owned_by_its_creator() {
    let auth = AuthCluster::new(1);
    let ann = auth.account("ann", "writer", &[]);
    let bob = auth.account("bob", "writer", &[]);
    let put = |token: &str| auth.send(1, token, "PUT", "/v1/db/notes/file", &Value::Null);
    // The body `null` is not a database; the uploads below send an empty body.
    put(&ann).expect_error(Code::NotADatabase);
    let upload = |token: &str| auth.create(token, "notes");
    upload(&ann).expect(201);
    let info: DatabaseInfo = auth.get(&bob, "/v1/db/notes").expect(200).json();
    assert_eq!(info.owner, "ann");
    auth.sql(&bob, "notes", "CREATE TABLE note(text)").expect(200);
    upload(&bob).expect_error(Code::Forbidden);
    auth.send(1, &bob, "DELETE", "/v1/db/notes", &Value::Null).expect_error(Code::Forbidden);
    upload(&ann).expect(200);
    auth.send(1, &ann, "DELETE", "/v1/db/notes", &Value::Null).expect(200);
    auth.send(1, &auth.root, "DELETE", "/v1/db/other", &Value::Null).expect(200);
}

#[test]
fn listings_show_only_readable_databases() {
    let auth = AuthCluster::new(1);
    let ann = auth.account("ann", "writer", &["shop"]);
    auth.sql(&auth.root, "other", "INSERT INTO orders(user, total) VALUES(1, 271828)").expect(200);
    auth.sql(&ann, "shop", "INSERT INTO orders(user, total) VALUES(1, 314159)").expect(200);
    let list: DatabaseList = auth.get(&ann, "/v1/db").expect(200).json();
    assert_eq!(list.databases.iter().map(|info| info.name.as_str()).collect::<Vec<_>>(), ["shop"]);
    auth.get(&ann, "/v1/db/other").expect_error(Code::Forbidden);
    let log = auth.get(&ann, "/v1/log").expect(200);
    assert!(
        log.text().contains("314159") && !log.text().contains("271828") && !log.text().contains("root"),
        "{}",
        log.text()
    );

    // The log records the account and the client address.
    let log: LogPage = auth.get(&auth.root, "/v1/log?db=shop").expect(200).json();
    let last = log.entries.last().expect("expected an entry");
    assert_eq!((last.account.as_deref(), last.address.as_deref()), (Some("ann"), Some("127.0.0.1")));

    // Neither the replicated log nor the process log contains secrets.
    let everything = auth.get(&auth.root, "/v1/log?limit=1000").expect(200).text() + &auth.cluster.replica(1).output();
    for secret in [PASSWORD, "argon2", &auth.root, &ann] {
        assert!(!everything.contains(secret), "{secret}");
    }
}

#[test]
fn permission_changes_apply_to_all_replicas_immediately() {
    let auth = AuthCluster::new(3);
    let rights = |role: &str| json!({"role": role, "databases": []});
    let ann = auth.account("ann", "writer", &[]);
    let check = |token: &str, sql: &str, status: u16| {
        for id in auth.cluster.ids() {
            auth.send(id, token, "POST", "/v1/db/shop/query", &json!({ "sql": sql })).expect(status);
        }
    };
    check(&ann, "INSERT INTO orders(user, total) VALUES(1, 1)", 200);
    auth.send(2, &auth.root, "PATCH", "/v1/accounts/ann", &rights("reader")).expect(200);
    check(&ann, "INSERT INTO orders(user, total) VALUES(1, 1)", 403);
    check(&ann, "SELECT 1", 200);
    let tokens: TokenList = auth.get(&ann, "/v1/tokens").expect(200).json();
    auth.send(3, &ann, "DELETE", &format!("/v1/tokens/{}", tokens.tokens[0].id), &Value::Null).expect(200);
    check(&ann, "SELECT 1", 401);
    let ann = auth.login("ann");
    auth.send(1, &auth.root, "DELETE", "/v1/accounts/ann", &Value::Null).expect(200);
    check(&ann, "SELECT 1", 401);
    // The last admin cannot be deleted or demoted.
    auth.send(1, &auth.root, "DELETE", "/v1/accounts/root", &Value::Null).expect_error(Code::Precondition);
    auth.send(1, &auth.root, "PATCH", "/v1/accounts/root", &rights("reader")).expect_error(Code::Precondition);
}

#[test]
fn lagging_replica_rejects_revoked_credentials() {
    let auth = AuthCluster::new(3);
    let lagging = 3;
    let other = 2;
    let replica = auth.cluster.replica(lagging);
    let count = "SELECT count(*) FROM orders";
    let before = auth.sql(&auth.root, "shop", count).expect(200).rows();
    let insert = json!({"sql": "INSERT INTO orders(user, total) VALUES(1, 1)"}).to_string();
    let read = json!({ "sql": count }).to_string();
    let requests = [("/v1/tokens", "{}"), ("/v1/db/shop/query", &*insert), ("/v1/db/shop/query", &*read)];
    for loss in ["token", "password", "account"] {
        let token = auth.account("ann", "writer", &[]);
        auth.send(lagging, &token, "GET", "/v1/session", &Value::Null).expect(200);
        replica.pause();
        let sent = requests.map(|(path, body)| {
            let mut connection = TcpStream::connect(replica.address()).expect("failed to connect");
            let head = format!(
                "POST {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\nContent-Length: {}",
                body.len()
            );
            let request = format!("{head}\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n{body}");
            connection.write_all(request.as_bytes()).expect("failed to send request");
            connection
        });
        let change =
            |method: &str, path: &str, body: &Value| auth.send(other, &auth.root, method, path, body).expect(200);
        match loss {
            "token" => {
                let tokens: TokenList = auth.send(other, &token, "GET", "/v1/tokens", &Value::Null).expect(200).json();
                change("DELETE", &format!("/v1/tokens/{}", tokens.tokens[0].id), &Value::Null);
            }
            "password" => {
                let changed: Value = change("PATCH", "/v1/accounts/ann", &json!({"password": "another one"})).json();
                assert_eq!(changed["tokens_revoked"], 1);
            }
            _ => drop(change("DELETE", "/v1/accounts/ann", &Value::Null)),
        }
        replica.resume();
        assert_eq!(sent.map(status_from), [401; 3], "{loss}");
        let accounts = auth.send(other, &auth.root, "DELETE", "/v1/accounts/ann", &Value::Null).status;
        assert!(matches!(accounts, 200 | 404));
    }
    assert_eq!(auth.sql(&auth.root, "shop", count).expect(200).rows(), before);
}

#[test]
fn lagging_replica_never_refuses_valid_credentials() {
    let mut auth = AuthCluster::new(3);
    let promoted = auth.account("ann", "writer", &["other"]);
    let reader = auth.account("eve", "reader", &[]);
    auth.send(3, &reader, "GET", "/v1/session", &Value::Null).expect(200);
    auth.cluster.replica_mut(3).stop();
    auth.send(1, &auth.root, "PATCH", "/v1/accounts/ann", &json!({"role": "writer", "databases": []})).expect(200);
    let created = auth.account("bob", "writer", &[]);
    // Alone, the replica cannot learn what it has missed.
    [1, 2].into_iter().for_each(|id| auth.cluster.replica(id).pause());
    auth.cluster.replica_mut(3).start();
    wait_until("the replica listens", || TcpStream::connect(auth.cluster.replica(3).address()).is_ok());

    let insert = json!({"sql": "INSERT INTO orders(user, total) VALUES(1, 1)"});
    let login = json!({"account": "bob", "password": PASSWORD});
    let status = |(token, path, body)| auth.send(3, token, "POST", path, body).status;
    let query = "/v1/db/shop/query";
    let requests = [(&*promoted, query, &insert), (&*created, query, &insert), ("", "/v1/session", &login)];
    let statuses = || {
        std::thread::scope(|scope| {
            requests.map(|request| scope.spawn(move || status(request))).map(|it| it.join().expect("no response"))
        })
    };
    assert_eq!(statuses(), [503; 3]);
    assert_eq!(status(("", query, &insert)), 401);
    // Operators need these routes without a quorum.
    for path in ["/v1/cluster", "/metrics"] {
        auth.send(3, &auth.root, "GET", path, &Value::Null).expect(200);
        auth.send(3, &created, "GET", path, &Value::Null).expect(401);
    }
    assert_eq!(status((&reader, query, &insert)), 403, "the statement is checked against the known role");

    [1, 2].into_iter().for_each(|id| auth.cluster.replica(id).resume());
    let answered = || Some(statuses()).filter(|statuses| statuses.iter().all(|status| *status < 500));
    assert_eq!(wait_for("the replica catches up", answered), [200; 3]);
    assert_eq!(status(("unknown", query, &insert)), 401);
}

#[test]
fn lagging_replica_manages_the_latest_accounts_and_tokens() {
    let mut auth = AuthCluster::new(3);
    auth.account("ann", "writer", &["other"]);
    auth.account("bob", "admin", &[]);
    let promoted = auth.account("cy", "reader", &[]);
    let revoked = auth.account("eve", "admin", &[]);
    auth.send(3, &revoked, "GET", "/v1/session", &Value::Null).expect(200);
    auth.cluster.replica_mut(3).stop();
    auth.send(1, &auth.root, "PATCH", "/v1/accounts/cy", &json!({"role": "admin"})).expect(200);
    auth.send(1, &auth.root, "PATCH", "/v1/accounts/ann", &json!({"databases": ["shop"]})).expect(200);
    auth.send(1, &auth.root, "PATCH", "/v1/accounts/bob", &json!({"role": "reader"})).expect(200);
    auth.send(1, &auth.root, "DELETE", "/v1/accounts/eve", &Value::Null).expect(200);
    let create = |body| auth.send(1, &auth.root, "POST", "/v1/tokens", &body).expect(201).json::<CreatedToken>();
    let token = create(json!({}));
    let key = create(json!({"signing_key": true}));
    let login = auth.send(1, "", "POST", "/v1/session", &json!({"account": "ann", "password": PASSWORD})).expect(200);
    let cookie = login.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
    [1, 2].into_iter().for_each(|id| auth.cluster.replica(id).pause());
    auth.cluster.replica_mut(3).start();
    wait_until("the replica listens", || TcpStream::connect(auth.cluster.replica(3).address()).is_ok());

    let session = |method| {
        let url = auth.cluster.replica(3).url("/v1/session");
        auth.cluster.http.send(method, &url, &[("cookie", &cookie)], SendBody::none())
    };
    let as_root = |method, path: &str, body| auth.send(3, &auth.root, method, path, &body);
    let delete_token = || {
        let url = auth.cluster.replica(3).url(&format!("/v1/tokens/{}", token.id));
        let headers = [("authorization", &*format!("Bearer {promoted}")), ("idempotency-key", "once")];
        auth.cluster.http.send("DELETE", &url, &headers, SendBody::none())
    };
    let requests: [(&(dyn Fn() -> TestResponse + Sync), u16); 7] = [
        (&|| as_root("PATCH", "/v1/accounts/ann", json!({"role": "reader"})), 200),
        (&|| as_root("PATCH", "/v1/accounts/bob", json!({"databases": ["shop"]})), 200),
        (&delete_token, 200),
        (&|| auth.send(3, &promoted, "POST", &format!("/v1/tokens/{}/rotate", key.id), &json!({})), 201),
        (&|| session("DELETE"), 204),
        (&|| auth.send(3, &revoked, "GET", "/v1/accounts", &Value::Null), 401),
        (&|| auth.send(3, &revoked, "GET", "/v1/tokens", &Value::Null), 401),
    ];
    std::thread::scope(|scope| {
        for (send, expected) in requests {
            let finished = move || Some(send()).filter(|response| response.status < 500);
            scope.spawn(move || wait_for("the replica catches up", finished).expect(expected));
        }
        // Gives the other requests time to arrive while the replica still lags.
        session("GET").expect(503);
        [1, 2].into_iter().for_each(|id| auth.cluster.replica(id).resume());
    });
    session("GET").expect(401);
    auth.get(&token.token, "/v1/session").expect(401);
    assert_eq!(
        delete_token().expect(200).json::<AccessChanged>().tokens_revoked,
        1,
        "a retry gets the original result"
    );
    let list: AccountList = as_root("GET", "/v1/accounts", Value::Null).expect(200).json();
    let rights: Vec<String> = list.accounts.iter().map(|it| format!("{}: {}", it.account, it.rights)).collect();
    assert_eq!(rights[..2], ["ann: reader of shop", "bob: reader of shop"]);
}

#[test]
fn token_requests_reveal_no_secret_and_no_token_of_others() {
    let auth = AuthCluster::new(1);
    let ann = auth.account("ann", "admin", &["shop"]);
    let token: CreatedToken = auth.send(1, &auth.root, "POST", "/v1/tokens", &json!({})).expect(201).json();
    let delete = |caller: &str, id: &str| auth.send(1, caller, "DELETE", &format!("/v1/tokens/{id}"), &Value::Null);
    delete(&ann, &token.id).expect(404);
    delete(&auth.root, "0123456789ab").expect(404);
    let keep = json!({"password": "another password", "keep_tokens": [token.token]});
    for response in [
        delete(&auth.root, &token.token),
        auth.send(1, &auth.root, "POST", &format!("/v1/tokens/{}/rotate", token.token), &json!({})),
        auth.send(1, &auth.root, "PATCH", "/v1/accounts/ann", &keep),
    ] {
        assert!(!response.expect(400).text().contains(&token.token));
    }
    let log = auth.get(&token.token, "/v1/log?from=1&limit=100").expect(200).text();
    assert!(log.contains(&format!("delete token {}", token.id)) && !log.contains(&token.token), "{log}");
    delete(&auth.root, &token.id).expect(200);
}

#[test]
fn recreated_database_inherits_nothing() {
    let auth = AuthCluster::new(1);
    let ann = auth.account("ann", "writer", &["shop"]);
    let url = auth.cluster.replica(1).url("/v1/db/shop/query");
    let authorization = format!("Bearer {ann}");
    let insert = "INSERT INTO orders(user, total) VALUES(1, ?) RETURNING total";
    let headers =
        [("authorization", &*authorization), ("content-type", "application/json"), ("idempotency-key", "order-1")];
    let order = json!({"sql": insert, "args": [4111]}).to_string();
    auth.cluster.http.send("POST", &url, &headers, order.as_bytes()).expect(200);
    let log = |token: &str| auth.get(token, "/v1/log?args=true&limit=1000&db=shop").expect(200).text();
    assert!(log(&ann).contains("4111"));
    auth.send(1, &auth.root, "DELETE", "/v1/db/shop", &Value::Null).expect(200);
    auth.create(&auth.root, "shop").expect(201);

    let bob = auth.account("bob", "reader", &["shop"]);
    assert!(!log(&bob).contains("4111") && log(&auth.root).contains("4111"), "{}", log(&bob));
    let outcome = auth.get(&bob, "/v1/db/shop/requests/order-1").expect(200).text();
    assert!(outcome.contains("db-not-found") && !outcome.contains("4111"), "{outcome}");
    // The request is still not executed a second time.
    let again = auth.cluster.http.send("POST", &url, &headers, order.as_bytes());
    again.expect_error(Code::DatabaseNotFound);
}

#[test]
fn catalogue_requires_admin() {
    let auth = AuthCluster::new(1);
    let reader = auth.account("ann", "reader", &[]);
    auth.sql(&reader, "schemas", "SELECT * FROM users").expect_error(Code::Forbidden);
    auth.get(&reader, "/v1/db/schemas/file").expect_error(Code::Forbidden);
    auth.sql(&auth.root, "schemas", "SELECT * FROM users").expect(200);
    // The catalogue also stores request outcomes that concern other databases.
    let url = auth.cluster.replica(1).url("/v1/db/payroll/file");
    let authorization = format!("Bearer {}", auth.root);
    let headers = [("authorization", &*authorization), ("idempotency-key", "guessed")];
    auth.cluster.http.send("PUT", &url, &headers, SendBody::none()).expect(201);
    auth.get(&reader, "/v1/db/shop/requests/guessed").expect_error(Code::NotFound);
    auth.get(&reader, "/v1/db/payroll/requests/guessed").expect(200);
}

#[test]
fn cookie_login_and_password_throttling() {
    let auth = AuthCluster::new(1);
    let http = &auth.cluster.http;
    let replica = auth.cluster.replica(1);
    let url = replica.url("/v1/session");
    let login = |password: &str| replica.post("/v1/session", &json!({"account": "root", "password": password}));
    let response = login(PASSWORD).expect(200);
    let cookie = response.header("set-cookie").expect("expected a cookie").to_owned();
    assert!(cookie.contains("HttpOnly; SameSite=Strict") && !cookie.contains("Secure"), "{cookie}");
    let cookie = cookie.split(';').next().expect("expected a part").to_owned();
    let session: SessionInfo = http.send("GET", &url, &[("cookie", &cookie)], SendBody::none()).expect(200).json();
    assert_eq!(session.account.as_deref(), Some("root"));
    // Another origin cannot use the cookie, even if the browser sends it.
    let foreign = [("cookie", cookie.as_str()), ("origin", "http://evil.example")];
    http.send("GET", &url, &foreign, SendBody::none()).expect_error(Code::Forbidden);
    http.send("DELETE", &url, &[("cookie", &cookie)], SendBody::none()).expect(204);
    // Console requests must not trigger the browser's password prompt; page loads and downloads should.
    let rejected = [("cookie", cookie.as_str()), ("x-requested-with", "d3b")];
    let rejected = http.send("GET", &url, &rejected, SendBody::none()).expect(401);
    assert_eq!(rejected.header("www-authenticate"), Some("Bearer realm=\"d3b\""));
    let rejected = http.send("GET", &url, &[("cookie", &cookie)], SendBody::none()).expect(401);
    assert!(rejected.header("www-authenticate").is_some_and(|challenge| challenge.starts_with("Basic ")));

    let wrong: Vec<u16> = (0..15).map(|number| login(&format!("guess {number}")).status).collect();
    assert!(wrong.starts_with(&[401; 10]) && wrong.ends_with(&[429; 3]), "{wrong:?}");
    // Token authentication is not throttled.
    auth.get(&auth.root, "/v1/cluster").expect(200);
}

/// Sends a raw request over any connection and returns the status code.
fn status_of(mut connection: impl std::io::Read + std::io::Write, request: &str) -> u16 {
    connection.write_all(request.as_bytes()).expect("failed to send request");
    status_from(connection)
}

fn status_from(mut connection: impl std::io::Read) -> u16 {
    let mut response = String::new();
    connection.read_to_string(&mut response).expect("no response");
    response.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("expected a status")
}

#[test]
fn forwarded_request_is_not_treated_as_local() {
    let directory = tempfile::tempdir().expect("failed to create temp directory");
    let socket = directory.path().join("socket");
    let cluster =
        Cluster::with(ClusterOptions::replicas(1).flag("--listen-unix", socket.to_str().expect("path is not UTF-8")));
    let replica = cluster.replica(1);
    let account = json!({"account": "stranger", "password": PASSWORD, "role": "admin"}).to_string();
    for (name, value) in [
        ("x-forwarded-for", "127.0.0.1"),
        ("forwarded", "for=127.0.0.1"),
        ("via", "1.1 proxy"),
        ("x-real-ip", "203.0.113.9"),
        ("x-forwarded-proto", "https"),
    ] {
        let headers = [("content-type", "application/json"), (name, value)];
        let url = replica.url("/v1/accounts");
        cluster.http.send("POST", &url, &headers, account.as_bytes()).expect_error(Code::Forbidden);
    }
    // By default, nginx adds no forwarding headers and uses HTTP/1.0.
    let short = |path: &str| format!("GET {path} HTTP/1.0\r\nHost: {}\r\nConnection: close\r\n\r\n", replica.address());
    assert_eq!(status_of(TcpStream::connect(replica.address()).expect("failed to connect"), &short("/v1/db")), 403);
    assert_eq!(status_of(TcpStream::connect(replica.address()).expect("failed to connect"), &short("/livez")), 200);

    // The tests run as root or as the daemon's user, which has full access through the Unix socket.
    replica.post("/v1/accounts", &json!({"account": "root", "password": PASSWORD, "role": "admin"})).expect(201);
    let status_with = |header: &str| {
        let request = format!("GET /v1/db HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{header}\r\n");
        status_of(UnixStream::connect(&socket).expect("failed to connect"), &request)
    };
    assert_eq!((status_with(""), status_with("X-Forwarded-For: 203.0.113.9\r\n")), (200, 401));
    // DNS rebinding: a web page whose host name resolves to the proxy.
    let foreign = "GET /v1/db HTTP/1.1\r\nHost: evil.example\r\nVia: 1.1 proxy\r\nConnection: close\r\n\r\n";
    assert_eq!(status_of(UnixStream::connect(&socket).expect("failed to connect"), foreign), 421);
}

#[test]
fn trusted_proxy_identifies_clients() {
    let auth = AuthCluster::with(ClusterOptions::replicas(1).flag("--trusted-proxies", "127.0.0.0/8"));
    auth.account("ann", "writer", &[]);
    let send = |client: &str, password: &str| {
        let basic = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, format!("ann:{password}"));
        let basic = format!("Basic {basic}");
        let url = auth.cluster.replica(1).url("/v1/db/shop/query");
        let headers = [("authorization", &*basic), ("x-forwarded-for", client), ("content-type", "application/json")];
        let insert = json!({"sql": "INSERT INTO orders(user, total) VALUES(1, 1)"}).to_string();
        auth.cluster.http.send("POST", &url, &headers, insert.as_bytes()).status
    };
    // Addresses supplied by the client come first in the header and are ignored.
    let guesses: Vec<u16> =
        (0..12).map(|guess| send(&format!("10.0.0.{guess}, 203.0.113.9"), &format!("guess {guess}"))).collect();
    assert!(guesses.starts_with(&[401; 10]) && guesses.ends_with(&[429; 2]), "{guesses:?}");
    assert_eq!(send("198.51.100.2", "a wrong one"), 401, "other clients must not be throttled");
    assert_eq!(send("198.51.100.2", PASSWORD), 200);
    let log: LogPage = auth.get(&auth.root, "/v1/log?db=shop").expect(200).json();
    assert_eq!(log.entries.last().and_then(|entry| entry.address.as_deref()), Some("198.51.100.2"));
}

#[test]
fn accounts_list_and_cancel_only_their_own_requests() {
    let auth = AuthCluster::with(ClusterOptions::replicas(1).environment(PAUSE_VARIABLE, PAUSE));
    let ann = auth.account("ann", "writer", &[]);
    let bob = auth.account("bob", "writer", &[]);
    let list = |token: &str| auth.get(token, "/v1/requests").expect(200).json::<RequestList>().requests;
    let started: Value = auth.send(1, &ann, "POST", "/v1/db/shop/transactions", &json!({})).expect(201).json();
    let transaction = format!("&transaction={}", started["transaction"].as_str().expect("expected an ID"));
    for (parameter, kind, remaining) in [("", RequestKind::Read, 1), (&transaction, RequestKind::Statement, 0)] {
        let path = format!("/v1/db/shop/query?timeout=600s{parameter}");
        std::thread::scope(|scope| {
            let read = scope.spawn(|| auth.send(1, &ann, "POST", &path, &json!({ "sql": LASTING })));
            let request = wait_for("the read is listed", || list(&ann).pop().filter(|it| it.kind == kind));
            assert_eq!((request.account.as_deref(), request.db.as_str()), (Some("ann"), "shop"));
            assert_eq!(request.statement, LASTING);
            assert_eq!((list(&bob), &list(&auth.root)[1].id), (Vec::new(), &request.id));
            let cancel =
                |token: &str| auth.send(1, token, "DELETE", &format!("/v1/requests/{}", request.id), &Value::Null);
            cancel(&bob).expect_error(Code::NotFound);
            assert!(!read.is_finished());
            cancel(&ann).expect(200);
            read.join().expect("a thread panicked").expect_error(Code::Cancelled);
        });
        assert_eq!(list(&auth.root).len(), remaining, "only an open transaction stays listed");
    }
}

/// Runs d3bctl with the given stdin.
fn with_input(auth: &AuthCluster, environment: &[(&str, &str)], arguments: &[&str], input: &str) -> Output {
    let mut command = auth.cluster.d3bctl();
    command.args(arguments).envs(environment.iter().copied());
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("failed to run d3bctl");
    child.stdin.take().expect("missing pipe").write_all(input.as_bytes()).expect("failed to write to stdin");
    child.wait_with_output().expect("failed to wait for process")
}

#[test]
fn manages_accounts_with_d3bctl() {
    let auth = AuthCluster::new(1);
    let root = [("D3B_TOKEN", auth.root.as_str())];
    let check = |environment: &[(&str, &str)], arguments: &[&str], input: &str, code: i32, expected: &str| {
        let output = with_input(&auth, environment, arguments, input);
        let printed = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(code) && printed.contains(expected),
            "{arguments:?}: {:?} {printed}",
            output.status
        );
    };
    check(&[], &["list"], "", 4, "D3B_TOKEN");
    check(&root, &["account", "create", "ann", "--role", "reader", "--db", "shop"], "a good password\n", 0, "slot");
    check(&root, &["account", "create", "bob"], "short\n", 1, "at least 8");
    check(&root, &["-o", "table", "account", "list"], "", 0, "reader");
    let ann = [("D3B_ACCOUNT", "ann"), ("D3B_PASSWORD", "a good password")];
    check(&ann, &["query", "shop", "SELECT 6*7"], "", 0, "42");
    check(&ann, &["query", "shop", "DELETE FROM orders"], "", 4, "writer");
    check(&ann, &["-o", "line", "token", "create", "--note", "backup"], "", 0, "d3b_");
    check(&ann, &["-o", "csv", "token", "list"], "", 0, "backup");
    check(&root, &["-o", "table", "log", "list"], "", 0, "root");
}

/// The new replica has no accounts while it downloads the snapshot.
#[test]
fn learner_without_accounts_rejects_anonymous_clients() {
    let options =
        ClusterOptions::replicas(1).flag("--log-retain-bytes", "1MiB").flag("--snapshot-bytes-per-second", "1MiB");
    let mut auth = AuthCluster::with(options);
    auth.sql(&auth.root, "shop", "CREATE TABLE big AS SELECT randomblob(10000000) AS x").expect(200);
    wait_until("the log is compacted", || {
        auth.sql(&auth.root, "shop", &format!("INSERT INTO big VALUES('{}')", "x".repeat(100_000))).expect(200);
        auth.get(&auth.root, "/v1/log/2").status == 410
    });
    let id = auth.cluster.join();
    let learner = auth.cluster.replica(id);
    learner.wait_for_log("leader elected");
    assert_ne!(learner.get("/v1/requests").status, 200);
    assert_ne!(learner.delete(&format!("/v1/cluster/replicas/{id}?timeout=1s")).status, 200);
    let members = auth.get(&auth.root, "/v1/cluster").expect(200).json::<d3b::api::ClusterInfo>().replicas;
    assert_eq!(members.len(), 2);
}
