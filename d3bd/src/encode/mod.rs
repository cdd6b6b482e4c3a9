//! Result encoding: JSON, newline-delimited JSON, CSV, Hrana and the legacy format. Rows are encoded directly from
//! SQLite's values, without copying them first.

pub(crate) mod dialect;
pub(crate) mod hrana;
pub(crate) mod hrana_error;
pub(crate) mod hrana_protobuf;
pub(crate) mod protobuf;
pub(crate) mod shape;
mod sink;

use d3b::csv;
use d3b::json::{
    self, Integers, NonJsonValues, ObjectKeys, Style, write_array, write_integer, write_list, write_strings,
};
use d3b::operation::StatementResult;
use d3b::position::Position;
use d3b::{ApiError, OperationResult, ResultParts, RowUsage, Value, ValueRef};
use d3b_replica::blocking;
use tokio::sync::Semaphore;

use self::dialect::Dialect;
use self::hrana_protobuf::write_entry;
use crate::encode::protobuf::{write_message, write_number};
use crate::server::memory::SMALL;
pub(crate) use sink::{BufferSink, StreamSink};

/// Initial capacity of a result buffer. Most results fit.
pub(crate) const INITIAL_CAPACITY: usize = 512;

/// The size of the largest results that are encoded on an async thread, in bytes.
pub(crate) const INLINE_BYTES_MAX: usize = 256 << 10;

/// Whether rows are arrays or objects. Arrays preserve columns with duplicate names; in an object, the last one wins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Rows {
    #[default]
    Arrays,
    Objects,
}

/// The output format of a result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// One JSON object with columns, types, rows and counts.
    Json(Rows, Integers),
    /// Newline-delimited JSON: a column header line (for array rows only), one line per row, and an end marker.
    Lines(Rows, Integers),
    /// [RFC 4180](https://www.rfc-editor.org/rfc/rfc4180) CSV with a header line.
    Csv,
    /// The legacy format: a JSON array of objects.
    Legacy,
    /// A Hrana statement result.
    Hrana { shown: ResultParts, dialect: Dialect },
    /// Hrana cursor entries for one batch step.
    HranaEntries { shown: ResultParts, step: usize, dialect: Dialect },
    /// libsql's pre-Hrana result format.
    Plain,
}

impl Form {
    pub(crate) fn content_type(self) -> &'static str {
        match self {
            Form::Json(..) | Form::Legacy | Form::Plain => "application/json",
            Form::Hrana { dialect, .. } => dialect.content_type(),
            Form::HranaEntries { dialect, .. } => dialect.cursor_type(),
            Form::Lines(..) => "application/x-ndjson",
            Form::Csv => "text/csv; charset=utf-8; header=present",
        }
    }

    /// Whether the result is streamed as it is produced. Streamed results have no size limit.
    pub(crate) fn is_streamed(self) -> bool {
        match self {
            Form::Json(..) | Form::Legacy | Form::Plain | Form::Hrana { .. } => false,
            Form::Lines(..) | Form::Csv | Form::HranaEntries { .. } => true,
        }
    }

    /// The parts of a result that this format includes.
    pub(crate) fn shown(self) -> ResultParts {
        match self {
            Form::Json(..) | Form::Lines(..) | Form::Plain => ResultParts::ALL,
            Form::Csv | Form::Legacy => ResultParts { rows: true, summary: false },
            Form::Hrana { shown, .. } | Form::HranaEntries { shown, .. } => shown,
        }
    }

    /// Encodes an error that ends a streamed query. Returns `None` if the format cannot express it, in which case the
    /// caller must abort the connection.
    pub(crate) fn encode_error(self, error: &ApiError) -> Option<Vec<u8>> {
        matches!(self, Form::Lines(..)).then(|| format!("{{\"error\":{}}}\n", error.to_json()).into_bytes())
    }

    /// Whether each row is an object, with the column names as keys.
    fn repeats_names(self) -> bool {
        matches!(self, Form::Json(Rows::Objects, _) | Form::Lines(Rows::Objects, _) | Form::Legacy)
    }

    fn style(self) -> Style {
        match self {
            Form::Json(_, integers) | Form::Lines(_, integers) => Style { integers, non_json: NonJsonValues::Tagged },
            Form::Csv | Form::Legacy | Form::Plain | Form::Hrana { .. } | Form::HranaEntries { .. } => Style::LEGACY,
        }
    }
}

