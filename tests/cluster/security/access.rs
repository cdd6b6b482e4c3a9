//! Accounts, roles and tokens: every door asks for them, and every replica knows a change at once.

use std::io::Write as _;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::{Output, Stdio};

use d3b::Code;
use d3b::api::access::{CreatedToken, SessionInfo, TokenList};
use d3b::api::{DatabaseInfo, DatabaseList, LogPage, RequestList};
use d3b_tests::sample::{SHOP, database_bytes};
use d3b_tests::{Cluster, ClusterOptions, TestResponse, wait_for};
use serde_json::{Value, json};
use ureq::SendBody;

use crate::limits::slow_queries::{LASTING, PAUSE};

pub(crate) const PASSWORD: &str = "correct horse battery";

/// A cluster with accounts, and the tokens of some of them.
pub(crate) struct Guarded {
    pub(crate) cluster: Cluster,
    /// The administrator.
    pub(crate) root: String,
}

impl Guarded {
    /// Has the databases `shop` and `other`, and the account root.
    fn new(replicas: u32) -> Guarded {
        Guarded::with(ClusterOptions::replicas(replicas))
    }

    pub(crate) fn with(options: ClusterOptions) -> Guarded {
        Guarded::on(Cluster::with(options))
    }

    pub(crate) fn on(cluster: Cluster) -> Guarded {
        for name in ["shop", "other"] {
            cluster.replica(1).put(&format!("/v1/db/{name}/file"), &database_bytes(SHOP)).expect(201);
        }
        let account = json!({"account": "root", "password": PASSWORD, "role": "admin"});
        cluster.replica(1).post("/v1/accounts", &account).expect(201);
        let mut guarded = Guarded { cluster, root: String::new() };
        guarded.root = guarded.login("root");
        guarded
    }

    /// Makes a token with the password of an account.
    pub(crate) fn login(&self, account: &str) -> String {
        let basic = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, format!("{account}:{PASSWORD}"));
        let headers = [("authorization", format!("Basic {basic}"))];
        let url = self.cluster.replica(1).url("/v1/tokens");
        let headers: Vec<(&str, &str)> = headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let created: CreatedToken = self.cluster.http.send("POST", &url, &headers, "{}").expect(201).json();
        created.token
    }

    /// Creates an account, and returns a token of it.
    pub(crate) fn account(&self, name: &str, role: &str, databases: &[&str]) -> String {
        let body = json!({"account": name, "password": PASSWORD, "role": role, "databases": databases});
        self.send(1, &self.root, "POST", "/v1/accounts", &body).expect(201);
        self.login(name)
    }

    /// Sends a request to a replica with a token, or without one if it is empty.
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

