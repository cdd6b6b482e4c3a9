//! Blob replication between replicas, and blob garbage collection.

use std::io::{self, Read};

use d3b::{Code, Digest};
use d3b_tests::sample::{Noise, SHOP, database_bytes, dump};
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::json;
use ureq::SendBody;

#[test]
fn database_image_is_retained_for_offline_replica() {
    let mut cluster = Cluster::with(ClusterOptions::default().flag("--blob-grace", "1s"));
    cluster.create("other");
    let offline = cluster.follower();
    cluster.replica_mut(offline).kill();
    let here = cluster.leader();
    let replica = cluster.replica(here);
    let image = database_bytes(SHOP);
    replica.put("/v1/db/shop/file", &image).expect(201);
    // A deleted media file is collected after the grace period, but the database image is retained.
    let temporary = b"a picture that goes again";
    replica.put("/v1/db/other/media/passing.jpg", temporary).expect(201);
    for id in cluster.live() {
        cluster.replica(id).wait_for_blob(&Digest::of(temporary));
    }
    replica.delete("/v1/db/other/media/passing.jpg").expect(200);
    for id in cluster.live() {
        let replica = cluster.replica(id);
        wait_until(&format!("replica {id} collects the deleted file"), || {
            !replica.blob(&Digest::of(temporary)).exists()
        });
        assert!(replica.blob(&Digest::of(&image)).exists(), "replica {id} deleted a file that a peer still needs");
    }
    cluster.replica_mut(offline).start_ready();
    cluster.replica(offline).run("shop", "SELECT count(*) FROM sqlite_schema");
    cluster.assert_same_everywhere();
    // Every replica has the database now, so the image is no longer needed.
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        wait_until(&format!("replica {id} collects the image"), || !replica.blob(&Digest::of(&image)).exists());
    }
}

/// With this many databases, a garbage collection sweep runs in several steps, and entries are applied in between.
#[test]
fn databases_changed_during_sweep_keep_their_files() {
    const DATABASES: usize = 120;
    let cluster = Cluster::with(ClusterOptions::default().flag("--blob-grace", "1s"));
    let here = cluster.replica(cluster.leader());
    let picture = |n: usize| format!("picture {n}").into_bytes();
    let store = |n: usize| here.put(&format!("/v1/db/many-{n}/media/a.jpg"), &picture(n)).expect(201);
    for n in 0..DATABASES {
        here.put(&format!("/v1/db/many-{n}/file"), b"").expect(201);
        // The other half get their files during the sweep.
        if n % 2 == 0 {
            store(n);
        }
    }
    let gone = Digest::of(&picture(0));
    for id in cluster.ids() {
        cluster.replica(id).wait_for_blob(&gone);
    }
    here.delete("/v1/db/many-0/media/a.jpg").expect(200);
    let is_gone = || cluster.ids().into_iter().all(|id| !cluster.replica(id).blob(&gone).exists());
    let mut next = 1;
    wait_until("every replica collects the deleted file", || {
        if next < DATABASES {
            store(next);
            next += 2;
        }
        is_gone()
    });
    for id in cluster.ids() {
        for n in (1..DATABASES).filter(|n| n % 2 == 0 || *n < next) {
            cluster.replica(id).wait_for_blob(&Digest::of(&picture(n)));
        }
    }
}

#[test]
fn offline_replica_fetches_new_media() {
    let mut cluster = Cluster::start();
    cluster.create("shop");
    let offline = cluster.follower();
    cluster.replica_mut(offline).kill();
    let bytes = Noise::new(3, 700_000).bytes();
    let here = cluster.leader();
    cluster.replica(here).put("/v1/db/shop/media/film.mp4", &bytes).expect(201);
    cluster.replica_mut(offline).start_ready();
    cluster.replica(offline).wait_for_blob(&Digest::of(&bytes));
    assert!(cluster.replica(offline).get("/v1/db/shop/media/film.mp4").expect(200).body == bytes);
}

