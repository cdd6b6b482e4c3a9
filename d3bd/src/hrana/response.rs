//! Response encoding in JSON and protobuf. The numeric literals are field numbers from the Hrana 3 specification.

use d3b::json::{self, write_list};
use d3b_replica::Inspection;

use super::protocol::tag_of;
use super::steps::HranaOutcome;
use crate::encode::dialect::Dialect;
use crate::encode::hrana_error::Error;
use crate::encode::protobuf::{write_bytes, write_message, write_number};
use crate::encode::{INITIAL_CAPACITY, hrana, hrana_protobuf};

/// The response to a successful request.
pub(super) enum HranaResponse {
    Empty,
    /// An encoded result.
    Statement(Vec<u8>),
    Batch(Vec<HranaOutcome>),
    Description(Inspection),
    Autocommit(bool),
}

impl HranaResponse {
    /// Writes the response's JSON field, without enclosing braces.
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
                    HranaOutcome::Failed(_) | HranaOutcome::Incomplete(_) | HranaOutcome::Skipped => {
                        out.extend_from_slice(b"null")
                    }
                });
                out.extend_from_slice(b",\"step_errors\":");
                write_list(out, outcomes, |out, outcome| json::write(out, &outcome.error(Dialect::Json)));
                out.push(b'}');
            }
            HranaResponse::Description(Inspection { parameters, columns, is_explain, is_readonly, .. }) => {
                out.extend_from_slice(b"\"result\":{\"params\":");
                write_list(out, parameters, |out, name| {
                    out.extend_from_slice(b"{\"name\":");
                    json::write(out, name);
                    out.push(b'}');
                });
                out.extend_from_slice(b",\"cols\":");
                hrana::write_columns(out, columns.iter().map(|(name, kind)| (name, kind.as_ref())));
                out.extend(format!(",\"is_explain\":{is_explain},\"is_readonly\":{is_readonly}}}").bytes());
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
                    let (map, value) = match (outcome, outcome.error(Dialect::Protobuf)) {
                        (HranaOutcome::Done(result), _) => (1, result),
                        (_, Some(error)) => (2, &error.encode(Dialect::Protobuf)),
                        (_, None) => continue,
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
                hrana_protobuf::write_columns(out, 2, found.columns.iter().map(|(name, kind)| (name, kind.as_ref())));
                write_number(out, 3, found.is_explain.into());
                write_number(out, 4, found.is_readonly.into());
            }),
            HranaResponse::Autocommit(is) => write_number(out, 1, (*is).into()),
        }
    }
}

/// Builds a pipeline response incrementally.
pub(super) struct PipelineResponse {
    dialect: Dialect,
    out: Vec<u8>,
}

impl PipelineResponse {
    pub fn new(dialect: Dialect) -> PipelineResponse {
        let mut out = Vec::with_capacity(2 * INITIAL_CAPACITY);
        if !dialect.is_protobuf() {
            out.extend_from_slice(b"{\"results\":[");
        }
        PipelineResponse { dialect, out }
    }

    /// Appends the result of a request of type `name`.
    pub fn push(&mut self, name: &str, result: Result<HranaResponse, Error>) {
        let out = &mut self.out;
        let dialect = self.dialect;
        match (result, dialect.is_protobuf()) {
            (Ok(response), true) => {
                let tag = tag_of(name).expect("only known request types can succeed");
                let write_response = |out: &mut Vec<u8>| write_message(out, tag, |out| response.write_protobuf(out));
                write_message(out, 3, |out| write_message(out, 1, write_response));
            }
            (Err(error), true) => write_message(out, 3, |out| write_bytes(out, 2, error.encode(dialect))),
            (Ok(response), false) => {
                out.extend_from_slice(b"{\"type\":\"ok\",\"response\":{\"type\":");
                json::write_string(out, name);
                out.push(b',');
                response.write_json(out);
                out.pop_if(|last| *last == b',');
                out.extend_from_slice(b"}},");
            }
            (Err(error), false) => {
                out.extend_from_slice(b"{\"type\":\"error\",\"error\":");
                out.extend(error.encode(dialect));
                out.extend_from_slice(b"},");
            }
        }
    }

    /// `base_url` is always null, so the client keeps its current URL. This also works behind a proxy.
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
