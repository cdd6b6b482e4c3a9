//! The database's time zone. `tests/compat/programs/time-zones` tests that of a linked program.

use d3b_tests::{Cluster, ClusterOptions};
use serde_json::{Value, json};

use super::connection_state::Stream;
use crate::cli::shell::{ctl, one_replica};

const INSERT: &str = "INSERT INTO t DEFAULT VALUES";
const SCHEMA: &str = "CREATE TABLE t(at DEFAULT (datetime('2020-07-01', 'localtime')))";

fn set_zone(cluster: &Cluster, zone: &str) -> Value {
    serde_json::from_str(&ctl(cluster, 0, &["-o", "json", "settings", "shop", "--time-zone", zone], "").out).unwrap()
}

#[test]
fn every_client_gets_the_zone_of_the_database() {
    let cluster = Cluster::with(ClusterOptions::replicas(3));
    ctl(&cluster, 0, &["create", "shop"], "");
    ctl(&cluster, 0, &["query", "shop", SCHEMA], "");
    let mut stream = Stream::new(&cluster, "shop");
    for (zone, local) in [("europe/berlin", "2020-07-01 02:00:00"), ("America/St_Johns", "2020-06-30 21:30:00")] {
        set_zone(&cluster, zone);
        ctl(&cluster, 0, &["query", "shop", "DELETE FROM t"], "");
        ctl(&cluster, 0, &["query", "shop", INSERT], "");
        ctl(&cluster, 0, &["shell", "shop"], &format!("BEGIN; {INSERT}; COMMIT;"));
        for sql in [INSERT, "BEGIN", INSERT, "COMMIT"] {
            stream.run(sql).unwrap();
        }
        for _ in cluster.ids() {
            let sql = "SELECT at FROM t UNION ALL SELECT datetime('2020-07-01', 'localtime')";
            assert_eq!(stream.run(sql).unwrap(), vec![json!(local); 5]);
        }
    }
    set_zone(&cluster, "none");
    let error = ctl(&cluster, 1, &["query", "shop", INSERT], "").errors;
    assert!(error.contains("need a time zone") && error.contains("--time-zone"), "{error}");
}

#[test]
fn settings_change_independently_and_unknown_zones_are_refused() {
    let cluster = one_replica();
    ctl(&cluster, 0, &["create", "shop"], "");
    ctl(&cluster, 0, &["settings", "shop", "--begin-concurrent", "true"], "");
    assert_eq!(set_zone(&cluster, "asia/tokyo"), json!({"begin_concurrent": true, "time_zone": "Asia/Tokyo"}));
    let put = |body: Value| cluster.replica(1).put("/v1/db/shop/settings", body.to_string().as_bytes());
    for zone in ["", "Mars/Olympus", "+02:00", "Etc/Unknown", "../UTC"] {
        put(json!({"time_zone": zone})).expect(400);
    }
    let settings: Value = put(json!({"begin_concurrent": false})).expect(200).json();
    assert_eq!(settings, json!({"begin_concurrent": false, "time_zone": "Asia/Tokyo"}));
}

#[test]
fn changing_the_zone_waits_for_the_write_lock() {
    let cluster = one_replica();
    ctl(&cluster, 0, &["create", "shop"], "");
    let mut holder = Stream::new(&cluster, "shop");
    holder.run("BEGIN IMMEDIATE").unwrap();
    let body = json!({"time_zone": "Asia/Tokyo"}).to_string();
    assert_ne!(cluster.replica(1).put("/v1/db/shop/settings?timeout=300ms", body.as_bytes()).status, 200);
    holder.run("COMMIT").unwrap();
    assert_eq!(set_zone(&cluster, "UTC")["time_zone"], "UTC");
}

/// Otherwise a new zone would change the rows of a shape without a write.
#[test]
fn shapes_cannot_convert_times() {
    let cluster = one_replica();
    ctl(&cluster, 0, &["create", "shop"], "");
    set_zone(&cluster, "Asia/Tokyo");
    ctl(
        &cluster,
        0,
        &["shell", "shop"],
        "CREATE TABLE t(id INTEGER PRIMARY KEY, at); INSERT INTO t VALUES(1, '2020-07-01');",
    );
    let get = |modifier| {
        cluster.replica(1).get(&format!("/v1/db/shop/shape?table=t&offset=-1&where=date(at,'{modifier}')+IS+NOT+NULL"))
    };
    get("subsec").expect(200);
    for modifier in ["localtime", "utc"] {
        let error = get(modifier).expect(400).text();
        assert!(error.contains("except for a shape"), "{error}");
    }
}

/// With statistics, SQLite evaluates constant expressions while it compiles a statement.
#[test]
fn planner_converts_times_too() {
    let cluster = one_replica();
    ctl(&cluster, 0, &["create", "shop"], "");
    set_zone(&cluster, "Asia/Tokyo");
    let mut stream = Stream::new(&cluster, "shop");
    let fill = "INSERT INTO t SELECT datetime('2020-07-01', value || ' hours') FROM generate_series(1, 100)";
    for sql in [SCHEMA, "CREATE INDEX i ON t(at)", fill, "ANALYZE"] {
        stream.run(sql).unwrap();
    }
    let query = "SELECT count(*) FROM t WHERE at <= datetime('2020-07-01', 'localtime')";
    for _ in 0..3 {
        assert_eq!(stream.run(query).unwrap(), [json!("9")]);
    }
    set_zone(&cluster, "Europe/London");
    assert_eq!(stream.run(query).unwrap(), [json!("1")]);
}
