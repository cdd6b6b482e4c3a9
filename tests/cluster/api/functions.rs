//! The SQL functions, modules and tokenizer that d3b adds. Unless noted, the expected values come from sqlean 0.27.4 and
//! the sqlite3 3.53.4 shell.

use d3b::Code;
use d3b_tests::{Cluster, ClusterOptions, TestReplica};
use serde_json::{Value, json};

const NUMBERS: &str = "FROM (SELECT column1 AS x FROM (VALUES(1), (2), (NULL), (4), (10)))";

fn start(options: ClusterOptions) -> Cluster {
    let cluster = Cluster::with(options);
    cluster.create("db");
    cluster
}

/// Checks the only row of each query.
#[track_caller]
fn check(replica: &TestReplica, cases: &[(&str, Value)]) {
    for (sql, expected) in cases {
        assert_eq!(replica.run("db", &format!("SELECT {sql}")), json!([expected]), "{sql}");
    }
}

#[track_caller]
fn check_errors(replica: &TestReplica, cases: &[(&str, &str)]) {
    for (sql, expected) in cases {
        let error = replica.try_sql("db", &format!("SELECT {sql}"), json!([])).expect_error(Code::SqlError);
        assert!(error.detail.contains(expected), "{sql}: {}", error.detail);
    }
}

#[test]
fn regular_expressions() {
    let cluster = start(ClusterOptions::replicas(1));
    let cases = [
        ("'wren' REGEXP '(?i)^W.e', 'wren' REGEXP '^r', 123 REGEXP 2, regexpi('W', 'wren')", json!([1, 0, 1, 1])),
        (r"'Ä' REGEXP '(?i)ä', 'é' REGEXP '^\w$', regexp_like('né le', '\bé'), '' REGEXP ''", json!([1, 1, 0, 1])),
        // sqlean returns 0 and an error.
        ("NULL REGEXP 'a', 'a' REGEXP NULL", json!([null, null])),
        ("regexp_substr('abc', 'x'), regexp_substr('abc', 'x*'), regexp_substr('abc', 'a|ab')", json!([null, "", "a"])),
        ("regexp_substr('<a><b>', '<.*?>'), regexp_substr('<a><b>', '<.*>')", json!(["<a>", "<a><b>"])),
        ("regexp_capture('abc', '(a)(x)?(b)', value) FROM generate_series(3, 3)", json!(["b"])),
        ("regexp_capture('abc', '(a)(x)?', 2), regexp_capture('abc', '(a)', 5)", json!([null, null])),
        ("regexp_replace('abab', '(a)(b)', '$2x$1$$${1}')", json!(["bxa$abxa$a"])),
        ("regexp_replace('abc', 'b*', '-'), regexp_replace('éa', '', '-')", json!(["-a--c-", "-é-a-"])),
        // After an empty match, a longer one may start at the same position.
        ("regexp_replace('ba', 'a*?', '<$0>')", json!(["<>b<><a><>"])),
        ("regexp_replace('ab', '(?<n>a)', '[$n]'), regexp_replace('aa', '^a', '')", json!(["[a]b", "a"])),
        ("group_concat('b' REGEXP column1) FROM (VALUES('a'), ('b'), ('c'))", json!(["0,1,0"])),
    ];
    check(cluster.replica(1), &cases);
    let errors = [
        ("'a' REGEXP 'a('", "unclosed group (offset 1)"),
        (r"'a' REGEXP '(a)\1'", "backreferences are not supported"),
        ("'a' REGEXP 'a(?=b)'", "look-around"),
        (r"'a' REGEXP '\w{400}'", "too large"),
        ("regexp_replace('a', 'a', '$1')", "$1 in the replacement is not a group"),
    ];
    check_errors(cluster.replica(1), &errors);
}

#[test]
fn series_and_statistics() {
    let cluster = start(ClusterOptions::replicas(1));
    let series = |arguments: &str| format!("group_concat(value) FROM generate_series({arguments})");
    let cases: [(&str, Value); _] = [
        (&series("1, 10, 3"), json!(["1,4,7,10"])),
        // sqlean follows an older SQLite, in which these two results are swapped.
        (&series("10, 1, -3"), json!(["10,7,4,1"])),
        (&series("1, 10, -3"), json!([null])),
        (&series("'1', 2.7, 0"), json!(["1,2"])),
        (&series("1, NULL"), json!([null])),
        ("count(*) FROM generate_series(9223372036854775806, 9223372036854775807)", json!([2])),
        ("count(*) FROM generate_series(4294967290)", json!([6])),
        ("count(*) FROM generate_series(1, a.value), stats_seq(1, 4) AS a", json!([10])),
        (&format!("median(x), percentile(x, 25), percentile_disc(x, 0.5) {NUMBERS}"), json!([3.0, 1.75, 2.0])),
        (&format!("stats_median(x), stats_p25(x), percentile_75(x) {NUMBERS}"), json!([3.0, 1.75, 5.5])),
        // sqlean's variance is 16.249999999999996.
        (&format!("variance(x), var_pop(x), stddev(x) {NUMBERS}"), json!([16.25, 12.1875, 16.25_f64.sqrt()])),
        // sqlean returns 0 where the SQL standard has NULL.
        ("stddev(1), stddev_pop(1), var_pop(NULL)", json!([null, 0.0, null])),
        ("variance(1e15 + value) FROM generate_series(1, 3)", json!([1.0])),
        (
            "variance(column2) OVER (ORDER BY column1 ROWS 2 PRECEDING) \
             FROM (VALUES(1, 1e12), (2, 1), (3, 2), (4, 3)) ORDER BY column1 DESC LIMIT 1",
            json!([1.0]),
        ),
    ];
    check(cluster.replica(1), &cases);
    check_errors(cluster.replica(1), &[("* FROM generate_series", "first argument")]);
}

