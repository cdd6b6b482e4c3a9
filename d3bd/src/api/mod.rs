//! The HTTP API, with one module per resource.
//!
//! Each resource module declares its routes in a `routes` function, next to their handlers and query structs. `router` turns
//! the declarations into warp filters, and `routes` joins them. To add a route, write a handler and declare it:
//!
//! ```text
//! api.get(path!("media" / { file_id: FileId }), READ, get, "Download a media file")
//!     .read_options()
//!     .returns_as::<Binary>(OCTET_STREAM);
//!
//! async fn get(db: DatabaseName, file_id: FileId, query: GetQuery, ctx: &mut RequestContext) -> Result<Response>
//! ```
//!
//! Authorization, query validation, metric labels and the OpenAPI document all derive from that declaration.

mod cluster;
mod console;
pub(crate) mod context;
pub(crate) mod database;
pub(crate) mod message;
mod multipart;
mod openapi;
pub(crate) mod parameters;
mod range;
mod raw;
pub(crate) mod results;
pub(crate) mod route;
pub(crate) mod router;
pub(crate) mod routes;
pub(crate) mod statement;
