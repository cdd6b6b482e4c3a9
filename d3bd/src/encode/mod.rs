//! Encodes results: JSON, newline-delimited JSON, CSV, and the original wire form. Rows are encoded directly from
//! SQLite's values, without a copy.

pub(crate) mod dialect;
mod hrana;
pub(crate) mod hrana_error;
mod hrana_protobuf;
pub(crate) mod protobuf;
pub(crate) mod shape;
mod sink;

use d3b::csv;
use d3b::json::{
    self, Integers, NonJsonValues, ObjectKeys, Style, write_array, write_integer, write_list, write_strings,
};
use d3b::operation::StatementResult;
use d3b::{ApiError, OperationResult, Shown, Slot, Value, ValueRef};

use self::dialect::Dialect;
use self::hrana_protobuf::write_entry;
use crate::encode::protobuf::{write_message, write_number};
use crate::server::memory::SMALL;
pub(crate) use sink::{BufferSink, StreamSink};

/// The room with which the buffer of a result begins. Most results fit.
pub(crate) const USUAL_BYTES: usize = 512;

/// Whether rows are arrays or objects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Rows {
    /// Keeps columns with the same name apart.
    #[default]
    Arrays,
    /// If columns have the same name, the last one is kept.
    Objects,
}

/// The form of a result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// One JSON object with columns, types, rows and counts.
    Json(Rows, Integers),
    /// Newline-delimited JSON: a line with the columns (only if rows are arrays), a line for each row, and a line that
    /// marks the end.
    Lines(Rows, Integers),
    /// RFC 4180 with a header line.
    Csv,
    /// The original wire form: a JSON array of objects.
    Legacy,
    /// A result of the protocol Hrana.
    Hrana { shown: Shown, dialect: Dialect },
    /// The entries of a cursor of the protocol Hrana, for one step of its batch.
    HranaEntries { shown: Shown, step: usize, dialect: Dialect },
    /// A result as libsql had it before Hrana.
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

    /// Whether a result is sent while it is produced, so that its size is not bounded.
    pub(crate) fn is_streamed(self) -> bool {
        match self {
            Form::Json(..) | Form::Legacy | Form::Plain | Form::Hrana { .. } => false,
            Form::Lines(..) | Form::Csv | Form::HranaEntries { .. } => true,
        }
    }

    /// The parts of a result that the client gets.
    pub(crate) fn shown(self) -> Shown {
        match self {
            Form::Json(..) | Form::Lines(..) | Form::Plain => Shown::ALL,
            Form::Csv | Form::Legacy => Shown { rows: true, summary: false },
            Form::Hrana { shown, .. } | Form::HranaEntries { shown, .. } => shown,
        }
    }

    fn style(self) -> Style {
        match self {
            Form::Json(_, integers) | Form::Lines(_, integers) => Style { integers, non_json: NonJsonValues::Tagged },
            Form::Csv | Form::Legacy | Form::Plain | Form::Hrana { .. } | Form::HranaEntries { .. } => Style::LEGACY,
        }
    }
}

/// Counts that are known only when a statement has ended.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RowCounts {
    /// The slot of a write, or the slot up to which a read saw all writes. `None` for a statement of a batch.
    pub(crate) slot: Option<Slot>,
    /// Rows inserted, updated or deleted.
    pub(crate) rows_affected: u64,
    /// The row id of the last INSERT; 0 if there was none.
    pub(crate) last_insert_rowid: i64,
}

/// Encodes one result: call [`Encoder::columns`], then [`Encoder::row`] for each row, then [`Encoder::end`].
#[derive(Debug)]
pub(crate) struct Encoder {
    form: Form,
    keys: ObjectKeys,
    rows: u64,
}

impl Encoder {
    pub(crate) fn new(form: Form) -> Encoder {
        Encoder { form, keys: ObjectKeys::default(), rows: 0 }
    }