#[test]
fn hashes_encodings_case_and_uuids() {
    let cluster = start(ClusterOptions::replicas(1));
    let uuid = "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11";
    let cases: [(&str, Value); _] = [
        ("hex(sha256('a'))", json!(["CA978112CA1BBDCAFAC231B39A23DC4DA786EFF8147C4E72B9807785AFEE48BB"])),
        ("sha256(NULL), sha256(1) = crypto_sha256(x'31'), length(sha512(x''))", json!([null, 1, 64])),
        ("encode('hello', 'base64'), encode('hello', 'base32')", json!(["aGVsbG8=", "NBSWY3DP"])),
        ("encode('hi', 'hex'), encode('a b/é~', 'url')", json!(["6869", "a%20b%2F%C3%A9~"])),
        (
            "hex(decode('aGk=', 'base64')), hex(decode('6A', 'hex')), hex(decode('%20a', 'url'))",
            json!(["6869", "6A", "2061"]),
        ),
        // The shell wraps lines, and ends with a newline.
        ("base64(zeroblob(60))", json!([format!("{}\nAAAAAAAA\n", "A".repeat(72))])),
        ("hex(base64('aGVs bG8')), quote(base64(x'')), quote(base64(''))", json!(["68656C6C6F", "''", "X''"])),
        ("base64(base64(zeroblob(100))) = zeroblob(100)", json!([1])),
        // Unicode's simple mappings.
        ("text_lower('ÄΣ'), text_upper('äßᾳ'), text_casefold('Äßς'), lower('Ä')", json!(["äσ", "Äßᾼ", "äßσ", "Ä"])),
        ("uuid_str('{A0EEBC99-9C0B4EF8-BB6D6BB9-BD380A11}'), uuid_str('x')", json!([uuid, null])),
        (&format!("uuid_str(uuid_blob('{uuid}')), uuid7_timestamp_ms('{uuid}')"), json!([uuid, null])),
        ("uuid7_timestamp_ms(uuid7(1700000000))", json!([1_700_000_000_000_u64])),
        ("uuid() GLOB '????????-????-4???-[89ab]*', uuid7() GLOB '????????-????-7???-[89ab]*'", json!([1, 1])),
    ];
    check(cluster.replica(1), &cases);
    let errors = [
        ("decode('!!!!', 'base64')", "invalid base64 input at offset 0"),
        ("encode('a', 'rot13')", "unknown encoding"),
        ("uuid7(-1)", "out of range"),
    ];
    check_errors(cluster.replica(1), &errors);
}

