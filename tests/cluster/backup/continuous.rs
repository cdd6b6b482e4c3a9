//! Continuous backup and point-in-time recovery, with a directory as the object store.

use std::fs;
use std::path::{Path, PathBuf};

use d3b::api::backup::BackupStatus;
use d3b_tests::sample::{Noise, SHOP, database_bytes};
use d3b_tests::{Cluster, ClusterOptions, wait_for, wait_until};
use serde_json::json;

use crate::security::access::AuthCluster;

pub(crate) struct TestBucket(tempfile::TempDir);

impl TestBucket {
    pub(crate) fn new() -> TestBucket {
        let bucket = TestBucket(tempfile::tempdir().expect("failed to create temp directory"));
        fs::create_dir(bucket.path()).expect("failed to create directory");
        bucket
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.0.path().join("bucket")
    }

    pub(crate) fn url(&self) -> String {
        format!("file://{}", self.path().display())
    }

    fn options(&self, replicas: u32) -> ClusterOptions {
        ClusterOptions::replicas(replicas).flag("--backup-url", &self.url())
    }

    /// The objects whose paths contain `part`, sorted.
    pub(crate) fn objects(&self, part: &str) -> Vec<PathBuf> {
        let mut all = files(&self.path());
        all.retain(|path| path.strip_prefix(self.path()).is_ok_and(|it| it.to_string_lossy().contains(part)));
        all.sort();
        all
    }
}

fn files(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(path) else { return vec![path.to_owned()] };
    let whole = entries.flatten().filter(|entry| !entry.file_name().to_string_lossy().starts_with('.'));
    whole.flat_map(|entry| files(&entry.path())).collect()
}

/// Runs d3bctl, asserts its exit code and returns its combined output.
#[track_caller]
pub(crate) fn ctl(cluster: &Cluster, code: i32, line: &str) -> String {
    let output = cluster.d3bctl_at(&cluster.live()).args(line.split(' ')).output().expect("failed to run d3bctl");
    let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "{line}: {text}");
    text
}

/// Waits until a replica reports a backup status that satisfies `holds`.
pub(crate) fn wait_for_backup(cluster: &Cluster, holds: impl Fn(&BackupStatus) -> bool) -> BackupStatus {
    wait_for("the backup reaches the expected state", || {
        cluster.replica(cluster.live()[0]).cluster_info().backup.filter(&holds)
    })
}

/// Writes to the database `db`, waits until the write is backed up and returns its slot.
fn write(cluster: &Cluster, sql: &str) -> u64 {
    let leader = cluster.replica(cluster.leader());
    leader.run("db", sql);
    // The response has a position, which differs from the slot once the database has been restored.
    let slot = leader.get("/v1/db/db").expect(200).json::<d3b::api::DatabaseInfo>().slot;
    wait_for_backup(cluster, |backup| backup.slot >= Some(slot));
    slot
}

fn rows(cluster: &Cluster, db: &str) -> String {
    let rows = cluster.replica(cluster.leader()).value(db, "SELECT coalesce(group_concat(x), '') FROM t");
    rows.as_str().expect("expected a string").to_owned()
}

/// Otherwise a restore at that moment, or after a crash at that moment, would report a gap.
#[test]
fn snapshot_is_stored_after_the_log_before_it() {
    let bucket = TestBucket::new();
    let cluster = Cluster::with(bucket.options(1).flag("--backup-keep", "2s"));
    cluster.create_with("db", "t(x)");
    write(&cluster, "INSERT INTO t VALUES(1)");
    let highest = |folder: &str, position: usize| {
        let number = |path: &PathBuf| path.file_name()?.to_str()?.split('-').nth(position)?.parse::<u64>().ok();
        bucket.objects(folder).iter().filter_map(number).max()
    };
    let mut snapshots = std::collections::BTreeSet::new();
    wait_until("several snapshots were taken", || {
        cluster.replica(1).run("db", "UPDATE t SET x = x + 1");
        let from = highest("/snapshots/", 0);
        let shipped = highest("/log/", 1);
        assert!(shipped.is_none() || from <= shipped, "a snapshot starts at {from:?}, after {shipped:?}");
        snapshots.insert(from);
        snapshots.len() > 3
    });
}

