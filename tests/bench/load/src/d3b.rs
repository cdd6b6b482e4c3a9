//! The d3bd workload.

use std::io::Write as _;
use std::ops::Range;
use std::sync::Arc;

use d3b::splitmix64;

use super::ledger::Ledger;
use super::mix::OperationKind::{Batch, Insert, KeyedInsert, MediaGet, MediaPut, Read, StaleRead, Tpcb, Update};
use super::mix::{Mix, OperationKind};
use super::response::HttpResponse;
use super::tpcb::{TpcbOptions, Transaction};
use super::work::{Lost, ResponseVerdict, WorkKind, Workload};

/// Statements that create the benchmark tables.
pub const TABLES: [&str; 2] = [
    // No unique constraints, so that a duplicate insert is visible.
    "CREATE TABLE entries(client INTEGER NOT NULL, number INTEGER NOT NULL, text TEXT NOT NULL)",
    "CREATE TABLE things(id INTEGER PRIMARY KEY, changes INTEGER NOT NULL, text TEXT NOT NULL)",
];
/// Inserts rows with IDs `?1` to `?2` into `things`. Each row's text ends with `?3`.
pub const FILL: &str = "INSERT INTO things SELECT id, 0, id || ':' || ?3 FROM \
    (WITH RECURSIVE ids(id) AS (SELECT ?1 UNION ALL SELECT id + 1 FROM ids WHERE id < ?2) SELECT id FROM ids)";

/// Workload parameters.
#[derive(Debug, Clone)]
pub struct Spec {
    /// Database names. Each must contain the [`TABLES`].
    pub databases: Vec<String>,
    pub mix: Mix,
    /// The number of rows in a batch.
    pub batch: u64,
    /// The size of the text in a row, in bytes.
    pub size: usize,
    /// The size of a media file, in bytes.
    pub media_size: usize,
    /// The number of rows in each database's `things` table. IDs start at 1.
    pub rows: u64,
    /// The number of preloaded media files per database.
    pub files: u64,
    pub tpcb: TpcbOptions,
    /// The run name, used as the idempotency key prefix.
    pub run: String,
    /// A query string added to every request. May be empty.
    pub parameters: String,
    /// CRLF-terminated header lines added to every request. May be empty.
    pub headers: String,
}

/// Returns a media file's content: its ID, padded to `size`.
pub fn content(id: &str, size: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(size.max(id.len() + 1));
    write_content(id, size, &mut bytes);
    bytes
}

fn write_content(id: &str, size: usize, out: &mut Vec<u8>) {
    out.extend_from_slice(id.as_bytes());
    out.push(b':');
    out.resize(out.len() + size.saturating_sub(id.len() + 1), b'.');
}

/// Returns the ID of a preloaded media file.
pub fn given_id(file: u64) -> String {
    format!("given-{file}")
}

/// Returns the ID of a media file uploaded by a client.
pub fn stored_id(client: u64, number: u64) -> String {
    format!("{client}-{number}")
}

#[derive(Debug, Clone)]
struct SentOperation {
    kind: OperationKind,
    /// Index into `Spec::databases`.
    database: usize,
    /// The row or file numbers to write, or the ID of the row or file to read or update.
    numbers: Range<u64>,
}

#[derive(Debug)]
struct LoadClient {
    operation: SentOperation,
    /// The number of the next row or file to write.
    next: u64,
    /// The state of a TPC-B operation.
    transaction: Transaction,
}

/// Generates operations for one thread's clients.
#[derive(Debug)]
pub struct D3b {
    spec: Arc<Spec>,
    kinds: Vec<WorkKind>,
    /// The global number of this thread's first client.
    base: u64,
    clients: Vec<LoadClient>,
    random: u64,
    /// Operations started so far. Used to pick databases round-robin.
    count: u64,
    /// The payload of each row.
    text: String,
    /// Reusable request body buffer.
    body: Vec<u8>,
    /// The acknowledged writes for each database.
    ledgers: Vec<Ledger>,
}

impl D3b {
    /// Creates the workload for `clients` clients, numbered from `base`.
    pub fn new(spec: &Arc<Spec>, base: u64, clients: usize) -> D3b {
        let idle = SentOperation { kind: Insert, database: 0, numbers: 0..0 };
        D3b {
            kinds: spec.mix.kinds(),
            base,
            clients: (0..clients)
                .map(|_| LoadClient { operation: idle.clone(), next: 0, transaction: Transaction::default() })
                .collect(),
            random: base,
            count: base,
            text: "x".repeat(spec.size),
            body: Vec::new(),
            ledgers: vec![Ledger::default(); spec.databases.len()],
            spec: Arc::clone(spec),
        }
    }