    /// Writes everything before the first row. A statement without rows has no columns.
    pub(crate) fn columns(&mut self, out: &mut Vec<u8>, names: &[String], types: &[String]) {
        if matches!(self.form, Form::Json(Rows::Objects, _) | Form::Lines(Rows::Objects, _) | Form::Legacy) {
            self.keys = ObjectKeys::new(names);
        }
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
            Form::Hrana { dialect: Dialect::Protobuf, .. } => hrana_protobuf::write_columns(out, 1, names, types),
            Form::HranaEntries { dialect: Dialect::Protobuf, step, .. } => write_entry(out, 1, |out| {
                write_number(out, 1, step as u64);
                hrana_protobuf::write_columns(out, 2, names, types);
            }),
            Form::Hrana { .. } => {
                out.extend_from_slice(b"{\"cols\":");
                hrana::write_columns(out, names, types);
                out.extend_from_slice(b",\"rows\":[");
            }
            Form::HranaEntries { step, .. } => {
                out.extend_from_slice(format!("{{\"type\":\"step_begin\",\"step\":{step},\"cols\":").as_bytes());
                hrana::write_columns(out, names, types);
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
                write_end(out, end, integers);
                out.push(b'}');
            }
            Form::Lines(_, integers) => {
                out.extend_from_slice(b"{\"end\":true,\"rows\":");
                out.extend_from_slice(self.rows.to_string().as_bytes());
                out.push(b',');
                write_end(out, end, integers);
                out.extend_from_slice(b"}\n");
            }
            Form::Csv => {}
            Form::Legacy => out.push(b']'),
            Form::Plain => out.extend_from_slice(format!("],\"rows_written\":{}}}}}", end.rows_affected).as_bytes()),
            Form::Hrana { dialect: Dialect::Protobuf, .. } => hrana_protobuf::write_end(out, 3, end),
            Form::HranaEntries { dialect: Dialect::Protobuf, .. } => {
                write_entry(out, 2, |out| hrana_protobuf::write_end(out, 1, end))
            }
            Form::Hrana { .. } => {
                out.extend_from_slice(b"],");
                hrana::write_end(out, end);
                out.push(b'}');
            }
            Form::HranaEntries { .. } => {
                out.extend_from_slice(b"{\"type\":\"step_end\",");
                hrana::write_end(out, end);
                out.extend_from_slice(b"}\n");
            }
        }
    }

    /// The line that reports an error after the beginning of the result was sent. `None` if the form has no place for
    /// it; then the connection must be cut.
    pub(crate) fn broken_off(&self, problem: &ApiError) -> Option<Vec<u8>> {
        match self.form {
            Form::Lines(..) => {
                let mut line = Vec::new();
                json::write(&mut line, &serde_json::json!({ "error": problem.to_json() }));
                line.push(b'\n');
                Some(line)
            }
            Form::HranaEntries { step, dialect, .. } => Some(hrana_error::step_error(step, problem, dialect)),
            Form::Json(..) | Form::Csv | Form::Legacy | Form::Plain | Form::Hrana { .. } => None,
        }
    }
}

/// About how many bytes a value takes at most when it is encoded. A large value is charged with this before it is written.
pub(crate) fn size_bound(value: &ValueRef<'_>) -> usize {
    match value {
        // JSON escapes a byte with up to six.
        ValueRef::Text(text) if text.len() > SMALL => {
            text.len() + 5 * text.bytes().filter(|byte| matches!(byte, ..b' ' | b'"' | b'\\')).count()
        }
        // Some formats use hexadecimal digits.
        ValueRef::Blob(bytes) => 2 * bytes.len(),
        other => other.size(),
    }
}

/// Writes `{"columns":[...],"types":[...]` and leaves the object open.
fn write_columns(out: &mut Vec<u8>, names: &[String], types: &[String]) {
    out.extend_from_slice(b"{\"columns\":");
    write_strings(out, names);
    out.extend_from_slice(b",\"types\":");
    write_strings(out, types);
}

/// Writes the members that describe the end of a result, without braces.
fn write_end(out: &mut Vec<u8>, end: RowCounts, integers: Integers) {
    out.extend_from_slice(b"\"rows_affected\":");
    json::write(out, &end.rows_affected);
    out.extend_from_slice(b",\"last_insert_rowid\":");
    write_integer(out, end.last_insert_rowid, integers);
    if let Some(slot) = end.slot {
        out.extend_from_slice(b",\"slot\":");
        json::write(out, &slot.0);
    }
}

