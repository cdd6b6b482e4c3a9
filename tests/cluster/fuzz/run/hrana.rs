//! A Hrana client with user-defined functions.

use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD, Engine as _};
use serde_json::{Value, json};

use super::sql::Reply;
use crate::failure::{body, elements};
use crate::script::FUNCTION_RESULT;
use crate::system::System;

/// The server ends a statement after this many rounds of function calls.
const ROUNDS_MAX: usize = 1_000;

pub struct Stream {
    url: String,
    baton: Value,
}

impl Stream {
    pub fn new(url: String) -> Stream {
        Stream { url, baton: Value::Null }
    }

    pub fn execute(&mut self, system: &System, sql: &str, functions: &[String]) -> Reply {
        let declared: Value =
            functions.iter().map(|name| json!({ "name": name, "arity": -1, "deterministic": true })).collect();
        let outcome = json!({ "value": { "type": "text", "value": FUNCTION_RESULT } });
        let mut results = Vec::new();
        let mut context = Value::Null;
        for _ in 0..=ROUNDS_MAX {
            let functions = json!({ "declared": declared, "results": results, "context": context });
            let request = json!({ "type": "execute", "stmt": { "sql": sql, "functions": functions } });
            let result = match self.send(system, &request) {
                Ok(result) => result,
                Err(cause) => return Reply::Lost(cause),
            };
            let error = &result["error"];
            if error.is_null() {
                let rows = &result["response"]["result"]["rows"];
                return match elements(rows).iter().map(|row| elements(row).iter().map(decode).collect()).collect() {
                    Some(rows) => Reply::Results(vec![rows]),
                    None => Reply::Error(json!({ "type": "invalid-value", "rows": rows })),
                };
            }
            if matches!(error["problem"]["status"].as_u64(), Some(503 | 504)) {
                return Reply::Lost(error.to_string());
            }
            if error["code"] != "FUNCTION_RESULTS_MISSING" {
                return Reply::Error(error.get("problem").unwrap_or(error).clone());
            }
            context = error["context"].clone();
            results.extend(elements(&error["calls"]).iter().map(|it| json!({ "call": it["id"], "outcome": outcome })));
        }
        Reply::Error(json!({ "message": "the function calls never ended" }))
    }

    /// Rolls back the open transaction, if any.
    pub fn close(mut self, system: &System) {
        // If this fails, the transaction expires.
        let _ = self.send(system, &json!({ "type": "close" }));
    }

    fn send(&mut self, system: &System, request: &Value) -> Result<Value, String> {
        let pipeline = json!({ "baton": self.baton, "requests": [request] }).to_string();
        let response = system.client.attempt("POST", &self.url, None, pipeline.as_bytes())?;
        let mut body = body(&response);
        if response.status != 200 || body.is_null() {
            return Ok(json!({ "error": { "message": response.text() } }));
        }
        self.baton = body["baton"].take();
        Ok(body["results"][0].take())
    }
}

/// Converts a value to the encoding of the REST API. Returns `None` if it is invalid.
fn decode(value: &Value) -> Option<Value> {
    let bytes = || value["base64"].as_str().and_then(|text| BASE64_STANDARD_NO_PAD.decode(text).ok());
    match (value["type"].as_str(), &value["value"]) {
        (Some("null"), _) => Some(Value::Null),
        (Some("integer"), Value::String(digits)) => digits.parse::<i64>().ok().map(Value::from),
        (Some("float"), Value::String(infinity)) => Some(json!({ "$real": infinity })),
        (Some("float"), number) => number.as_f64().map(Value::from),
        (Some("text"), Value::String(text)) => Some(json!(text)),
        // The library's extension preserves text that is not UTF-8.
        (Some("text"), _) => bytes().map(|bytes| json!(String::from_utf8_lossy(&bytes))),
        (Some("blob"), _) => bytes().map(|bytes| json!({ "$blob": BASE64_STANDARD.encode(bytes) })),
        _ => None,
    }
}
