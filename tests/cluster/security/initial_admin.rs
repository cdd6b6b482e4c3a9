//! The admin that `auth.initial_admin` creates, and restoring a backup as that admin.

use base64::Engine as _;
use d3b::Code;
use d3b::api::LogPage;
use d3b::api::access::AccountList;
use d3b_tests::{Cluster, ClusterOptions, TestResponse, wait_for, wait_until};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::backup::continuous::TestBucket;
use crate::security::access::{AuthCluster, PASSWORD};

const NEW_PASSWORD: &str = "another password";

fn with_admin(options: ClusterOptions, name: &str, file: &NamedTempFile, password: &str) -> ClusterOptions {
    std::fs::write(file, format!("{password}\n")).expect("failed to write password file");
    options.flag("--initial-admin", name).flag("--initial-password-file", &file.path().to_string_lossy())
}

/// Sends a GET request with a password, as a remote client behind a proxy.
fn get_as(cluster: &Cluster, replica: u32, account: &str, password: &str, path: &str) -> TestResponse {
    let basic = format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(format!("{account}:{password}")));
    let headers = [("authorization", basic.as_str()), ("x-forwarded-for", "192.0.2.1")];
    cluster.http.send("GET", &cluster.replica(replica).url(path), &headers, ureq::SendBody::none())
}

#[test]
fn is_created_once() {
    let file = NamedTempFile::new().expect("failed to create temp file");
    let options = with_admin(ClusterOptions::default(), "root", &file, PASSWORD).flag("--log-level", "info,d3bd=debug");
    let mut cluster = Cluster::prepare(options);
    // No client can use the cluster, or take its first account, before the admin exists.
    cluster.replica_mut(1).start();
    let early = wait_for("the replica listens", || cluster.replica(1).try_get("/v1/db?level=stale"));
    assert!(early.expect_error(Code::NotReady).detail.contains("initial admin"));
    cluster.start_all();
    for id in cluster.ids() {
        cluster.replica(id).get("/v1/db").expect(401);
        get_as(&cluster, id, "root", PASSWORD, "/v1/db").expect(200);
    }
    let log: LogPage = get_as(&cluster, 1, "root", PASSWORD, "/v1/log?from=1").expect(200).json();
    let created = log.entries.iter().filter(|entry| entry.kind == "access" && entry.outcome.as_deref() == Some("ok"));
    assert_eq!(created.count(), 1);
    assert!(!get_as(&cluster, 1, "root", PASSWORD, "/v1/admin/debug").expect(200).text().contains(PASSWORD));

    // A changed file resets no password.
    std::fs::write(&file, NEW_PASSWORD).expect("failed to write password file");
    cluster.kill_all();
    cluster.start_all();
    get_as(&cluster, 1, "root", NEW_PASSWORD, "/v1/db").expect(401);

    // A deleted admin stays deleted.
    let mut auth = AuthCluster { cluster, root: String::new() };
    auth.root = auth.login("root");
    let ann = auth.account("ann", "admin", &[]);
    auth.send(1, &ann, "DELETE", "/v1/accounts/root", &Value::Null).expect(200);
    auth.send(1, &ann, "DELETE", "/v1/accounts/ann", &Value::Null).expect_error(Code::Precondition);
    auth.cluster.kill_all();
    auth.cluster.start_all();
    auth.create(&ann, "shop").expect(201);
    assert_eq!(auth.get(&ann, "/v1/accounts").expect(200).json::<AccountList>().accounts.len(), 1);
    for id in auth.cluster.ids() {
        let output = auth.cluster.replica(id).output();
        assert!(!output.contains(PASSWORD) && !output.contains(NEW_PASSWORD), "{output}");
    }
}

#[test]
fn restores_backup_into_new_cluster() {
    let bucket = TestBucket::new();
    let file = NamedTempFile::new().expect("failed to create temp file");
    let start = |admin: &str, password: &str| {
        let options = ClusterOptions::replicas(1).flag("--backup-url", &bucket.url()).flag("--backup-keep", "1h");
        Cluster::with(with_admin(options, admin, &file, password))
    };
    let wait_for_backup = |cluster: &Cluster, admin: &str, password: &str| {
        let status = || get_as(cluster, 1, admin, password, "/v1/cluster").expect(200).json::<d3b::api::ClusterInfo>();
        let commit = status().commit;
        wait_until("the log is backed up", || status().backup.is_some_and(|backup| backup.slot >= Some(commit)));
        status().cluster
    };
    let mut old = AuthCluster { cluster: start("root", PASSWORD), root: String::new() };
    old.root = old.login("root");
    old.create(&old.root, "shop").expect(201);
    old.sql(&old.root, "shop", "CREATE TABLE t AS SELECT 7 AS n").expect(200);
    let app = old.account("app", "writer", &["shop"]);
    let old_id = wait_for_backup(&old.cluster, "root", PASSWORD);
    let AuthCluster { cluster, root } = old;
    drop(cluster);
    let old_objects = || bucket.objects(&old_id).into_iter().map(|path| (std::fs::read(&path).ok(), path));
    let before: Vec<_> = old_objects().collect();

    // With the old admin's name, the old admin's credentials are skipped. With another name, they are restored too.
    for (admin, select, old_admin) in [("root", &[][..], 401), ("restorer", &["--cluster", &old_id], 200)] {
        let new = AuthCluster { cluster: start(admin, NEW_PASSWORD), root: String::new() };
        wait_for_backup(&new.cluster, admin, NEW_PASSWORD);
        assert!(old_objects().eq(before.iter().cloned()), "a new cluster must not touch the old backup");
        let mut restore = new.cluster.d3bctl();
        restore.env("D3B_PASSWORD", NEW_PASSWORD).args(["--as", admin, "restore", &bucket.url()]).args(select);
        let output = restore.output().expect("failed to run d3bctl");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert_eq!(new.sql(&app, "shop", "SELECT n FROM t").expect(200).rows(), json!([[7]]));
        get_as(&new.cluster, 1, admin, NEW_PASSWORD, "/v1/db/shop").expect(200);
        get_as(&new.cluster, 1, "root", PASSWORD, "/v1/db/shop").expect(old_admin);
        new.get(&root, "/v1/db/shop").expect(old_admin);
    }
}