/// Sends every operation of the API as everybody. The expected answers are a page of the documentation, so that a change
/// of the rules is a change of that page.
#[test]
fn every_operation_has_its_rule() {
    let guarded = Guarded::new(1);
    let callers = [
        ("nobody", String::new()),
        ("reader of another", guarded.account("stranger", "reader", &["other"])),
        ("reader", guarded.account("reader", "reader", &["shop"])),
        ("writer", guarded.account("writer", "writer", &["shop"])),
        ("admin of the database", guarded.account("owner", "admin", &["shop"])),
        ("admin of all", guarded.root.clone()),
    ];
    let document: Value = guarded.get("", "/openapi.json").expect(200).json();
    let mut table = format!(
        "| operation |{}\n|---|{}\n",
        callers.each_ref().map(|(who, _)| format!(" {who} |")).concat(),
        "---|".repeat(callers.len())
    );
    for (path, operations) in document["paths"].as_object().expect("an object") {
        let concrete: Vec<&str> = path
            .split('/')
            .map(|segment| match segment {
                "{db}" => "shop",
                segment if segment.starts_with('{') => "1",
                segment => segment,
            })
            .collect();
        // No operation has this parameter, so that a caller who is let in gets an error and changes nothing.
        let concrete = format!("{}?nothing=1", concrete.join("/"));
        for (method, operation) in operations.as_object().expect("an object") {
            let method = method.to_ascii_uppercase();
            let is_for_owners = operation["x-needs"].as_str().is_some_and(|needs| needs.starts_with("owner"));
            table += &format!("| `{method} {path}` |");
            for (who, token) in &callers {
                table += match guarded.send(1, token, &method, &concrete, &json!({})).status {
                    401 => " log in |",
                    403 => " no |",
                    _ if is_for_owners && *who == "writer" => " the owner |",
                    _ => " yes |",
                };
            }
            table.push('\n');
        }
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guides/access-control.md");
    let page = std::fs::read_to_string(path).expect("the page exists");
    let (text, documented) = page.split_at(page.find("| operation |").expect("the page has the table"));
    if std::env::var_os("D3B_WRITE_MANUAL").is_some() {
        std::fs::write(path, format!("{text}{table}")).expect("the page can be written");
        return;
    }
    assert!(
        documented == table,
        "docs/guides/access-control.md is out of date; D3B_WRITE_MANUAL=1 writes it anew. It should be:\n{table}"
    );
}

#[test]
fn no_door_lets_a_reader_write() {
    let guarded = Guarded::new(1);
    let reader = guarded.account("ann", "reader", &[]);
    let insert = "INSERT INTO orders(user, total) VALUES(1, 1)";
    guarded.sql(&reader, "shop", "SELECT count(*) FROM orders").expect(200);
    guarded.sql(&reader, "shop", insert).expect_error(Code::Forbidden);
    let raw = json!({"table": "shop", "query": insert, "args": []});
    guarded.send(1, &reader, "POST", "/", &raw).expect_error(Code::Forbidden);
    let batch = json!({"statements": [{ "sql": insert }]});
    guarded.send(1, &reader, "POST", "/v1/db/shop/batch", &batch).expect_error(Code::Forbidden);

    let execute = |sql: &str| json!({"type": "execute", "stmt": { "sql": sql }});
    let pipeline = json!({"requests": [execute("SELECT 1"), execute(insert), execute("BEGIN"), execute(insert), execute("COMMIT")]});
    let answer: Value = guarded.send(1, &reader, "POST", "/v1/db/shop/v3/pipeline", &pipeline).expect(200).json();
    let types: Vec<&str> =
        answer["results"].as_array().expect("results").iter().filter_map(|it| it["type"].as_str()).collect();
    assert_eq!((types[0], types[1], types[4]), ("ok", "error", "error"), "{answer}");

    let begun: Value = guarded.send(1, &reader, "POST", "/v1/db/shop/transactions", &json!({})).expect(201).json();
    let id = begun["transaction"].as_str().expect("an id");
    guarded
        .send(1, &reader, "POST", &format!("/v1/db/shop/query?transaction={id}"), &json!({ "sql": insert }))
        .expect(200);
    let commit = format!("/v1/db/shop/transactions/{id}/commit");
    guarded.send(1, &reader, "POST", &commit, &json!({})).expect_error(Code::Forbidden);
    let count = guarded.sql(&reader, "shop", "SELECT count(*) FROM orders").expect(200).rows();
    let before = guarded.sql(&guarded.root, "other", "SELECT count(*) FROM orders").expect(200).rows();
    assert_eq!(count, before);

    // An account that may read everything still cannot read the secrets of accounts.
    for sql in ["SELECT * FROM sqlite_d3b_accounts", "SELECT secret FROM sqlite_d3b_tokens"] {
        let answer = guarded.sql(&reader, "schemas", sql);
        let text = answer.text();
        assert!(!text.contains("argon2") && !text.contains("$blob"), "{text}");
    }
    let copy = guarded.get(&guarded.root, "/v1/db/schemas/file").expect(200).body;
    assert!(!copy.windows(6).any(|window| window == b"argon2"));
}

#[test]
fn a_database_belongs_to_the_account_that_creates_it() {
    let guarded = Guarded::new(1);
    let ann = guarded.account("ann", "writer", &[]);
    let bob = guarded.account("bob", "writer", &[]);
    let put = |token: &str| guarded.send(1, token, "PUT", "/v1/db/notes/file", &Value::Null);
    // The body is the text null, which is no database, so an empty one is sent.
    put(&ann).expect_error(Code::NotADatabase);
    let upload = |token: &str| guarded.create(token, "notes");
    upload(&ann).expect(201);
    let info: DatabaseInfo = guarded.get(&bob, "/v1/db/notes").expect(200).json();
    assert_eq!(info.owner, "ann");
    guarded.sql(&bob, "notes", "CREATE TABLE note(text)").expect(200);
    upload(&bob).expect_error(Code::Forbidden);
    guarded.send(1, &bob, "DELETE", "/v1/db/notes", &Value::Null).expect_error(Code::Forbidden);
    upload(&ann).expect(200);
    guarded.send(1, &ann, "DELETE", "/v1/db/notes", &Value::Null).expect(200);
    guarded.send(1, &guarded.root, "DELETE", "/v1/db/other", &Value::Null).expect(200);
}

#[test]
fn everybody_sees_only_what_they_may_read() {
    let guarded = Guarded::new(1);
    let ann = guarded.account("ann", "writer", &["shop"]);
    guarded.sql(&guarded.root, "other", "INSERT INTO orders(user, total) VALUES(1, 271828)").expect(200);
    guarded.sql(&ann, "shop", "INSERT INTO orders(user, total) VALUES(1, 314159)").expect(200);
    let list: DatabaseList = guarded.get(&ann, "/v1/db").expect(200).json();
    assert_eq!(list.databases.iter().map(|info| info.name.as_str()).collect::<Vec<_>>(), ["shop"]);
    guarded.get(&ann, "/v1/db/other").expect_error(Code::Forbidden);
    let log = guarded.get(&ann, "/v1/log").expect(200);
    assert!(
        log.text().contains("314159") && !log.text().contains("271828") && !log.text().contains("root"),
        "{}",
        log.text()
    );

    // The log says who, and from where.
    let log: LogPage = guarded.get(&guarded.root, "/v1/log?db=shop").expect(200).json();
    let last = log.entries.last().expect("an entry");
    assert_eq!((last.account.as_deref(), last.address.as_deref()), (Some("ann"), Some("127.0.0.1")));

    // No secret is in the log of the cluster or of the process.
    let everything =
        guarded.get(&guarded.root, "/v1/log?limit=1000").expect(200).text() + &guarded.cluster.replica(1).said();
    for secret in [PASSWORD, "argon2", &guarded.root, &ann] {
        assert!(!everything.contains(secret), "{secret}");
    }
}

#[test]
fn a_change_holds_on_all_replicas_at_once() {
    let guarded = Guarded::new(3);
    let rights = |role: &str| json!({"role": role, "databases": []});
    let ann = guarded.account("ann", "writer", &[]);
    let check = |token: &str, sql: &str, status: u16| {
        for id in guarded.cluster.ids() {
            guarded.send(id, token, "POST", "/v1/db/shop/query", &json!({ "sql": sql })).expect(status);
        }
    };
    check(&ann, "INSERT INTO orders(user, total) VALUES(1, 1)", 200);
    guarded.send(2, &guarded.root, "PATCH", "/v1/accounts/ann", &rights("reader")).expect(200);
    check(&ann, "INSERT INTO orders(user, total) VALUES(1, 1)", 403);
    check(&ann, "SELECT 1", 200);
    let tokens: TokenList = guarded.get(&ann, "/v1/tokens").expect(200).json();
    guarded.send(3, &ann, "DELETE", &format!("/v1/tokens/{}", tokens.tokens[0].id), &Value::Null).expect(200);
    check(&ann, "SELECT 1", 401);
    let ann = guarded.login("ann");
    guarded.send(1, &guarded.root, "DELETE", "/v1/accounts/ann", &Value::Null).expect(200);
    check(&ann, "SELECT 1", 401);
    // Nobody can lock everybody out.
    guarded.send(1, &guarded.root, "DELETE", "/v1/accounts/root", &Value::Null).expect_error(Code::Precondition);
    guarded.send(1, &guarded.root, "PATCH", "/v1/accounts/root", &rights("reader")).expect_error(Code::Precondition);
}

#[test]
fn a_replica_that_lags_lets_nobody_in_who_has_lost_the_right() {
    let guarded = Guarded::new(3);
    let lagging = 3;
    let other = 2;
    let replica = guarded.cluster.replica(lagging);
    let count = "SELECT count(*) FROM orders";
    let before = guarded.sql(&guarded.root, "shop", count).expect(200).rows();
    let insert = json!({"sql": "INSERT INTO orders(user, total) VALUES(1, 1)"}).to_string();
    let read = json!({ "sql": count }).to_string();
    let requests = [("/v1/tokens", "{}"), ("/v1/db/shop/query", &*insert), ("/v1/db/shop/query", &*read)];
    for loss in ["token", "password", "account"] {
        let token = guarded.account("ann", "writer", &[]);
        guarded.send(lagging, &token, "GET", "/v1/session", &Value::Null).expect(200);
        replica.pause();
        let sent = requests.map(|(path, body)| {
            let mut connection = TcpStream::connect(replica.address()).expect("the kernel answers");
            let head = format!(
                "POST {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\nContent-Length: {}",
                body.len()
            );
            let request = format!("{head}\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n{body}");
            connection.write_all(request.as_bytes()).expect("the kernel takes it");
            connection
        });
        let change =
            |method: &str, path: &str, body: &Value| guarded.send(other, &guarded.root, method, path, body).expect(200);
        match loss {
            "token" => {
                let tokens: TokenList =
                    guarded.send(other, &token, "GET", "/v1/tokens", &Value::Null).expect(200).json();
                change("DELETE", &format!("/v1/tokens/{}", tokens.tokens[0].id), &Value::Null);
            }
            "password" => {
                let changed: Value = change("PATCH", "/v1/accounts/ann", &json!({"password": "another one"})).json();
                assert_eq!(changed["tokens_ended"], 1);
            }
            _ => drop(change("DELETE", "/v1/accounts/ann", &Value::Null)),
        }
        replica.resume();
        assert_eq!(sent.map(status_from), [401; 3], "{loss}");
        let accounts = guarded.send(other, &guarded.root, "DELETE", "/v1/accounts/ann", &Value::Null).status;
        assert!(matches!(accounts, 200 | 404));
    }
    assert_eq!(guarded.sql(&guarded.root, "shop", count).expect(200).rows(), before);
}

#[test]
fn a_database_leaves_nothing_to_the_next_one_with_its_name() {
    let guarded = Guarded::new(1);
    let ann = guarded.account("ann", "writer", &["shop"]);
    let url = guarded.cluster.replica(1).url("/v1/db/shop/query");
    let authorization = format!("Bearer {ann}");
    let insert = "INSERT INTO orders(user, total) VALUES(1, ?) RETURNING total";
    let headers =
        [("authorization", &*authorization), ("content-type", "application/json"), ("idempotency-key", "order-1")];
    let order = json!({"sql": insert, "args": [4111]}).to_string();
    guarded.cluster.http.send("POST", &url, &headers, order.as_bytes()).expect(200);
    let log = |token: &str| guarded.get(token, "/v1/log?args=true&limit=1000&db=shop").expect(200).text();
    assert!(log(&ann).contains("4111"));
    guarded.send(1, &guarded.root, "DELETE", "/v1/db/shop", &Value::Null).expect(200);
    guarded.create(&guarded.root, "shop").expect(201);

    let bob = guarded.account("bob", "reader", &["shop"]);
    assert!(!log(&bob).contains("4111") && log(&guarded.root).contains("4111"), "{}", log(&bob));
    let outcome = guarded.get(&bob, "/v1/db/shop/requests/order-1").expect(200).text();
    assert!(outcome.contains("db-not-found") && !outcome.contains("4111"), "{outcome}");
    // But the request is not executed again.
    let again = guarded.cluster.http.send("POST", &url, &headers, order.as_bytes());
    again.expect_error(Code::DatabaseNotFound);
}

#[test]
fn the_catalogue_is_for_admins() {
    let guarded = Guarded::new(1);
    let reader = guarded.account("ann", "reader", &[]);
    guarded.sql(&reader, "schemas", "SELECT * FROM users").expect_error(Code::Forbidden);
    guarded.get(&reader, "/v1/db/schemas/file").expect_error(Code::Forbidden);
    guarded.sql(&guarded.root, "schemas", "SELECT * FROM users").expect(200);
    // It also has the outcomes of requests about all databases.
    let url = guarded.cluster.replica(1).url("/v1/db/payroll/file");
    let authorization = format!("Bearer {}", guarded.root);
    let headers = [("authorization", &*authorization), ("idempotency-key", "guessed")];
    guarded.cluster.http.send("PUT", &url, &headers, SendBody::none()).expect(201);
    guarded.get(&reader, "/v1/db/shop/requests/guessed").expect_error(Code::NotFound);
    guarded.get(&reader, "/v1/db/payroll/requests/guessed").expect(200);
}

#[test]
fn a_browser_logs_in_with_a_cookie_and_guessing_is_slow() {
    let guarded = Guarded::new(1);
    let http = &guarded.cluster.http;
    let replica = guarded.cluster.replica(1);
    let url = replica.url("/v1/session");
    let login = |password: &str| replica.post("/v1/session", &json!({"account": "root", "password": password}));
    let answer = login(PASSWORD).expect(200);
    let cookie = answer.header("set-cookie").expect("a cookie").to_owned();
    assert!(cookie.contains("HttpOnly; SameSite=Strict") && !cookie.contains("Secure"), "{cookie}");
    let cookie = cookie.split(';').next().expect("a part").to_owned();
    let session: SessionInfo = http.send("GET", &url, &[("cookie", &cookie)], SendBody::none()).expect(200).json();
    assert_eq!(session.account.as_deref(), Some("root"));
    // A page of another site cannot use the cookie, even if a browser sent it.
    let foreign = [("cookie", cookie.as_str()), ("origin", "http://evil.example")];
    http.send("GET", &url, &foreign, SendBody::none()).expect_error(Code::Forbidden);
    http.send("DELETE", &url, &[("cookie", &cookie)], SendBody::none()).expect(204);
    // A browser must leave it to the console to ask for a password, but asks by itself for a page or a file.
    let refused = [("cookie", cookie.as_str()), ("x-requested-with", "d3b")];
    let refused = http.send("GET", &url, &refused, SendBody::none()).expect(401);
    assert_eq!(refused.header("www-authenticate"), Some("Bearer realm=\"d3b\""));
    let refused = http.send("GET", &url, &[("cookie", &cookie)], SendBody::none()).expect(401);
    assert!(refused.header("www-authenticate").is_some_and(|challenge| challenge.starts_with("Basic ")));

    let wrong: Vec<u16> = (0..15).map(|number| login(&format!("guess {number}")).status).collect();
    assert!(wrong.starts_with(&[401; 10]) && wrong.ends_with(&[429; 3]), "{wrong:?}");
    // Those who have a token are not slowed down.
    guarded.get(&guarded.root, "/v1/cluster").expect(200);
}

/// The status of a request that is written out, and sent over any connection.
fn status_of(mut connection: impl std::io::Read + std::io::Write, request: &str) -> u16 {
    connection.write_all(request.as_bytes()).expect("the server reads");
    status_from(connection)
}

fn status_from(mut connection: impl std::io::Read) -> u16 {
    let mut answer = String::new();
    connection.read_to_string(&mut answer).expect("an answer");
    answer.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status")
}

#[test]
fn a_forwarded_request_is_not_local() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let socket = directory.path().join("socket");
    let cluster =
        Cluster::with(ClusterOptions::replicas(1).flag("--listen-unix", socket.to_str().expect("plain text")));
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
    // nginx says no more than this, unless it is told to.
    let short = |path: &str| format!("GET {path} HTTP/1.0\r\nHost: {}\r\nConnection: close\r\n\r\n", replica.address());
    assert_eq!(status_of(TcpStream::connect(replica.address()).expect("it listens"), &short("/v1/db")), 403);
    assert_eq!(status_of(TcpStream::connect(replica.address()).expect("it listens"), &short("/livez")), 200);

    // The tests run as root or as the user of the daemon, who may do everything through the socket.
    replica.post("/v1/accounts", &json!({"account": "root", "password": PASSWORD, "role": "admin"})).expect(201);
    let ask = |header: &str| {
        let request = format!("GET /v1/db HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{header}\r\n");
        status_of(UnixStream::connect(&socket).expect("it listens"), &request)
    };
    assert_eq!((ask(""), ask("X-Forwarded-For: 203.0.113.9\r\n")), (200, 401));
    // A page whose host name resolves to the proxy (DNS rebinding).
    let foreign = "GET /v1/db HTTP/1.1\r\nHost: evil.example\r\nVia: 1.1 proxy\r\nConnection: close\r\n\r\n";
    assert_eq!(status_of(UnixStream::connect(&socket).expect("it listens"), foreign), 421);
}

