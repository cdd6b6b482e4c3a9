//! Arguments for the `import` command.

use std::path::PathBuf;

use clap::{Args, ValueEnum, ValueHint};

#[derive(Debug, Default, Args)]
pub struct Import {
    /// Database name
    pub db: String,
    /// Table name
    pub table: String,
    /// Input file, or - for standard input
    #[arg(value_hint = ValueHint::FilePath)]
    pub file: PathBuf,
    /// File format; detected by default
    #[arg(long)]
    pub format: Option<ImportFormat>,
    /// Field delimiter: one character, or tab; detected by default
    #[arg(long, value_name = "CHAR", value_parser = parse_delimiter)]
    pub delimiter: Option<u8>,
    /// How fields are quoted; double by default, but detected for TSV
    #[arg(long)]
    pub quote: Option<Quote>,
    /// Unquoted text that means NULL, such as NA; repeatable; '' disables the detection of NULL markers
    #[arg(long, value_name = "MARKER", allow_hyphen_values = true)]
    pub null: Vec<String>,
    /// Read 1,5 as 1.5
    #[arg(long)]
    pub decimal_comma: bool,
    /// The file has no header line
    #[arg(long)]
    pub no_header: bool,
    /// The first line is a header, even if it contains only numbers
    #[arg(long, conflicts_with = "no_header")]
    pub header: bool,
    /// Create the table with inferred column types; preview them with --dry-run
    #[arg(long)]
    pub create: bool,
    /// Override an inferred type with integer, real or text; repeatable
    #[arg(long = "type", value_name = "COLUMN=TYPE", value_parser = parse_type, requires = "create")]
    pub types: Vec<(String, ColumnType)>,
    /// Skip rows that conflict with an existing primary key or UNIQUE value
    #[arg(long)]
    pub skip_existing: bool,
    /// Resume an interrupted import even if the table's row count has changed since
    #[arg(long)]
    pub resume: bool,
    /// Import every row even if an interrupted import could be resumed
    #[arg(long, conflicts_with = "resume")]
    pub restart: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ImportFormat {
    /// Values separated by commas or another delimiter
    Csv,
    /// Tab-separated values
    Tsv,
    /// An array of JSON objects
    Json,
    /// One JSON object per line
    Ndjson,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Quote {
    /// With double quotes, as in RFC 4180
    Double,
    /// With single quotes
    Single,
    /// Quotes are ordinary characters
    None,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ColumnType {
    Integer,
    Real,
    Text,
}

fn parse_delimiter(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !b"\"'\r\n".contains(byte) => Ok(*byte),
        _ => Err("expected tab, or one ASCII character that is not a quote or a newline"),
    }
}

fn parse_type(text: &str) -> Result<(String, ColumnType), &'static str> {
    let parsed =
        text.rsplit_once('=').and_then(|(name, kind)| Some((name.to_owned(), ColumnType::from_str(kind, true).ok()?)));
    parsed.ok_or("expected COLUMN=integer, COLUMN=real or COLUMN=text")
}
