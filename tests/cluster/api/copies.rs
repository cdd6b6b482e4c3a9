//! Under random schema changes and in every text encoding, a subscriber's copy is correct or the feed requests a reload.

use std::collections::BTreeMap;

use d3b::Code;
use d3b_tests::rng::Random;
use d3b_tests::{Cluster, ClusterOptions, TestReplica, wait_until};
use serde_json::{Value, json};

use super::sinks::{Behavior, TestWebhook};

const TABLES: [&str; 3] = ["a", "b", "c"];

/// U+0100 sorts before `m` only in UTF-16le. The cast is invalid in UTF-8 and UTF-16le.
const TEXTS: [&str; 7] =
    ["'a'", "'z'", "char(256)", "char(128512)", "'a' || char(0) || 'b'", "'é'", "CAST(x'00d8' AS TEXT)"];

/// `T` and `U` are tables, `K` is a key and `V` a text.
const WRITES: [&str; 6] = [
    "REPLACE INTO {T}(k, v) VALUES({K}, {V})",
    "REPLACE INTO {T}(k, v) VALUES({K}, {V}), ({K} + 1, 'b')",
    "INSERT OR IGNORE INTO {T}(k, v) SELECT k, v FROM {U}",
    "UPDATE {T} SET v = {V} WHERE k > {K}",
    "UPDATE OR REPLACE {T} SET k = k + 1",
    "DELETE FROM {T} WHERE k = {K}",
];
const SCHEMA_CHANGES: [&str; 18] = [
    "DROP TABLE IF EXISTS {T}; CREATE TABLE {T}(k TEXT PRIMARY KEY, g AS (k || v), v TEXT) WITHOUT ROWID",
    "DROP TABLE IF EXISTS {T}; CREATE TABLE {T}(k, v TEXT, s AS (k + 1) STORED)",
    "DROP TABLE IF EXISTS {T}; CREATE TABLE {T} AS SELECT k, v FROM {U}",
    "DROP TABLE {T}",
    "DROP TABLE {T}; CREATE TABLE {T}(k INTEGER PRIMARY KEY, v TEXT UNIQUE)",
    "DROP TABLE IF EXISTS {T}; ALTER TABLE {U} RENAME TO {T}",
    "ALTER TABLE {T} RENAME TO swap; ALTER TABLE {U} RENAME TO {T}; ALTER TABLE swap RENAME TO {U}",
    "ALTER TABLE {T} ADD COLUMN w DEFAULT {K}",
    "ALTER TABLE {T} ADD COLUMN g AS (k + 1)",
    "ALTER TABLE {T} DROP COLUMN w",
    "ALTER TABLE {T} RENAME COLUMN w TO x",
    "ALTER TABLE {T} ALTER COLUMN w TO w TEXT DEFAULT 'w'",
    "SAVEPOINT s; DROP TABLE {T}; ROLLBACK TO s; RELEASE s",
    "DELETE FROM {T}",
    "CREATE INDEX {T}_{K} ON {T}(v)",
    "CREATE VIEW view_{K} AS SELECT 1",
    "CREATE INDEX bystander_{K} ON bystander(v)",
    "ANALYZE",
];

fn generate(random: &mut Random) -> String {
    let statement = |_| {
        let template = if random.percent(20) { *random.pick(&SCHEMA_CHANGES) } else { *random.pick(&WRITES) };
        let sql = template.replace("{T}", random.pick::<&str>(&TABLES)).replace("{U}", random.pick::<&str>(&TABLES));
        sql.replace("{K}", &random.below(6).to_string()).replace("{V}", random.pick::<&str>(&TEXTS)) + ";"
    };
    let statements: String = (0..3).map(statement).collect();
    let table = random.pick(&TABLES);
    format!("CREATE TABLE IF NOT EXISTS {table}(k INTEGER PRIMARY KEY, v TEXT, w DEFAULT 1); {statements}")
}

fn start(encoding: &str, schema: &str) -> Cluster {
    let directory = tempfile::tempdir().expect("directory I/O failed");
    let path = directory.path().join("shop.db");
    let setup = format!("PRAGMA encoding='{encoding}'; {schema}");
    rusqlite::Connection::open(&path).and_then(|file| file.execute_batch(&setup)).expect("SQLite failed");
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.replica(1).put("/v1/db/shop/file", &std::fs::read(path).expect("file I/O failed")).expect(201);
    cluster
}