    /// The acknowledged writes for each database.
    pub fn into_ledgers(self) -> Vec<Ledger> {
        self.ledgers
    }

    fn number_of(&self, client: usize) -> u64 {
        self.base + client as u64
    }

    /// Records an acknowledged operation and returns its row or file count.
    fn acknowledge(&mut self, client: usize) -> u64 {
        let number = self.number_of(client);
        let SentOperation { kind, database, numbers } = &self.clients[client].operation;
        let ledger = &mut self.ledgers[*database];
        match kind {
            Insert | KeyedInsert | Batch => {
                let tally = ledger.inserted.entry(number).or_default();
                numbers.clone().for_each(|number| tally.add(number));
            }
            Update => ledger.updated.add(numbers.start),
            MediaPut => ledger.media.acknowledged.push((number, numbers.start)),
            Tpcb => ledger.committed.add(numbers.start),
            Read | StaleRead | MediaGet => {}
        }
        numbers.end - numbers.start
    }

    /// Records an operation whose outcome is unknown.
    fn record_unknown(&mut self, client: usize) {
        let number = self.number_of(client);
        let SentOperation { kind, database, numbers } = &self.clients[client].operation;
        let ledger = &mut self.ledgers[*database];
        match kind {
            Insert | KeyedInsert | Batch => ledger.inserted_unknown.push((number, numbers.clone())),
            Update => ledger.updated_unknown += 1,
            MediaPut => ledger.media.unknown.push((number, numbers.start)),
            Tpcb => ledger.committed_unknown += u64::from(self.clients[client].transaction.is_committing()),
            Read | StaleRead | MediaGet => {}
        }
    }