#[test]
fn a_trusted_proxy_tells_who_its_clients_are() {
    let guarded = Guarded::with(ClusterOptions::replicas(1).flag("--trusted-proxies", "127.0.0.0/8"));
    guarded.account("ann", "writer", &[]);
    let send = |client: &str, password: &str| {
        let basic = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, format!("ann:{password}"));
        let basic = format!("Basic {basic}");
        let url = guarded.cluster.replica(1).url("/v1/db/shop/query");
        let headers = [("authorization", &*basic), ("x-forwarded-for", client), ("content-type", "application/json")];
        let insert = json!({"sql": "INSERT INTO orders(user, total) VALUES(1, 1)"}).to_string();
        guarded.cluster.http.send("POST", &url, &headers, insert.as_bytes()).status
    };
    // What a client itself has written in the header comes first, and does not count.
    let guesses: Vec<u16> =
        (0..12).map(|guess| send(&format!("10.0.0.{guess}, 203.0.113.9"), &format!("guess {guess}"))).collect();
    assert!(guesses.starts_with(&[401; 10]) && guesses.ends_with(&[429; 2]), "{guesses:?}");
    assert_eq!(send("198.51.100.2", "a wrong one"), 401, "the others are not slowed down");
    assert_eq!(send("198.51.100.2", PASSWORD), 200);
    let log: LogPage = guarded.get(&guarded.root, "/v1/log?db=shop").expect(200).json();
    assert_eq!(log.entries.last().and_then(|entry| entry.address.as_deref()), Some("198.51.100.2"));
}

