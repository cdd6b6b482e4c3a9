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

const JSON: &str = "Content-Type: application/json\r\n";
const FORM: &str = "Content-Type: multipart/form-data; boundary=form\r\n";

fn request(line: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "{line} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
    )
}

fn part(name: &str, rest: &str) -> String {
    format!("--form\r\nContent-Disposition: form-data; name=\"{name}\"{rest}\r\n")
}

/// A well-formed request that runs SQL on the catalogue. The statement may not fit the operation, and its values may not fit
/// their columns. It only names the given database.
pub fn on_catalogue(random: &mut Random, db: &str) -> String {
    let column = random.pick(&["owner", "owner", "created", "id", "rowid"]);
    let value =
        random.pick(&["'ann'", "'bob'", "NULL", "1 << 62", "x'00'", "CAST(x'ff' AS TEXT)", "hex(zeroblob(9999))"]);
    let query = match random.below(5) {
        0 => format!("DELETE FROM tables WHERE name = '{db}'"),
        1 => format!("UPDATE tables SET {column} = {value} WHERE name = '{db}'"),
        _ => format!("REPLACE INTO tables({column}, name, fileid) VALUES({value}, '{db}', 'f')"),
    };
    let operation = |media: &str| format!(r#"{{"table":"schemas","query":"{query}","args":[]{media}}}"#);
    match random.below(6) {
        0 => request(&format!("PUT /v1/db/{db}/file"), "", ""),
        1 => request("POST /", JSON, &operation("")),
        2 | 3 => request("POST /", JSON, &operation(r#","media_op":"delete","file_id":"f""#)),
        _ => {
            let json = part("json", "\r\n") + &operation(r#","media_op":"upload","file_id":"f""#);
            request("POST /", FORM, &format!("{json}\r\n{}\r\n--form--\r\n", part("file", "\r\n")))
        }
    }
}

/// Valid requests for a database.
fn valid(db: &str) -> Vec<String> {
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
            JSON,
            r#"{"sql":"SELECT x FROM found WHERE x=?1","args":[1.5]}"#,
        ),
        request(
            &format!("GET {path}/query?sql=SELECT%201&args=%5B%5D&level=stale&max_staleness=1m"),
            "Accept: text/csv\r\n",
            "",
        ),
        request(
            &format!("POST {path}/batch"),
            JSON,
            r#"{"statements":[{"sql":"INSERT INTO found VALUES(:a)","args":{":a":{"$blob":"AAEC"}},"expect":{"rows_affected":1}}]}"#,
        ),
        request(
            &format!("POST {path}/v3/pipeline"),
            JSON,
            &format!(
                r#"{{"baton":null,"requests":[{execute},{{"type":"batch","batch":{batch}}},{{"type":"describe","sql":"SELECT 1"}},{{"type":"sequence","sql":"SELECT 1;SELECT 2"}},{{"type":"store_sql","sql_id":1,"sql":"SELECT 3"}},{{"type":"close"}}]}}"#
            ),
        ),
        request(&format!("POST {path}/v3/cursor"), JSON, &format!(r#"{{"baton":null,"batch":{batch}}}"#)),
        request(&format!("POST {path}/transactions"), JSON, r#"{"mode":"immediate"}"#),
        request(&format!("POST {path}/media"), FORM, &stored),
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
        request(&format!("GET /v1/statements?cluster=true&sort=rows-read&limit=5&db={db}"), "", ""),
        request("GET /v1/requests?cluster=true", "", ""),
        request("GET /v1/db?search=f&limit=3", "Cookie: d3b_session=x; a=b\r\n", ""),
        request("POST /", JSON, &format!(r#"{{"table":"{db}","query":"SELECT 1","args":[]}}"#)),
        request("POST /", FORM, &raw),
        request("POST /v1/session", JSON, r#"{"account":"ann","password":"x"}"#),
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
