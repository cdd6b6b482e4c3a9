//! Media files in object storage, with a directory as the store.

use std::fs;
use std::path::{Path, PathBuf};

use d3b::{Code, Digest};
use d3b_tests::sample::Noise;
use d3b_tests::{Cluster, ClusterOptions, wait_for, wait_until};

use crate::backup::continuous::{TestBucket, ctl, wait_for_backup};

const FILM: &str = "/v1/db/db/media/film";

fn film(seed: u64) -> Vec<u8> {
    Noise::new(seed * 2, 2_500_000).bytes()
}

fn options(replicas: u32) -> ClusterOptions {
    let options = ClusterOptions::replicas(replicas).flag("--blob-grace", "2s").flag("--media-keep", "1s");
    options.environment("D3BD_MEDIA_CACHE_MAX", "0")
}

/// Starts a cluster that contains the file [`FILM`].
fn with_film(options: ClusterOptions) -> Cluster {
    let cluster = Cluster::with(options);
    cluster.create_with("db", "t(x)");
    cluster.replica(1).put(FILM, &film(1)).expect(201);
    cluster
}

fn wait_until_evicted(cluster: &Cluster, bytes: &[u8]) {
    let digest = Digest::of(bytes);
    wait_until("the file is evicted from all disks", || {
        cluster.live().iter().all(|id| !cluster.replica(*id).blob(&digest).exists())
    });
}

fn restart(cluster: &mut Cluster, variable: &str, value: &str) {
    cluster.replica_mut(1).stop();
    cluster.replica_mut(1).set_environment(variable, value);
    cluster.replica_mut(1).start_ready();
}

fn wait_for_metric(cluster: &Cluster, line: &str) {
    wait_until(line, || String::from_utf8_lossy(&cluster.replica(1).get("/metrics").body).contains(line));
}

fn key_file(bucket: &TestBucket) -> String {
    let path = bucket.path().with_file_name("key");
    fs::write(&path, "5a".repeat(32)).expect("failed to write key file");
    path.display().to_string()
}

/// Uploads and deletes a file, then waits until the leader has garbage-collected its object.
fn wait_for_collection(cluster: &Cluster, bucket: &TestBucket) {
    let before = bucket.objects("");
    let path = "/v1/db/db/media/other";
    cluster.replica(1).put(path, &film(9)).expect(201);
    let object = bucket.objects("").into_iter().find(|it| !before.contains(it)).expect("object not found in bucket");
    cluster.replica(1).delete(path).expect(200);
    wait_until("the object's directory is removed", || !object.parent().is_some_and(Path::exists));
}

fn tombstone(object: &Path) -> PathBuf {
    object.with_extension("tombstone-1")
}

#[test]
fn old_and_new_replicas_serve_evicted_file() {
    let bucket = TestBucket::new();
    let film = film(1);
    let mut cluster =
        with_film(options(3).flag("--media-url", &bucket.url()).flag("--media-key-file", &key_file(&bucket)));
    let objects = bucket.objects("");
    assert!(!fs::read(&objects[0]).expect("expected an object").windows(16).any(|it| it == &film[..16]));
    assert!(bucket.objects(&Digest::of(&film).to_string()).is_empty());
    cluster.replica(2).put("/v1/db/db/media/same", &film).expect(201);
    cluster.replica(2).put("/v1/db/db/media/small", b"small").expect(201);
    cluster.replica(2).delete("/v1/db/db/media/same").expect(200);
    wait_until_evicted(&cluster, &film);
    wait_for_collection(&cluster, &bucket);
    assert_eq!(bucket.objects(""), objects);

    let new = cluster.join();
    cluster.wait_until_votes(new);
    cluster.replica_mut(new).wait_ready();
    wait_until("no file is missing", || {
        cluster.replica(new).cluster_info().replicas.iter().any(|it| it.id == new && it.files_missing == Some(0))
    });
    assert!(!cluster.replica(new).blob(&Digest::of(&film)).exists());
    for replica in cluster.ids().into_iter().map(|id| cluster.replica(id)) {
        replica.wait_for_blob(&Digest::of(b"small"));
        assert!(replica.get(FILM).expect(200).body == film);
        for (first, last) in [(0, 0), (262_143, 262_144), (5, 2_400_000), (2_499_999, 2_499_999)] {
            let part = cluster.http.send("GET", &replica.url(FILM), &[("range", &format!("bytes={first}-{last}"))], ());
            assert!(part.expect(206).body == film[first..=last]);
        }
    }
}