/// Encodes a complete result.
pub(crate) fn write_result(out: &mut Vec<u8>, result: &StatementResult, form: Form, slot: Option<Slot>) {
    let mut encoder = Encoder::new(form);
    encoder.columns(out, &result.columns, &result.types);
    for row in &result.rows {
        let values: Vec<ValueRef<'_>> = row.iter().map(Value::as_ref).collect();
        encoder.row(out, &values);
    }
    let last_insert_rowid = result.counters.last_insert_rowid;
    encoder.end(out, RowCounts { slot, rows_affected: result.rows_affected, last_insert_rowid });
}

/// The results of the statements of a write. A change of the catalogue has none.
pub(crate) fn results(answer: &OperationResult) -> &[StatementResult] {
    if let OperationResult::Results(results) = answer { results } else { &[] }
}

/// Writes the member `results` of an object.
pub(crate) fn write_results(out: &mut Vec<u8>, answer: &OperationResult, form: Form) {
    out.extend_from_slice(b"\"results\":");
    write_list(out, results(answer), |out, result| write_result(out, result, form, None));
}

/// The answer to a batch, as a line.
pub(crate) fn batch(answer: &OperationResult, form: Form, slot: Slot) -> Vec<u8> {
    let mut out = vec![b'{'];
    write_results(&mut out, answer, form);
    out.extend_from_slice(format!(",\"slot\":{slot}}}\n").as_bytes());
    out
}

