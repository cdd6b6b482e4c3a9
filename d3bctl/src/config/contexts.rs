//! Contexts: clusters under names that the user has given them, each with how to reach it and as whom.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::cli::{Globals, given};
use crate::config::files;
use crate::error::{CliError, Exit};

const FILE: &str = "contexts.toml";

/// The contexts of the user, as their file has them.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Contexts {
    /// The context of commands that name neither a context nor endpoints.
    pub current: Option<String>,
    #[serde(default, rename = "context")]
    pub by_name: BTreeMap<String, Context>,
}

/// The global options that tell how to reach a cluster, and as whom. A token itself is never saved, only its file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Context {
    pub endpoints: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cert: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
}

impl Contexts {
    /// The saved contexts; none if there is no file.
    pub fn load() -> Result<Contexts, CliError> {
        files::load(FILE)
    }

    pub fn save(&self) -> Result<(), CliError> {
        files::save(FILE, self)
    }

    pub fn get(&self, name: &str) -> Result<&Context, CliError> {
        let hint = "d3bctl context list shows them, and d3bctl context save makes one";
        self.by_name.get(name).ok_or_else(|| Exit::Usage.with_hint(format!("there is no context {name}"), hint))
    }
}

/// Adds what the context says to the options that the user has not given.
pub fn complete(globals: &Globals) -> Result<Globals, CliError> {
    let named = globals.context.clone().filter(|name| !name.is_empty());
    if named.is_none() && globals.has_endpoints() {
        // The token of a context is only for its own cluster.
        return Ok(globals.clone());
    }
    let contexts = Contexts::load()?;
    let Some(name) = named.or_else(|| contexts.current.clone()) else { return Ok(globals.clone()) };
    let context = contexts.get(&name)?.clone();
    let mut globals = Globals { context: Some(name), ..globals.clone() };
    if !globals.has_endpoints() {
        globals.endpoints = context.endpoints;
    }
    globals.ca = given(&globals.ca).or(context.ca);
    if given(&globals.cert).is_none() {
        globals.cert = context.cert;
        globals.key = given(&globals.key).or(context.key);
    }
    if !globals.has_credentials() {
        globals.token_file = context.token_file;
        globals.as_account = context.account;
    }
    Ok(globals)
}
