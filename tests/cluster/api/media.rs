//! Media files: every replica serves them, and deletion removes them from every disk.

use d3b::api::{MediaInfo, MediaList};
use d3b::{Code, Digest};
use d3b_tests::sample::{Noise, SHOP, database_bytes};
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::json;
use ureq::SendBody;

#[test]
fn serves_media_missing_from_local_disk() {
    let cluster = Cluster::start();
    cluster.create("shop");
    let bytes = Noise::new(7, 3_000_000).bytes();
    let digest = Digest::of(&bytes);
    let stored: MediaInfo = cluster.replica(1).put("/v1/db/shop/media/film.mp4", &bytes).expect(201).json();
    assert_eq!((stored.sha256, stored.size), (digest.to_string(), 3_000_000));
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        replica.wait_for_blob(&digest);
        let _ = replica.databases();
        std::fs::remove_file(replica.blob(&digest)).expect("failed to access blob file");
        let response = replica.get("/v1/db/shop/media/film.mp4").expect(200);
        assert_eq!(response.header("etag"), Some(format!("\"sha256-{digest}\"").as_str()));
        assert!(response.body == bytes, "replica {id} served wrong content");
        let range = cluster.http.send(
            "GET",
            &replica.url("/v1/db/shop/media/film.mp4"),
            &[("range", "bytes=1000000-1999999")],
            SendBody::none(),
        );
        assert!(range.expect(206).body == bytes[1_000_000..2_000_000], "replica {id} served wrong range content");
        // Restore the file so that the next replica can fetch it.
        std::fs::write(replica.blob(&digest), &bytes).expect("failed to restore blob file");
    }
}

#[test]
fn fetches_missing_files_on_startup() {
    let mut cluster = Cluster::start();
    cluster.create("shop");
    let digest = Digest::of(b"film");
    cluster.replica(1).put("/v1/db/shop/media/film.mp4", b"film").expect(201);
    let id = cluster.follower();
    cluster.replica(id).wait_for_blob(&digest);
    cluster.replica_mut(id).kill();
    std::fs::remove_file(cluster.replica(id).blob(&digest)).expect("failed to access blob file");
    cluster.replica_mut(id).start();
    // The replica fetches the blob without any client requesting it.
    cluster.replica(id).wait_for_blob(&digest);
}

#[test]
fn media_files_can_be_stored_fetched_replaced_and_deleted() {
    let cluster = Cluster::start();
    cluster.replica(1).put("/v1/db/shop/file", &database_bytes(SHOP)).expect(201);
    let url = cluster.replica(2).url("/v1/db/shop/media/a%2Fb%20c%20%C3%A4.txt");
    let sent = cluster.http.send("PUT", &url, &[("content-type", "text/plain")], &b"hello"[..]).expect(201);
    let digest = Digest::of(b"hello");
    assert_eq!(sent.header("etag"), Some(format!("\"sha256-{digest}\"").as_str()));
    assert_eq!(sent.header("repr-digest"), Some(digest.to_repr_digest().as_str()));
    assert!(sent.header("location").is_some_and(|location| location.starts_with("../../../../v1/db/")));
    let info: MediaInfo = sent.json();
    assert_eq!((info.file_id.as_str(), info.r#type.as_str(), info.size), ("a/b c ä.txt", "text/plain", 5));
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        // This linearizable read catches the replica up, so that plain GETs find the file.
        let list: MediaList = replica.get("/v1/db/shop/media").expect(200).json();
        assert_eq!(list.media.as_slice(), std::slice::from_ref(&info));
        let path = "/v1/db/shop/media/a%2Fb%20c%20%C3%A4.txt";
        let got = replica.get(path).expect(200);
        assert_eq!((got.body.as_slice(), got.header("content-type")), (&b"hello"[..], Some("text/plain")));
        let etag = got.header("etag").expect("expected an ETag").to_owned();
        let url = replica.url(path);
        cluster.http.send("GET", &url, &[("if-none-match", &etag)], SendBody::none()).expect(304);
        let head = cluster.http.send("HEAD", &url, &[], SendBody::none()).expect(200);
        assert_eq!((head.body.len(), head.header("content-length")), (0, Some("5")));
        cluster.http.send("GET", &url, &[("range", "bytes=1-2")], SendBody::none()).expect(206);
        cluster.http.send("GET", &url, &[("range", "bytes=9-")], SendBody::none()).expect_error(Code::Range);
        cluster.http.send("GET", &url, &[("if-match", &etag)], SendBody::none()).expect(200);
        let other = [("if-match", "\"other\"")];
        cluster.http.send("GET", &url, &other, SendBody::none()).expect_error(Code::Precondition);
        // `curl -C 3` uploads only the tail of a file, which must not replace the whole file.
        let rest = [("content-range", "bytes 3-4/5")];
        cluster.http.send("PUT", &url, &rest, &b"lo"[..]).expect_error(Code::BadRequest);
        assert_eq!(replica.get(path).expect(200).body, b"hello");
    }
    // Every replica sees the replacement and then the deletion.
    cluster.http.send("PUT", &url, &[], &b"hello again"[..]);
    for id in cluster.ids() {
        let _ = cluster.replica(id).databases();
        assert_eq!(
            cluster.replica(id).get("/v1/db/shop/media/a%2Fb%20c%20%C3%A4.txt").expect(200).body,
            b"hello again"
        );
    }
    cluster.http.delete(&url);
    for id in cluster.ids() {
        let _ = cluster.replica(id).databases();
        cluster.replica(id).get("/v1/db/shop/media/a%2Fb%20c%20%C3%A4.txt").expect_error(Code::MediaNotFound);
    }
    cluster.http.delete(&url).expect_error(Code::MediaNotFound);
}

#[test]
fn deletion_removes_database_media_and_files_on_every_replica() {
    let cluster = Cluster::with(ClusterOptions::default().flag("--blob-grace", "1s"));
    let image = database_bytes(SHOP);
    cluster.replica(1).put("/v1/db/shop/file", &image).expect(201);
    cluster.create("other");
    let retained = b"a picture that stays";
    cluster.replica(3).put("/v1/db/other/media/kept.jpg", retained).expect(201);
    let pictures: [&[u8]; 2] = [b"a first picture", b"a second picture"];
    for (n, picture) in pictures.iter().enumerate() {
        cluster.replica(2).put(&format!("/v1/db/shop/media/{n}.jpg"), picture).expect(201);
    }
    let shop = cluster
        .replica(1)
        .databases()
        .into_iter()
        .find(|info| info.name == "shop")
        .expect("uploaded database not found");
    let holds =
        |id: u32, text: &str| cluster.replica(id).files().iter().any(|path| path.to_string_lossy().contains(text));
    for id in cluster.ids() {
        wait_until(&format!("replica {id} has all files"), || {
            holds(id, &shop.id) && pictures.iter().all(|picture| holds(id, &Digest::of(picture).to_string()))
        });
    }

    cluster.replica(3).delete("/v1/db/shop/media/0.jpg").expect(200);
    for id in cluster.ids() {
        wait_until(&format!("replica {id} removes the deleted media file"), || {
            !holds(id, &Digest::of(pictures[0]).to_string())
        });
    }
    cluster.replica(2).delete("/v1/db/shop").expect(200);
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        assert!(replica.databases().iter().all(|info| info.name != "shop"));
        replica.try_sql("shop", "SELECT 1", json!([])).expect_error(Code::DatabaseNotFound);
        replica.get("/v1/db/shop/media/1.jpg").expect_error(Code::DatabaseNotFound);
        replica.get("/v1/db/shop/file").expect_error(Code::DatabaseNotFound);
        wait_until(&format!("replica {id} removes the files"), || {
            !holds(id, &shop.id)
                && !holds(id, &Digest::of(pictures[1]).to_string())
                && !holds(id, &Digest::of(&image).to_string())
        });
        assert!(holds(id, &Digest::of(retained).to_string()), "replica {id} deleted a file that is still in use");
        assert_eq!(replica.get("/v1/db/other/media/kept.jpg").expect(200).body, retained);
    }
    cluster.replica(1).delete("/v1/db/shop").expect_error(Code::DatabaseNotFound);
    cluster.assert_same_everywhere();
}