/// The answer to a batch or to a change of the catalogue.
pub(crate) fn answer(answer: &OperationResult, slot: Slot) -> Vec<u8> {
    let OperationResult::Catalogue { id, name, replaced } = answer else {
        return batch(answer, Form::Json(Rows::Arrays, Integers::Numbers), slot);
    };
    let name = serde_json::json!(name);
    format!("{{\"name\":{name},\"id\":\"{id}\",\"replaced\":{replaced},\"slot\":{slot}}}\n").into_bytes()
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
        }
    }

    #[track_caller]
    fn check(form: Form, expected: &str) {
        let mut out = Vec::new();
        write_result(&mut out, &result(), form, Some(Slot(42)));
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn json_rows_are_arrays() {
        check(
            Form::Json(Rows::Arrays, Integers::Numbers),
            r#"{"columns":["id","n","id"],"types":["INTEGER","",""],"rows":[[1,"a,\"b\"\n",{"$blob":"AAEC"}],[null,"",{"$real":"inf"}]],"rows_affected":2,"last_insert_rowid":8,"slot":42}"#,
        );
    }

    #[test]
    fn json_rows_are_objects_on_request() {
        check(
            Form::Json(Rows::Objects, Integers::Strings),
            r#"{"columns":["id","n","id"],"types":["INTEGER","",""],"rows":[{"n":"a,\"b\"\n","id":{"$blob":"AAEC"}},{"n":"","id":{"$real":"inf"}}],"rows_affected":2,"last_insert_rowid":"8","slot":42}"#,
        );
    }

    #[test]
    fn the_original_form_is_an_array_of_objects() {
        check(Form::Legacy, r#"[{"n":"a,\"b\"\n","id":"AAEC"},{"n":"","id":null}]"#);
    }

    #[test]
    fn lines_begin_with_columns_and_end_with_an_end() {
        check(
            Form::Lines(Rows::Arrays, Integers::Numbers),
            "{\"columns\":[\"id\",\"n\",\"id\"],\"types\":[\"INTEGER\",\"\",\"\"]}\n\
             [1,\"a,\\\"b\\\"\\n\",{\"$blob\":\"AAEC\"}]\n[null,\"\",{\"$real\":\"inf\"}]\n\
             {\"end\":true,\"rows\":2,\"rows_affected\":2,\"last_insert_rowid\":8,\"slot\":42}\n",
        );
        check(
            Form::Lines(Rows::Objects, Integers::Numbers),
            "{\"n\":\"a,\\\"b\\\"\\n\",\"id\":{\"$blob\":\"AAEC\"}}\n{\"n\":\"\",\"id\":{\"$real\":\"inf\"}}\n\
             {\"end\":true,\"rows\":2,\"rows_affected\":2,\"last_insert_rowid\":8,\"slot\":42}\n",
        );
    }

    #[test]
    fn hrana_names_the_type_of_every_value() {
        check(
            Form::Hrana { shown: Shown::ALL, dialect: Dialect::Json },
            r#"{"cols":[{"name":"id","decltype":"INTEGER"},{"name":"n","decltype":null},{"name":"id","decltype":null}],"rows":[[{"type":"integer","value":"1"},{"type":"text","value":"a,\"b\"\n"},{"type":"blob","base64":"AAEC"}],[{"type":"null"},{"type":"text","value":""},{"type":"float","value":1e999}]],"affected_row_count":2,"last_insert_rowid":"8"}"#,
        );
        check(
            Form::HranaEntries { shown: Shown { rows: false, summary: true }, step: 3, dialect: Dialect::Json },
            "{\"type\":\"step_begin\",\"step\":3,\"cols\":[{\"name\":\"id\",\"decltype\":\"INTEGER\"},\
             {\"name\":\"n\",\"decltype\":null},{\"name\":\"id\",\"decltype\":null}]}\n\
             {\"type\":\"step_end\",\"affected_row_count\":2,\"last_insert_rowid\":\"8\"}\n",
        );
    }

    #[test]
    fn csv_tells_null_from_empty_text() {
        check(Form::Csv, "id,n,id\r\n1,\"a,\"\"b\"\"\n\",AAEC\r\n,\"\",inf\r\n");
    }

    #[test]
    fn statements_without_rows() {
        let encode = |form| {
            let mut out = Vec::new();
            write_result(&mut out, &StatementResult::default(), form, Some(Slot(1)));
            String::from_utf8(out).unwrap()
        };
        assert_eq!(encode(Form::Legacy), "[]");
        assert_eq!(encode(Form::Csv), "");
        assert_eq!(
            encode(Form::Json(Rows::Arrays, Integers::Numbers)),
            r#"{"columns":[],"types":[],"rows":[],"rows_affected":0,"last_insert_rowid":0,"slot":1}"#
        );
    }

    #[test]
    fn batches_and_catalogue_answers_are_json() {
        let out = answer(&OperationResult::Results(vec![result(), StatementResult::default()]), Slot(7));
        let batch: serde_json::Value = serde_json::from_slice(&out).unwrap();
        assert_eq!(batch["slot"], 7);
        assert_eq!(batch["results"][0]["last_insert_rowid"], 8);
        assert_eq!(batch["results"][1].get("slot"), None);

        let name = d3b::DatabaseName::new("shop").unwrap();
        let id = d3b::DatabaseId::derive(&name, "k");
        let out = answer(&OperationResult::Catalogue { id, name, replaced: true }, Slot(7));
        let change: d3b::api::DatabaseChange = serde_json::from_slice(&out).unwrap();
        assert_eq!(
            change,
            d3b::api::DatabaseChange { name: "shop".into(), id: id.to_string(), replaced: true, slot: 7 }
        );
    }

    #[test]
    fn a_result_that_grows_too_large_is_given_up() {
        let shares = d3b_replica::Shares::new("KiB of memory", 64);
        let memory = || super::super::memory::Memory::new(&shares, d3b::Client::Host);
        let explained = |flag: &sink::Overflow| {
            let [other, too_large] = [Code::SqlError, Code::TooLarge].map(|code| ApiError::new(code, ""));
            flag.explain(other, || too_large).code
        };
        let mut sink = BufferSink::new(Form::Legacy, 100, memory());
        let flag = sink.overflow();
        sink.columns(&["a".to_owned()], &[String::new()]).unwrap();
        let row = [ValueRef::Text("0123456789".into())];
        let rows = (0..20).take_while(|_| sink.row(&row).is_ok()).count();
        assert!(rows < 10);
        assert_eq!(explained(&flag), Code::TooLarge);
        let mut sink = BufferSink::new(Form::Legacy, 1 << 20, memory());
        let flag = sink.overflow();
        sink.columns(&["a".to_owned()], &[String::new()]).unwrap();
        assert_eq!(explained(&flag), Code::SqlError);
        while sink.row(&row).is_ok() {}
        assert_eq!(explained(&flag), Code::Overloaded);
    }

    #[test]
    fn only_lines_have_a_place_for_errors() {
        let problem = ApiError::new(Code::SqlError, "no");
        assert_eq!(Encoder::new(Form::Csv).broken_off(&problem), None);
        let line = Encoder::new(Form::Lines(Rows::Arrays, Integers::Numbers)).broken_off(&problem).unwrap();
        let line: serde_json::Value = serde_json::from_slice(&line).unwrap();
        assert_eq!(line["error"]["status"], 400);
    }
}
