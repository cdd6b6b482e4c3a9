//! Route metadata. Authorization, query validation, metric labels and the OpenAPI document all derive from it.

use hyper::Method;
use schemars::{JsonSchema, Schema, SchemaGenerator};

use super::parameters::{ConsistencyQuery, FormatQuery, OverdraftQuery, QuerySpec};
use crate::auth::access::Permission;

/// A media type and a function that generates its schema.
pub(crate) type Content = (&'static str, fn(&mut SchemaGenerator) -> Schema);

pub(crate) const JSON: &str = "application/json";
pub(crate) const NDJSON: &str = "application/x-ndjson";
pub(crate) const EVENT_STREAM: &str = "text/event-stream";
pub(crate) const OCTET_STREAM: &str = "application/octet-stream";

#[derive(Default)]
pub(crate) struct Route {
    /// Position in the list of all routes.
    pub(crate) index: usize,
    pub(crate) method: Method,
    /// The path template, such as `/v1/db/{db}/query`.
    pub(crate) path: String,
    pub(crate) permission: Permission,
    pub(crate) summary: &'static str,
    pub(crate) query: QuerySpec,
    pub(crate) request: Vec<Content>,
    /// The status code on success.
    pub(crate) status: u16,
    pub(crate) response: Vec<Content>,
    /// Whether errors are formatted for Hrana clients.
    pub(crate) is_hrana: bool,
    /// See [`Route::continues_transactions`].
    pub(crate) continues_transactions: bool,
    /// See [`Route::commits`].
    pub(crate) is_commit: bool,
}

impl Route {
    /// Accepts the `timeout` parameter on a `GET` route. The others accept it by default.
    pub(crate) fn timeout(&mut self) -> &mut Route {
        self.query.has_timeout = true;
        self
    }

    /// Rejects the `timeout` parameter, because the handler would not honor it.
    pub(crate) fn without_timeout(&mut self) -> &mut Route {
        self.query.has_timeout = false;
        self
    }

    /// Accepts `timeout` and the read consistency parameters.
    pub(crate) fn read_options(&mut self) -> &mut Route {
        self.query.declare::<ConsistencyQuery>();
        self.query.has_consistency = true;
        self.timeout()
    }

    /// Accepts the result format parameters.
    pub(crate) fn format(&mut self) -> &mut Route {
        self.query.declare::<FormatQuery>();
        self.query.has_format = true;
        self
    }

    /// Accepts the `overdraft` parameter.
    pub(crate) fn overdraft(&mut self) -> &mut Route {
        self.query.declare::<OverdraftQuery>();
        self.query.has_overdraft = true;
        self
    }

    /// Ignores undeclared query parameters instead of rejecting them. Browsers and third-party clients add their own.
    pub(crate) fn lenient(&mut self) -> &mut Route {
        self.query.is_lenient = true;
        self
    }

    /// Leaves it to the handler to [admit](super::context::RequestContext::admit) any work outside an open transaction.
    pub(crate) fn continues_transactions(&mut self) -> &mut Route {
        self.continues_transactions = true;
        self
    }

    /// Marks a commit. Its transaction ID acts as an idempotency key, so any request may be a retry.
    pub(crate) fn commits(&mut self) -> &mut Route {
        self.is_commit = true;
        self.continues_transactions()
    }

    pub(crate) fn hrana(&mut self) -> &mut Route {
        self.is_hrana = true;
        self.continues_transactions()
    }

    pub(crate) fn takes<T: JsonSchema>(&mut self) -> &mut Route {
        self.takes_as::<T>(JSON)
    }

    pub(crate) fn takes_as<T: JsonSchema>(&mut self, media_type: &'static str) -> &mut Route {
        self.request.push((media_type, SchemaGenerator::subschema_for::<T>));
        self
    }

    pub(crate) fn returns<T: JsonSchema>(&mut self) -> &mut Route {
        self.returns_as::<T>(JSON)
    }

    pub(crate) fn returns_as<T: JsonSchema>(&mut self, media_type: &'static str) -> &mut Route {
        self.response.push((media_type, SchemaGenerator::subschema_for::<T>));
        self
    }

    /// Documents a success status other than 200.
    pub(crate) fn status(&mut self, status: u16) -> &mut Route {
        self.status = status;
        self
    }
}
