//! Generates malformed HTTP requests by mutating valid ones.

use d3b_tests::rng::Random;

/// Strings that are significant to HTTP, multipart, JSON, SQL or Hrana parsers.
const TOKENS: &[&str] = &[
    "\r\n",
    "\r\n\r\n",
    "\n",
    "\0",
    " ",
    "%00",
    "%2e%2e%2f",
    "/../",
    "//",
    "?",
    "&",
    "=",
    "Transfer-Encoding: chunked\r\n",
    "Content-Length: 5\r\n",
    "Content-Length: -1\r\n",
    "Content-Length: 99999999999\r\n",
    "Expect: 100-continue\r\n",
    "Range: bytes=5-1,-9\r\n",
    "Host: evil.example\r\n",
    "0\r\n\r\n",
    "ffffffffffffffff\r\n",
    "--form",
    "--form--",
    "\"",
    "{",
    "[",
    "]",
    "}",
    "null",
    "1e999",
    "\\ud800",
    "-9223372036854775808",
    "\"type\":",
    "\"baton\":",
    "\"steps\":",
    "BEGIN",
    "COMMIT",
    "SAVEPOINT s",
    ";",
    "é",
    "\u{feff}",
    "HTTP/1.0",
    "HTTP/2.0",
    "PATCH",
    "HEAD",
];

/// Valid requests for a database.
fn valid(db: &str) -> Vec<String> {
    let request = |line: &str, headers: &str, body: &str| {
        format!(
            "{line} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}Content-Length: {}\r\n\r\n{body}",
            body.len()
        )
    };
    let json = "Content-Type: application/json\r\n";
    let form = "Content-Type: multipart/form-data; boundary=form\r\n";
    let part = |name: &str, rest: &str| format!("--form\r\nContent-Disposition: form-data; name=\"{name}\"{rest}\r\n");
    let file = part("file", "; filename=\"f\"\r\nContent-Type: image/png\r\n") + "bytes\r\n--form--\r\n";
    let stored =
        part("json", "\r\n") + r#"{"file_id":"f","sql":"INSERT INTO found VALUES(?)","args":[1]}"# + "\r\n" + &file;
    let raw = part("json", "\r\n")
        + &format!(r#"{{"table":"{db}","query":"SELECT 1","args":[],"media_op":"upload","file_id":"g"}}"#)
        + "\r\n"
        + &file;
    let execute =
        r#"{"type":"execute","stmt":{"sql":"SELECT ?","args":[{"type":"integer","value":"1"}],"want_rows":true}}"#;
    let batch = r#"{"steps":[{"stmt":{"sql":"BEGIN"}},{"condition":{"type":"and","conds":[{"type":"ok","step":0},{"type":"not","cond":{"type":"error","step":0}}]},"stmt":{"sql":"INSERT INTO found VALUES(2)"}},{"stmt":{"sql":"COMMIT"}}]}"#;
    let path = format!("/v1/db/{db}");
    vec![
        request(
            &format!("POST {path}/query?timeout=5s&format=objects"),
            json,
            r#"{"sql":"SELECT x FROM found WHERE x=?1","args":[1.5]}"#,
        ),
        request(
            &format!("GET {path}/query?sql=SELECT%201&args=%5B%5D&level=stale&max_staleness=1m"),
            "Accept: text/csv\r\n",
            "",
        ),
        request(
            &format!("POST {path}/batch"),
            json,
            r#"{"statements":[{"sql":"INSERT INTO found VALUES(:a)","args":{":a":{"$blob":"AAEC"}},"expect":{"rows_affected":1}}]}"#,
        ),
        request(
            &format!("POST {path}/v3/pipeline"),
            json,
            &format!(
                r#"{{"baton":null,"requests":[{execute},{{"type":"batch","batch":{batch}}},{{"type":"describe","sql":"SELECT 1"}},{{"type":"sequence","sql":"SELECT 1;SELECT 2"}},{{"type":"store_sql","sql_id":1,"sql":"SELECT 3"}},{{"type":"close"}}]}}"#
            ),
        ),
        request(&format!("POST {path}/v3/cursor"), json, &format!(r#"{{"baton":null,"batch":{batch}}}"#)),
        request(&format!("POST {path}/transactions"), json, r#"{"mode":"immediate"}"#),
        request(&format!("POST {path}/media"), form, &stored),
        request(
            &format!("PUT {path}/media/a%2Fb"),
            "Content-Type: text/plain\r\nRepr-Digest: sha-256=:AAAA:\r\n",
            "some bytes",
        ),
        request(&format!("GET {path}/media/f"), "Range: bytes=1-3\r\nIf-Range: \"x\"\r\nIf-None-Match: *\r\n", ""),
        request(
            &format!("PUT {path}-2/file?owner=x"),
            "If-None-Match: *\r\nIdempotency-Key: k\r\n",
            "SQLite format 3\0",
        ),
        request(&format!("GET {path}/requests/k"), "", ""),
        request("GET /v1/log?from=1&limit=5", "", ""),
        request("GET /v1/db?find=f&limit=3", "Cookie: d3b_session=x; a=b\r\n", ""),
        request("POST /", json, &format!(r#"{{"table":"{db}","query":"SELECT 1","args":[]}}"#)),
        request("POST /", form, &raw),
        request("POST /v1/session", json, r#"{"account":"ann","password":"x"}"#),
        request("GET /v1/cluster", "Authorization: Basic YTpi\r\n", ""),
        request("OPTIONS /v1/backup", "Origin: http://localhost\r\nSec-Fetch-Site: cross-site\r\n", ""),
    ]
}

/// Concatenates one or two valid requests and applies up to five mutations.
pub fn malformed(random: &mut Random, db: &str) -> Vec<u8> {
    let valid = valid(db);
    let pick = |random: &mut Random| random.pick(&valid).clone().into_bytes();
    let mut bytes = pick(random);
    if random.below(4) == 0 {
        bytes.extend(pick(random));
    }
    for _ in 0..random.below(6) {
        let at = random.below(bytes.len() as u64 + 1) as usize;
        let end = (at + random.below(40) as usize).min(bytes.len());
        match random.below(6) {
            0 => drop(bytes.drain(at..end)),
            1 => drop(bytes.splice(at..at, random.pick(TOKENS).bytes())),
            2 => drop(bytes.splice(at..end, random.pick(TOKENS).bytes())),
            3 => {
                let copy = bytes[at..end].repeat(1 + random.below(200) as usize);
                drop(bytes.splice(at..at, copy));
            }
            4 => bytes.truncate(at.max(1)),
            _ => {
                let byte = random.below(256) as u8;
                bytes[at..end].iter_mut().take(1).for_each(|it| *it = byte);
            }
        }
    }
    bytes
}