#[test]
fn cjk_tokenizer_matches_queries_of_any_length() {
    let cluster = start(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    replica.run("db", "CREATE VIRTUAL TABLE f USING fts5(x, tokenize='porter cjk remove_diacritics 2')");
    replica.run("db", "INSERT INTO f VALUES('我在北京大学用SQLite数据库'), ('東京タワーへ行く'), ('河北，京剧 Cafés'), ('학교에 간다')");
    let cases = [
        ("京", "1,2,3"),
        ("北京", "1"),
        ("北京大学", "1"),
        ("京北", ""),
        ("タワー", "2"),
        ("sqlite 数据", "1"),
        ("用sqlite数", "1"),
        ("河北，京剧", "3"),
        ("cafe", "3"),
        ("학교", "4"),
    ];
    for (query, rows) in cases {
        let found = replica.sql("db", "SELECT coalesce(group_concat(rowid), '') FROM f(?)", json!([query]));
        assert_eq!(found, json!([[rows]]), "{query}");
    }
    check(replica, &[("highlight(f, 0, '[', ']') FROM f('北京 sqlite')", json!(["我在[北京]大学用[SQLite]数据库"]))]);
    replica.run("db", "DELETE FROM f WHERE rowid = 3");
    replica.run("db", "INSERT INTO f(f) VALUES('integrity-check')");
}

#[test]
fn schemas_can_use_the_functions_and_replicas_agree() {
    let cluster = start(ClusterOptions::default());
    let replica = cluster.replica(1);
    for sql in [
        "CREATE TABLE t(n INTEGER PRIMARY KEY, a UNIQUE DEFAULT (uuid4()), b DEFAULT (uuid7()), \
         name CHECK(name REGEXP '^[^0-9][0-9]+$'), hash AS (sha256(name)) STORED)",
        "CREATE UNIQUE INDEX folded ON t(text_casefold(name))",
        "CREATE VIEW names AS SELECT 'Ä' || value AS name FROM generate_series(1, 50)",
        "INSERT INTO t(name) SELECT name FROM names",
        "CREATE TABLE summary AS SELECT stddev(n / 7.0), median(n) FROM t",
        "CREATE VIRTUAL TABLE shapes USING geopoly(name)",
        "INSERT INTO shapes(_shape, name) SELECT geopoly_regular(10 * n, 0, 1, 5), name FROM t",
        "CREATE VIRTUAL TABLE f USING fts5(x, tokenize=cjk)",
        "INSERT INTO f VALUES('北京')",
    ] {
        replica.run("db", sql);
    }
    for sql in ["INSERT INTO t(name) VALUES('ä1')", "INSERT INTO t(name) VALUES('x')"] {
        replica.try_sql("db", sql, json!([])).expect_error(Code::Constraint);
    }
    replica.try_sql("db", "CREATE INDEX i ON t(uuid4())", json!([])).expect_error(Code::SqlError);

    let begun = replica.post("/v1/db/db/transactions", &json!({})).expect(201).json::<Value>();
    let id = begun["transaction"].as_str().unwrap();
    let run =
        |sql: &str| replica.post(&format!("/v1/db/db/query?transaction={id}"), &json!({"sql": sql})).expect(200).rows();
    let returned = run("INSERT INTO t(name) VALUES('z1') RETURNING a, b");
    let build = run("SELECT sqlite_version(), sqlite_compileoption_used('sqlite_enable_fts5'), \
                     sqlite_compileoption_used('MAX_COLUMN'), sqlite_compileoption_used('ENABLE_FTS')");
    assert_eq!(build, json!([["3.55.0", 1, 1, 0]]));
    let options = run("SELECT sqlite_compileoption_get(value) AS o FROM generate_series(0, 99) WHERE o IS NOT NULL");
    replica.post(&format!("/v1/db/db/transactions/{id}/commit"), &json!({})).expect(200);
    let actual = replica.run("db", "PRAGMA compile_options");
    let is_actual = |option: &Value| actual.as_array().unwrap().contains(option);
    assert!(options[0][0].is_string() && options.as_array().unwrap().iter().all(is_actual), "{options}");

    for id in cluster.ids() {
        assert_eq!(cluster.replica(id).run("db", "SELECT a, b FROM t WHERE name = 'z1'"), returned);
    }
    let file = replica.get("/v1/db/db/file").expect(200);
    let uploaded = replica.put("/v1/db/db/file", &file.body).json::<Value>();
    assert!(uploaded["slot"].is_u64() && uploaded["notices"].as_array().is_none_or(Vec::is_empty), "{uploaded}");
    let cases = [
        (
            "count(*) FROM t AS earlier JOIN t AS later ON later.n = earlier.n + 1 AND later.b > earlier.b AND later.n <= 50",
            json!([49]),
        ),
        ("name FROM shapes WHERE geopoly_overlap(_shape, geopoly_regular(30, 0, 2, 4))", json!(["Ä3"])),
        ("count(*) FROM names, f('京')", json!([50])),
    ];
    check(cluster.replica(2), &cases);
    cluster.assert_same_everywhere();
}

#[test]
fn work_counts_toward_the_step_limit() {
    let cluster = start(ClusterOptions::replicas(1).environment("D3BD_LIMITS_STEPS_MAX", "1000000"));
    let replica = cluster.replica(1);
    replica.run("db", "CREATE TABLE t(x)");
    let insert = |sql: &str| replica.try_sql("db", &format!("INSERT INTO t SELECT {sql}"), json!([]));
    for (sql, small, large) in [
        ("count(*) FROM generate_series(1, ?)", 100, 2_000_000),
        ("hex(zeroblob(?)) REGEXP '0{50}1'", 100, 20_000),
        ("length(sha256(zeroblob(?)))", 100, 3_000_000),
        ("length(text_lower(hex(zeroblob(?))))", 100, 600_000),
        (
            "sum(geopoly_overlap(p, p)) FROM (SELECT geopoly_regular(value, 0, 1, 1000) AS p FROM generate_series(1, ?))",
            1,
            100,
        ),
    ] {
        insert(&sql.replace('?', &small.to_string())).expect(200);
        insert(&sql.replace('?', &large.to_string())).expect_error(Code::TooLarge);
    }
}
