//! The three kinds of client. Each interprets responses as documented.

use d3b::{Code, Effect};
use d3b_tests::Http;
use d3b_tests::linked::LinkedProgram;
use serde_json::{Value, json};

use super::TIMEOUT;

/// What a response says about its statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    Success,
    /// It has had no effect, and never will.
    Failure,
    /// It has had no effect so far, but an earlier attempt may still be on its way.
    Refusal,
    /// It is a ROLLBACK of a transaction that has committed.
    AlreadyCommitted,
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Rest,
    Hrana,
    Library,
}

/// Runs a statement, and also returns the response's text.
pub type Connection = Box<dyn FnMut(&str) -> (Claim, String)>;

pub fn connect(protocol: Protocol, endpoint: &str, db: &str) -> Connection {
    let url = format!("{endpoint}/v1/db/{db}");
    match protocol {
        Protocol::Rest => rest(url),
        Protocol::Hrana => hrana(url),
        Protocol::Library => library(LinkedProgram::start(&[endpoint.to_owned()], db)),
    }
}

fn rest(url: String) -> Connection {
    let http = Http::persistent(TIMEOUT);
    let mut id = String::new();
    let mut has_lost_request = false;
    Box::new(move |sql| {
        let post = |path: &str, key, body| http.try_post(&format!("{url}/{path}"), key, &body);
        // A retry gives up on the lock sooner than a rival releases it.
        let timeout = if has_lost_request { "timeout=1s" } else { "timeout=30s" };
        let sent = match (sql, sql.strip_prefix("BEGIN ")) {
            (_, Some(mode)) => post("transactions", None, json!({"mode": mode.to_lowercase()})),
            ("COMMIT", _) => post(&format!("transactions/{id}/commit?{timeout}"), None, json!({})),
            ("ROLLBACK", _) => http.try_send("DELETE", &format!("{url}/transactions/{id}"), &[], ()),
            _ if id.is_empty() => post(&format!("query?{timeout}"), Some("key"), json!({"sql": sql})),
            _ => post(&format!("query?transaction={id}"), None, json!({"sql": sql})),
        };
        has_lost_request |= sent.is_err();
        let Ok(response) = sent else { return (Claim::Unknown, "no response".to_owned()) };
        if response.status == 201 {
            id = response.json::<d3b::api::OpenedTransaction>().transaction;
        }
        let claim = match (response.status >= 300).then(|| response.error()) {
            None => Claim::Success,
            Some(error) if error.effect == Effect::Unknown => Claim::Unknown,
            Some(error) if error.effect == Effect::Kept => Claim::AlreadyCommitted,
            Some(error) if error.code == Code::TransactionNotFound && sql == "ROLLBACK" => Claim::Success,
            Some(error) if error.settled => Claim::Failure,
            Some(_) => Claim::Refusal,
        };
        (claim, response.text())
    })
}

fn hrana(url: String) -> Connection {
    let http = Http::persistent(TIMEOUT);
    let mut baton = Value::Null;
    Box::new(move |sql| {
        let requests = ["PRAGMA busy_timeout = 0", sql].map(|sql| json!({"type": "execute", "stmt": {"sql": sql}}));
        let sent = http.try_post(&format!("{url}/v3/pipeline"), None, &json!({"baton": baton, "requests": requests}));
        let Ok(response) = sent else { return (Claim::Unknown, "no response".to_owned()) };
        let mut body: Value = response.expect(200).json();
        baton = body["baton"].take();
        let error = &body["results"][1]["error"];
        let claim = match error["code"].as_str() {
            None => Claim::Success,
            Some(_) if error.to_string().contains("the transaction was committed") => Claim::AlreadyCommitted,
            Some("OUTCOME_UNKNOWN") => Claim::Unknown,
            Some("TRANSACTION_TIMEOUT") => Claim::Failure,
            Some(_) => Claim::Refusal,
        };
        (claim, error.to_string())
    })
}

fn library(mut program: LinkedProgram) -> Connection {
    // With foreign keys, an autocommit write is a single request. The query fetches the schema.
    program.run_all("PRAGMA busy_timeout = 0; PRAGMA foreign_keys = ON; SELECT * FROM t");
    Box::new(move |sql| match program.run(sql) {
        Ok(_) => (Claim::Success, String::new()),
        Err(error) if error.contains("the transaction was committed") => (Claim::AlreadyCommitted, error),
        Err(error) if error.starts_with("SQLITE_IOERR") => (Claim::Unknown, error),
        Err(error) => (Claim::Failure, error),
    })
}