    /// Writes the body of a client's request to `self.body`.
    fn write_body(&mut self, client: usize, host: &str) {
        let number = self.number_of(client);
        let LoadClient { operation: SentOperation { kind, numbers, .. }, transaction, .. } = &mut self.clients[client];
        let body = &mut self.body;
        let text = &self.text;
        body.clear();
        let first = numbers.start;
        let insert = |body: &mut Vec<u8>, row: u64| {
            write!(body, r#"{{"sql":"INSERT INTO entries VALUES(?,?,?)","args":[{number},{row},"{text}"]}}"#)
        };
        let written = match kind {
            Insert | KeyedInsert => insert(body, first),
            Batch => {
                body.extend_from_slice(br#"{"statements":["#);
                let rows = numbers.clone().try_for_each(|row| {
                    body.extend_from_slice(if row > first { b"," } else { b"" });
                    insert(body, row)
                });
                body.extend_from_slice(b"]}");
                rows
            }
            Update => write!(
                body,
                r#"{{"sql":"UPDATE things SET changes=changes+1,text=?1 WHERE id=?2","args":["{first}:{text}",{first}]}}"#
            ),
            Read | StaleRead => {
                write!(body, r#"{{"sql":"SELECT id,text FROM things WHERE id=?","args":[{first}]}}"#)
            }
            MediaPut => {
                write_content(&stored_id(number, first), self.spec.media_size, body);
                Ok(())
            }
            MediaGet => Ok(()),
            Tpcb => transaction.write_body(self.spec.tpcb.begin, host, body),
        };
        written.expect("writing to a Vec cannot fail");
    }

    /// Returns true if a successful response has the expected body.
    fn is_expected(&self, client: usize, body: &[u8]) -> bool {
        let SentOperation { kind, numbers, .. } = &self.clients[client].operation;
        let first = numbers.start;
        match kind {
            Insert | KeyedInsert | Update => contains(body, br#""rows_affected":1,"#),
            Batch => {
                let word = br#""rows_affected":1,"#;
                body.windows(word.len()).filter(|window| window == word).count() as u64 == numbers.end - first
            }
            Read | StaleRead => contains(body, format!(r#""rows":[[{first},"{first}:"#).as_bytes()),
            MediaPut | Tpcb => true,
            MediaGet => {
                let id = given_id(first);
                body.len() == self.spec.media_size.max(id.len() + 1) && body.starts_with(id.as_bytes())
            }
        }
    }
}

fn contains(text: &[u8], word: &[u8]) -> bool {
    text.windows(word.len()).any(|window| window == word)
}

impl Workload for D3b {
    fn kinds(&self) -> &[WorkKind] {
        &self.kinds
    }

    fn begin(&mut self, client: usize) -> usize {
        let (index, kind) = self.spec.mix.choose(splitmix64(&mut self.random));
        let mut pick = |count: u64| {
            let at = splitmix64(&mut self.random) % count.max(1);
            at..at + 1
        };
        let it = &mut self.clients[client];
        let numbers = match kind {
            Insert | KeyedInsert | MediaPut => it.next..it.next + 1,
            Batch => it.next..it.next + self.spec.batch,
            Update | Read | StaleRead => {
                let at = pick(self.spec.rows);
                at.start + 1..at.end + 1
            }
            MediaGet => pick(self.spec.files),
            Tpcb => {
                it.transaction = Transaction::new(self.spec.tpcb.scale, &mut self.random);
                it.transaction.account()..it.transaction.account() + 1
            }
        };
        if matches!(kind, Insert | KeyedInsert | MediaPut | Batch) {
            it.next = numbers.end;
        }
        let databases = self.spec.databases.len() as u64;
        let database = usize::try_from(self.count % databases).expect("index fits in usize");
        self.count += 1;
        it.operation = SentOperation { kind, database, numbers };
        index
    }

    fn request(&mut self, client: usize, host: &str, out: &mut Vec<u8>) {
        self.write_body(client, host);
        let number = self.number_of(client);
        let SentOperation { kind, database, numbers } = &self.clients[client].operation;
        let Spec { databases, run, parameters, headers, .. } = &*self.spec;
        let db = &databases[*database];
        let first = numbers.start;
        let length = self.body.len();
        let json = "content-type: application/json\r\n";
        let written = match kind {
            Insert | Update | Read => {
                write!(out, "POST /v1/db/{db}/query{parameters} HTTP/1.1\r\n{json}")
            }
            KeyedInsert => write!(
                out,
                "POST /v1/db/{db}/query{parameters} HTTP/1.1\r\n{json}idempotency-key: {run}-{number}-{first}\r\n"
            ),
            Batch => write!(out, "POST /v1/db/{db}/batch{parameters} HTTP/1.1\r\n{json}"),
            Tpcb => write!(out, "POST /v1/db/{db}/v2/pipeline{parameters} HTTP/1.1\r\n{json}"),
            StaleRead => {
                let sign = if parameters.is_empty() { '?' } else { '&' };
                write!(out, "POST /v1/db/{db}/query{parameters}{sign}level=stale HTTP/1.1\r\n{json}")
            }
            MediaPut => {
                let id = stored_id(number, first);
                write!(out, "PUT /v1/db/{db}/media/{id}{parameters} HTTP/1.1\r\n")
            }
            MediaGet => write!(out, "GET /v1/db/{db}/media/{} HTTP/1.1\r\n", given_id(first)),
        };
        let written = written.and_then(|()| match kind {
            MediaGet => write!(out, "{headers}host: {host}\r\n\r\n"),
            _ => write!(out, "{headers}host: {host}\r\ncontent-length: {length}\r\n\r\n"),
        });
        written.expect("writing to a Vec cannot fail");
        out.extend_from_slice(&self.body);
    }

    fn check_response(&mut self, client: usize, response: &HttpResponse<'_>) -> ResponseVerdict {
        let it = &mut self.clients[client];
        if it.operation.kind == Tpcb {
            let verdict = it.transaction.check_response(self.spec.tpcb.think, response);
            match verdict {
                ResponseVerdict::Done(_) => return ResponseVerdict::Done(self.acknowledge(client)),
                ResponseVerdict::Unknown | ResponseVerdict::Wrong(_) => self.record_unknown(client),
                _ => {}
            }
            return verdict;
        }
        match response.status {
            200 | 201 if self.is_expected(client, response.body) => ResponseVerdict::Done(self.acknowledge(client)),
            429 | 503 => ResponseVerdict::Refused,
            504 => match self.lost(client, false) {
                Lost::Repeat => ResponseVerdict::Repeat,
                Lost::Unknown => ResponseVerdict::Unknown,
            },
            _ => {
                self.record_unknown(client);
                ResponseVerdict::unexpected(self.clients[client].operation.kind.name(), response)
            }
        }
    }

    fn lost(&mut self, client: usize, is_final: bool) -> Lost {
        let it = &mut self.clients[client];
        let retryable = match it.operation.kind {
            Tpcb => !it.transaction.is_committing(),
            Insert | Update | Batch => false,
            KeyedInsert | Read | StaleRead | MediaPut | MediaGet => true,
        };
        if retryable && !is_final {
            it.transaction.restart();
            return Lost::Repeat;
        }
        self.record_unknown(client);
        Lost::Unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn work(mix: &str) -> D3b {
        let spec = Spec {
            databases: vec!["one".to_owned(), "two".to_owned()],
            mix: mix.parse().unwrap(),
            batch: 3,
            size: 4,
            media_size: 20,
            rows: 10,
            files: 2,
            tpcb: TpcbOptions::default(),
            run: "run".to_owned(),
            parameters: String::new(),
            headers: String::new(),
        };
        D3b::new(&Arc::new(spec), 5, 2)
    }

    fn next_request(work: &mut D3b, client: usize) -> String {
        work.begin(client);
        let mut out = Vec::new();
        work.request(client, "127.0.0.1:1", &mut out);
        String::from_utf8(out).unwrap()
    }

    fn check_response(work: &mut D3b, client: usize, status: u16, body: &str) -> ResponseVerdict {
        work.check_response(client, &HttpResponse { status, body: body.as_bytes() })
    }

    const ONE: &str = r#"{"columns":[],"types":[],"rows":[],"rows_affected":1,"slot":9}"#;

    #[test]
    fn requests_have_a_length_and_use_all_databases() {
        let mut work = work("keyed-insert");
        let requests = [next_request(&mut work, 1), next_request(&mut work, 1)];
        let body = r#"{"sql":"INSERT INTO entries VALUES(?,?,?)","args":[6,0,"xxxx"]}"#;
        let (head, found) = requests[0].split_once("\r\n\r\n").unwrap();
        assert_eq!(found, body);
        assert!(head.contains(&format!("content-length: {}", body.len())), "{head}");
        assert!(head.contains("idempotency-key: run-6-0"), "{head}");
        assert!(requests.iter().any(|it| it.starts_with("POST /v1/db/one/query ")));
        assert!(requests.iter().any(|it| it.starts_with("POST /v1/db/two/query ")));
    }

    #[test]
    fn acknowledged_and_unknown_writes_are_recorded() {
        let mut work = work("batch");
        next_request(&mut work, 0);
        let three = format!("[{ONE},{ONE},{ONE}]");
        assert_eq!(check_response(&mut work, 0, 200, &three), ResponseVerdict::Done(3));
        next_request(&mut work, 0);
        assert_eq!(check_response(&mut work, 0, 503, ""), ResponseVerdict::Refused);
        assert_eq!(check_response(&mut work, 0, 504, ""), ResponseVerdict::Unknown);
        next_request(&mut work, 0);
        assert!(
            matches!(check_response(&mut work, 0, 200, ONE), ResponseVerdict::Wrong(_)),
            "the response has one row instead of three"
        );
        let mut all = Ledger::default();
        work.into_ledgers().into_iter().for_each(|ledger| all.merge(ledger));
        assert_eq!(all.inserted[&5], super::super::Tally { count: 3, sum: 3, squares: 5 });
        let mut unknown = all.inserted_unknown.clone();
        unknown.sort_by_key(|(_, rows)| rows.start);
        assert_eq!(unknown, [(5, 3..6), (5, 6..9)]);
    }

    #[test]
    fn retries_only_idempotent_requests() {
        for (mix, lost) in [
            ("insert", Lost::Unknown),
            ("update", Lost::Unknown),
            ("batch", Lost::Unknown),
            ("keyed-insert", Lost::Repeat),
            ("read", Lost::Repeat),
            ("media-put", Lost::Repeat),
        ] {
            let mut work = work(mix);
            work.begin(0);
            assert_eq!(work.lost(0, false), lost, "{mix}");
        }
    }

    #[test]
    fn response_must_match_request() {
        let mut work = work("read");
        let request = next_request(&mut work, 0);
        let id = request.rsplit_once('[').unwrap().1.trim_end_matches(['}', ']']).to_owned();
        let row = |id: &str| format!(r#"{{"columns":["id","text"],"rows":[[{id},"{id}:xxxx"]],"slot":3}}"#);
        assert_eq!(check_response(&mut work, 0, 200, &row(&id)), ResponseVerdict::Done(1));
        assert!(matches!(check_response(&mut work, 0, 200, &row("99")), ResponseVerdict::Wrong(_)));
        assert!(matches!(check_response(&mut work, 0, 400, "no"), ResponseVerdict::Wrong(_)));
        let content = content("given-1", 20);
        assert_eq!(content, b"given-1:............");
    }
}