/// Values that are only known once a statement has finished.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RowCounts {
    /// The position of a write, or the one that a read was consistent with. `None` for statements in a batch.
    pub(crate) slot: Option<Position>,
    /// Rows inserted, updated or deleted.
    pub(crate) rows_affected: u64,
    /// The rowid of the last INSERT, or 0.
    pub(crate) last_insert_rowid: i64,
    /// The value of `total_changes()`.
    pub(crate) total_changes: i64,
}

/// Encodes one result: call [`Encoder::columns`], then [`Encoder::row`] for each row, then [`Encoder::end`].
#[derive(Debug)]
pub(crate) struct Encoder {
    form: Form,
    keys: ObjectKeys,
    rows: u64,
    /// Set this before [`Encoder::end`].
    usage: RowUsage,
}

impl Encoder {
    pub(crate) fn new(form: Form) -> Encoder {
        Encoder { form, keys: ObjectKeys::default(), rows: 0, usage: RowUsage::default() }
    }

    /// Writes everything that precedes the first row. Statements that return no rows have no columns.
    pub(crate) fn columns(&mut self, out: &mut Vec<u8>, names: &[String], types: &[String]) {
        if self.form.repeats_names() {
            self.keys = ObjectKeys::new(names);
        }
        let columns = names.iter().zip(types).map(|(name, kind)| (name, (!kind.is_empty()).then_some(kind)));
        match self.form {
            Form::Json(..) => {
                write_columns(out, names, types);
                out.extend_from_slice(b",\"rows\":[");
            }
            Form::Lines(Rows::Arrays, _) => {
                write_columns(out, names, types);
                out.extend_from_slice(b"}\n");
            }
            Form::Lines(Rows::Objects, _) => {}
            Form::Csv => csv::write_header(out, names),
            Form::Legacy => out.push(b'['),
            Form::Plain => {
                out.extend_from_slice(b"{\"results\":{\"columns\":");
                write_strings(out, names);
                out.extend_from_slice(b",\"rows\":[");
            }
            Form::Hrana { dialect: Dialect::Protobuf, .. } => hrana_protobuf::write_columns(out, 1, columns),
            Form::HranaEntries { dialect: Dialect::Protobuf, step, .. } => write_entry(out, 1, |out| {
                write_number(out, 1, step as u64);
                hrana_protobuf::write_columns(out, 2, columns);
            }),
            Form::Hrana { .. } => {
                out.extend_from_slice(b"{\"cols\":");
                hrana::write_columns(out, columns);
                out.extend_from_slice(b",\"rows\":[");
            }
            Form::HranaEntries { step, .. } => {
                out.extend_from_slice(format!("{{\"type\":\"step_begin\",\"step\":{step},\"cols\":").as_bytes());
                hrana::write_columns(out, columns);
                out.extend_from_slice(b"}\n");
            }
        }
    }