#[test]
fn point_in_time_recovery_survives_uploader_failure() {
    let bucket = TestBucket::new();
    let film = Noise::new(5, 9 << 20).bytes();
    let url = bucket.url();
    let key = bucket.0.path().join("key").display().to_string();
    fs::write(&key, "5a".repeat(32)).expect("failed to write key file");
    let mut cluster = Cluster::with(bucket.options(3).flag("--backup-key-file", &key));
    cluster.create_with("db", "t(x)");
    cluster.replica(1).put("/v1/db/shop/file", &database_bytes(SHOP)).expect(201);
    cluster.replica(2).put("/v1/db/db/media/film", &film).expect(201);
    write(&cluster, "INSERT INTO t VALUES(1)");
    let leader = cluster.leader();
    cluster.replica(leader).run("db", "INSERT INTO t VALUES(2)");
    cluster.replica_mut(leader).kill();
    let slot = write(&cluster, "INSERT INTO t VALUES(3)");
    let replica = cluster.replica(cluster.leader());
    let entry: d3b::api::LogEntryInfo = replica.get(&format!("/v1/log/{slot}")).json();
    replica.delete("/v1/db/db/media/film").expect(200);
    write(&cluster, "DELETE FROM t");

    let mut next = None;
    for segment in bucket.objects("/log/") {
        let name = segment.file_name().expect("expected a name").to_string_lossy().into_owned();
        let [first, last] = [0, 14].map(|at| name[at..at + 13].parse::<u64>().expect("expected a slot"));
        assert_eq!(next.replace(last + 1).unwrap_or(first), first, "segments must be contiguous and must not overlap");
    }
    let shows_film =
        |path: &PathBuf| fs::read(path).expect("file I/O failed").windows(16).take(999).any(|it| it == &film[..16]);
    assert!(!bucket.objects("").iter().any(shows_film));
    ctl(&cluster, 0, "backup check");
    ctl(&cluster, 0, "backup verify --all");
    assert!(ctl(&cluster, 1, &format!("backup verify {url}")).contains("encrypted"));

    let restore = format!("restore {url} --key-file {key}");
    ctl(&cluster, 6, &restore);
    ctl(&cluster, 6, &format!("{restore} --db db"));
    ctl(&cluster, 5, &format!("{restore} --db nothing"));
    ctl(&cluster, 5, &format!("{restore} --db db --as old --to-time 2020-01-01"));
    assert!(
        ctl(&cluster, 0, &format!("{restore} --db db --as old --to-time {}", entry.time)).contains("restored from")
    );
    assert_eq!([rows(&cluster, "old"), rows(&cluster, "db")], ["1,2,3", ""]);
    write(&cluster, "INSERT INTO t VALUES(4)");
    cluster.revive(leader);
    cluster.assert_same_everywhere();
    drop(cluster);

    // With the same settings, the new cluster writes its own backup to the same URL.
    let fresh = Cluster::with(bucket.options(1).flag("--backup-key-file", &key));
    wait_for_backup(&fresh, |backup| backup.slot.is_some());
    ctl(&fresh, 0, &restore);
    assert_eq!([rows(&fresh, "old"), rows(&fresh, "db")], ["1,2,3", "4"]);
    assert!(fresh.replica(1).get("/v1/db/old/media/film").body == film);
    write(&fresh, "INSERT INTO t VALUES(5)");
    ctl(&fresh, 0, &format!("{restore} --db db --as again"));
    assert_eq!(rows(&fresh, "again"), "4,5");
}

