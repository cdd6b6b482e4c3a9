//! The `context` command: named cluster connections.

use std::path::PathBuf;

use serde::Serialize;

use crate::cli::{ContextCommand, Globals};
use crate::config::contexts::{Context, Contexts};
use crate::config::settings::Settings;
use crate::error::{Result, at};
use crate::output::{Column, Output, columns, json, text};

/// One row of `context list`.
#[derive(Serialize)]
struct ContextItem {
    name: String,
    current: bool,
    #[serde(flatten)]
    context: Context,
}

const COLUMNS: &[Column<ContextItem>] = columns![
    name,
    current,
    "endpoints" = |it| text(it.context.endpoints.join(",")),
    context.ca,
    context.token_file,
    context.account
];

pub(super) fn run(command: &ContextCommand, globals: &Globals, output: &mut Output) -> Result<()> {
    let mut contexts = Contexts::load()?;
    let message = match command {
        ContextCommand::List => {
            let Contexts { current, by_name } = contexts;
            let item = |(name, context)| ContextItem { current: current.as_ref() == Some(&name), name, context };
            let items: Vec<ContextItem> = by_name.into_iter().map(item).collect();
            return output.list(&json(&serde_json::json!({ "contexts": items })), COLUMNS, &items);
        }
        ContextCommand::Save(named) => {
            contexts.by_name.insert(named.name.clone(), saved(globals)?);
            contexts.current = Some(named.name.clone());
            format!("saved and switched to context {}", named.name)
        }
        ContextCommand::Use(named) => {
            contexts.get(&named.name)?;
            contexts.current = Some(named.name.clone());
            format!("switched to context {}", named.name)
        }
        ContextCommand::Leave => {
            contexts.current = None;
            "unset the default context".to_owned()
        }
        ContextCommand::Delete(named) => {
            contexts.get(&named.name)?;
            contexts.by_name.remove(&named.name);
            contexts.current = contexts.current.filter(|current| *current != named.name);
            format!("deleted context {}", named.name)
        }
    };
    contexts.save()?;
    output.summary(&message, &[("current", contexts.current)])
}

/// Builds a context from the command line. Paths are made absolute so that they work from any directory.
fn saved(globals: &Globals) -> Result<Context> {
    let absolute =
        |path: &Option<PathBuf>| path.clone().map(|path| std::path::absolute(&path).map_err(at(path))).transpose();
    Ok(Context {
        // Passwords are neither needed nor saved.
        endpoints: Settings::anonymous(globals)?.endpoints.iter().map(ToString::to_string).collect(),
        ca: absolute(&globals.ca)?,
        cert: absolute(&globals.cert)?,
        key: absolute(&globals.key)?,
        token_file: absolute(&globals.token_file)?,
        account: globals.account(),
    })
}
