//! Writes the answers to requests, in JSON and in protobuf. The numbers are the tags of the specification of Hrana 3.

use d3b::ApiError;
use d3b::json::{self, write_list};
use d3b_replica::Inspection;
use serde_json::json;

use super::protocol::tag_of;
use super::steps::HranaOutcome;
use crate::encode::USUAL_BYTES;
use crate::encode::dialect::Dialect;
use crate::encode::hrana_error::{Error, encode_error};
use crate::encode::protobuf::{write_bytes, write_message, write_number};

/// What a request that has succeeded returns.
pub(super) enum HranaResponse {
    Empty,
    /// An encoded result.
    Statement(Vec<u8>),
    Batch(Vec<HranaOutcome>),
    Description(Inspection),
    Autocommit(bool),
}

impl HranaResponse {
    /// Writes the member that says it, without braces.
    pub fn write_json(&self, out: &mut Vec<u8>) {
        match self {
            HranaResponse::Empty => {}
            HranaResponse::Statement(result) => {
                out.extend_from_slice(b"\"result\":");
                out.extend_from_slice(result);
            }
            HranaResponse::Batch(outcomes) => {
                out.extend_from_slice(b"\"result\":{\"step_results\":");
                write_list(out, outcomes, |out, outcome| match outcome {
                    HranaOutcome::Done(result) => out.extend_from_slice(result),
                    HranaOutcome::Failed(_) | HranaOutcome::Skipped => out.extend_from_slice(b"null"),
                });
                out.extend_from_slice(b",\"step_errors\":");
                write_list(out, outcomes, |out, outcome| json::write(out, &outcome.problem().map(Error::from)));
                out.push(b'}');
            }
            HranaResponse::Description(Inspection { parameters, columns, is_explain, is_readonly }) => {
                let params: Vec<_> = parameters.iter().map(|name| json!({"name": name})).collect();
                let cols: Vec<_> = columns.iter().map(|(name, kind)| json!({"name": name, "decltype": kind})).collect();
                let result =
                    json!({"params": params, "cols": cols, "is_explain": is_explain, "is_readonly": is_readonly});
                out.extend_from_slice(b"\"result\":");
                json::write(out, &result);
            }
            HranaResponse::Autocommit(is) => out.extend_from_slice(format!("\"is_autocommit\":{is}").as_bytes()),
        }
    }

    fn write_protobuf(&self, out: &mut Vec<u8>) {
        match self {
            HranaResponse::Empty => {}
            HranaResponse::Statement(result) => write_bytes(out, 1, result),
            HranaResponse::Batch(outcomes) => write_message(out, 1, |out| {
                for (step, outcome) in (0..).zip(outcomes) {
                    let (map, value) = match outcome {
                        HranaOutcome::Done(result) => (1, result),
                        HranaOutcome::Failed(problem) => (2, &encode_error(problem, Dialect::Protobuf)),
                        HranaOutcome::Skipped => continue,
                    };
                    write_message(out, map, |out| {
                        write_number(out, 1, step);
                        write_bytes(out, 2, value);
                    });
                }
            }),
            HranaResponse::Description(found) => write_message(out, 1, |out| {
                for name in &found.parameters {
                    write_message(out, 1, |out| name.iter().for_each(|name| write_bytes(out, 1, name)));
                }
                for (name, kind) in &found.columns {
                    write_message(out, 2, |out| {
                        write_bytes(out, 1, name);
                        kind.iter().for_each(|kind| write_bytes(out, 2, kind));
                    });
                }
                write_number(out, 3, found.is_explain.into());
                write_number(out, 4, found.is_readonly.into());
            }),
            HranaResponse::Autocommit(is) => write_number(out, 1, (*is).into()),
        }
    }
}

/// The answer to a pipeline, while it is written.
pub(super) struct PipelineAnswer {
    dialect: Dialect,
    out: Vec<u8>,
}

impl PipelineAnswer {
    pub fn new(dialect: Dialect) -> PipelineAnswer {
        let mut out = Vec::with_capacity(2 * USUAL_BYTES);
        if !dialect.is_protobuf() {
            out.extend_from_slice(b"{\"results\":[");
        }
        PipelineAnswer { dialect, out }
    }

    /// Adds the result of a request of this type.
    pub fn push(&mut self, name: &str, result: Result<HranaResponse, ApiError>) {
        let out = &mut self.out;
        let dialect = self.dialect;
        match (result, dialect.is_protobuf()) {
            (Ok(response), true) => {
                let tag = tag_of(name).expect("only requests of known types succeed");
                let write_response = |out: &mut Vec<u8>| write_message(out, tag, |out| response.write_protobuf(out));
                write_message(out, 3, |out| write_message(out, 1, write_response));
            }
            (Err(problem), true) => write_message(out, 3, |out| write_bytes(out, 2, encode_error(&problem, dialect))),
            (Ok(response), false) => {
                out.extend_from_slice(b"{\"type\":\"ok\",\"response\":{\"type\":");
                json::write_string(out, name);
                out.push(b',');
                response.write_json(out);
                out.pop_if(|last| *last == b',');
                out.extend_from_slice(b"}},");
            }
            (Err(problem), false) => {
                json::write(out, &json!({"type": "error", "error": Error::from(&problem)}));
                out.push(b',');
            }
        }
    }

    /// There is never a `base_url`: the client goes on where it is, also behind a proxy.
    pub fn finish(mut self, baton: Option<String>) -> Vec<u8> {
        if !self.dialect.is_protobuf() {
            self.out.pop_if(|last| *last == b',');
            self.out.extend_from_slice(b"],\"baton\":");
            json::write(&mut self.out, &baton);
            self.out.extend_from_slice(b",\"base_url\":null}\n");
        } else if let Some(baton) = baton {
            write_bytes(&mut self.out, 1, baton);
        }
        self.out
    }
}