#[test]
fn rejects_misleading_command_lines() {
    let bucket = TestBucket::new();
    let cluster = Cluster::with(bucket.options(1));
    let url = bucket.url();
    wait_for_backup(&cluster, |backup| backup.slot.is_some());
    for (line, hint) in [
        // The cluster would use its own key, giving the operator false confidence in a bad key copy.
        ("backup verify --key-file copy".to_owned(), "pass the same URL"),
        ("backup check --s3-endpoint http://127.0.0.1:1".to_owned(), "pass the same URL"),
        ("backup status".to_owned(), "cluster status"),
        (format!("backup {url}"), "backup.url"),
        (format!("backup --verify {url}"), "backup verify URL"),
        (format!("restore {url} --key copy"), "--key-file"),
    ] {
        assert!(ctl(&cluster, 2, &line).contains(hint), "{line}");
    }
}

#[test]
fn rejects_gaps_and_corruption_and_resumes_restore() {
    let bucket = TestBucket::new();
    let cluster = Cluster::with(bucket.options(1));
    let url = bucket.url();
    cluster.create_with("db", "t(x)");
    let first = write(&cluster, "INSERT INTO t VALUES(1)");
    write(&cluster, "INSERT INTO t VALUES(2)");
    let middle = bucket.objects("/log/").pop().expect("expected a segment");
    cluster.replica(1).put("/v1/db/db/media/a", b"the last file").expect(201);
    write(&cluster, "INSERT INTO t VALUES(3)");
    drop(cluster);
    let fresh = Cluster::with(ClusterOptions::replicas(1));
    let aside = bucket.0.path().join("aside");
    fs::rename(&middle, &aside).expect("failed to rename");
    for command in ["restore", "backup verify"] {
        assert!(ctl(&fresh, 9, &format!("{command} {url}")).contains(&format!("--to-slot {first}")));
    }
    fs::rename(&aside, &middle).expect("failed to rename");
    let flip = |path: &PathBuf| {
        let mut bytes = fs::read(path).expect("file I/O failed");
        bytes[12] ^= 1;
        fs::write(path, bytes).expect("failed to write file");
    };
    let files = bucket.objects("/files/");
    files.last().into_iter().for_each(flip);
    assert!(ctl(&fresh, 9, &format!("restore {url}")).contains("is corrupt"));
    // Now only the last file is intact. The cluster still has the others from the first attempt.
    files.iter().for_each(flip);
    ctl(&fresh, 0, &format!("restore {url}"));
    assert_eq!(rows(&fresh, "db"), "1,2,3");
}

#[test]
fn log_is_retained_while_store_is_unavailable() {
    let bucket = TestBucket::new();
    let cluster = Cluster::with(bucket.options(3));
    let aside = bucket.0.path().join("aside");
    cluster.create_with("db", "t(x)");
    write(&cluster, "INSERT INTO t VALUES(1)");
    fs::rename(bucket.path(), &aside).and_then(|()| fs::write(bucket.path(), "")).expect("failed to replace the store");
    let slot = cluster.replica(1).try_sql("db", "INSERT INTO t VALUES(2)", json!([])).expect(200).slot();
    cluster.replica(1).run("db", "DELETE FROM t");
    wait_for_backup(&cluster, |backup| backup.problem.is_some() && backup.age_ms > 2_000);
    assert!(ctl(&cluster, 10, "status").contains("s old and reaches slot"));
    for id in cluster.ids() {
        cluster.http.send("POST", &cluster.replica(id).url("/v1/admin/compact"), &[], "").expect(200);
    }
    // The next uploader has only a snapshot for that part of the log.
    let rebuilt = cluster.follower();
    cluster.replica(rebuilt).post("/v1/admin/rebuild?force=true", &json!({})).expect(202);
    wait_until("it has a snapshot", || cluster.replica(rebuilt).output().contains("installed a snapshot"));
    wait_until("the replica is the leader", || {
        cluster.replica(cluster.leader()).post("/v1/cluster/transfer", &json!({ "to": rebuilt })).status == 200
    });
    let link = bucket.0.path().join("link");
    std::os::unix::fs::symlink(&aside, &link)
        .and_then(|()| fs::rename(&link, bucket.path()))
        .expect("failed to restore the store");
    write(&cluster, "INSERT INTO t VALUES(3)");
    ctl(&cluster, 0, &format!("restore {} --db db --as old --to-slot {slot}", bucket.url()));
    assert_eq!(rows(&cluster, "old"), "1,2");
}

