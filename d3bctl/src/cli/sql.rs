//! The arguments of the commands that run SQL or move rows.

use std::path::PathBuf;

use clap::{Args, ValueEnum, ValueHint};

#[derive(Debug, Args)]
pub struct Query {
    /// The database
    pub db: String,
    /// The statement, or @FILE, or - for standard input; several statements take effect together, or none of them does
    #[arg(value_name = "SQL", required_unless_present = "batch", conflicts_with = "batch")]
    pub sql: Option<String>,
    /// Values for ?1, ?2, ...: a number, null, text:TEXT, blob:@FILE, blob:HEX, or any other text
    #[arg(value_name = "ARG", allow_negative_numbers = true)]
    pub args: Vec<String>,
    /// Take every value as text, whatever it looks like
    #[arg(long, conflicts_with_all = ["args_json", "batch"])]
    pub text: bool,
    /// Leave out the names of the columns; csv then has line feeds only, and line has only the values
    #[arg(long)]
    pub no_header: bool,
    /// All values as JSON: an array, or an object of names with their prefix, such as {":id":7}
    #[arg(long, value_name = "JSON", conflicts_with_all = ["args", "batch"])]
    pub args_json: Option<String>,
    /// Run a batch of statements, all or none: a file with the body of POST /v1/db/DB/batch, or with only its array of
    /// statements; - is standard input
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub batch: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct ShellArguments {
    /// The database to begin with; .open chooses another one
    pub db: Option<String>,
}

#[derive(Debug, Args)]
pub struct Import {
    /// The database
    pub db: String,
    /// The table
    pub table: String,
    /// The file; - is standard input
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: PathBuf,
    /// The format of the file; the default depends on its extension, and is csv for others
    #[arg(long, value_name = "FORMAT")]
    pub format: Option<ImportFormat>,
    /// Create the table, with types that fit all values; --dry-run shows them
    #[arg(long)]
    pub create: bool,
    /// Leave out rows whose primary key or UNIQUE value the table has already
    #[arg(long)]
    pub skip_existing: bool,
    /// The file has no line with the names of the columns
    #[arg(long)]
    pub no_header: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ImportFormat {
    /// Comma-separated values
    Csv,
    /// The same with tabs
    Tsv,
    /// One JSON object on each line
    Ndjson,
}

#[derive(Debug, Args)]
pub struct Migrate {
    /// The database
    pub db: String,
    /// The directory; the name of each file begins with its number and ends with .sql
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub directory: PathBuf,
}

#[derive(Debug, Args)]
pub struct Watch {
    /// The database
    pub db: String,
    /// Only the rows of this table
    pub table: Option<String>,
    /// The first slot; the default is to show new changes
    #[arg(long, value_name = "SLOT")]
    pub from: Option<u64>,
    /// The last slot; the default is to go on until interrupted
    #[arg(long, value_name = "SLOT")]
    pub to: Option<u64>,
    /// Make the database keep its changes from now on: the newest 64 MiB, which makes writes a little slower
    #[arg(long)]
    pub keep: bool,
    /// Drop the changes that the database keeps, and keep none from now on
    #[arg(long, conflicts_with_all = ["keep", "table", "from", "to"])]
    pub drop: bool,
}