    pub(crate) fn row(&mut self, out: &mut Vec<u8>, values: &[ValueRef<'_>]) {
        if !self.form.shown().rows {
            return;
        }
        let style = self.form.style();
        if self.rows > 0
            && !self.form.is_streamed()
            && !matches!(self.form, Form::Hrana { dialect: Dialect::Protobuf, .. })
        {
            out.push(b',');
        }
        match self.form {
            Form::Json(Rows::Arrays, _) | Form::Lines(Rows::Arrays, _) => write_array(out, values, style),
            Form::Json(Rows::Objects, _) | Form::Lines(Rows::Objects, _) | Form::Legacy => {
                self.keys.write_object(out, values, style);
            }
            Form::Csv => csv::write_row(out, values),
            Form::Plain => write_list(out, values, hrana::write_plain_value),
            Form::Hrana { dialect: Dialect::Protobuf, .. } => {
                write_message(out, 2, |out| hrana_protobuf::write_row(out, values))
            }
            Form::HranaEntries { dialect: Dialect::Protobuf, .. } => {
                write_entry(out, 4, |out| hrana_protobuf::write_row(out, values))
            }
            Form::Hrana { dialect, .. } => hrana::write_row(out, values, dialect),
            Form::HranaEntries { dialect, .. } => {
                out.extend_from_slice(b"{\"type\":\"row\",\"row\":");
                hrana::write_row(out, values, dialect);
                out.extend_from_slice(b"}\n");
            }
        }
        if matches!(self.form, Form::Lines(..)) {
            out.push(b'\n');
        }
        self.rows += 1;
    }

    /// Writes everything after the last row.
    pub(crate) fn end(&self, out: &mut Vec<u8>, end: RowCounts) {
        match self.form {
            Form::Json(_, integers) => {
                out.extend_from_slice(b"],");
                write_end(out, end, self.usage, integers);
                out.push(b'}');
            }
            Form::Lines(_, integers) => {
                out.extend_from_slice(b"{\"end\":true,\"rows\":");
                json::write(out, &self.rows);
                out.extend_from_slice(b",\"total_changes\":");
                json::write(out, &end.total_changes);
                out.push(b',');
                write_end(out, end, self.usage, integers);
                out.extend_from_slice(b"}\n");
            }
            Form::Csv => {}
            Form::Legacy => out.push(b']'),
            Form::Plain => {
                out.push(b']');
                write_usage(out, self.usage);
                out.extend_from_slice(b"}}");
            }
            Form::Hrana { dialect: Dialect::Protobuf, .. } => hrana_protobuf::write_end(out, 3, end),
            Form::HranaEntries { dialect: Dialect::Protobuf, .. } => {
                write_entry(out, 2, |out| hrana_protobuf::write_end(out, 1, end))
            }
            Form::Hrana { .. } => {
                out.extend_from_slice(b"],");
                hrana::write_end(out, end);
                write_usage(out, self.usage);
                out.push(b'}');
            }
            Form::HranaEntries { .. } => {
                out.extend_from_slice(b"{\"type\":\"step_end\",");
                hrana::write_end(out, end);
                out.extend_from_slice(b"}\n");
            }
        }
    }
}

/// Length of the longest JSON escape sequence, which stands for one byte of text.
pub(crate) const ESCAPE_BYTES_MAX: usize = 6;

/// Estimates an upper bound for a value's encoded size, so that memory can be reserved before a large value is written.
pub(crate) fn size_bound(value: &ValueRef<'_>) -> usize {
    let escapes =
        |text: &[u8]| (ESCAPE_BYTES_MAX - 1) * text.iter().filter(|byte| matches!(byte, ..b' ' | b'"' | b'\\')).count();
    match value {
        ValueRef::Text(text) if text.len() > SMALL => text.len() + escapes(text.as_bytes()),
        // Some formats encode blobs as hex.
        ValueRef::Blob(bytes) => 2 * bytes.len(),
        ValueRef::RawText(bytes) => (value.size() + escapes(bytes)).max(bytes.len().div_ceil(3) * 4),
        other => other.size(),
    }
}

/// Like [`size_bound`], for column names and types.
fn columns_bound(names: &[String], types: &[String]) -> usize {
    names.iter().chain(types).map(|text| ESCAPE_BYTES_MAX * text.len()).sum()
}

/// Writes `{"columns":[...],"types":[...]` and leaves the object open.
fn write_columns(out: &mut Vec<u8>, names: &[String], types: &[String]) {
    out.extend_from_slice(b"{\"columns\":");
    write_strings(out, names);
    out.extend_from_slice(b",\"types\":");
    write_strings(out, types);
}

/// Writes the trailing fields of a result, without enclosing braces.
fn write_end(out: &mut Vec<u8>, end: RowCounts, usage: RowUsage, integers: Integers) {
    out.extend_from_slice(b"\"rows_affected\":");
    json::write(out, &end.rows_affected);
    out.extend_from_slice(b",\"last_insert_rowid\":");
    write_integer(out, end.last_insert_rowid, integers);
    write_usage(out, usage);
    if let Some(slot) = end.slot {
        out.extend_from_slice(b",\"slot\":");
        json::write(out, &slot.0);
    }
}

/// Appends libsql's counts to the fields of an object.
fn write_usage(out: &mut Vec<u8>, usage: RowUsage) {
    out.extend_from_slice(b",\"rows_read\":");
    json::write(out, &usage.read);
    out.extend_from_slice(b",\"rows_written\":");
    json::write(out, &usage.written);
}

/// Runs `encode`, which writes results of about `bytes`. Large ones are encoded off the async threads.
async fn aside(bytes: usize, encode: impl FnOnce() -> Vec<u8> + Send + 'static) -> Vec<u8> {
    // The output is only charged once it exists.
    static LARGE_RESULTS: Semaphore = Semaphore::const_new(2);
    if bytes <= INLINE_BYTES_MAX {
        return encode();
    }
    let large = async {
        let permit = LARGE_RESULTS.acquire().await;
        blocking(move || (encode(), permit).0).await.expect("encoding fails only if no thread can be started")
    };
    Box::pin(large).await
}

/// The size of the results' values and names, in bytes.
fn results_bytes(results: &[StatementResult], form: Form) -> usize {
    let bytes = |result: &StatementResult| {
        let names: usize = result.columns.iter().chain(&result.types).map(String::len).sum();
        let repeats = if form.repeats_names() { result.rows.len() } else { 0 };
        names * (1 + repeats) + result.rows.iter().flatten().map(|value| value.as_ref().size()).sum::<usize>()
    };
    results.iter().map(bytes).sum()
}

/// Encodes a complete result.
pub(crate) async fn result(result: StatementResult, form: Form, slot: Option<Position>) -> Vec<u8> {
    aside(results_bytes(std::slice::from_ref(&result), form), move || {
        let mut out = Vec::with_capacity(INITIAL_CAPACITY);
        write_result(&mut out, &result, form, slot);
        out
    })
    .await
}

/// Encodes the result of a statement without columns or changes.
pub(crate) fn empty_result(form: Form) -> Vec<u8> {
    let mut out = Vec::new();
    write_result(&mut out, &StatementResult::default(), form, None);
    out
}

fn write_result(out: &mut Vec<u8>, result: &StatementResult, form: Form, slot: Option<Position>) {
    let mut encoder = Encoder { usage: result.usage, ..Encoder::new(form) };
    encoder.columns(out, &result.columns, &result.types);
    for row in &result.rows {
        let values: Vec<ValueRef<'_>> = row.iter().map(Value::as_ref).collect();
        encoder.row(out, &values);
    }
    let d3b::Counters { last_insert_rowid, total_changes, .. } = result.counters;
    encoder.end(out, RowCounts { slot, rows_affected: result.rows_affected, last_insert_rowid, total_changes });
}

/// Takes the per-statement results of a write. Catalogue changes have none.
pub(crate) fn take_results(outcome: &mut OperationResult) -> Vec<StatementResult> {
    if let OperationResult::Results(results) = outcome { std::mem::take(results) } else { Vec::new() }
}

/// Appends the `results` field of a JSON object to `out`.
pub(crate) async fn with_results(mut out: Vec<u8>, results: Vec<StatementResult>, form: Form) -> Vec<u8> {
    aside(results_bytes(&results, form), move || {
        write_results(&mut out, &results, form);
        out
    })
    .await
}

fn write_results(out: &mut Vec<u8>, results: &[StatementResult], form: Form) {
    out.extend_from_slice(b"\"results\":");
    write_list(out, results, |out, result| write_result(out, result, form, None));
}

/// Encodes the response to a batch as one line of JSON.
pub(crate) async fn batch(results: Vec<StatementResult>, form: Form, slot: Position) -> Vec<u8> {
    aside(results_bytes(&results, form), move || encode_batch(&results, form, slot)).await
}

fn encode_batch(results: &[StatementResult], form: Form, slot: Position) -> Vec<u8> {
    let mut out = vec![b'{'];
    write_results(&mut out, results, form);
    out.extend_from_slice(format!(",\"slot\":{slot}}}\n").as_bytes());
    out
}

/// Encodes the response to a catalogue change, or the stored outcome of a batch, which is small.
pub(crate) fn operation_result(outcome: &OperationResult, slot: Position) -> Vec<u8> {
    match outcome {
        OperationResult::Results(results) => encode_batch(results, Form::Json(Rows::Arrays, Integers::Numbers), slot),
        OperationResult::Catalogue { id, name, replaced } => {
            let name = serde_json::json!(name);
            format!("{{\"name\":{name},\"id\":\"{id}\",\"replaced\":{replaced},\"slot\":{slot}}}\n").into_bytes()
        }
    }
}

#[cfg(test)]
mod tests {
    use d3b::{Code, Counters, RowSink};

