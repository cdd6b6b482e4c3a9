//! The data directory of each release, which every later version reads.
//!
//! `D3B_WRITE_DATA=1 cargo test --test cluster data_directory` writes that of this version anew. After the release its file never
//! changes.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use d3b_tests::build::fixture;
use d3b_tests::{Cluster, ClusterOptions};
use rusqlite::Connection;
use serde_json::{Value, json};
use ureq::SendBody;

/// `root:correct horse battery`, the only account.
const ROOT: (&str, &str) = ("authorization", "Basic cm9vdDpjb3JyZWN0IGhvcnNlIGJhdHRlcnk=");

/// Writes something of every kind. The account comes last, because the cluster asks for it from then on.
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
    let begun: Value = replica.post("/v1/db/shop/transactions", &json!({})).expect(201).json();
    let id = begun["transaction"].as_str().expect("its id");
    let update = json!({"sql": "UPDATE t SET x = x + 1 WHERE id = 2"});
    replica.post(&format!("/v1/db/shop/query?transaction={id}"), &update).expect(200);
    replica.post(&format!("/v1/db/shop/transactions/{id}/commit"), &json!({})).expect(200);
    replica.put("/v1/db/shop/media/cat.txt", b"purr").expect(201);
    let account = json!({"account": "root", "password": "correct horse battery", "role": "admin"});
    replica.post("/v1/accounts", &account).expect(201);
}

/// What clients see of the data. It must never change.
fn seen(cluster: &Cluster) -> Value {
    let get =
        |path: &str| cluster.http.send("GET", &cluster.replica(1).url(path), &[ROOT], SendBody::none()).expect(200);
    let fields = |list: &Value, fields: &[&str]| -> Vec<Vec<Value>> {
        let list = list.as_array().expect("a list");
        list.iter().map(|one| fields.iter().map(|field| one[field].clone()).collect()).collect()
    };
    let databases: Value = get("/v1/db?level=linearizable").json();
    let log: Value = get("/v1/log?from=1&limit=1000&args=true&full=true").json();
    let mut log = fields(&log["entries"], &["kind", "slot", "db", "sql", "args", "change", "time", "account", "key"]);
    // Each start adds a noop, and a newer build raises the execution version.
    log.retain(|entry| entry[0] != "noop" && entry[0] != "configuration");
    let slot = |entry: Option<&Vec<Value>>| entry.and_then(|entry| entry[1].as_u64()).expect("an entry of the log");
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
        "log": log,
    })
}

/// The definitions of all tables and indexes.
fn schemas(data: &Path) -> BTreeSet<String> {
    let databases = fs::read_dir(data.join("databases")).expect("a folder").map(|file| file.expect("a file").path());
    let files = databases.chain([data.join("log.sqlite3")]);
    let mut all = BTreeSet::new();
    for file in files.filter(|file| file.extension().is_some_and(|extension| extension == "sqlite3")) {
        let connection =
            Connection::open_with_flags(&file, rusqlite::OpenFlags::SQLITE_OPEN_READ_ONLY).expect("a database");
        let mut select =
            connection.prepare("SELECT name || ': ' || coalesce(sql, '') FROM sqlite_schema").expect("SQL");
        all.extend(select.query_map([], |row| row.get(0)).expect("rows").map(|text| text.expect("a text")));
    }
    all
}

/// The fixtures, the oldest first.
fn releases() -> Vec<PathBuf> {
    let files = fs::read_dir(fixture("")).expect("a folder").map(|file| file.expect("a file").path());
    let mut all: Vec<PathBuf> = files.filter(|path| path.to_string_lossy().ends_with(".tar.zst")).collect();
    all.sort();
    all
}

#[test]
fn every_release_has_a_data_directory_that_this_version_reads() {
    let mut new = Cluster::with(ClusterOptions::replicas(1));
    fill(&new);
    let told = seen(&new);
    new.replica_mut(1).stop();
    let data = new.replica(1).data_dir.clone();
    if std::env::var_os("D3B_WRITE_DATA").is_some() {
        fs::write(data.join("seen.json"), told.to_string()).expect("room for a file");
        let path = fixture(concat!("data-", env!("CARGO_PKG_VERSION"), ".tar.zst"));
        let to = zstd::Encoder::new(File::create(path).expect("a file"), 3).expect("zstd");
        let mut archive = tar::Builder::new(to);
        archive.append_dir_all("", &data).expect("room for an archive");
        archive.into_inner().and_then(zstd::Encoder::finish).expect("room for an archive");
    }
    let releases = releases();
    for release in &releases {
        let mut cluster = Cluster::prepare(ClusterOptions::replicas(1));
        let old = cluster.replica(1).data_dir.clone();
        let from = zstd::Decoder::new(File::open(release).expect("a fixture")).expect("zstd");
        tar::Archive::new(from).unpack(&old).expect("an archive");
        let expected: Value = serde_json::from_slice(&fs::read(old.join("seen.json")).expect("a file")).expect("JSON");
        if Some(release) == releases.last() {
            let changed = "a format has changed: give it a new version, and go on to read the old one";
            assert_eq!(schemas(&old), schemas(&data), "{changed}");
        }
        cluster.replica_mut(1).start_ready();
        assert_eq!(seen(&cluster), expected, "{}", release.display());
        // The whole log gives the same databases.
        cluster.replica_mut(1).stop();
        fs::remove_dir_all(old.join("databases")).expect("a folder");
        fs::remove_file(old.join("applying")).expect("a file");
        cluster.replica_mut(1).start_ready();
        assert_eq!(seen(&cluster), expected, "{} from the log", release.display());
    }
    assert!(!releases.is_empty());
}