/// Returns a table's rows without the virtual column, which the feed omits. A missing table has no rows.
fn read(replica: &TestReplica, table: &str) -> Vec<String> {
    let response: Value = replica.try_sql("shop", &format!("SELECT * FROM {table}"), json!([])).json();
    let object = |row: &Value| {
        let names = response["columns"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let members = names.zip(0..).filter(|(name, _)| *name != "g").map(|(name, at)| (name, row[at].clone()));
        members.collect::<Value>().to_string()
    };
    let mut rows: Vec<String> = response["rows"].as_array().into_iter().flatten().map(object).collect();
    rows.sort();
    rows
}

/// The rows of a table with `v < 'm'`.
#[derive(Default)]
struct ShapeCopy {
    position: Option<String>,
    rows: BTreeMap<String, Value>,
    refetches: u32,
}

impl ShapeCopy {
    fn catch_up(&mut self, replica: &TestReplica, table: &str) {
        loop {
            let position = self.position.as_deref().unwrap_or("offset=-1");
            let response =
                replica.get(&format!("/v1/db/shop/shape?table={table}&where=v%3C'm'&replica=full&{position}"));
            match response.status {
                409 => *self = ShapeCopy { refetches: self.refetches + 1, ..ShapeCopy::default() },
                404 => return *self = ShapeCopy::default(),
                _ => {
                    let response = response.expect(200);
                    let header = |name| response.header(name).expect("missing header");
                    self.position =
                        Some(format!("offset={}&handle={}", header("electric-offset"), header("electric-handle")));
                    for message in response.json::<Vec<Value>>() {
                        let Some(key) = message["key"].as_str() else { continue };
                        self.rows.remove(key);
                        if message["headers"]["operation"] != "delete" {
                            self.rows.insert(key.to_owned(), message["value"].clone());
                        }
                    }
                    if response.header("electric-up-to-date").is_some() {
                        return;
                    }
                }
            }
        }
    }
}

fn check_copies(encoding: &str, seed: u64, rounds: usize) {
    let tables =
        ["a", "b", "c", "bystander"].map(|name| format!("CREATE TABLE {name}(k INTEGER PRIMARY KEY, v TEXT);"));
    let cluster = start(encoding, &tables.concat());
    let replica = cluster.replica(1);
    let sinks = ["changes", "debezium"].map(|format| {
        let hook = TestWebhook::new(Behavior::Accepts);
        replica.post("/v1/db/shop/sinks", &json!({"url": hook.url, "format": format, "table": "a"})).expect(201);
        hook
    });
    let tick = || replica.try_sql("shop", "INSERT INTO bystander(v) VALUES('a')", json!([])).expect(200).slot();
    let mut slot = tick();
    let mut random = Random::new(seed);
    let mut copies: BTreeMap<&str, (Vec<String>, ShapeCopy)> = TABLES.map(|name| (name, Default::default())).into();
    let mut bystander = ShapeCopy::default();
    let mut events_of_a = Vec::new();
    let mut followed = 0;
    for round in 0..rounds {
        let sql = if round % 20 == 19 { "VACUUM".to_owned() } else { generate(&mut random) };
        // Many statements fail, for example because their table does not exist.
        let response = match sql.as_str() {
            "VACUUM" => replica.try_sql("shop", &sql, json!([])).expect(200),
            _ => cluster.http.send("POST", &replica.url("/v1/db/shop/script"), &[], sql.as_bytes()),
        };
        assert!(response.status < 500, "{sql}: {}", response.text());
        let from = slot + 1;
        slot = tick();
        let feed = replica.get(&format!("/v1/db/shop/changes?from={from}&to={slot}")).expect(200).body;
        let events: Vec<Value> =
            serde_json::Deserializer::from_slice(&feed).into_iter().map(|line| line.expect("invalid JSON")).collect();
        events_of_a.extend(events.iter().filter(|event| event["table"] == "a").cloned());
        for (table, (rows, shape)) in &mut copies {
            let expected = read(replica, table);
            let events = || events.iter().filter(|event| event["table"] == *table);
            if events().any(|event| event["op"] == "resync") {
                rows.clone_from(&expected);
            } else {
                for event in events() {
                    if let Some(old) = event.get("old").map(Value::to_string) {
                        rows.remove(
                            rows.iter().position(|row| *row == old).expect("the copy is missing a changed row"),
                        );
                    }
                    rows.extend(event.get("new").map(Value::to_string));
                    followed += 1;
                }
            }
            rows.sort();
            assert_eq!(*rows, expected, "feed of {table} after {sql}");
            let mut fresh = ShapeCopy::default();
            fresh.catch_up(replica, table);
            shape.catch_up(replica, table);
            assert_eq!(shape.rows, fresh.rows, "shape of {table} after {sql}");
        }
        bystander.catch_up(replica, "bystander");
        assert_eq!((bystander.refetches, bystander.rows.len()), (0, round + 2), "after {sql}");
    }
    assert!(followed > rounds / 3, "only {followed} changes were followed");
    let [changes, debezium] = sinks.map(|hook| {
        let events = || hook.lines().into_iter().filter(|event| event["op"] != "schema").collect::<Vec<_>>();
        wait_until("the sink has sent everything", || events().len() >= events_of_a.len());
        events()
    });
    assert_eq!(changes, events_of_a);
    for (event, line) in debezium.iter().zip(&events_of_a) {
        assert_eq!([&event["before"], &event["after"]], [&line["old"], &line["new"]]);
        assert_eq!(event["message"]["prefix"] == "d3b.resync", line["op"] == "resync");
    }
}

#[test]
fn copies_are_correct_in_every_encoding() {
    for (encoding, seed) in [("UTF-16le", 2), ("UTF-16be", 3), ("UTF-8", 4)] {
        check_copies(encoding, seed, d3b::effort::count(20, 60) as usize);
    }
}

#[test]
fn only_affected_shapes_are_refetched() {
    let cluster = start("UTF-8", "CREATE TABLE t(v TEXT); CREATE TABLE big(v TEXT)");
    let replica = cluster.replica(1);
    let mut shapes = ["t", "big"].map(|table| (table, ShapeCopy::default()));
    let mut refetches_after = |sql: &str| {
        replica.run("shop", sql);
        shapes.each_mut().map(|(table, shape)| {
            shape.catch_up(replica, table);
            std::mem::take(&mut shape.refetches)
        })
    };
    assert_eq!(refetches_after("SELECT 1"), [0, 0]);
    assert_eq!(refetches_after("CREATE TABLE other AS SELECT 1"), [0, 0]);
    assert_eq!(refetches_after("INSERT INTO big VALUES(zeroblob(9000000)), (zeroblob(9000000))"), [0, 1]);
    assert_eq!(refetches_after("INSERT INTO t VALUES(CAST(x'61ff' AS TEXT))"), [1, 0]);
}

/// Several invalid strings convert to the same text, so a subscriber would merge their rows.
#[test]
fn invalid_text_in_a_key_is_reported() {
    for (encoding, bytes) in [("UTF-8", "fe"), ("UTF-16le", "00d84100"), ("UTF-16be", "d8000041")] {
        let cluster = start(encoding, "CREATE TABLE t(v TEXT PRIMARY KEY)");
        let replica = cluster.replica(1);
        let shape = "/v1/db/shop/shape?table=t&offset=-1";
        replica.put("/v1/db/shop/changes", b"").expect(200);
        let is_left_out = |values: &str| {
            let slot = replica.try_sql("shop", &format!("INSERT INTO t VALUES{values}"), json!([])).expect(200).slot();
            replica.get(&format!("/v1/db/shop/changes?from={slot}&to={slot}")).expect(200).text().contains("resync")
        };
        assert!(!is_left_out("(char(128512, 0, 97)), (''), (x'00d8'), (NULL)"), "{encoding}");
        replica.get(shape).expect(200);
        assert!(is_left_out(&format!("(CAST(x'{bytes}' AS TEXT))")), "{encoding}");
        replica.get(shape).expect_error(Code::BadRequest);
    }
}
