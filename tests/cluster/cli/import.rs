//! `d3bctl import` and the console's import route: file dialects, and repeated or interrupted imports.

use d3b::Code;
use d3b::api::LogPage;
use d3b_tests::Cluster;
use d3b_tests::http::{Http, TestResponse};
use serde_json::{Value, json};

use super::shell::{CommandOutput, ctl, one_replica};

/// Writes a file and imports it into `shop.t`.
#[track_caller]
fn import(cluster: &Cluster, code: i32, name: &str, text: &str, options: &str) -> CommandOutput {
    std::fs::write(cluster.directory().join(name), text).expect("failed to write file");
    let arguments = ["--timeout", "5m", "-o", "table", "import", "shop", "t", name];
    ctl(cluster, code, &arguments.into_iter().chain(options.split_whitespace()).collect::<Vec<_>>(), "")
}

/// Returns the table as JSON objects, which show names and types.
fn table(cluster: &Cluster) -> String {
    ctl(cluster, 0, &["query", "-o", "ndjson", "shop", "SELECT * FROM t"], "").out.replace('\n', "")
}

#[test]
fn detects_common_dialects() {
    let cluster = one_replica();
    cluster.create("shop");
    for (name, text, options, expected) in [
        ("pandas.csv", ",x\n0,7\n", "", r#"{"c1":0,"x":7}"#),
        (
            "r.csv",
            "\"\",\"s\",\"n\"\n\"1\",\"NA\",NA\n\"2\",NA,Inf\n",
            "",
            r#"{"c1":1,"s":"NA","n":null}{"c1":2,"s":null,"n":{"$real":"inf"}}"#,
        ),
        (
            "namibia.csv",
            "s,n\nNA,NA\nDE,.097\n\\N,-.5\n",
            "",
            r#"{"s":"NA","n":null}{"s":"DE","n":0.097}{"s":null,"n":-0.5}"#,
        ),
        ("null.csv", "s,n\n-,NA\n\"-\",1\n", "--null -", r#"{"s":null,"n":"NA"}{"s":"-","n":"1"}"#),
        ("twice.csv", "y,Y,y_2\n1,2,3\n", "", r#"{"y":1,"Y_3":2,"y_2":3}"#),
        ("padded.csv", "\u{feff}\nx, y\r\n1, 2\r\n\r\n", "", r#"{"x":1,"y":2}"#),
        ("semicolons.csv", "x;y, z\n7;a\n", "", r#"{"x":7,"y, z":"a"}"#),
        ("excel.csv", "sep=;\r\nx;y\r\n1,5;a,b\r\n", "--decimal-comma", r#"{"x":1.5,"y":"a,b"}"#),
        ("pipes.txt", "x|y\n7|\"a|\r\n\"\"b\"\n", "", r#"{"x":7,"y":"a|\r\n\"b"}"#),
        ("bare.tsv", "x\ty\n1\t\"a\n2\t\"b\" c\n", "", r#"{"x":1,"y":"\"a"}{"x":2,"y":"\"b\" c"}"#),
        ("ditto.tsv", "x\ty\n1\t\"\n2\t\"\n", "--quote none", r#"{"x":1,"y":"\""}{"x":2,"y":"\""}"#),
        ("quoted.tsv", "x\ty\n1\t\"a\nb\"\n", "", r#"{"x":1,"y":"a\nb"}"#),
        ("section.csv", "x\u{a7}y\n1\u{a7}2\n", "--delimiter \u{a7}", r#"{"x":1,"y":2}"#),
        ("declared.csv", "sep=\u{2502}\nx\u{2502}y\n1\u{2502}2\n", "", r#"{"x":1,"y":2}"#),
        ("single.csv", "'x':'y'\n1:'a:''b'\n", "--quote single --delimiter :", r#"{"x":1,"y":"a:'b"}"#),
        ("typed.csv", "x,y\n007,1\n", "--type x=integer --type y=text", r#"{"x":7,"y":"1"}"#),
        ("blobs.csv", "x\nAP8=\n?\n", "--type x=blob", r#"{"x":{"$blob":"AP8="}}{"x":"?"}"#),
        ("years.csv", "1990,1991\n1,2\n", "--header", r#"{"1990":1,"1991":2}"#),
        ("numbers.csv", "1,2\n", "--no-header", r#"{"c1":1,"c2":2}"#),
        (
            "array.json",
            "\u{feff}[\n {\"x\": \"}\\\"\\\\\"},\n {\"y\": {\"z\":[1]}}, {}\n]\n",
            "",
            r#"{"x":"}\"\\","y":null}{"x":null,"y":"{\"z\":[1]}"}{"x":null,"y":null}"#,
        ),
        ("pretty", "{\n \"x\": { \"$blob\": \"AA==\" }\n}\n{\n \"x\": 1\n}", "", r#"{"x":{"$blob":"AA=="}}{"x":1}"#),
    ] {
        import(&cluster, 0, name, text, &format!("--create {options}"));
        assert_eq!(table(&cluster), expected, "{name}");
        cluster.replica(1).run("shop", "DROP TABLE t");
    }

    cluster.replica(1).run("shop", "CREATE TABLE t(n INTEGER, s TEXT DEFAULT 'new')");
    import(&cluster, 0, "absent.json", r#"[{"n":1},{"n":2,"s":null}]"#, "");
    let noted = import(&cluster, 0, "pandas.csv", ",n,s\n0,NA,NA\n1,few,1\n", "").errors;
    for note in ["unnamed first column", "NA as NULL in column n", "column n receives text, first on line 3"] {
        assert!(noted.contains(note), "{noted}");
    }
    assert_eq!(table(&cluster), r#"{"n":1,"s":"new"}{"n":2,"s":null}{"n":null,"s":"NA"}{"n":"few","s":"1"}"#);
    import(&cluster, 0, "quoted.csv", "\"n\",\"s\"\n5,NA\n", "");
    assert!(table(&cluster).ends_with(r#"{"n":5,"s":"NA"}"#));
}

#[test]
fn rejects_ambiguous_and_malformed_files() {
    let cluster = one_replica();
    cluster.create("shop");
    for (name, text, options, expected) in [
        ("a.csv", "x;y,z\n1;2,3\n", "", "choose one with --delimiter"),
        ("a.csv", "x y\n1 2\n", "", "--delimiter ' '"),
        ("a.csv", "x;y\n1,5;2\n", "", "--decimal-comma"),
        ("a.csv", "'x','y'\n1,2\n", "", "--quote single"),
        ("a.csv", "1,2\n3,4\n", "", "--no-header"),
        ("a.tsv", "x\ty\n1\t\"\n2\t\"\n", "", "--quote none"),
        ("a.csv", "x\0,\0y\0\n\0", "", "iconv"),
        ("a.csv", "x\n1\n?\n", "--type x=real", "line 3: the value of column x is not a number"),
        ("a.csv", "x\n1\n", "--type y=real", "no column y"),
        ("a.csv", "a,b\n1,2\n\n3", "", "line 4: expected 2 fields, found 1"),
        ("a.csv", "a\n\"b\nc", "", "line 2: unterminated"),
        ("a.csv", "a\n\"b\"c", "", "line 2: unexpected text"),
        ("a.csv", "a,b\r1,2\r", "", "not with CR alone"),
        ("a.csv", "", "", "empty"),
        ("a.json", r#"{"data":[{"x":1}]}"#, "", "one nested object"),
        ("a.json", "[{},\n{\"n\":99999999999999999999}]", "", "line 2: "),
        ("a.json", "[\n[1]]", "", "line 2: expected a JSON object"),
        ("a.json", "[{\"x\":1},\n{\"x\":2}", "", "line 2: unterminated array"),
        ("a.json", r#"[{"x":1}][{"x":2}]"#, "", "after the array"),
        ("a.json", r#"[{"x":1}]"#, "--null NA", "do not apply to JSON"),
    ] {
        let errors = import(&cluster, 1, name, text, &format!("--create {options}")).errors;
        assert!(errors.contains(expected), "{text:?}: {errors}");
    }
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM sqlite_schema WHERE name = 't'"), 0);
}

/// Two batches, of which the second repeats a value.
fn two_batches() -> String {
    (0..9_001).fold("n\n".to_owned(), |text, n| text + &(n % 9_000).to_string() + "\n")
}

#[test]
fn finished_import_runs_again_unless_it_has_a_key() {
    let cluster = one_replica();
    cluster.create_with("shop", "t(n INTEGER)");
    let text = two_batches();
    for (options, expected) in
        [("", 9_001), ("", 18_002), ("--idempotency-key k", 27_003), ("--idempotency-key k", 27_003)]
    {
        import(&cluster, 0, "t.csv", &text, options);
        assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), expected);
    }
    import(&cluster, 5, "t.csv", &text, "--resume");
}

#[test]
fn interrupted_import_resumes_only_if_its_rows_remain() {
    let cluster = one_replica();
    cluster.create_with("shop", "t(n INTEGER UNIQUE)");
    let replica = cluster.replica(1);
    let count = || replica.value("shop", "SELECT count(*) FROM t");
    let text = two_batches();
    import(&cluster, 1, "t.csv", &text, "");
    replica.run("shop", "DELETE FROM t");
    assert!(import(&cluster, 1, "t.csv", &text, "").errors.contains("starts over"));
    assert_eq!(count(), 9_000);

    replica.run("shop", "DELETE FROM t WHERE n >= 10");
    let errors = import(&cluster, 6, "t.csv", &text, "").errors;
    assert!(errors.contains("left 9000 rows in t, but it now has 10"), "{errors}");
    assert!(import(&cluster, 1, "t.csv", &text, "--restart").errors.contains("line 2: "));
    let resumed = import(&cluster, 0, "t.csv", &text, "--resume --skip-existing").out;
    assert_eq!(resumed, "9000 rows imported into t, 9000 of them by an earlier run, 1 skipped\n");
    assert_eq!(count(), 10);
}

#[test]
fn rerun_after_an_erasure_repeats_nothing() {
    let cluster = one_replica();
    cluster.create_with("shop", "t(n INTEGER UNIQUE)");
    let text = two_batches();
    let insert = ["--idempotency-key", "k", "query", "shop", "INSERT INTO t VALUES(-1)"];
    ctl(&cluster, 0, &insert, "");
    import(&cluster, 1, "t.csv", &text, "");
    cluster.replica(1).run("shop", "VACUUM ERASE");
    assert!(ctl(&cluster, 8, &insert, "").errors.contains("VACUUM ERASE"));
    assert!(import(&cluster, 8, "t.csv", &text, "").errors.contains("VACUUM ERASE"));
    import(&cluster, 0, "t.csv", &text, "--restart --skip-existing");
}

#[test]
fn import_with_a_key_starts_over_only_with_another_key() {
    let cluster = one_replica();
    cluster.create_with("shop", "t(n INTEGER UNIQUE)");
    let text = two_batches();
    import(&cluster, 1, "t.csv", &text, "--idempotency-key first");
    for (sql, code) in [("DELETE FROM t WHERE n >= 10", 6), ("VACUUM ERASE", 8)] {
        cluster.replica(1).run("shop", sql);
        let errors = import(&cluster, code, "t.csv", &text, "--idempotency-key first").errors;
        assert!(errors.contains("a different --idempotency-key") && !errors.contains("--restart"), "{errors}");
    }
    import(&cluster, 0, "t.csv", &text, "--idempotency-key second --skip-existing");
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), 9_000);
}

/// `.import` creates a missing table, so the first run has --create and the second does not.
#[test]
fn shell_resumes_an_import_that_created_the_table() {
    let cluster = one_replica();
    cluster.create("shop");
    // The last row exceeds the quota.
    ctl(&cluster, 0, &["quota", "shop", "--size", "1MB"], "");
    let text = "{\"n\":1}\n".repeat(9_000) + &json!({"n": "x".repeat(1_000_000)}).to_string();
    std::fs::write(cluster.directory().join("t.ndjson"), text).expect("failed to write file");
    for before in ["", "", "DROP TABLE t;\n"] {
        let input = format!("{before}.import t.ndjson t\n");
        let stopped = ctl(&cluster, 1, &["--timeout", "5m", "shell", "shop"], &input);
        assert!(stopped.errors.contains("rows before line 9001 were imported"), "{stopped:?}");
        assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), 9_000);
    }
}

/// Files of more than 20,000 rows are sent as multi-row statements.
#[test]
fn large_import_locates_errors_and_resumes_in_order() {
    let cluster = one_replica();
    // Ignored rows make a statement's change count differ from its number of rows.
    cluster.create_with("shop", "t(n INTEGER UNIQUE, s TEXT DEFAULT 'absent' NOT NULL ON CONFLICT IGNORE)");
    let replica = cluster.replica(1);
    let row = |n: u32| match n {
        5 | 6 => "{}\n".to_owned(),
        7 => "{\"n\":7,\"s\":null}\n".to_owned(),
        150 | 151 => format!("{{\"n\":{n}}}\n"),
        // Together, these exceed the size limit of a multi-row statement.
        300..310 => format!("{{\"n\":{n},\"s\":\"{}\"}}\n", "x".repeat(120_000)),
        9_250 | 20_000 => "{\"n\":1,\"s\":\"again\"}\n".to_owned(),
        _ => format!("{{\"n\":{n},\"s\":\"\"}}\n"),
    };
    let text: String = (1..=20_050).map(row).collect();
    let errors = import(&cluster, 1, "t.ndjson", &text, "").errors;
    assert!(errors.contains("t.ndjson line 9250: ") && errors.contains("rows before line 9001 were"), "{errors}");
    assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), 8_999);

    let resumed = import(&cluster, 0, "t.ndjson", &text, "--skip-existing").out;
    assert_eq!(resumed, "20047 rows imported into t, 8999 of them by an earlier run, 3 skipped\n");
    let summary = "SELECT format('%d %d %d', count(*), sum(s = 'absent'), max(length(s))) FROM t";
    assert_eq!(replica.value("shop", summary), "20047 4 120000");
    let unordered = "SELECT count(*) FROM t AS a JOIN t AS b ON b.rowid = a.rowid + 1 WHERE b.n <= a.n";
    assert_eq!(replica.value("shop", unordered), 0);
    let log: LogPage = replica.get("/v1/log").expect(200).json();
    assert!(log.entries.iter().any(|entry| entry.statements == Some(91)), "no batch of 90 inserts and a summary");
}

#[test]
fn resuming_takes_one_lookup() {
    let cluster = one_replica();
    cluster.create_with("shop", "t(n INTEGER UNIQUE)");
    let trace = import(&cluster, 1, "t.csv", &two_batches(), "--verbose").errors;
    // Each batch also checks that its own key is unused.
    assert_eq!((trace.matches("/import?").count(), trace.matches("/requests/").count()), (1, 2), "{trace}");
    cluster.replica(1).get("/v1/db/shop/import?file=").expect_error(Code::NotFound);

    // A new database inherits the keys without their results.
    ctl(&cluster, 0, &["delete", "--yes", "shop"], "");
    cluster.create_with("shop", "t(n INTEGER)");
    assert_eq!(import(&cluster, 0, "t.csv", &two_batches(), "").out, "9001 rows imported into t\n");
}

/// Sends a file as the console does.
fn post(cluster: &Cluster, key: &str, request: &Value, text: &str) -> TestResponse {
    let url = cluster.replica(1).url("/v1/db/shop/import");
    Http::new().send("POST", &url, &[("idempotency-key", key)], format!("{request}\n{text}"))
}

#[test]
fn console_and_cli_store_the_same_values() {
    let cluster = one_replica();
    cluster.create("shop");
    let text = r#"[{"a b":"'); --\u0000\\u0041\r\n","r":0.1,"x":{"$blob":"AP8="}}, {},
        {"r":{"$real":"-inf"},"x":-9223372036854775808}, {"r":5e-324,"x":1.7976931348623157e308}]"#;
    let mut request = json!({"table": "t", "options": {"create": true}, "preview": true});
    let preview: Value = post(&cluster, "k", &request, text).expect(200).json();
    assert_eq!(preview["create"], r#"CREATE TABLE t("a b" TEXT, r REAL, x)"#);
    import(&cluster, 0, "t.json", text, "--create");
    let expected = table(&cluster);
    cluster.replica(1).run("shop", "DROP TABLE t");
    request["preview"] = false.into();
    // The second request is a retry.
    for _ in 0..2 {
        post(&cluster, "k", &request, text).expect(200);
        assert_eq!(table(&cluster), expected);
    }
}

#[test]
fn large_console_import_is_atomic() {
    let cluster = one_replica();
    cluster.create_with("shop", "t(n INTEGER PRIMARY KEY, parent INTEGER REFERENCES t, s TEXT)");
    // The first rows reference one that a later statement inserts.
    let rows: String = (1..=20_050).map(|n| format!("{},skipped,200,{n:x>60}\n", n.min(20_049))).collect();
    let target = |name| json!({"name": name, "declared": ""});
    let targets = json!([target("n"), null, target("parent"), target("s")]);
    let mut request = json!({"table": "t", "targets": targets, "options": {"no_header": true}});
    let error = post(&cluster, "first", &request, &rows).expect_error(Code::Constraint);
    assert!(error.detail.starts_with("lines 20001 to 20050: UNIQUE"), "{error}");
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), 0);
    request["options"]["skip_existing"] = true.into();
    post(&cluster, "second", &request, &rows).expect(200);
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), 20_049);
}

#[test]
fn console_import_bounds_rows() {
    let cluster = one_replica();
    cluster.create("shop");
    let request = json!({"table": "t", "options": {"create": true}});
    for (text, expected) in [
        (";".repeat(3_000), "more than 2000 columns"),
        (format!("{{{}\"x\":1}}", "\"x\":1,".repeat(2_000)), "more than 2000 columns"),
        (format!("{{\"{}\":1}}", "x".repeat((2 << 20) + 1)), "the column names exceed 2 MiB"),
        ("x".repeat(64 << 20), "row is longer than 64 MiB"),
    ] {
        let error = post(&cluster, "k", &request, &text).expect_error(Code::BadRequest);
        assert_eq!(error.detail, format!("line 1: {expected}"));
    }
}

#[test]
fn console_import_bounds_what_a_small_file_can_cost() {
    let cluster = Cluster::start();
    cluster.create("shop");
    let import = |table: &str, markers: &[&str], file: &str| {
        let request = json!({"file": "t.csv", "table": table, "options": {"create": true, "null": markers}});
        let url = cluster.replica(1).url("/v1/db/shop/import");
        cluster.http.send("POST", &url, &[], format!("{request}\nx\n{file}").as_bytes())
    };
    import(&"t".repeat(20_000), &[], &"1\n".repeat(1_000)).expect_error(Code::TooLarge);
    assert!(import("t", &["-"; 33], "1\n").expect(400).text().contains("NULL markers"));
    assert!(import("t", &[], &"\0".repeat(4 << 20)).expect(400).text().contains("as SQL"));
    import("t", &["-"], "1\n").expect(200);
}

#[test]
fn console_import_takes_any_delimiter_and_long_rows() {
    let cluster = one_replica();
    cluster.create("shop");
    let request = json!({"table": "t", "options": {"create": true, "delimiter": "\u{a7}"}});
    // The pound sign starts with the same byte as the delimiter.
    post(&cluster, "k", &request, &format!("x\u{a7}y\n\u{a3}1\u{a7}{}\n", "y".repeat(17 << 20))).expect(200);
    assert_eq!(cluster.replica(1).value("shop", "SELECT length(y) FROM t WHERE x = '\u{a3}1'"), 17 << 20);
}