#[test]
fn expires_old_objects_and_deduplicates_databases() {
    let bucket = TestBucket::new();
    let cluster = Cluster::with(bucket.options(1).flag("--backup-keep", "2s"));
    cluster.create_with("db", "t(x)");
    cluster.create_with("still", "t(x)");
    cluster.replica(1).put("/v1/db/still/media/a", b"stays").expect(201);
    // This comes last, so that no snapshot has a large copy of an earlier state.
    cluster.replica(1).run("still", "INSERT INTO t VALUES(randomblob(300000))");
    let large = || bucket.objects("/files/").into_iter().filter(|it| it.metadata().is_ok_and(|it| it.len() > 300_000));
    let copy = wait_for("a snapshot exists", || large().next());
    let first = write(&cluster, "INSERT INTO t VALUES(1)");
    let old = [bucket.objects("/snapshots/"), bucket.objects("/log/")].concat();
    write(&cluster, "INSERT INTO t VALUES(2)");
    wait_until("the old objects are deleted", || !old.iter().any(|path| path.exists()));
    assert_eq!(large().collect::<Vec<_>>(), [copy]);
    drop(cluster);
    let fresh = Cluster::with(ClusterOptions::replicas(1));
    ctl(&fresh, 5, &format!("restore {} --to-slot {first}", bucket.url()));
    ctl(&fresh, 0, &format!("restore {}", bucket.url()));
    assert_eq!(rows(&fresh, "db"), "1,2");
    assert_eq!(fresh.replica(1).get("/v1/db/still/media/a").body, b"stays");
}

/// Overwrites the root page of table `t` in the database `db` on disk.
fn corrupt_table(cluster: &mut Cluster) {
    let file = cluster.replica(1).database_file(&cluster.replica(1).databases()[0].id);
    cluster.replica_mut(1).stop();
    let connection = rusqlite::Connection::open(&file).expect("database operation failed");
    let root = "SELECT rootpage FROM sqlite_schema WHERE name = 't'";
    let root: usize = connection.query_row(root, [], |row| row.get(0)).expect("table not found");
    drop(connection);
    let mut bytes = fs::read(&file).expect("file I/O failed");
    bytes[(root - 1) * 4096..root * 4096].fill(0xa5);
    fs::write(&file, bytes).expect("failed to write file");
    d3b_tests::replica::reseal(&file);
    cluster.replica_mut(1).start_ready();
}

#[test]
fn reports_corrupt_snapshot_and_restores_older_one() {
    let bucket = TestBucket::new();
    let mut cluster = Cluster::with(ClusterOptions::replicas(1).flag("--scrub-bytes-per-second", "0"));
    cluster.create_with("db", "t(x)");
    cluster.replica_mut(1).stop();
    cluster.replica_mut(1).set_environment("D3BD_BACKUP_URL", bucket.url());
    cluster.replica_mut(1).start_ready();
    wait_for_backup(&cluster, |backup| backup.slot.is_some());
    write(&cluster, "INSERT INTO t VALUES(1)");
    // If its snapshot is missing, the leader takes a new one immediately.
    let older = bucket.objects("/snapshots/").remove(0);
    let moved = bucket.0.path().join("aside");
    fs::rename(&older, &moved).expect("failed to rename");
    corrupt_table(&mut cluster);
    let mentions_db =
        |backup: &BackupStatus| backup.problem.as_ref().is_some_and(|it| it.contains("corrupt database db"));
    wait_for_backup(&cluster, |backup| backup.slot.is_some() && mentions_db(backup));
    assert!(ctl(&cluster, 9, "backup verify").contains("database db"));
    drop(cluster);

    let fresh = Cluster::with(ClusterOptions::replicas(1));
    assert!(ctl(&fresh, 0, &format!("restore {} --dry-run", bucket.url())).contains("db is corrupt"));
    fs::rename(&moved, &older).expect("failed to rename");
    ctl(&fresh, 0, &format!("restore {}", bucket.url()));
    assert_eq!(rows(&fresh, "db"), "1");
}

