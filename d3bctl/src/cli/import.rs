//! Arguments for the `import` command.

use std::path::PathBuf;

use clap::{Args, ValueHint};
use d3b_import::{ImportOptions, TableColumn};

#[derive(Debug, Default, Args)]
pub struct Import {
    /// Database name
    pub db: String,
    /// Table name
    pub table: String,
    /// Input file, or - for standard input
    #[arg(value_hint = ValueHint::FilePath)]
    pub file: PathBuf,
    #[command(flatten)]
    pub options: ImportOptions,
    /// Override an inferred type with integer, real, text or blob; repeatable
    #[arg(long = "type", value_name = "COLUMN=TYPE", value_parser = parse_type, requires = "create")]
    pub types: Vec<TableColumn>,
    /// Resume an interrupted import even if the table's row count has changed since
    #[arg(long)]
    pub resume: bool,
    /// Import every row even if an interrupted import could be resumed
    #[arg(long, conflicts_with = "resume")]
    pub restart: bool,
}

fn parse_type(text: &str) -> Result<TableColumn, &'static str> {
    let (name, declared) = text.rsplit_once('=').unwrap_or_default();
    let column = TableColumn { name: name.to_owned(), declared: declared.to_ascii_uppercase() };
    let is_known = matches!(column.declared.as_str(), "INTEGER" | "REAL" | "TEXT" | "BLOB");
    is_known.then_some(column).ok_or("expected COLUMN=integer, COLUMN=real, COLUMN=text or COLUMN=blob")
}