    use super::*;

    fn result() -> StatementResult {
        StatementResult {
            columns: vec!["id".to_owned(), "n".to_owned(), "id".to_owned()],
            types: vec!["INTEGER".to_owned(), String::new(), String::new()],
            rows: vec![
                vec![Value::Integer(1), Value::Text("a,\"b\"\n".to_owned()), Value::Blob(vec![0, 1, 2])],
                vec![Value::Null, Value::Text(String::new()), Value::Real(f64::INFINITY)],
            ],
            rows_affected: 2,
            counters: Counters { last_insert_rowid: 8, ..Counters::default() },
            usage: RowUsage { read: 5, written: 3 },
        }
    }

    #[track_caller]
    fn check(form: Form, expected: &str) {
        let mut out = Vec::new();
        write_result(&mut out, &result(), form, Some(Position(42)));
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn encodes_rows_as_json_arrays() {
        check(
            Form::Json(Rows::Arrays, Integers::Numbers),
            r#"{"columns":["id","n","id"],"types":["INTEGER","",""],"rows":[[1,"a,\"b\"\n",{"$blob":"AAEC"}],[null,"",{"$real":"inf"}]],"rows_affected":2,"last_insert_rowid":8,"rows_read":5,"rows_written":3,"slot":42}"#,
        );
    }

    #[test]
    fn encodes_rows_as_json_objects() {
        check(
            Form::Json(Rows::Objects, Integers::Strings),
            r#"{"columns":["id","n","id"],"types":["INTEGER","",""],"rows":[{"n":"a,\"b\"\n","id":{"$blob":"AAEC"}},{"n":"","id":{"$real":"inf"}}],"rows_affected":2,"last_insert_rowid":"8","rows_read":5,"rows_written":3,"slot":42}"#,
        );
    }

    #[test]
    fn encodes_legacy_format() {
        check(Form::Legacy, r#"[{"n":"a,\"b\"\n","id":"AAEC"},{"n":"","id":null}]"#);
    }

    #[test]
    fn encodes_ndjson_with_header_and_end_marker() {
        check(
            Form::Lines(Rows::Arrays, Integers::Numbers),
            "{\"columns\":[\"id\",\"n\",\"id\"],\"types\":[\"INTEGER\",\"\",\"\"]}\n\
             [1,\"a,\\\"b\\\"\\n\",{\"$blob\":\"AAEC\"}]\n[null,\"\",{\"$real\":\"inf\"}]\n\
             {\"end\":true,\"rows\":2,\"total_changes\":0,\"rows_affected\":2,\"last_insert_rowid\":8,\
             \"rows_read\":5,\"rows_written\":3,\"slot\":42}\n",
        );
        check(
            Form::Lines(Rows::Objects, Integers::Numbers),
            "{\"n\":\"a,\\\"b\\\"\\n\",\"id\":{\"$blob\":\"AAEC\"}}\n{\"n\":\"\",\"id\":{\"$real\":\"inf\"}}\n\
             {\"end\":true,\"rows\":2,\"total_changes\":0,\"rows_affected\":2,\"last_insert_rowid\":8,\
             \"rows_read\":5,\"rows_written\":3,\"slot\":42}\n",
        );
    }

    #[test]
    fn encodes_typed_hrana_values() {
        check(
            Form::Hrana { shown: ResultParts::ALL, dialect: Dialect::Json },
            r#"{"cols":[{"name":"id","decltype":"INTEGER"},{"name":"n","decltype":null},{"name":"id","decltype":null}],"rows":[[{"type":"integer","value":"1"},{"type":"text","value":"a,\"b\"\n"},{"type":"blob","base64":"AAEC"}],[{"type":"null"},{"type":"text","value":""},{"type":"float","value":1e999}]],"affected_row_count":2,"last_insert_rowid":"8","rows_read":5,"rows_written":3}"#,
        );
        check(
            Form::HranaEntries { shown: ResultParts { rows: false, summary: true }, step: 3, dialect: Dialect::Json },
            "{\"type\":\"step_begin\",\"step\":3,\"cols\":[{\"name\":\"id\",\"decltype\":\"INTEGER\"},\
             {\"name\":\"n\",\"decltype\":null},{\"name\":\"id\",\"decltype\":null}]}\n\
             {\"type\":\"step_end\",\"affected_row_count\":2,\"last_insert_rowid\":\"8\"}\n",
        );
    }

    #[test]
    fn csv_distinguishes_null_from_empty_string() {
        check(Form::Csv, "id,n,id\r\n1,\"a,\"\"b\"\"\n\",AAEC\r\n,\"\",inf\r\n");
    }

    #[test]
    fn encodes_empty_results() {
        let encode = |form| {
            let mut out = Vec::new();
            write_result(&mut out, &StatementResult::default(), form, Some(Position(1)));
            String::from_utf8(out).unwrap()
        };
        assert_eq!(encode(Form::Legacy), "[]");
        assert_eq!(encode(Form::Csv), "");
        assert_eq!(
            encode(Form::Json(Rows::Arrays, Integers::Numbers)),
            r#"{"columns":[],"types":[],"rows":[],"rows_affected":0,"last_insert_rowid":0,"rows_read":0,"rows_written":0,"slot":1}"#
        );
    }

    #[test]
    fn encodes_batch_and_catalogue_responses() {
        let out = operation_result(&OperationResult::Results(vec![result(), StatementResult::default()]), Position(7));
        let batch: serde_json::Value = serde_json::from_slice(&out).unwrap();
        assert_eq!(batch["slot"], 7);
        assert_eq!(batch["results"][0]["last_insert_rowid"], 8);
        assert_eq!(batch["results"][1].get("slot"), None);

        let name = d3b::DatabaseName::new("shop").unwrap();
        let id = d3b::DatabaseId::derive(&name, "k");
        let out = operation_result(&OperationResult::Catalogue { id, name, replaced: true }, Position(7));
        let change: d3b::api::DatabaseChange = serde_json::from_slice(&out).unwrap();
        assert_eq!(
            change,
            d3b::api::DatabaseChange {
                name: "shop".into(),
                id: id.to_string(),
                replaced: true,
                slot: 7,
                notices: vec![]
            }
        );
    }

    #[test]
    fn aborts_result_that_exceeds_limits() {
        let pool = d3b_replica::PermitPool::new("KiB of memory", 128);
        let memory = || crate::server::memory::Memory::new(&pool, d3b::Client::Host);
        let explained = |flag: &sink::Overflow| flag.get().map_or(Code::SqlError, |error| error.code);
        let too_large = || ApiError::new(Code::TooLarge, "");
        let mut sink = BufferSink::new(Form::Legacy, 100, too_large, memory());
        let flag = sink.overflow.clone();
        sink.columns(&["a".to_owned()], &[String::new()]).unwrap();
        let row = [ValueRef::Text("0123456789".into())];
        let rows = (0..20).take_while(|_| sink.row(&row).is_ok()).count();
        assert!(rows < 10);
        assert_eq!(explained(&flag), Code::TooLarge);
        let mut sink = BufferSink::new(Form::Legacy, 1 << 20, too_large, memory());
        let flag = sink.overflow.clone();
        sink.columns(&["a".to_owned()], &[String::new()]).unwrap();
        assert_eq!(explained(&flag), Code::SqlError);
        while sink.row(&row).is_ok() {}
        assert_eq!(explained(&flag), Code::Overloaded);
    }

    #[tokio::test]
    async fn streamed_names_are_charged_until_they_are_sent() {
        let pool = d3b_replica::PermitPool::new("KiB of memory", 16 << 10);
        for rows in [Rows::Arrays, Rows::Objects] {
            let memory = crate::server::memory::Memory::new(&pool, d3b::Client::Host);
            let (mut sink, mut chunks) = StreamSink::new(Form::Lines(rows, Integers::Numbers), memory);
            let send = move || sink.columns(&["a".repeat(1 << 20)], &[]).and_then(|()| sink.row(&[ValueRef::Null]));
            blocking(send).await.unwrap().unwrap();
            let chunk = chunks.recv().await.unwrap();
            assert!(pool.taken() >= 1 << 10, "{rows:?}");
            drop(chunk);
            assert_eq!(pool.taken(), 0);
        }
    }

    #[test]
    fn ndjson_reports_mid_stream_errors_but_csv_cannot() {
        let error = ApiError::new(Code::SqlError, "no");
        assert_eq!(Form::Csv.encode_error(&error), None);
        let line = Form::Lines(Rows::Arrays, Integers::Numbers).encode_error(&error).unwrap();
        let line: serde_json::Value = serde_json::from_slice(&line).unwrap();
        assert_eq!(line["error"]["status"], 400);
    }
}