#[test]
fn lost_media_file_is_reported_and_everything_else_is_restored() {
    let bucket = TestBucket::new();
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    for db in ["db", "other"] {
        cluster.create_with(db, "t(x)");
        cluster.replica(1).run(db, "INSERT INTO t VALUES(1)");
        cluster.replica(1).put(&format!("/v1/db/{db}/media/cat"), db.as_bytes()).expect(201);
    }
    cluster.replica(1).put("/v1/db/db/media/dog", b"a dog").expect(201);
    cluster.replica_mut(1).stop();
    fs::remove_file(cluster.replica(1).blob(&d3b::Digest::of(b"db"))).expect("failed to delete file");
    cluster.replica_mut(1).set_environment("D3BD_BACKUP_URL", bucket.url());
    cluster.replica_mut(1).start_ready();
    let archive = bucket.0.path().join("archive.d3b").display().to_string();
    assert!(ctl(&cluster, 9, &format!("backup {archive}")).contains("has 1 of its media files"));
    let mentions_db = |backup: &BackupStatus| backup.problem.as_ref().is_some_and(|it| it.contains("database db"));
    wait_for_backup(&cluster, |backup| backup.slot.is_some() && mentions_db(backup));
    drop(cluster);

    for source in [archive, bucket.url()] {
        let fresh = Cluster::with(ClusterOptions::replicas(1));
        assert!(ctl(&fresh, 9, &format!("restore {source}")).contains("has 1 of its media files"));
        assert_eq!([rows(&fresh, "db"), rows(&fresh, "other")], ["1", "1"]);
        for (path, content) in [("db/media/dog", "a dog"), ("other/media/cat", "other")] {
            assert_eq!(fresh.replica(1).get(&format!("/v1/db/{path}")).expect(200).text(), content);
        }
    }
}

/// The first snapshot is intact, but the file is missing from the log after it. A replacement then inherits that file.
#[test]
fn media_file_that_is_lost_before_its_upload_does_not_fail_the_restore() {
    let bucket = TestBucket::new();
    let mut cluster = Cluster::with(bucket.options(1));
    cluster.create_with("db", "t(x)");
    write(&cluster, "INSERT INTO t VALUES(1)");
    cluster.replica_mut(1).stop();
    let flags = cluster.replica(1).flags.clone();
    cluster.replica_mut(1).flags.retain(|flag| flag != "--backup-url" && *flag != bucket.url());
    cluster.replica_mut(1).start_ready();
    cluster.replica(1).put("/v1/db/db/media/cat", b"a cat").expect(201);
    cluster.replica_mut(1).stop();
    fs::remove_file(cluster.replica(1).blob(&d3b::Digest::of(b"a cat"))).expect("failed to delete file");
    cluster.replica_mut(1).flags = flags;
    cluster.replica_mut(1).start_ready();
    wait_for_backup(&cluster, |backup| backup.problem.as_ref().is_some_and(|it| it.contains("corrupt database db")));
    cluster.replica(1).put("/v1/db/db/file", &database_bytes("CREATE TABLE t(x)")).expect(200);
    write(&cluster, "INSERT INTO t VALUES(2)");
    drop(cluster);

    let fresh = Cluster::with(ClusterOptions::replicas(1));
    assert!(ctl(&fresh, 9, &format!("restore {}", bucket.url())).contains("1 of its media files"));
    assert_eq!(rows(&fresh, "db"), "2");
}

