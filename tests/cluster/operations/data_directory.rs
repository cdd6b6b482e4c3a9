//! On-disk compatibility: every version must read the data directories and backups of all earlier releases.
//!
//! `D3B_WRITE_DATA=1 cargo test --test cluster data_directory` regenerates the current version's fixtures. A fixture
//! must never change after its release.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use d3b_tests::build::fixture;
use d3b_tests::sample::database_bytes;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use rusqlite::Connection;
use serde_json::{Value, json};
use ureq::SendBody;

use crate::cli::shell::{ctl, run};

/// `root:correct horse battery`, the first account.
const ROOT: (&str, &str) = ("authorization", "Basic cm9vdDpjb3JyZWN0IGhvcnNlIGJhdHRlcnk=");

/// Writes one of every kind of entry. Accounts are created last because they enable authentication.
fn fill(cluster: &Cluster) {
    let replica = cluster.replica(1);
    cluster.create_with("gone", "t(x)");
    replica.delete("/v1/db/gone").expect(200);
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY, x, at DEFAULT CURRENT_TIMESTAMP, dice DEFAULT (random()))");
    replica.put("/v1/db/shop/changes", b"").expect(200);
    let query = replica.url("/v1/db/shop/query");
    cluster.http.post_keyed(&query, "once", &json!({"sql": "INSERT INTO t(x) VALUES('once') RETURNING *"})).expect(200);
    replica.sql("shop", "INSERT INTO t(x) VALUES(?), (?), (?), (x'00ff')", json!([1.5, "text", null]));
    assert_ne!(replica.try_sql("shop", "INSERT INTO t(id) VALUES(1)", json!([])).status, 200);
    let started: Value = replica.post("/v1/db/shop/transactions", &json!({})).expect(201).json();
    let id = started["transaction"].as_str().expect("missing ID");
    let update = json!({"sql": "UPDATE t SET x = x + 1 WHERE id = 2"});
    replica.post(&format!("/v1/db/shop/query?transaction={id}"), &update).expect(200);
    // The log has a digest of this error, which a replay must reproduce.
    let duplicate = json!({"sql": "INSERT INTO t(id) VALUES(1)"});
    replica.post(&format!("/v1/db/shop/query?transaction={id}"), &duplicate).expect_error(d3b::Code::Constraint);
    replica.post(&format!("/v1/db/shop/transactions/{id}/commit"), &json!({})).expect(200);
    replica.put("/v1/db/shop/media/cat.txt", b"purr").expect(201);
    let change = |method, path: &str, body: &str| {
        let response = cluster.http.send(method, &replica.url(&format!("/v1/{path}")), &[], body);
        assert!(response.status < 300, "{path}: {}", response.text());
    };
    replica.put("/v1/db/draft/file", &database_bytes("CREATE TABLE t(x); INSERT INTO t VALUES(1)")).expect(201);
    change("POST", "db/draft/script", "INSERT INTO t VALUES(2); CREATE INDEX by_x ON t(x)");
    change("POST", "db/draft/rename", r#"{"name":"blog"}"#);
    change("POST", "db/blog/branches", r#"{"name":"copy"}"#);
    change("PUT", "db/blog/settings", r#"{"begin_concurrent":true}"#);
    change("PUT", "db/blog/quota", r#"{"size":1000000}"#);
    change("PATCH", "db/blog/limits", r#"{"rate":500}"#);
    // It has nothing to deliver.
    change("POST", "db/copy/sinks", r#"{"url":"http://127.0.0.1:9/"}"#);
    change("POST", "admin/verify", "");
    let account = json!({"account": "root", "password": "correct horse battery", "role": "admin"});
    replica.post("/v1/accounts", &account).expect(201);
    let send = |method, path: &str, body: Value| {
        cluster.http.send(method, &replica.url(path), &[ROOT], body.to_string().as_bytes())
    };
    let delete = |path: &str| cluster.http.send("DELETE", &replica.url(path), &[ROOT], SendBody::none()).expect(200);
    for name in ["ann", "bob"] {
        let account = json!({"account": name, "password": "first password", "role": "writer", "databases": ["shop"]});
        send("POST", "/v1/accounts", account).expect(201);
    }
    send("PATCH", "/v1/accounts/ann", json!({"role": "reader", "password": "second password"})).expect(200);
    delete("/v1/accounts/bob");
    send("POST", "/v1/tokens", json!({"account": "ann", "note": "kept"})).expect(201);
    let token: Value = send("POST", "/v1/tokens", json!({})).expect(201).json();
    delete(&format!("/v1/tokens/{}", token["id"].as_str().expect("missing ID")));
}

/// The client-visible data, which must be identical in every version.
fn visible_data(cluster: &Cluster) -> Value {
    let get =
        |path: &str| cluster.http.send("GET", &cluster.replica(1).url(path), &[ROOT], SendBody::none()).expect(200);
    let fields = |list: &Value, fields: &[&str]| -> Vec<Vec<Value>> {
        let list = list.as_array().expect("expected a list");
        list.iter().map(|one| fields.iter().map(|field| one[field].clone()).collect()).collect()
    };
    let databases: Value = get("/v1/db?level=linearizable").json();
    let log: Value = get("/v1/log?from=1&limit=1000&args=true&full=true").json();
    let mut log = fields(&log["entries"], &["kind", "slot", "db", "sql", "args", "change", "time", "account", "key"]);
    // Every start appends a no-op, and newer builds raise the execution version.
    log.retain(|entry| entry[0] != "noop" && entry[0] != "configuration");
    let slot = |entry: Option<&Vec<Value>>| entry.and_then(|entry| entry[1].as_u64()).expect("missing log entry");
    let first = slot(log.iter().find(|entry| entry[0] == "changes")) + 1;
    let last = slot(log.last());
    let changes = get(&format!("/v1/db/shop/changes?from={first}&to={last}")).text();
    json!({
        "databases": fields(&databases["databases"], &["name", "id", "slot", "created", "fingerprint", "media"]),
        "rows": get("/v1/db/shop/query?sql=SELECT%20*%20FROM%20t").rows(),
        "media": get("/v1/db/shop/media/cat.txt").text(),
        "changes": changes.lines().filter(|line| line.contains("\"table\"")).collect::<Vec<_>>(),
        "outcome": get("/v1/db/shop/requests/once").json::<Value>(),
        "accounts": get("/v1/accounts").json::<Value>(),
        "tokens": get("/v1/tokens").json::<Value>(),
        "log": log,
    })
}

/// The definitions of all tables and indexes.
fn schemas(data: &Path) -> BTreeSet<String> {
    let databases = fs::read_dir(data.join("databases"))
        .expect("directory I/O failed")
        .map(|file| file.expect("file I/O failed").path());
    let files = databases.chain([data.join("log.sqlite3")]);
    let mut all = BTreeSet::new();
    for file in files.filter(|file| file.extension().is_some_and(|extension| extension == "sqlite3")) {
        let connection = Connection::open_with_flags(&file, rusqlite::OpenFlags::SQLITE_OPEN_READ_ONLY)
            .expect("database operation failed");
        let mut select =
            connection.prepare("SELECT name || ': ' || coalesce(sql, '') FROM sqlite_schema").expect("SQL failed");
        all.extend(
            select.query_map([], |row| row.get(0)).expect("expected rows").map(|text| text.expect("expected a string")),
        );
    }
    all
}

/// The fixtures of one kind, oldest first.
fn releases(kind: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(fixture("")).expect("directory I/O failed").map(|file| file.expect("file I/O failed"));
    let is_wanted = |name: &str| name.starts_with(&format!("{kind}-")) && name.ends_with(".tar.zst");
    let mut all: Vec<PathBuf> =
        files.filter(|file| is_wanted(&file.file_name().to_string_lossy())).map(|file| file.path()).collect();
    assert!(!all.is_empty(), "no {kind} fixture");
    all.sort();
    all
}

/// Records a directory as the current version's fixture, together with what clients saw.
fn record(kind: &str, directory: &Path, seen: &Value) {
    fs::write(directory.join("seen.json"), seen.to_string()).expect("failed to write file");
    let path = fixture(&format!("{kind}-{}.tar.zst", env!("CARGO_PKG_VERSION")));
    let to = zstd::Encoder::new(File::create(path).expect("file I/O failed"), 3).expect("zstd failed");
    let mut archive = tar::Builder::new(to);
    archive.append_dir_all("", directory).expect("failed to write archive");
    archive.into_inner().and_then(zstd::Encoder::finish).expect("failed to write archive");
}

/// Unpacks a fixture, and returns what clients saw.
fn unpack(release: &Path, directory: &Path) -> Value {
    let from = zstd::Decoder::new(File::open(release).expect("failed to open fixture")).expect("zstd failed");
    tar::Archive::new(from).unpack(directory).expect("failed to unpack archive");
    serde_json::from_slice(&fs::read(directory.join("seen.json")).expect("file I/O failed")).expect("invalid JSON")
}

#[test]
fn reads_data_directory_of_every_release() {
    let mut new = Cluster::with(ClusterOptions::replicas(1));
    fill(&new);
    let current = visible_data(&new);
    new.replica_mut(1).stop();
    let data = new.replica(1).data_dir.clone();
    if std::env::var_os("D3B_WRITE_DATA").is_some() {
        record("data", &data, &current);
    }
    let releases = releases("data");
    for release in &releases {
        let mut cluster = Cluster::prepare(ClusterOptions::replicas(1));
        let old = cluster.replica(1).data_dir.clone();
        let expected = unpack(release, &old);
        if Some(release) == releases.last() {
            let changed = "an on-disk format changed: bump its version and keep reading the old one";
            assert_eq!(schemas(&old), schemas(&data), "{changed}");
        }
        cluster.replica_mut(1).start_ready();
        assert_eq!(visible_data(&cluster), expected, "{}", release.display());
        // Replaying the whole log produces the same databases.
        cluster.replica_mut(1).stop();
        fs::remove_dir_all(old.join("databases")).expect("directory I/O failed");
        fs::remove_file(old.join("applying")).expect("file I/O failed");
        cluster.replica_mut(1).start_ready();
        assert_eq!(visible_data(&cluster), expected, "{} after log replay", release.display());
    }
}

/// The data that a restore must bring back. Its log and change feed start over.
fn restored_data(cluster: &Cluster) -> Value {
    let get =
        |path: &str| cluster.http.send("GET", &cluster.replica(1).url(path), &[ROOT], SendBody::none()).expect(200);
    let rows = |db: &str| get(&format!("/v1/db/{db}/query?sql=SELECT%20*%20FROM%20t")).rows();
    let member = |path: &str, name: &str| get(path).json::<Value>()[name].take();
    json!({
        "rows": [rows("shop"), rows("blog"), rows("copy")],
        "media": get("/v1/db/shop/media/cat.txt").text(),
        "settings": member("/v1/db/blog/settings", "begin_concurrent"),
        "quota": member("/v1/db/blog/quota", "size"),
        "rate": member("/v1/db/blog/limits", "rate"),
        "accounts": member("/v1/accounts", "accounts"),
        "tokens": member("/v1/tokens", "tokens"),
    })
}

/// Records an archive, and an encrypted continuous backup whose first snapshot is empty, so that a restore replays every entry.
fn record_backups() {
    let directory = tempfile::tempdir().expect("failed to create temp directory");
    let path = directory.path().display();
    fs::create_dir(format!("{path}/continuous")).expect("directory I/O failed");
    fs::write(format!("{path}/key"), "5a".repeat(32)).expect("failed to write key file");
    let options = ClusterOptions::replicas(1).flag("--backup-url", &format!("file://{path}/continuous"));
    let mut cluster = Cluster::with(options.flag("--backup-key-file", &format!("{path}/key")));
    wait_until("there is a backup", || cluster.replica(1).cluster_info().backup.is_some_and(|it| it.slot.is_some()));
    fill(&cluster);
    let mut backup = cluster.d3bctl();
    backup.env("D3B_ACCOUNT", "root").env("D3B_PASSWORD", "correct horse battery");
    let printed = run(backup.args(["backup", &format!("{path}/archive.d3b")]), "");
    assert_eq!(printed.code, 0, "{printed:?}");
    let seen = restored_data(&cluster);
    cluster.replica_mut(1).stop();
    record("backup", directory.path(), &seen);
}

#[test]
fn restores_backups_of_every_release() {
    if std::env::var_os("D3B_WRITE_DATA").is_some() {
        record_backups();
    }
    for release in releases("backup") {
        let directory = tempfile::tempdir().expect("failed to create temp directory");
        let expected = unpack(&release, directory.path());
        let path = directory.path().display();
        for source in [format!("{path}/archive.d3b"), format!("file://{path}/continuous --key-file {path}/key")] {
            let cluster = Cluster::with(ClusterOptions::replicas(1));
            ctl(&cluster, 0, &Vec::from_iter(["restore", "--yes"].into_iter().chain(source.split(' '))), "");
            assert_eq!(restored_data(&cluster), expected, "{source} of {}", release.display());
        }
    }
}