#[test]
fn keeps_local_copy_until_intact_object_without_tombstone_exists() {
    let bucket = TestBucket::new();
    let mut cluster =
        with_film(options(1).flag("--media-url", &bucket.url()).environment("D3BD_MEDIA_CACHE_MAX", "1G"));
    let [corrupt, cut, lost, condemned] = [2, 3, 4, 5].map(|seed| {
        cluster.replica(1).put(&format!("{FILM}{seed}"), &film(seed)).expect(201);
        bucket.objects(&Digest::of(&film(seed)).to_string()).remove(0)
    });
    fs::write(corrupt, film(9))
        .and(fs::write(cut, "half"))
        .and(fs::remove_file(lost))
        .expect("failed to modify objects");
    // Simulate a paused former leader that marked this object as unused.
    fs::write(tombstone(&condemned), "d3b").expect("failed to write file");
    restart(&mut cluster, "D3BD_MEDIA_CACHE_MAX", "0");
    (1..=5).for_each(|seed| wait_until_evicted(&cluster, &film(seed)));
    fs::remove_file(condemned).expect("failed to delete object");
    // A tombstone written after eviction must not cause the copy to be deleted.
    fs::write(tombstone(&bucket.objects(&Digest::of(&film(1)).to_string())[0]), "d3b").expect("failed to write file");
    wait_for_collection(&cluster, &bucket);
    assert!(cluster.replica(1).get(FILM).body == film(1));
    for seed in 2..=5 {
        assert!(cluster.replica(1).get(&format!("{FILM}{seed}")).body == film(seed), "{seed}");
    }
}

#[test]
fn existing_files_migrate_and_survive_wrong_key_and_recovery() {
    let bucket = TestBucket::new();
    let mut cluster = with_film(options(1));
    let digest = Digest::of(&film(1));
    restart(&mut cluster, "D3BD_MEDIA_URL", &bucket.url());
    wait_until_evicted(&cluster, &film(1));
    restart(&mut cluster, "D3BD_MEDIA_KEY_FILE", &key_file(&bucket));
    let problem = || cluster.replica(1).cluster_info().media_problem;
    assert!(d3b_tests::wait_for("the key mismatch is reported", problem).contains("a different key_file"));
    cluster.replica(1).put("/v1/db/db/media/next", &film(2)).expect_error(Code::NotReady);
    wait_until("the file is missed", || !cluster.replica(1).cluster_info().lost_media.is_empty());
    let advice = String::from_utf8(cluster.d3bctl().arg("status").output().unwrap().stderr).unwrap();
    assert!(advice.contains("a different key_file") && !advice.contains("media delete"), "{advice}");
    assert_eq!(
        fs::read_dir(bucket.path()).expect("failed to list the store").count(),
        1,
        "no second directory may be created"
    );

    cluster.replica_mut(1).stop();
    // Without the settings of the bucket, the file must not be taken for lost.
    let mut recover = d3b_tests::cluster::d3bd(cluster.directory());
    let output = recover.args(["recover", "--yes", "--data-dir"]).arg(&cluster.replica(1).data_dir).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && printed.contains("NOT CHECKED: media.url is not set"), "{output:?}");
    cluster.replica_mut(1).set_environment("D3BD_MEDIA_KEY_FILE", "");
    cluster.replica_mut(1).start_ready();
    assert!(cluster.replica(1).get(FILM).body == film(1));
    wait_until("the new cluster has its own copy", || bucket.objects(&digest.to_string()).len() == 2);
    wait_until_evicted(&cluster, &film(1));

    restart(&mut cluster, "D3BD_MEDIA_SIZE_MIN", "1TiB");
    cluster.replica(1).wait_for_blob(&digest);
}