/// Changes a row on replica 1 through SQLite, so that the file stays structurally valid. Leaves all replicas stopped.
fn diverge_first_replica(cluster: &mut Cluster) {
    cluster.create_with("db", "t(x)");
    cluster.replica(1).run("db", "INSERT INTO t VALUES('right')");
    cluster.assert_same_everywhere();
    let database = cluster.replica(1).databases().remove(0).id;
    cluster.ids().into_iter().for_each(|id| cluster.replica_mut(id).stop());
    assert_eq!(cluster.replica(1).edit_database(&database, "UPDATE t SET x = 'wrong'"), 1);
}

fn start_with_first_as_leader(cluster: &mut Cluster) {
    cluster.start_all();
    wait_until("replica 1 is the leader", || {
        cluster.replica(1).post("/v1/cluster/transfer", &json!({"to": 1}));
        cluster.leader() == 1
    });
}

#[test]
fn copy_from_before_repair_is_not_reused_or_trusted() {
    let bucket = TestBucket::new();
    let mut cluster = Cluster::with(ClusterOptions::default().flag("--scrub-bytes-per-second", "0"));
    diverge_first_replica(&mut cluster);
    cluster.replica_mut(1).set_environment("D3BD_BACKUP_URL", bucket.url());
    start_with_first_as_leader(&mut cluster);
    let before_repair = wait_for("a snapshot exists", || cluster.replica(1).cluster_info().backup?.slot);
    for id in cluster.ids() {
        cluster.replica_mut(id).stop();
        cluster.replica_mut(id).change_flag("--scrub-bytes-per-second", "4GiB");
    }
    start_with_first_as_leader(&mut cluster);
    cluster.create("later");
    let url = bucket.url();
    let verify = |arguments: &[&str]| {
        let output =
            cluster.d3bctl().args(["backup", "verify", &url]).args(arguments).output().expect("failed to run d3bctl");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    wait_until("a new snapshot contradicts the first", || verify(&["--all"]).1.contains("has different rows"));
    wait_until("the new snapshot is intact", || verify(&[]).0 == Some(0));
    ctl(&cluster, 0, &format!("restore {url} --db db --as new"));
    assert_eq!(rows(&cluster, "new"), "right");
    let output = ctl(&cluster, 9, &format!("restore {url} --db db --as old --to-slot {before_repair}"));
    assert!(output.contains("its rows may be wrong"), "{output}");
}

#[test]
fn divergent_database_is_backed_up_as_corrupt() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(2).flag("--scrub-bytes-per-second", "4GiB"));
    diverge_first_replica(&mut cluster);
    cluster.start_all();
    for id in cluster.ids() {
        wait_until("the divergence is detected", || !cluster.replica(id).cluster_info().divergent.is_empty());
    }
    let file = cluster.directory().join("disputed.d3b").display().to_string();
    assert!(ctl(&cluster, 9, &format!("backup {file}")).contains("does not match a majority"));
    ctl(&cluster, 9, &format!("backup --verify {file}"));
    ctl(&cluster, 9, &format!("restore {file} --db db --as back"));
}

#[test]
fn restore_requires_cluster_id_when_ambiguous() {
    let bucket = TestBucket::new();
    let old = Cluster::with(bucket.options(1));
    let restore = format!("restore {}", bucket.url());
    old.create_with("db", "t(x)");
    write(&old, "INSERT INTO t VALUES(1)");
    drop(old);
    let new = Cluster::with(bucket.options(1));
    wait_for_backup(&new, |backup| backup.slot.is_some());
    // The new cluster's own backup is still empty.
    ctl(&new, 0, &format!("{restore} --db db"));
    let slot = write(&new, "INSERT INTO t VALUES(2)");
    let entry: d3b::api::LogEntryInfo = new.replica(1).get(&format!("/v1/log/{slot}")).json();
    new.replica(1).delete("/v1/db/db").expect(200);
    let restore = format!("{restore} --to-time {}", entry.time);
    assert!(ctl(&new, 2, &restore).contains("several clusters"));
    wait_for_backup(&new, |backup| backup.slot > Some(slot));
    ctl(&new, 0, &format!("{restore} --cluster {}", new.replica(1).cluster_info().cluster));
    assert_eq!(rows(&new, "db"), "1,2");
}

