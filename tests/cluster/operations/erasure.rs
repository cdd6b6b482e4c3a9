//! The procedure in `docs/operations/erasing-data.md` removes a value from every file of every replica.

use std::path::PathBuf;

use base64::Engine as _;
use d3b::Code;
use d3b_tests::sample::database_bytes;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::json;

const SECRET: &str = "zzforgetmezz";

fn has_secret(bytes: &[u8]) -> bool {
    String::from_utf8_lossy(bytes).contains(SECRET)
}

fn files_with_secret(cluster: &Cluster) -> Vec<PathBuf> {
    let files = cluster.ids().into_iter().flat_map(|id| cluster.replica(id).files());
    let grep = std::process::Command::new("grep").args(["-lisF", SECRET]).args(files).output().unwrap();
    String::from_utf8_lossy(&grep.stdout).lines().map(PathBuf::from).collect()
}

#[test]
fn value_is_erased_from_every_file() {
    let mut cluster = Cluster::with(ClusterOptions::default().flag("--blob-grace", "1s"));
    let lagging = cluster.follower();
    let others = cluster.others(lagging);
    cluster.replica_mut(lagging).kill();
    let replica = cluster.replica(others[0]);
    let file = database_bytes(&format!(
        "CREATE TABLE users(name, notes); CREATE INDEX by_name ON users(name); CREATE VIRTUAL TABLE search USING fts5(name);
         INSERT INTO users VALUES('kept', ''), ('{SECRET}', hex(zeroblob(9000)) || '{SECRET}');"
    ));
    replica.put("/v1/db/shop/file", &file).expect(201);
    replica.put("/v1/db/shop/changes", b"").expect(200);
    replica.put("/v1/db/shop/media/photo", SECRET.as_bytes()).expect(201);
    let insert = json!({"sql": "INSERT INTO users VALUES(?, '') RETURNING name", "args": [SECRET]});
    let keyed = |cluster: &Cluster| {
        d3b_tests::Http::new().post_keyed(&cluster.replica(others[0]).url("/v1/db/shop/query"), "first", &insert)
    };
    let inserted = keyed(&cluster).expect(200).slot();
    replica.run("shop", "INSERT INTO search SELECT name FROM users");
    replica.run("shop", "ANALYZE");
    // The lagging replica needs a snapshot, which contains the value too.
    for id in &others {
        cluster.replica(*id).run("shop", "SELECT 1 FROM users");
        cluster.replica(*id).post("/v1/admin/compact", &json!({})).expect(200);
    }
    cluster.revive(lagging);
    let delete = |table: &str| format!("DELETE FROM {table} WHERE name = '{SECRET}'");
    let replica = cluster.replica(others[0]);
    replica.run("shop", &delete("users"));
    replica.run("shop", &delete("search"));
    replica.delete("/v1/db/shop/media/photo");
    replica.run("shop", "INSERT INTO search(search) VALUES('rebuild')");
    replica.run("shop", "ANALYZE");
    cluster.assert_same_everywhere();
    assert!(files_with_secret(&cluster).len() >= 6);

    let slot = replica.try_sql("shop", "VACUUM ERASE", json!([])).expect(200).slot();
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        replica.post("/v1/admin/compact?erase=true&to_slot=999999", &json!({})).expect_error(Code::BadRequest);
        let compact = format!("/v1/admin/compact?erase=true&db=shop&to_slot={slot}");
        wait_until("the log is erased", || replica.post(&compact, &json!({})).status == 200);
    }
    wait_until("no file contains the value", || {
        let files = files_with_secret(&cluster);
        println!("{files:?}");
        files.is_empty()
    });
    assert!(!has_secret(&replica.get("/v1/db/shop/file").expect(200).body));
    keyed(&cluster).expect_error(Code::KeyExpired);
    replica.get(&format!("/v1/db/shop/changes?from={inserted}")).expect_error(Code::SlotCompacted);

    // The rewritten files survive a crash.
    replica.run("shop", "INSERT INTO users VALUES('later', '')");
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_ready();
    assert_eq!(cluster.replica(lagging).run("shop", "SELECT name FROM users ORDER BY 1"), json!([["kept"], ["later"]]));
    cluster.assert_same_everywhere();
}

