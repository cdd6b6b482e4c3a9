//! Continuous backups, with a directory as the store.

use std::fs;
use std::path::{Path, PathBuf};

use d3b::api::backup::BackupStatus;
use d3b_tests::sample::{Noise, SHOP, database_bytes};
use d3b_tests::{Cluster, ClusterOptions, wait_for, wait_until};
use serde_json::json;

use crate::security::access::Guarded;

pub(crate) struct Shelf(tempfile::TempDir);

impl Shelf {
    pub(crate) fn new() -> Shelf {
        let shelf = Shelf(tempfile::tempdir().expect("a temporary directory"));
        fs::create_dir(shelf.path()).expect("a directory can be made");
        shelf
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

    /// The objects with a part in their paths, in order.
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

/// Runs d3bctl, checks its exit code, and returns all that it has printed.
#[track_caller]
pub(crate) fn ctl(cluster: &Cluster, code: i32, line: &str) -> String {
    let output = cluster.d3bctl_at(&cluster.live()).args(line.split(' ')).output().expect("d3bctl can be run");
    let said = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "{line}: {said}");
    said
}

/// Waits until a replica tells of such a backup.
pub(crate) fn wait_for_backup(cluster: &Cluster, holds: impl Fn(&BackupStatus) -> bool) -> BackupStatus {
    wait_for("the backup", || cluster.replica(cluster.live()[0]).cluster_info().backup.filter(&holds))
}

/// Writes to the database `db`, waits until the backup has that, and returns the slot.
fn write(cluster: &Cluster, sql: &str) -> u64 {
    let slot = cluster.replica(cluster.leader()).try_sql("db", sql, json!([])).expect(200).slot();
    wait_for_backup(cluster, |backup| backup.slot >= Some(slot));
    slot
}

fn rows(cluster: &Cluster, db: &str) -> String {
    let rows = cluster.replica(cluster.leader()).value(db, "SELECT coalesce(group_concat(x), '') FROM t");
    rows.as_str().expect("a text").to_owned()
}

#[test]
fn the_moment_before_a_mistake_comes_back_although_the_uploader_has_died() {
    let shelf = Shelf::new();
    let film = Noise::new(5, 9 << 20).bytes();
    let url = shelf.url();
    let key = shelf.0.path().join("key").display().to_string();
    fs::write(&key, "5a".repeat(32)).expect("the key can be written");
    let mut cluster = Cluster::with(shelf.options(3).flag("--backup-key-file", &key));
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
    for segment in shelf.objects("/log/") {
        let name = segment.file_name().expect("a name").to_string_lossy().into_owned();
        let [first, last] = [0, 14].map(|at| name[at..at + 13].parse::<u64>().expect("a slot"));
        assert_eq!(next.replace(last + 1).unwrap_or(first), first, "no slot is missing, or stored twice");
    }
    let shows_film = |path: &PathBuf| fs::read(path).expect("a file").windows(16).take(999).any(|it| it == &film[..16]);
    assert!(!shelf.objects("").iter().any(shows_film));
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

    // It has the same settings, and so a backup of its own at that URL.
    let fresh = Cluster::with(shelf.options(1).flag("--backup-key-file", &key));
    wait_for_backup(&fresh, |backup| backup.slot.is_some());
    ctl(&fresh, 0, &restore);
    assert_eq!([rows(&fresh, "old"), rows(&fresh, "db")], ["1,2,3", "4"]);
    assert!(fresh.replica(1).get("/v1/db/old/media/film").body == film);
    write(&fresh, "INSERT INTO t VALUES(5)");
    ctl(&fresh, 0, &format!("{restore} --db db --as again"));
    assert_eq!(rows(&fresh, "again"), "4,5");
}

#[test]
fn commands_that_would_do_something_else_are_refused() {
    let shelf = Shelf::new();
    let cluster = Cluster::with(shelf.options(1));
    let url = shelf.url();
    wait_for_backup(&cluster, |backup| backup.slot.is_some());
    for (line, hint) in [
        // The cluster would use its own key, and the operator would trust a wrong copy.
        ("backup verify --key-file copy".to_owned(), "give the URL"),
        ("backup check --s3-endpoint http://127.0.0.1:1".to_owned(), "give the URL"),
        ("backup status".to_owned(), "cluster status"),
        (format!("backup {url}"), "backup.url"),
        (format!("backup --verify {url}"), "backup verify URL"),
        (format!("restore {url} --key copy"), "--key-file"),
    ] {
        assert!(ctl(&cluster, 2, &line).contains(hint), "{line}");
    }
}

#[test]
fn gaps_and_damage_are_refused_and_an_interrupted_restore_goes_on() {
    let shelf = Shelf::new();
    let cluster = Cluster::with(shelf.options(1));
    let url = shelf.url();
    cluster.create_with("db", "t(x)");
    let first = write(&cluster, "INSERT INTO t VALUES(1)");
    write(&cluster, "INSERT INTO t VALUES(2)");
    let middle = shelf.objects("/log/").pop().expect("a segment");
    cluster.replica(1).put("/v1/db/db/media/a", b"the last file").expect(201);
    write(&cluster, "INSERT INTO t VALUES(3)");
    drop(cluster);
    let fresh = Cluster::with(ClusterOptions::replicas(1));
    let aside = shelf.0.path().join("aside");
    fs::rename(&middle, &aside).expect("it can be moved");
    for command in ["restore", "backup verify"] {
        assert!(ctl(&fresh, 9, &format!("{command} {url}")).contains(&format!("--to-slot {first}")));
    }
    fs::rename(&aside, &middle).expect("it can be moved");
    let flip = |path: &PathBuf| {
        let mut bytes = fs::read(path).expect("a file");
        bytes[12] ^= 1;
        fs::write(path, bytes).expect("it can be written");
    };
    let files = shelf.objects("/files/");
    files.last().into_iter().for_each(flip);
    assert!(ctl(&fresh, 9, &format!("restore {url}")).contains("damaged"));
    // Now only the last file is sound. The cluster has the others from the first attempt.
    files.iter().for_each(flip);
    ctl(&fresh, 0, &format!("restore {url}"));
    assert_eq!(rows(&fresh, "db"), "1,2,3");
}

#[test]
fn the_log_waits_for_a_store_that_is_away() {
    let shelf = Shelf::new();
    let cluster = Cluster::with(shelf.options(3));
    let aside = shelf.0.path().join("aside");
    cluster.create_with("db", "t(x)");
    write(&cluster, "INSERT INTO t VALUES(1)");
    fs::rename(shelf.path(), &aside).and_then(|()| fs::write(shelf.path(), "")).expect("it can be replaced");
    let slot = cluster.replica(1).try_sql("db", "INSERT INTO t VALUES(2)", json!([])).expect(200).slot();
    cluster.replica(1).run("db", "DELETE FROM t");
    wait_for_backup(&cluster, |backup| backup.problem.is_some() && backup.age_ms > 2_000);
    assert!(ctl(&cluster, 0, "status").contains("s old, and reaches slot"));
    for id in cluster.ids() {
        cluster.http.send("POST", &cluster.replica(id).url("/v1/admin/compact"), &[], "").expect(200);
    }
    // The next uploader has a snapshot instead of that log.
    let rebuilt = cluster.follower();
    cluster.replica(rebuilt).post("/v1/admin/rebuild?force=true", &json!({})).expect(202);
    wait_until("it has a snapshot", || cluster.replica(rebuilt).said().contains("installed a snapshot"));
    wait_until("it leads", || {
        cluster.replica(cluster.leader()).post("/v1/cluster/transfer", &json!({ "to": rebuilt })).status == 200
    });
    let link = shelf.0.path().join("link");
    std::os::unix::fs::symlink(&aside, &link).and_then(|()| fs::rename(&link, shelf.path())).expect("it comes back");
    write(&cluster, "INSERT INTO t VALUES(3)");
    ctl(&cluster, 0, &format!("restore {} --db db --as old --to-slot {slot}", shelf.url()));
    assert_eq!(rows(&cluster, "old"), "1,2");
}

#[test]
fn old_objects_go_and_unchanged_databases_are_stored_once() {
    let shelf = Shelf::new();
    let cluster = Cluster::with(shelf.options(1).flag("--backup-keep", "2s"));
    cluster.create_with("db", "t(x)");
    cluster.create_with("still", "t(x)");
    cluster.replica(1).run("still", "INSERT INTO t VALUES(randomblob(300000))");
    cluster.replica(1).put("/v1/db/still/media/a", b"stays").expect(201);
    let large = || shelf.objects("/files/").into_iter().filter(|it| it.metadata().is_ok_and(|it| it.len() > 300_000));
    let copy = wait_for("a snapshot", || large().next());
    let first = write(&cluster, "INSERT INTO t VALUES(1)");
    let old = [shelf.objects("/snapshots/"), shelf.objects("/log/")].concat();
    write(&cluster, "INSERT INTO t VALUES(2)");
    wait_until("the old objects are gone", || !old.iter().any(|path| path.exists()));
    assert_eq!(large().collect::<Vec<_>>(), [copy]);
    drop(cluster);
    let fresh = Cluster::with(ClusterOptions::replicas(1));
    ctl(&fresh, 5, &format!("restore {} --to-slot {first}", shelf.url()));
    ctl(&fresh, 0, &format!("restore {}", shelf.url()));
    assert_eq!(rows(&fresh, "db"), "1,2");
    assert_eq!(fresh.replica(1).get("/v1/db/still/media/a").body, b"stays");
}

/// Overwrites the table `t` of the database `db` on the disk.
fn corruption_table(cluster: &mut Cluster) {
    let file = cluster.replica(1).database_file(&cluster.replica(1).databases()[0].id);
    cluster.replica_mut(1).stop();
    let connection = rusqlite::Connection::open(&file).expect("a database");
    let root = "SELECT rootpage FROM sqlite_schema WHERE name = 't'";
    let root: usize = connection.query_row(root, [], |row| row.get(0)).expect("the table");
    drop(connection);
    let mut bytes = fs::read(&file).expect("the file");
    bytes[(root - 1) * 4096..root * 4096].fill(0xa5);
    fs::write(&file, bytes).expect("the file can be written");
    d3b_tests::replica::reseal(&file);
    cluster.replica_mut(1).start_ready();
}

#[test]
fn a_snapshot_with_a_damaged_copy_is_reported_and_an_older_one_is_restored() {
    let shelf = Shelf::new();
    let mut cluster = Cluster::with(ClusterOptions::replicas(1).flag("--scrub-bytes-per-second", "0"));
    cluster.create_with("db", "t(x)");
    cluster.replica_mut(1).stop();
    cluster.replica_mut(1).set_environment("D3BD_BACKUP_URL", shelf.url());
    cluster.replica_mut(1).start_ready();
    wait_for_backup(&cluster, |backup| backup.slot.is_some());
    write(&cluster, "INSERT INTO t VALUES(1)");
    // Without its snapshot, the leader takes the next one at once.
    let older = shelf.objects("/snapshots/").remove(0);
    let moved = shelf.0.path().join("aside");
    fs::rename(&older, &moved).expect("it can be moved");
    corruption_table(&mut cluster);
    let names_it = |backup: &BackupStatus| backup.problem.as_ref().is_some_and(|it| it.contains("damaged database db"));
    wait_for_backup(&cluster, |backup| backup.slot.is_some() && names_it(backup));
    assert!(ctl(&cluster, 9, "backup verify").contains("database db"));
    drop(cluster);

    let fresh = Cluster::with(ClusterOptions::replicas(1));
    assert!(ctl(&fresh, 0, &format!("restore {} --dry-run", shelf.url())).contains("db is damaged"));
    fs::rename(&moved, &older).expect("it can be moved");
    ctl(&fresh, 0, &format!("restore {}", shelf.url()));
    assert_eq!(rows(&fresh, "db"), "1");
}

/// Changes a row on replica 1 through SQLite, so that its file stays intact. Leaves all replicas stopped.
fn diverge_first_replica(cluster: &mut Cluster) {
    cluster.create_with("db", "t(x)");
    cluster.replica(1).run("db", "INSERT INTO t VALUES('right')");
    cluster.assert_same_everywhere();
    let database = cluster.replica(1).databases().remove(0).id;
    cluster.ids().into_iter().for_each(|id| cluster.replica_mut(id).stop());
    assert_eq!(cluster.replica(1).edit_database(&database, "UPDATE t SET x = 'wrong'"), 1);
}

fn start_with_first_leading(cluster: &mut Cluster) {
    cluster.start_all();
    wait_until("replica 1 leads", || {
        cluster.replica(1).post("/v1/cluster/transfer", &json!({"to": 1}));
        cluster.leader() == 1
    });
}

#[test]
fn a_copy_from_before_a_repair_is_neither_reused_nor_trusted() {
    let shelf = Shelf::new();
    let mut cluster = Cluster::with(ClusterOptions::default().flag("--scrub-bytes-per-second", "0"));
    diverge_first_replica(&mut cluster);
    cluster.replica_mut(1).set_environment("D3BD_BACKUP_URL", shelf.url());
    start_with_first_leading(&mut cluster);
    let before_repair = wait_for("a snapshot", || cluster.replica(1).cluster_info().backup?.slot);
    for id in cluster.ids() {
        cluster.replica_mut(id).stop();
        cluster.replica_mut(id).change_flag("--scrub-bytes-per-second", "4GiB");
    }
    start_with_first_leading(&mut cluster);
    cluster.create("later");
    let url = shelf.url();
    let verify = |arguments: &[&str]| {
        let output = cluster.d3bctl().args(["backup", "verify", &url]).args(arguments).output().expect("d3bctl runs");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    wait_until("a new snapshot contradicts the first", || verify(&["--all"]).1.contains("has different rows"));
    wait_until("the new snapshot is intact", || verify(&[]).0 == Some(0));
    ctl(&cluster, 0, &format!("restore {url} --db db --as new"));
    assert_eq!(rows(&cluster, "new"), "right");
    let said = ctl(&cluster, 9, &format!("restore {url} --db db --as old --to-slot {before_repair}"));
    assert!(said.contains("restored from a corrupt copy"), "{said}");
}

#[test]
fn a_disputed_database_is_backed_up_as_damaged() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(2).flag("--scrub-bytes-per-second", "4GiB"));
    diverge_first_replica(&mut cluster);
    cluster.start_all();
    for id in cluster.ids() {
        wait_until("the divergence is found", || !cluster.replica(id).cluster_info().divergent.is_empty());
    }
    let file = cluster.directory().join("disputed.d3b").display().to_string();
    assert!(ctl(&cluster, 0, &format!("backup {file}")).contains("no majority confirms"));
    ctl(&cluster, 9, &format!("backup --verify {file}"));
    ctl(&cluster, 9, &format!("restore {file} --db db --as back"));
}