#[test]
fn rejects_target_time_beyond_backup() {
    let bucket = TestBucket::new();
    let elsewhere = TestBucket::new();
    let mut cluster = Cluster::with(ClusterOptions::replicas(1).environment("D3BD_BACKUP_URL", &bucket.url()));
    cluster.create_with("db", "t(x)");
    let last = write(&cluster, "INSERT INTO t VALUES(1)");
    cluster.replica_mut(1).kill();
    cluster.replica_mut(1).set_environment("D3BD_BACKUP_URL", elsewhere.url());
    cluster.replica_mut(1).start_ready();
    let slot = write(&cluster, "INSERT INTO t VALUES(2)");
    let entry: d3b::api::LogEntryInfo = cluster.replica(1).get(&format!("/v1/log/{slot}")).json();
    let restore = format!("restore {} --db db --as old --to-time {}", bucket.url(), entry.time);
    assert!(ctl(&cluster, 5, &restore).contains(&format!("--to-slot {last}")));
    drop(cluster);
    // Only the original cluster can know that later writes exist.
    assert!(ctl(&Cluster::with(ClusterOptions::replicas(1)), 0, &restore).contains("ends before that time"));
}

#[test]
fn stores_nothing_on_unmounted_file_system() {
    let backups = TestBucket::new();
    let media = TestBucket::new();
    for bucket in [&backups, &media] {
        fs::remove_dir(bucket.path()).expect("failed to remove directory");
    }
    let cluster = Cluster::with(backups.options(1).flag("--media-url", &media.url()).flag("--media-size-min", "1"));
    cluster.create("db");
    cluster.replica(1).put("/v1/db/db/media/a", b"a file").expect_error(d3b::Code::NotReady);
    wait_for_backup(&cluster, |backup| backup.problem.as_ref().is_some_and(|it| it.contains("mount")));
    assert!(!backups.path().exists() && !media.path().exists());
}

#[test]
fn only_admins_see_backup_location_and_errors() {
    let bucket = TestBucket::new();
    fs::remove_dir(bucket.path()).expect("failed to remove directory");
    let auth = AuthCluster::with(bucket.options(1));
    let path = bucket.path().display().to_string();
    let status = |token: &str| auth.get(token, "/v1/cluster").expect(200).json::<d3b::api::ClusterInfo>().backup;
    assert!(wait_for("the backup reports an error", || status(&auth.root)?.problem).contains(&path));
    let reported = status(&auth.account("ann", "reader", &["shop"])).expect("expected a status");
    assert!(reported.problem.is_some() && !reported.to_string().contains(&path), "{reported}");
}

#[test]
fn shutdown_uploads_last_writes() {
    let bucket = TestBucket::new();
    let mut cluster = Cluster::with(bucket.options(3));
    cluster.create_with("db", "t(x)");
    write(&cluster, "INSERT INTO t VALUES(1)");
    cluster.replica(1).run("db", "INSERT INTO t VALUES(2)");
    cluster.ids().into_iter().for_each(|id| cluster.replica(id).request_stop());
    for id in cluster.ids() {
        assert!(cluster.replica_mut(id).wait_for_exit().success());
    }
    drop(cluster);
    let fresh = Cluster::with(ClusterOptions::replicas(1));
    ctl(&fresh, 0, &format!("restore {}", bucket.url()));
    assert_eq!(rows(&fresh, "db"), "1,2");
}