#[test]
fn value_is_erased_from_restored_database() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().join("all.d3b");
    let source = Cluster::with(ClusterOptions::replicas(1));
    source.create_with("shop", "users(name)");
    assert!(source.d3bctl().arg("backup").arg(&archive).output().unwrap().status.success());
    let cluster = Cluster::with(ClusterOptions::replicas(1).flag("--blob-grace", "1s"));
    assert!(cluster.d3bctl().arg("restore").arg(&archive).output().unwrap().status.success());
    let replica = cluster.replica(1);
    for sql in [
        "CREATE VIRTUAL TABLE search USING fts5(name, content='', contentless_delete=1)",
        &format!("INSERT INTO users VALUES('{SECRET}')"),
        &format!("INSERT INTO search(rowid, name) VALUES(1, 'kept'), (2, upper('{SECRET}'))"),
        "DELETE FROM users",
        "DELETE FROM search WHERE rowid = 2",
        "INSERT INTO search(search) VALUES('optimize')",
    ] {
        replica.run("shop", sql);
    }
    assert!(!files_with_secret(&cluster).is_empty());

    let position = replica.try_sql("shop", "VACUUM ERASE", json!([])).expect(200).slot();
    let compact = |query: &str| replica.post(&format!("/v1/admin/compact?erase=true&{query}"), &json!({}));
    assert!(compact(&format!("to_slot={position}")).expect_error(Code::BadRequest).detail.contains("beyond the log"));
    compact("db=shop&to_slot=3").expect_error(Code::BadRequest);
    wait_until("the log is erased", || compact(&format!("db=shop&to_slot={position}")).status == 200);
    wait_until("no file contains the value", || files_with_secret(&cluster).is_empty());
}

#[test]
fn only_owners_and_admins_may_erase() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    let account = |name: &str, role: &str| json!({ "account": name, "password": "a long password", "role": role });
    let send = |name: &str, method: &str, path: &str, body: &str| {
        let basic = base64::engine::general_purpose::STANDARD.encode(format!("{name}:a long password"));
        let basic = format!("Basic {basic}");
        let kind = if path.ends_with("script") { "text/plain" } else { "application/json" };
        let (url, headers) = (replica.url(path), [("authorization", basic.as_str()), ("content-type", kind)]);
        if body.is_empty() {
            cluster.http.send(method, &url, &headers[..1], ())
        } else {
            cluster.http.send(method, &url, &headers, body)
        }
    };
    replica.post("/v1/accounts", &account("ada", "admin")).expect(201);
    for name in ["owner", "web"] {
        send("ada", "POST", "/v1/accounts", &account(name, "writer").to_string()).expect(201);
    }
    send("owner", "PUT", "/v1/db/shop/file", "").expect(201);
    send("owner", "PUT", "/v1/db/shop/changes", "").expect(200);
    let query = |name, sql: &str| send(name, "POST", "/v1/db/shop/query", &json!({ "sql": sql }).to_string());
    let slot = query("web", "CREATE TABLE t(x)").expect(200).slot();
    let feed = || send("web", "GET", &format!("/v1/db/shop/changes?from={slot}&to={slot}"), "");

    let erase = json!({ "sql": "; /**/ vacuum Erase;" });
    let hrana = |request| json!({ "requests": [request, { "type": "close" }] }).to_string();
    for (route, body, cause) in [
        ("query", erase.to_string(), "only the owner"),
        ("batch", json!({ "statements": [erase] }).to_string(), "only the owner"),
        ("v2/pipeline", hrana(json!({ "type": "execute", "stmt": erase })), "only the owner"),
        ("v2/pipeline", hrana(json!({ "type": "batch", "batch": { "steps": [{ "stmt": erase }] } })), "only the owner"),
        ("v2/pipeline", hrana(json!({ "type": "sequence", "sql": "VACUUM ERASE" })), "error"),
        ("script", "VACUUM ERASE".to_owned(), "cannot VACUUM"),
    ] {
        let response = send("web", "POST", &format!("/v1/db/shop/{route}"), &body).text();
        assert!(response.contains(cause), "{body}: {response}");
        feed().expect(200);
    }
    query("web", "VACUUM").expect(200);
    query("owner", "VACUUM ERASE").expect(200);
    feed().expect_error(Code::SlotCompacted);
    query("ada", "VACUUM ERASE").expect(200);
}