#[test]
fn a_cluster_that_has_lost_its_databases_does_not_get_those_of_its_predecessor() {
    let shelf = Shelf::new();
    let old = Cluster::with(shelf.options(1));
    let restore = format!("restore {}", shelf.url());
    old.create_with("db", "t(x)");
    write(&old, "INSERT INTO t VALUES(1)");
    drop(old);
    let new = Cluster::with(shelf.options(1));
    wait_for_backup(&new, |backup| backup.slot.is_some());
    // Its own backup has nothing yet.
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
fn a_time_that_a_late_backup_lacks_is_refused() {
    let shelf = Shelf::new();
    let elsewhere = Shelf::new();
    let mut cluster = Cluster::with(ClusterOptions::replicas(1).environment(("D3BD_BACKUP_URL", &shelf.url())));
    cluster.create_with("db", "t(x)");
    let last = write(&cluster, "INSERT INTO t VALUES(1)");
    cluster.replica_mut(1).kill();
    cluster.replica_mut(1).set_environment("D3BD_BACKUP_URL", elsewhere.url());
    cluster.replica_mut(1).start_ready();
    let slot = write(&cluster, "INSERT INTO t VALUES(2)");
    let entry: d3b::api::LogEntryInfo = cluster.replica(1).get(&format!("/v1/log/{slot}")).json();
    let restore = format!("restore {} --db db --as old --to-time {}", shelf.url(), entry.time);
    assert!(ctl(&cluster, 5, &restore).contains(&format!("--to-slot {last}")));
    drop(cluster);
    // Only the cluster itself knows that it has gone on.
    assert!(ctl(&Cluster::with(ClusterOptions::replicas(1)), 0, &restore).contains("ends before that time"));
}

#[test]
fn nothing_is_stored_below_a_share_that_is_not_mounted() {
    let backups = Shelf::new();
    let media = Shelf::new();
    for shelf in [&backups, &media] {
        fs::remove_dir(shelf.path()).expect("it is empty");
    }
    let cluster = Cluster::with(backups.options(1).flag("--media-url", &media.url()).flag("--media-size-min", "1"));
    cluster.create("db");
    cluster.replica(1).put("/v1/db/db/media/a", b"a file").expect_error(d3b::Code::NotReady);
    wait_for_backup(&cluster, |backup| backup.problem.as_ref().is_some_and(|it| it.contains("mount")));
    assert!(!backups.path().exists() && !media.path().exists());
}

#[test]
fn only_admins_learn_where_the_backups_are_and_why_they_fail() {
    let shelf = Shelf::new();
    fs::remove_dir(shelf.path()).expect("it is empty");
    let guarded = Guarded::with(shelf.options(1));
    let path = shelf.path().display().to_string();
    let status = |token: &str| guarded.get(token, "/v1/cluster").expect(200).json::<d3b::api::ClusterInfo>().backup;
    assert!(wait_for("a problem", || status(&guarded.root)?.problem).contains(&path));
    let told = status(&guarded.account("ann", "reader", &["shop"])).expect("a status");
    assert!(told.problem.is_some() && !told.to_string().contains(&path), "{told}");
}

#[test]
fn a_cluster_that_is_stopped_uploads_its_last_writes() {
    let shelf = Shelf::new();
    let mut cluster = Cluster::with(shelf.options(3));
    cluster.create_with("db", "t(x)");
    write(&cluster, "INSERT INTO t VALUES(1)");
    cluster.replica(1).run("db", "INSERT INTO t VALUES(2)");
    cluster.ids().into_iter().for_each(|id| cluster.replica(id).ask_to_stop());
    for id in cluster.ids() {
        assert!(cluster.replica_mut(id).wait_for_end().success());
    }
    drop(cluster);
    let fresh = Cluster::with(ClusterOptions::replicas(1));
    ctl(&fresh, 0, &format!("restore {}", shelf.url()));
    assert_eq!(rows(&fresh, "db"), "1,2");
}
