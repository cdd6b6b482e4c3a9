//! Media files in a bucket, with a directory as the store.

use std::fs;
use std::path::{Path, PathBuf};

use d3b::{Code, Digest};
use d3b_tests::sample::Noise;
use d3b_tests::{Cluster, ClusterOptions, wait_for, wait_until};

use crate::backup::continuous::{Shelf, ctl, wait_for_backup};

const FILM: &str = "/v1/db/db/media/film";

fn film(seed: u64) -> Vec<u8> {
    Noise::new(seed * 2, 2_500_000).bytes()
}

fn options(replicas: u32) -> ClusterOptions {
    let options = ClusterOptions::replicas(replicas).flag("--blob-grace", "2s").flag("--media-keep", "1s");
    options.environment(("D3BD_MEDIA_CACHE_MAX", "0"))
}

/// A cluster with the file [`FILM`].
fn with_film(options: ClusterOptions) -> Cluster {
    let cluster = Cluster::with(options);
    cluster.create_with("db", "t(x)");
    cluster.replica(1).put(FILM, &film(1)).expect(201);
    cluster
}

fn wait_until_evicted(cluster: &Cluster, bytes: &[u8]) {
    let digest = Digest::of(bytes);
    wait_until("no disk has the file", || cluster.live().iter().all(|id| !cluster.replica(*id).blob(&digest).exists()));
}

fn restart(cluster: &mut Cluster, variable: &str, value: &str) {
    cluster.replica_mut(1).stop();
    cluster.replica_mut(1).set_environment(variable, value);
    cluster.replica_mut(1).start_ready();
}

fn wait_for_metric(cluster: &Cluster, line: &str) {
    wait_until(line, || String::from_utf8_lossy(&cluster.replica(1).get("/metrics").body).contains(line));
}

fn key_file(shelf: &Shelf) -> String {
    let path = shelf.path().with_file_name("key");
    fs::write(&path, "5a".repeat(32)).expect("the key can be written");
    path.display().to_string()
}

/// Uploads and deletes a file, and waits until the leader has deleted its object.
fn wait_for_collection(cluster: &Cluster, shelf: &Shelf) {
    let before = shelf.objects("");
    let path = "/v1/db/db/media/other";
    cluster.replica(1).put(path, &film(9)).expect(201);
    let object = shelf.objects("").into_iter().find(|it| !before.contains(it)).expect("it is in the bucket");
    cluster.replica(1).delete(path).expect(200);
    wait_until("its folder is gone", || !object.parent().is_some_and(Path::exists));
}

fn tombstone(object: &Path) -> PathBuf {
    object.with_extension("tombstone-1")
}