#[test]
fn cache_keeps_most_recently_read_files() {
    let bucket = TestBucket::new();
    let cluster = with_film(options(1).flag("--media-url", &bucket.url()).flag("--media-cache-max", "6MiB"));
    let replica = cluster.replica(1);
    let digest = Digest::of(&film(1));
    wait_for_collection(&cluster, &bucket);
    assert!(replica.blob(&digest).exists());
    replica.put("/v1/db/db/media/next", &film(2)).expect(201);
    wait_until_evicted(&cluster, &film(1));
    wait_until("a read caches the file again", || replica.get(FILM).status == 200 && replica.blob(&digest).exists());
    wait_until_evicted(&cluster, &film(2));
    assert!(replica.blob(&digest).exists());
}

#[test]
fn backups_include_bucket_files_and_wait_for_unavailable_bucket() {
    let bucket = TestBucket::new();
    let backups = TestBucket::new();
    let mut cluster = with_film(options(1).flag("--media-url", &bucket.url()));
    wait_until_evicted(&cluster, &film(1));
    let [archive, aside, link] = ["archive", "aside", "link"].map(|name| bucket.path().with_file_name(name));
    fs::write(&archive, cluster.replica(1).get("/v1/backup").expect(200).body).expect("failed to write file");

    fs::rename(bucket.path(), &aside).and_then(|()| fs::write(bucket.path(), "")).expect("failed to replace the store");
    restart(&mut cluster, "D3BD_BACKUP_URL", &backups.url());
    let replica = cluster.replica(1);
    for rejected in [replica.get(FILM), replica.put(FILM, &film(2)), replica.get("/v1/backup")] {
        assert!(rejected.expect_error(Code::NotReady).detail.contains("bucket"));
    }
    let slot = replica.put("/v1/db/db/media/small", b"small").expect(201).slot();
    wait_for_metric(&cluster, "d3b_media_failing 1");
    let problem = wait_for("the backup reports an error", || replica.cluster_info().backup?.problem);
    assert!(problem.contains(&*bucket.path().to_string_lossy()), "{problem}");
    std::os::unix::fs::symlink(&aside, &link)
        .and_then(|()| fs::rename(&link, bucket.path()))
        .expect("failed to restore the store");
    wait_for_backup(&cluster, |backup| backup.slot >= Some(slot));
    drop(cluster);

    for from in [archive.display().to_string(), backups.url()] {
        let empty = TestBucket::new();
        let fresh = Cluster::with(options(1).flag("--media-url", &empty.url()));
        ctl(&fresh, 0, &format!("restore {from}"));
        wait_until_evicted(&fresh, &film(1));
        assert!(fresh.replica(1).get(FILM).body == film(1));
    }
}

#[test]
fn file_is_not_taken_for_lost_because_a_replica_lacks_the_bucket() {
    let bucket = TestBucket::new();
    let mut cluster = with_film(options(3).flag("--media-url", &bucket.url()));
    wait_until_evicted(&cluster, &film(1));
    let replica = cluster.replica_mut(3);
    replica.stop();
    let at = replica.flags.iter().position(|flag| flag == "--media-url").unwrap();
    replica.flags.drain(at..at + 2);
    replica.start_ready();
    crate::recovery::health::wait_for_problem(&cluster, "replica 3 cannot find some media files, and has no media.url");
    let status = cluster.d3bctl().arg("status").output().unwrap();
    assert!(!String::from_utf8_lossy(&status.stderr).contains("media delete"), "{status:?}");
}
