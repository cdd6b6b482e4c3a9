//! Generates the [OpenAPI 3.1](https://spec.openapis.org/oas/v3.1.0) document from the route declarations.

use std::borrow::Cow;

use d3b::api::MediaInfo;
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Value, json};

use super::parameters::Parameter;
use super::route::{Content, Route};
use crate::auth::access::Permission;

pub(crate) fn describe(routes: &[Route]) -> Value {
    let settings = SchemaSettings::draft2020_12().with(|settings| {
        settings.definitions_path = Cow::Borrowed("/components/schemas");
        settings.meta_schema = None;
    });
    let mut generator = settings.into_generator();
    let mut paths = json!({});
    for route in routes {
        paths[&route.path][route.method.as_str().to_ascii_lowercase()] = route.describe(&mut generator);
    }
    let error_schema = generator.subschema_for::<d3b::ApiErrorBody>();
    let schemas = generator.take_definitions(true);
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "d3b",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "See d3b-http(7) for details on operations, parameters and errors.",
        },
        "paths": paths,
        "components": {
            "schemas": schemas,
            "responses": {
                "Problem": {
                    "description": "An error",
                    "content": { "application/problem+json": { "schema": error_schema } },
                },
                "HranaError": {
                    "description": "A Hrana error, or an error raised before the Hrana handler ran",
                    "content": {
                        "application/json": { "schema": { "type": "object" } },
                        "application/problem+json": { "schema": error_schema },
                    },
                },
            },
            "securitySchemes": {
                "password": { "type": "http", "scheme": "basic" },
                "token": { "type": "http", "scheme": "bearer" },
            },
        },
    })
}

impl Route {
    fn describe(&self, generator: &mut SchemaGenerator) -> Value {
        let in_path = self.path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
        let in_path = in_path.map(|name| {
            let schema = match name {
                "slot" => json!({ "type": "integer", "minimum": 1 }),
                _ => json!({ "type": "string", "minLength": 1 }),
            };
            json!({ "name": name, "in": "path", "required": true, "schema": schema })
        });
        let parameters = self.query.parameters.iter().map(|Parameter { name, is_required, description, schema }| {
            json!({ "name": name, "in": "query", "required": is_required, "description": description, "schema": schema })
        });
        // PUT returns 201 when it creates and 200 when it replaces.
        let status = if self.method == "PUT" { "2XX".to_owned() } else { self.status.to_string() };
        let error = format!("#/components/responses/{}", if self.is_hrana { "HranaError" } else { "Problem" });
        let mut description = json!({
            "summary": self.summary,
            "parameters": in_path.chain(parameters).collect::<Vec<_>>(),
            "responses": {
                status: { "description": "Success", "content": content(&self.response, generator) },
                "default": { "$ref": error },
            },
            "x-needs": self.permission.to_string(),
        });
        if !self.request.is_empty() {
            description["requestBody"] = json!({ "content": content(&self.request, generator) });
        }
        if self.permission != Permission::Nothing {
            // The empty alternative applies while the cluster has no accounts.
            description["security"] = json!([{ "password": [] }, { "token": [] }, {}]);
        }
        description
    }
}

fn content(content: &[Content], generator: &mut SchemaGenerator) -> Value {
    let types =
        content.iter().map(|(media_type, schema)| ((*media_type).to_owned(), json!({ "schema": schema(generator) })));
    Value::Object(types.collect())
}

// Schemas for bodies that have no Rust type, because their values are passed directly to and from SQLite.

/// Arbitrary bytes.
#[derive(JsonSchema)]
#[schemars(inline, extend("type" = "string", "format" = "binary"))]
pub(crate) struct Binary;

/// An object described in the Hrana specification or in d3b-http(7).
#[derive(JsonSchema)]
#[schemars(rename = "Object")]
pub(crate) struct AnyObject {}

/// The result of a statement. Rows are arrays, or objects with format=objects.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
pub(crate) struct QueryResult {
    columns: Vec<String>,
    types: Vec<String>,
    rows: Vec<Value>,
    rows_affected: u64,
    last_insert_rowid: Value,
    /// Table rows and index entries that the statement visited. 0 in the response to a retry.
    rows_read: u64,
    /// Rows that it inserted, updated or deleted, including those of triggers. 0 in the response to a retry.
    rows_written: u64,
    slot: Option<u64>,
}

/// The results of a batch.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
pub(crate) struct BatchResults {
    results: Vec<QueryResult>,
    slot: u64,
}

/// The results of a script.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
pub(crate) struct ScriptResults {
    /// One result per statement that returns columns, followed by one for all other statements.
    results: Vec<QueryResult>,
    /// The final value of `changes()`.
    changes: i64,
    /// The final value of `total_changes()`.
    total_changes: i64,
    slot: u64,
}

/// A stored media file and the statement's results.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
pub(crate) struct MediaStored {
    #[schemars(flatten)]
    media: MediaInfo,
    results: Vec<QueryResult>,
}
