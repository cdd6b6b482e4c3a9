//! Bad input must produce a clear error and have no side effects.
//!
//! `files`, `sql` and `wire` list requests with their expected errors. The test then checks that all client-visible
//! state and the blobs on disk are unchanged.

mod files;
mod sql;
mod wire;

use std::collections::BTreeMap;

use d3b::api::{DatabaseInfo, MediaList};
use d3b::{ApiError, Code};
use d3b_tests::process::last_lines;
use d3b_tests::sample::{SHOP, database_bytes, dump};
use d3b_tests::{Cluster, ClusterOptions, Http, TestReplica, wait_until};
use serde_json::{Value, json};

/// A request and its expected error.
struct Case {
    name: String,
    method: &'static str,
    path: String,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
    expected: Code,
}

impl Case {
    fn new(name: impl Into<String>, method: &'static str, path: impl Into<String>, expected: Code) -> Case {
        Case { name: name.into(), method, path: path.into(), headers: Vec::new(), body: Vec::new(), expected }
    }

    fn header(mut self, name: &str, value: &str) -> Case {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    fn body(mut self, body: impl Into<Vec<u8>>) -> Case {
        self.body = body.into();
        self
    }

    fn json(self, body: &Value) -> Case {
        self.header("content-type", "application/json").body(body.to_string())
    }

    fn form(self, parts: &[(&str, &[u8])]) -> Case {
        let (content_type, body) = d3b_tests::http::form(parts);
        self.header("content-type", &content_type).body(body)
    }

    /// Sends the request and describes how the response differs from the expected one, if it does.
    fn failure(&self, replica: &TestReplica) -> Option<String> {
        let headers: Vec<_> = self.headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let url = replica.url(&self.path);
        let response = match Http::new().try_send(self.method, &url, &headers, self.body.as_slice()) {
            Ok(response) => response,
            Err(error) => return Some(format!("{}: no response: {error}", self.name)),
        };
        let found = ApiError::from_json(&response.body);
        let wrong = |what: &str| Some(format!("{}: {what}: {} {}", self.name, response.status, response.text().trim()));
        match found {
            None => wrong(&format!("expected {}, got a non-error response", self.expected)),
            Some(error) if error.code != self.expected => wrong(&format!("expected {}", self.expected)),
            Some(error) if response.status != error.code.status() => wrong("status does not match the error code"),
            Some(error) if error.detail.len() < 8 => wrong("detail is too short"),
            Some(error) if error.request_id.is_none() => wrong("request_id is missing"),
            Some(_) => None,
        }
    }
}

/// All client-visible state of one replica.
#[derive(Debug, PartialEq)]
struct VisibleState {
    databases: Vec<(String, String, String, u64)>,
    contents: BTreeMap<String, String>,
    media: BTreeMap<String, MediaList>,
}

fn visible_state(replica: &TestReplica) -> VisibleState {
    let databases = replica.databases();
    let mut seen = VisibleState { databases: Vec::new(), contents: BTreeMap::new(), media: BTreeMap::new() };
    for DatabaseInfo { name, id, owner, media, .. } in databases {
        let file = replica.get(&format!("/v1/db/{name}/file")).expect(200);
        seen.contents.insert(name.clone(), dump(&file.body));
        seen.media.insert(name.clone(), replica.get(&format!("/v1/db/{name}/media")).expect(200).json());
        seen.databases.push((name, id, owner, media));
    }
    seen
}

#[test]
fn bad_input_changes_nothing() {
    let cluster = Cluster::with(
        ClusterOptions::default().flag("--request-max", "8MiB").flag("--upload-max", "4MiB").flag("--blob-grace", "1s"),
    );
    cluster.replica(1).put("/v1/db/shop/file", &database_bytes(SHOP)).expect(201);
    cluster.replica(2).put("/v1/db/shop/media/cat.jpg", b"a cat").expect(201);
    cluster.create("empty");
    // Use up an idempotency key for the key reuse case.
    let update = json!({"sql": "UPDATE users SET name = 'Ann' WHERE id = 1"});
    cluster.http.post_keyed(&cluster.replica(1).url("/v1/db/shop/query"), "taken", &update).expect(200);
    // After the grace period, the uploaded database images are deleted and only the media file remains.
    let cat = d3b::Digest::of(b"a cat").to_string();
    let wait_for_single_blob = |what: &str| {
        for id in cluster.ids() {
            wait_until(
                &format!("replica {id} has exactly one blob ({what})"),
                || matches!(cluster.replica(id).blob_files().as_slice(), [one] if one.ends_with(&cat)),
            );
        }
    };
    wait_for_single_blob("before");
    let before: Vec<VisibleState> = cluster.ids().iter().map(|id| visible_state(cluster.replica(*id))).collect();
    assert!(before.iter().all(|seen| *seen == before[0]));
    let pids: Vec<u32> = cluster.ids().iter().map(|id| cluster.replica(*id).pid()).collect();

    let cases: Vec<Case> = [files::cases(), sql::cases(), wire::cases()].into_iter().flatten().collect();
    let mut failures = Vec::new();
    for (number, case) in cases.iter().enumerate() {
        let replica = cluster.replica(u32::try_from(number % 3).expect("value out of range") + 1);
        failures.extend(case.failure(replica));
    }
    failures.extend(wire::check_raw_connections(cluster.replica(1)));
    assert!(failures.is_empty(), "{} of {} cases failed:\n{}", failures.len(), cases.len(), failures.join("\n"));

    for id in cluster.ids() {
        let replica = cluster.replica(id);
        assert_eq!(visible_state(replica), before[0], "replica {id}");
        assert_eq!(pids[id as usize - 1], replica.pid());
        let log = last_lines(&replica.log, usize::MAX);
        assert!(!log.contains("panicked"), "replica {id} panicked");
    }
    wait_for_single_blob("after");
    cluster.assert_same_everywhere();
}

#[test]
fn accepts_unusual_but_valid_input() {
    let cluster = Cluster::start();
    let replica = cluster.replica(1);
    replica.put("/v1/db/shop/file", b"").expect(201);
    replica.put("/v1/db/shop/file", b"").expect(200);
    let name = format!("A.b_c-{}", "9".repeat(58));
    replica.put(&format!("/v1/db/{name}/file"), b"").expect(201);
    replica.run(&name, "CREATE TABLE t(a, b)");
    for sql in ["SELECT 1 -- a comment", "SELECT 1; /* a comment */", " SELECT 1 ; ; ", "/* a comment */ SELECT 1"] {
        assert_eq!(replica.run(&name, sql), json!([[1]]), "{sql}");
    }
    let exact = json!([i64::MAX, i64::MIN, 0.1, 1e300, "caf\u{e9} \u{1f600} \u{1}", null, {"$blob": "AAEC"}, {"$real": "-inf"}]);
    let row = replica.sql(&name, "SELECT ?, ?, ?, ?, ?, ?, ?, ?", exact.clone());
    assert_eq!(row[0], exact);
    let named = json!({":a": 1, "@b": 2, "$c": 3});
    assert_eq!(replica.sql(&name, "SELECT :a, @b, $c", named), json!([[1, 2, 3]]));
    assert_eq!(replica.run(&name, "SELECT 1 AS n, 2 AS n"), json!([[1, 2]]));
    let raw = json!({"table": name, "query": "SELECT 1 AS n, 2 AS n, x'0001' AS b", "args": []});
    assert_eq!(replica.post("/", &raw).expect(200).json::<Value>(), json!([{"n": 2, "b": "AAE="}]));
    // A file ID is an opaque key and is never used as a path.
    let tricks = ["..%2F..%2Fetc%2Fpasswd", "%2Fetc%2Fpasswd", "...", "a%5Cb", "%F0%9F%98%80", "con", &"x".repeat(255)];
    for trick in tricks {
        replica.put(&format!("/v1/db/shop/media/{trick}"), trick.as_bytes()).expect(201);
        assert_eq!(replica.get(&format!("/v1/db/shop/media/{trick}")).expect(200).body, trick.as_bytes());
    }
    // Clients would remove this one from its URL.
    let (content_type, body) = d3b_tests::http::form(&[("json", br#"{"file_id":".."}"#), ("file", b"dots")]);
    let url = replica.url("/v1/db/shop/media");
    cluster.http.send("POST", &url, &[("content-type", &content_type)], body.as_slice()).expect(400);
    assert_eq!(replica.get("/v1/db/shop/media").expect(200).json::<MediaList>().media.len(), tricks.len());
    // Empty files are allowed.
    replica.put("/v1/db/shop/media/nothing", b"").expect(201);
    assert_eq!(cluster.replica(2).get("/v1/db/shop/media/nothing?level=linearizable").expect(200).body, b"");
}
