//! How a run fails.

use std::fmt;

use d3b_tests::TestResponse;
use serde_json::Value;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Oracle {
    /// Results and contents are those of plain SQLite.
    Model,
    /// Replicas have the same contents and fingerprints.
    Agreement,
    /// No replica exits, exceeds its memory, logs an error or changes the epoch, unless a fault explains it.
    Health,
    /// Requests get a definite response, and replicas rejoin.
    Liveness,
    /// A valid request succeeds, or is refused for a documented reason.
    Response,
    /// A tenant token reaches only the database that it was created for.
    Access,
    /// The commands that `d3bctl status` suggests lead to a healthy cluster.
    Operator,
    Restore,
    Subscriber,
    Bystander,
    Cost,
    /// The test itself panicked.
    Harness,
}

#[derive(Debug, Clone)]
pub struct Failure {
    pub oracle: Oracle,
    /// What went wrong, without anything that varies between runs. The shrinker preserves it.
    pub symptom: String,
    pub detail: String,
}

impl Failure {
    pub fn is_like(&self, other: &Failure) -> bool {
        self.oracle == other.oracle && self.symptom == other.symptom
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}: {:.3000}", self.oracle, self.symptom, self.detail.trim())
    }
}

/// Why a run ends early.
#[derive(Debug, Clone)]
pub enum Stop {
    Failed(Failure),
    /// The databases have filled the disks, and only dropping them can help.
    DisksFull,
}

pub type Checked<T = ()> = Result<T, Stop>;

impl Oracle {
    pub fn fail<T>(self, symptom: impl Into<String>, detail: impl fmt::Display) -> Checked<T> {
        Err(Stop::Failed(Failure { oracle: self, symptom: symptom.into(), detail: detail.to_string() }))
    }

    /// Fails with the first row that differs.
    pub fn compare(self, symptom: &str, place: &str, found: &[Value], expected: &[Value]) -> Checked {
        let Some(at) = (0..found.len().max(expected.len())).find(|at| found.get(*at) != expected.get(*at)) else {
            return Ok(());
        };
        let [found, expected] = [found, expected].map(|rows| rows.get(at).map_or("nothing".into(), Value::to_string));
        self.fail(symptom, format!("{place}: found {found:.800}, expected {expected:.800}"))
    }
}

/// The body of a response, or null if it is not JSON.
pub fn body(response: &TestResponse) -> Value {
    serde_json::from_slice(&response.body).unwrap_or_default()
}

/// The error code of a response; empty if it succeeded.
pub fn code(response: &TestResponse) -> String {
    if response.status < 400 { String::new() } else { problem_code(&body(response)).to_owned() }
}

pub fn problem_code(problem: &Value) -> &str {
    problem["type"].as_str().and_then(|urn| urn.rsplit(':').next()).unwrap_or_default()
}

pub fn successful(response: TestResponse) -> Checked<TestResponse> {
    if response.status < 300 {
        return Ok(response);
    }
    let symptom = format!("unexpected {} {}", response.status, code(&response));
    Oracle::Response.fail(symptom, format!("{}: {}", response.what, response.text()))
}

/// The elements of a JSON array; none for any other value.
pub fn elements(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
