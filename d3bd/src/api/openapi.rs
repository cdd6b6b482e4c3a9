//! The description of the API for programs, made from the table of operations and the types of their bodies.

use std::borrow::Cow;

use d3b::api::MediaInfo;
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Value, json};

use super::parameters::Parameter;
use super::route::{Content, Route};
use crate::auth::access::Permission;

/// The document for these operations.
pub(crate) fn describe(operations: &[Route]) -> Value {
    let settings = SchemaSettings::draft2020_12().with(|settings| {
        settings.definitions_path = Cow::Borrowed("/components/schemas");
        settings.meta_schema = None;
    });
    let mut generator = settings.into_generator();
    let mut paths = json!({});
    for operation in operations {
        paths[&operation.path][operation.method.as_str().to_ascii_lowercase()] = operation.describe(&mut generator);
    }
    let problem = generator.subschema_for::<d3b::ApiErrorBody>();
    let schemas = generator.take_definitions(true);
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "d3b",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "d3b-http(7) explains the operations, parameters and errors.",
        },
        "paths": paths,
        "components": {
            "schemas": schemas,
            "responses": {
                "Problem": {
                    "description": "An error",
                    "content": { "application/problem+json": { "schema": problem } },
                },
                "HranaError": {
                    "description": "An error in the form of Hrana, or one that came before",
                    "content": {
                        "application/json": { "schema": { "type": "object" } },
                        "application/problem+json": { "schema": problem },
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
        // PUT tells by its status whether something was created or replaced.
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
            // No client needs credentials while the cluster has no accounts.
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

// Bodies that d3bd reads and writes without a type of their own, because their values go directly to and from SQLite.

/// Any bytes.
#[derive(JsonSchema)]
#[schemars(inline, extend("type" = "string", "format" = "binary"))]
pub(crate) struct Binary;

/// An object that another document describes: the specification of Hrana, or d3b-http(7).
#[derive(JsonSchema)]
#[schemars(rename = "Object")]
pub(crate) struct AnyObject {}

/// The result of a statement. A row is an array, or with format=objects an object.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
pub(crate) struct QueryResult {
    columns: Vec<String>,
    types: Vec<String>,
    rows: Vec<Value>,
    rows_affected: u64,
    last_insert_rowid: Value,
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
    /// Those that have columns, and then one for all other statements.
    results: Vec<QueryResult>,
    /// What `changes()` returns at the end.
    changes: i64,
    slot: u64,
}

/// A stored media file, with the results of the statement.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
pub(crate) struct MediaStored {
    #[schemars(flatten)]
    media: MediaInfo,
    results: Vec<QueryResult>,
}