#[test]
fn file_that_no_replica_has_does_not_block_a_join() {
    let mut cluster = Cluster::start();
    cluster.create("shop");
    for name in ["lost", "kept"] {
        cluster.replica(1).put(&format!("/v1/db/shop/media/{name}"), name.as_bytes()).expect(201);
        cluster.ids().into_iter().for_each(|id| cluster.replica(id).wait_for_blob(&Digest::of(name.as_bytes())));
    }
    for id in cluster.ids() {
        std::fs::remove_file(cluster.replica(id).blob(&Digest::of(b"lost"))).expect("failed to delete file");
    }
    cluster.replica_mut(3).kill();
    std::fs::remove_dir_all(&cluster.replica(3).data_dir).expect("failed to delete data directory");
    cluster.replica_mut(3).start();
    wait_until("the new disk has replaced the old one", || {
        let members = cluster.replica(1).cluster_info().replicas;
        members.len() == 3 && members.iter().all(|member| member.id != 3 && json!(member.role) == "voter")
    });
    assert!(cluster.replica(3).blob(&Digest::of(b"kept")).exists());
    assert!(cluster.replica(3).output().contains("no replica has a media file"));
}

/// An empty body segment that calls a function once everything before it has been sent.
struct Between<F: FnMut() -> io::Result<()>>(F);

impl<F: FnMut() -> io::Result<()>> Read for Between<F> {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        (self.0)().map(|()| 0)
    }
}

#[test]
fn large_upload_is_replicated_unless_aborted() {
    let cluster = Cluster::start();
    cluster.create("shop");
    let here = cluster.follower();
    let others = cluster.ids_except(here);
    let has_partial_file = || {
        let files = cluster.replica(here).files();
        files.iter().any(|path| path.to_string_lossy().contains("/upload-"))
    };
    let film = Noise::new(5, 12 << 20).bytes();
    let (first_part, end) = film.split_at(9 << 20);
    let url = cluster.replica(here).url("/v1/db/shop/media/film.mp4");
    let length = film.len().to_string();
    for aborts in [true, false] {
        let mut body = first_part
            .chain(Between(|| {
                wait_until("the first part is being stored", has_partial_file);
                if aborts { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
            }))
            .chain(end);
        let body = SendBody::from_reader(&mut body);
        let response = cluster.http.try_send("PUT", &url, &[("content-length", &length)], body);
        assert_eq!(response.ok().map(|response| response.status), (!aborts).then_some(201));
        wait_until("the partial file is removed", || !has_partial_file());
    }
    for id in &others {
        cluster.replica(*id).wait_for_blob(&Digest::of(&film));
    }
}

#[test]
fn upload_without_quorum_is_rejected_and_collected() {
    let mut cluster = Cluster::with(ClusterOptions::default().flag("--blob-grace", "1s"));
    cluster.create("shop");
    let alone = cluster.leader();
    let others = cluster.ids_except(alone);
    for id in &others {
        cluster.replica_mut(*id).kill();
    }
    let bytes = b"only one replica has this";
    let response = cluster.replica(alone).put("/v1/db/shop/media/film.mp4?timeout=2s", bytes);
    response.expect_error(Code::NoQuorum);
    let blob = cluster.replica(alone).blob(&Digest::of(bytes));
    // Without a quorum, the replica cannot determine whether the file will be needed.
    cluster.replica_mut(others[0]).start_ready();
    wait_until("the file is collected", || !blob.exists());
}

#[test]
fn downloads_database_by_file_id() {
    let cluster = Cluster::start();
    let file = database_bytes(SHOP);
    cluster.replica(1).put("/v1/db/shop/file", &file).expect(201);
    let get = |name: &str| json!({"table": "schemas", "query": "", "args": [], "media_op": "get", "file_id": name});
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        // This linearizable read catches the replica up, so that a plain GET finds the file.
        assert_eq!(replica.value("schemas", "SELECT fileid FROM tables"), "shop.sqlite3");
        assert_eq!(dump(&replica.post("/", &get("shop.sqlite3")).expect(200).body), dump(&file));
        replica.post("/", &get("other.sqlite3")).expect_error(Code::MediaNotFound);
    }
}