#[test]
fn file_names_contain_no_user_input() {
    let cluster = Cluster::start();
    cluster.replica(1).put("/v1/db/Secret-Shop.2/file", &database_bytes(SHOP)).expect(201);
    cluster.replica(2).put("/v1/db/Secret-Shop.2/media/secret-cat.jpg", b"meow").expect(201);
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        replica.wait_for_blob(&Digest::of(b"meow"));
        let databases = replica.databases();
        let shop = databases.iter().find(|info| info.name == "Secret-Shop.2").expect("uploaded database not found");
        assert!(shop.id.len() == 64 && shop.id.bytes().all(|byte| byte.is_ascii_hexdigit()), "{}", shop.id);
        for path in replica.files() {
            let name = path
                .strip_prefix(&replica.data_dir)
                .expect("path is under the data directory")
                .to_string_lossy()
                .to_lowercase();
            assert!(!name.contains("secret"), "{name} contains a user-supplied name");
        }
        assert!(replica.database_file(&shop.id).exists());
    }
}

/// A browser resolves `/v1/db/shop/media/..` to the database, so deleting such a file would drop it.
#[test]
fn file_id_cannot_be_a_dot_segment() {
    let cluster = Cluster::start();
    cluster.create("shop");
    for id in ["%2E", "%2E%2E", ".%2e"] {
        let refused = cluster.replica(1).put(&format!("/v1/db/shop/media/{id}"), b"x").expect(400);
        assert!(refused.text().contains("cannot be part of a URL"), "{id}: {}", refused.text());
    }
    cluster.replica(1).put("/v1/db/shop/media/...", b"x").expect(201);
}

#[test]
fn write_with_a_media_file_has_a_limit_on_its_arguments() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(x)");
    let replica = cluster.replica(1);
    replica.put("/v1/db/shop/media/cat", b"meow").expect(201);
    // In memory, each argument takes 32 bytes more than its text.
    let delete = |count: usize| {
        let query = format!("INSERT INTO t VALUES(?{count})");
        let args = vec!["word"; count];
        replica
            .post("/", &json!({"table": "shop", "query": query, "args": args, "media_op": "delete", "file_id": "cat"}))
    };
    let refused = delete(250_000).expect(413).text();
    assert!(refused.contains("8 MiB of SQL and arguments"), "{refused}");
    delete(1_000).expect(200);
}