#[test]
fn old_and_new_replicas_serve_a_file_that_only_the_bucket_has() {
    let shelf = Shelf::new();
    let film = film(1);
    let mut cluster =
        with_film(options(3).flag("--media-url", &shelf.url()).flag("--media-key-file", &key_file(&shelf)));
    let objects = shelf.objects("");
    assert!(!fs::read(&objects[0]).expect("an object").windows(16).any(|it| it == &film[..16]));
    assert!(shelf.objects(&Digest::of(&film).to_string()).is_empty());
    cluster.replica(2).put("/v1/db/db/media/same", &film).expect(201);
    cluster.replica(2).put("/v1/db/db/media/small", b"small").expect(201);
    cluster.replica(2).delete("/v1/db/db/media/same").expect(200);
    wait_until_evicted(&cluster, &film);
    wait_for_collection(&cluster, &shelf);
    assert_eq!(shelf.objects(""), objects);

    let new = cluster.join();
    cluster.wait_until_votes(new, 1);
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
fn a_disk_keeps_its_file_until_a_sound_copy_without_a_tombstone_is_there() {
    let shelf = Shelf::new();
    let mut cluster =
        with_film(options(1).flag("--media-url", &shelf.url()).environment(("D3BD_MEDIA_CACHE_MAX", "1G")));
    let [corrupt, cut, lost, condemned] = [2, 3, 4, 5].map(|seed| {
        cluster.replica(1).put(&format!("{FILM}{seed}"), &film(seed)).expect(201);
        shelf.objects(&Digest::of(&film(seed)).to_string()).remove(0)
    });
    fs::write(corrupt, film(9)).and(fs::write(cut, "half")).and(fs::remove_file(lost)).expect("they can be changed");
    // An earlier leader has found this one unused, and is paused.
    fs::write(tombstone(&condemned), "d3b").expect("it can be written");
    restart(&mut cluster, "D3BD_MEDIA_CACHE_MAX", "0");
    (1..=5).for_each(|seed| wait_until_evicted(&cluster, &film(seed)));
    fs::remove_file(condemned).expect("that leader goes on");
    // This tombstone has come after the eviction. It is no reason to delete a copy.
    fs::write(tombstone(&shelf.objects(&Digest::of(&film(1)).to_string())[0]), "d3b").expect("it can be written");
    wait_for_collection(&cluster, &shelf);
    assert!(cluster.replica(1).get(FILM).body == film(1));
    for seed in 2..=5 {
        assert!(cluster.replica(1).get(&format!("{FILM}{seed}")).body == film(seed), "{seed}");
    }
}

#[test]
fn older_files_move_and_outlive_a_wrong_key_and_a_recovery() {
    let shelf = Shelf::new();
    let mut cluster = with_film(options(1));
    let digest = Digest::of(&film(1));
    restart(&mut cluster, "D3BD_MEDIA_URL", &shelf.url());
    wait_until_evicted(&cluster, &film(1));
    restart(&mut cluster, "D3BD_MEDIA_KEY_FILE", &key_file(&shelf));
    let problem = || cluster.replica(1).cluster_info().media_problem;
    assert!(d3b_tests::wait_for("the key is noticed", problem).contains("another key_file"));
    cluster.replica(1).put("/v1/db/db/media/next", &film(2)).expect_error(Code::NotReady);
    assert_eq!(fs::read_dir(shelf.path()).expect("the store").count(), 1, "no second folder");

    cluster.replica_mut(1).stop();
    let mut recover = d3b_tests::cluster::d3bd(cluster.directory());
    let output = recover.args(["recover", "--yes", "--data-dir"]).arg(&cluster.replica(1).data_dir).output();
    assert!(output.as_ref().is_ok_and(|it| it.status.success()), "{output:?}");
    cluster.replica_mut(1).set_environment("D3BD_MEDIA_KEY_FILE", "");
    cluster.replica_mut(1).start_ready();
    assert!(cluster.replica(1).get(FILM).body == film(1));
    wait_until("the new cluster has its own copy", || shelf.objects(&digest.to_string()).len() == 2);
    wait_until_evicted(&cluster, &film(1));

    restart(&mut cluster, "D3BD_MEDIA_SIZE_MIN", "1TiB");
    cluster.replica(1).wait_for_blob(&digest);
}

#[test]
fn the_cache_holds_what_was_read_last() {
    let shelf = Shelf::new();
    let cluster = with_film(options(1).flag("--media-url", &shelf.url()).flag("--media-cache-max", "6MiB"));
    let replica = cluster.replica(1);
    let digest = Digest::of(&film(1));
    wait_for_collection(&cluster, &shelf);
    assert!(replica.blob(&digest).exists());
    replica.put("/v1/db/db/media/next", &film(2)).expect(201);
    wait_until_evicted(&cluster, &film(1));
    wait_until("a read brings it back", || replica.get(FILM).status == 200 && replica.blob(&digest).exists());
    wait_until_evicted(&cluster, &film(2));
    assert!(replica.blob(&digest).exists());
}

#[test]
fn backups_have_the_files_of_the_bucket_and_wait_while_it_is_away() {
    let shelf = Shelf::new();
    let backups = Shelf::new();
    let mut cluster = with_film(options(1).flag("--media-url", &shelf.url()));
    wait_until_evicted(&cluster, &film(1));
    let [archive, aside, link] = ["archive", "aside", "link"].map(|name| shelf.path().with_file_name(name));
    fs::write(&archive, cluster.replica(1).get("/v1/backup").expect(200).body).expect("it can be written");

    fs::rename(shelf.path(), &aside).and_then(|()| fs::write(shelf.path(), "")).expect("it can be replaced");
    restart(&mut cluster, "D3BD_BACKUP_URL", &backups.url());
    let replica = cluster.replica(1);
    for refused in [replica.get(FILM), replica.put(FILM, &film(2)), replica.get("/v1/backup")] {
        assert!(refused.expect_error(Code::NotReady).detail.contains("bucket"));
    }
    let slot = replica.put("/v1/db/db/media/small", b"small").expect(201).slot();
    wait_for_metric(&cluster, "d3b_media_failing 1");
    let problem = wait_for("a problem", || replica.cluster_info().backup?.problem);
    assert!(problem.contains(&*shelf.path().to_string_lossy()), "{problem}");
    std::os::unix::fs::symlink(&aside, &link).and_then(|()| fs::rename(&link, shelf.path())).expect("it comes back");
    wait_for_backup(&cluster, |backup| backup.slot >= Some(slot));
    drop(cluster);

    for from in [archive.display().to_string(), backups.url()] {
        let empty = Shelf::new();
        let fresh = Cluster::with(options(1).flag("--media-url", &empty.url()));
        ctl(&fresh, 0, &format!("restore {from}"));
        wait_until_evicted(&fresh, &film(1));
        assert!(fresh.replica(1).get(FILM).body == film(1));
    }
}