#[test]
fn people_see_and_cancel_their_own_requests() {
    let guarded = Guarded::with(ClusterOptions::replicas(1).environment(PAUSE));
    let ann = guarded.account("ann", "writer", &[]);
    let bob = guarded.account("bob", "writer", &[]);
    let list = |token: &str| guarded.get(token, "/v1/requests").expect(200).json::<RequestList>().requests;
    let begun: Value = guarded.send(1, &ann, "POST", "/v1/db/shop/transactions", &json!({})).expect(201).json();
    let transaction = format!("&transaction={}", begun["transaction"].as_str().expect("an id"));
    for parameter in ["", &transaction] {
        let path = format!("/v1/db/shop/query?timeout=600s{parameter}");
        std::thread::scope(|scope| {
            let read = scope.spawn(|| guarded.send(1, &ann, "POST", &path, &json!({ "sql": LASTING })));
            let request = wait_for("the read is listed", || list(&ann).pop());
            assert_eq!((request.account.as_deref(), request.db.as_str()), (Some("ann"), "shop"));
            assert!(request.kind == "read" && request.statement == LASTING, "{request:?}");
            assert_eq!((list(&bob), list(&guarded.root)), (Vec::new(), vec![request.clone()]));
            let cancel =
                |token: &str| guarded.send(1, token, "DELETE", &format!("/v1/requests/{}", request.id), &Value::Null);
            cancel(&bob).expect_error(Code::NotFound);
            assert!(!read.is_finished());
            cancel(&ann).expect(200);
            read.join().expect("no panic").expect_error(Code::Cancelled);
        });
        assert!(list(&guarded.root).is_empty());
    }
}

/// Runs d3bctl with a line on its standard input.
fn with_input(guarded: &Guarded, environment: &[(&str, &str)], arguments: &[&str], input: &str) -> Output {
    let mut command = guarded.cluster.d3bctl();
    command.args(arguments).envs(environment.iter().copied());
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("d3bctl");
    child.stdin.take().expect("a pipe").write_all(input.as_bytes()).expect("d3bctl reads");
    child.wait_with_output().expect("it ends")
}

#[test]
fn accounts_are_managed_from_the_command_line() {
    let guarded = Guarded::new(1);
    let root = [("D3B_TOKEN", guarded.root.as_str())];
    let check = |environment: &[(&str, &str)], arguments: &[&str], input: &str, code: i32, expected: &str| {
        let output = with_input(&guarded, environment, arguments, input);
        let said = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(code) && said.contains(expected),
            "{arguments:?}: {:?} {said}",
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
