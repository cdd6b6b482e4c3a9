//! Contexts: named sets of connection options and credentials.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::cli::Globals;
use crate::config::files;
use crate::error::{Exit, Result};

const FILE: &str = "contexts.toml";

/// The contents of the user's contexts file.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Contexts {
    /// The default context, used when a command specifies neither a context nor endpoints.
    pub current: Option<String>,
    #[serde(default, rename = "context")]
    pub by_name: BTreeMap<String, Context>,
}

/// The global options that select a cluster and an identity. Only a token's path is saved, never the token.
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
    /// Loads the saved contexts. A missing file means there are none.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or malformed.
    pub fn load() -> Result<Contexts> {
        files::load(FILE)
    }

    /// Saves the contexts.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written.
    pub fn save(&self) -> Result<()> {
        files::save(FILE, self)
    }

    /// Looks up a context.
    ///
    /// # Errors
    ///
    /// Returns a usage error if it does not exist.
    pub fn get(&self, name: &str) -> Result<&Context> {
        let hint = "list contexts with d3bctl context list, or create one with d3bctl context save";
        self.by_name.get(name).ok_or_else(|| Exit::Usage.with_hint(format!("unknown context {name}"), hint))
    }
}

/// Fills in unset options from the selected context.
///
/// # Errors
///
/// Fails if the contexts file is unreadable or the context does not exist.
pub fn complete(globals: &Globals) -> Result<Globals> {
    let named = globals.context.clone().filter(|name| !name.is_empty());
    if named.is_none() && globals.has_endpoints() {
        // Never send a context's token to other endpoints.
        return Ok(globals.clone());
    }
    let contexts = Contexts::load()?;
    let Some(name) = named.or_else(|| contexts.current.clone()) else { return Ok(globals.clone()) };
    let context = contexts.get(&name)?.clone();
    let mut globals = Globals { context: Some(name), ..globals.clone() };
    if !globals.has_endpoints() {
        globals.endpoints = context.endpoints;
    }
    globals.ca = globals.ca.or(context.ca);
    if globals.cert.is_none() {
        globals.cert = context.cert;
        globals.key = globals.key.or(context.key);
    }
    if !globals.has_credentials() {
        globals.token_file = context.token_file;
        globals.as_account = context.account;
    }
    Ok(globals)
}
