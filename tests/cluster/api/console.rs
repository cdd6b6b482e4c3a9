//! The web console's assets, and browser security headers on user content.

use d3b::Code;
use d3b::api::DatabaseList;
use d3b_tests::sample::{SHOP, database_bytes};
use d3b_tests::{Cluster, ClusterOptions};
use ureq::SendBody;

/// Size budget for all console assets, each compressed separately.
const COMPRESSED_BYTES_MAX: usize = 300_000;

#[test]
fn serves_console_and_assets_to_browsers() {
    let cluster = Cluster::with(ClusterOptions { replicas: 1, ..ClusterOptions::default() });
    let replica = cluster.replica(1);
    let get =
        |path: &str, headers: &[(&str, &str)]| cluster.http.send("GET", &replica.url(path), headers, SendBody::none());
    let page = get("/", &[("accept", "text/html,application/xhtml+xml;q=0.9,*/*;q=0.8")]).expect(200);
    let policy = page.header("content-security-policy").expect("expected a policy");
    assert!(policy.starts_with("default-src 'none'; script-src 'self'; ") && !policy.contains("unsafe"), "{policy}");
    assert_eq!((page.header("content-type"), page.header("vary")), (Some("text/html; charset=utf-8"), Some("accept")));

    // Every referenced asset exists and supports conditional requests.
    let mut found = vec![page.text()];
    let mut names: Vec<String> = Vec::new();
    let mut compressed = 0;
    while let Some(text) = found.pop() {
        compressed += zstd::encode_all(text.as_bytes(), 1).expect("compression failed").len();
        let named =
            text.split('"').filter_map(|part| part.strip_prefix("console/").or_else(|| part.strip_prefix("./")));
        for name in named.map(str::to_owned) {
            if names.contains(&name) {
                continue;
            }
            let file = get(&format!("/console/{name}"), &[]).expect(200);
            let tag = file.header("etag").expect("missing ETag").to_owned();
            assert_eq!(
                (file.header("cache-control"), file.header("x-content-type-options"), file.header("referrer-policy")),
                (Some("no-cache"), Some("nosniff"), Some("no-referrer"))
            );
            get(&format!("/console/{name}"), &[("if-none-match", &tag)]).expect(304);
            names.push(name);
            found.push(String::from_utf8(file.body).expect("expected UTF-8 text"));
        }
    }
    assert!(names.len() > 10, "{names:?}");
    assert!(compressed < COMPRESSED_BYTES_MAX, "the compressed console is {compressed} bytes");
    get("/console/nothing.js", &[]).expect_error(Code::NotFound);

    // Non-browser clients are unaffected.
    get("/", &[("accept", "*/*")]).expect_error(Code::MethodNotAllowed);
    replica
        .post("/", &serde_json::json!({"table": "schemas", "query": "SELECT name FROM tables", "args": []}))
        .expect(200);
}

#[test]
fn user_content_is_sandboxed() {
    let cluster = Cluster::with(ClusterOptions { replicas: 1, ..ClusterOptions::default() });
    let replica = cluster.replica(1);
    replica.put("/v1/db/shop/file", &database_bytes(SHOP)).expect(201);
    for (name, media_type, disposition) in [
        ("page", "text/html; charset=utf-8", Some("attachment")),
        ("drawing", "image/svg+xml", Some("attachment")),
        ("script", "text/javascript", Some("attachment")),
        ("photo", "image/jpeg", None),
    ] {
        let path = format!("/v1/db/shop/media/{name}");
        let body = &b"<script>alert(1)</script>"[..];
        cluster.http.send("PUT", &replica.url(&path), &[("content-type", media_type)], body).expect(201);
        let file = replica.get(&path).expect(200);
        assert_eq!(file.header("content-type"), Some(media_type));
        assert_eq!(file.header("content-disposition"), disposition, "{media_type}");
        check_inert(&file);
    }
    check_inert(&replica.get("/v1/db/shop/file").expect(200));
}

#[track_caller]
fn check_inert(response: &d3b_tests::TestResponse) {
    assert_eq!(response.header("content-security-policy"), Some("sandbox; default-src 'none'"));
    assert_eq!(response.header("x-content-type-options"), Some("nosniff"));
}

#[test]
fn paginates_databases_and_log() {
    let cluster = Cluster::with(ClusterOptions { replicas: 1, ..ClusterOptions::default() });
    let replica = cluster.replica(1);
    for name in ["a", "b", "c"] {
        cluster.create(name);
    }
    let list = |query: &str| {
        let list: DatabaseList = replica.get(&format!("/v1/db?{query}")).expect(200).json();
        (list.databases.into_iter().map(|info| info.name).collect::<String>(), list.next)
    };
    assert_eq!(list("limit=2"), ("ab".to_owned(), Some("b".to_owned())));
    assert_eq!(list("limit=2&after=b"), ("c".to_owned(), None));
    assert_eq!(list("search=B"), ("b".to_owned(), None));
    replica.get("/v1/db?limit=0").expect_error(Code::BadRequest);

    let slots = |query: &str| {
        let page: d3b::api::LogPage = replica.get(&format!("/v1/log?{query}")).expect(200).json();
        page.entries.into_iter().map(|entry| entry.slot).collect::<Vec<_>>()
    };
    let newest = slots("limit=2");
    let before = slots(&format!("limit=1&before={}", newest[0]));
    assert_eq!(before, [newest[0] - 1]);
    assert!(slots("before=1").is_empty());
    replica.get("/v1/log?before=3&from=1").expect_error(Code::BadRequest);
}
