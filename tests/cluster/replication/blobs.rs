//! Files that replicas fetch from each other, and when they may be deleted.

use std::io::{self, Read};

use d3b::{Code, Digest};
use d3b_tests::sample::{Noise, SHOP, database_bytes, dump};
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::json;
use ureq::SendBody;

#[test]
fn a_replica_that_was_down_finds_the_files_of_new_databases() {
    let mut cluster = Cluster::with(ClusterOptions::default().flag("--blob-grace", "1s"));
    cluster.create("other");
    let away = cluster.follower();
    cluster.replica_mut(away).kill();
    let here = cluster.leader();
    let replica = cluster.replica(here);
    let image = database_bytes(SHOP);
    replica.put("/v1/db/shop/file", &image).expect(201);
    // A media file that is uploaded later and deleted goes after its grace period. The file of the database stays.
    let passing = b"a picture that goes again";
    replica.put("/v1/db/other/media/passing.jpg", passing).expect(201);
    for id in cluster.live() {
        cluster.replica(id).wait_for_blob(&Digest::of(passing));
    }
    replica.delete("/v1/db/other/media/passing.jpg").expect(200);
    for id in cluster.live() {
        let replica = cluster.replica(id);
        wait_until(&format!("replica {id} drops a deleted file"), || !replica.blob(&Digest::of(passing)).exists());
        assert!(replica.blob(&Digest::of(&image)).exists(), "replica {id} has deleted a file that another one needs");
    }
    cluster.replica_mut(away).start_ready();
    cluster.replica(away).run("shop", "SELECT count(*) FROM sqlite_schema");
    cluster.assert_same_everywhere();
    // All replicas have the database now, so none needs the file any more.
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        wait_until(&format!("replica {id} drops the file"), || !replica.blob(&Digest::of(&image)).exists());
    }
}

/// The number of databases is so large that the search for unused files takes several parts, between which the replicas
/// apply entries.
#[test]
fn databases_that_change_during_a_sweep_keep_their_files() {
    const DATABASES: usize = 120;
    let cluster = Cluster::with(ClusterOptions::default().flag("--blob-grace", "1s"));
    let here = cluster.replica(cluster.leader());
    let picture = |n: usize| format!("picture {n}").into_bytes();
    let store = |n: usize| here.put(&format!("/v1/db/many-{n}/media/a.jpg"), &picture(n)).expect(201);
    for n in 0..DATABASES {
        here.put(&format!("/v1/db/many-{n}/file"), b"").expect(201);
        // Half of the databases get their files while replicas look for unused ones.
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
    wait_until("every replica drops the deleted file", || {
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
fn a_replica_that_was_down_fetches_new_media() {
    let mut cluster = Cluster::start();
    cluster.create("shop");
    let away = cluster.follower();
    cluster.replica_mut(away).kill();
    let bytes = Noise::new(3, 700_000).bytes();
    let here = cluster.leader();
    cluster.replica(here).put("/v1/db/shop/media/film.mp4", &bytes).expect(201);
    cluster.replica_mut(away).start_ready();
    cluster.replica(away).wait_for_blob(&Digest::of(&bytes));
    assert!(cluster.replica(away).get("/v1/db/shop/media/film.mp4").expect(200).body == bytes);
}

/// A part of a body without bytes. Its function is called when the client has sent everything before it.
struct Between<F: FnMut() -> io::Result<()>>(F);

impl<F: FnMut() -> io::Result<()>> Read for Between<F> {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        (self.0)().map(|()| 0)
    }
}

#[test]
fn a_large_upload_reaches_the_others_while_it_is_received() {
    let cluster = Cluster::start();
    cluster.create("shop");
    let here = cluster.follower();
    let others = cluster.ids_except(here);
    let is_forwarded = |id: &u32| {
        let files = cluster.replica(*id).files();
        files.iter().any(|path| path.to_string_lossy().contains("/forwarded-"))
    };
    let film = Noise::new(5, 12 << 20).bytes();
    let (beginning, end) = film.split_at(9 << 20);
    let url = cluster.replica(here).url("/v1/db/shop/media/film.mp4");
    let length = film.len().to_string();
    for breaks_off in [true, false] {
        let mut body = beginning
            .chain(Between(|| {
                wait_until("the others have the beginning", || others.iter().all(is_forwarded));
                if breaks_off { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
            }))
            .chain(end);
        let body = SendBody::from_reader(&mut body);
        let answer = cluster.http.try_send("PUT", &url, &[("content-length", &length)], body);
        assert_eq!(answer.ok().map(|answer| answer.status), (!breaks_off).then_some(201));
        wait_until("nothing is left of the transfer", || !others.iter().any(is_forwarded));
    }
    for id in &others {
        cluster.replica(*id).wait_for_blob(&Digest::of(&film));
    }
}

#[test]
fn a_file_without_a_quorum_is_refused_and_deleted() {
    let mut cluster = Cluster::with(ClusterOptions::default().flag("--blob-grace", "1s"));
    cluster.create("shop");
    let alone = cluster.leader();
    let others = cluster.ids_except(alone);
    for id in &others {
        cluster.replica_mut(*id).kill();
    }
    let bytes = b"only one replica has this";
    let answer = cluster.replica(alone).put("/v1/db/shop/media/film.mp4?timeout=2s", bytes);
    answer.expect_error(Code::NoQuorum);
    let blob = cluster.replica(alone).blob(&Digest::of(bytes));
    // Without the others it cannot know whether the file will be needed.
    cluster.replica_mut(others[0]).start_ready();
    wait_until("the file is dropped", || !blob.exists());
}

#[test]
fn an_uploaded_database_can_be_downloaded_by_its_file_id() {
    let cluster = Cluster::start();
    let file = database_bytes(SHOP);
    cluster.replica(1).put("/v1/db/shop/file", &file).expect(201);
    let get = |name: &str| json!({"table": "schemas", "query": "", "args": [], "media_op": "get", "file_id": name});
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        // After a linearizable read the replica knows the file, so that a plain GET finds it.
        assert_eq!(replica.value("schemas", "SELECT fileid FROM tables"), "shop.sqlite3");
        assert_eq!(dump(&replica.post("/", &get("shop.sqlite3")).expect(200).body), dump(&file));
        replica.post("/", &get("other.sqlite3")).expect_error(Code::MediaNotFound);
    }
}
