//! The options of an import. They are d3bctl's flags, and the console sends them as JSON.

use clap::{Args, ValueEnum};
use serde::Deserialize;

#[derive(Debug, Clone, Default, Args, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ImportOptions {
    /// File format; detected by default
    #[arg(long)]
    pub format: Option<FileFormat>,
    /// Field delimiter: one character, or tab; detected by default
    #[arg(long, value_name = "CHAR", value_parser = parse_delimiter)]
    pub delimiter: Option<char>,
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
    /// Skip rows that conflict with an existing primary key or UNIQUE value
    #[arg(long)]
    pub skip_existing: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FileFormat {
    /// Values separated by commas or another delimiter
    Csv,
    /// Tab-separated values
    Tsv,
    /// An array of JSON objects
    Json,
    /// One JSON object per line
    Ndjson,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Quote {
    /// With double quotes, as in RFC 4180
    Double,
    /// With single quotes
    Single,
    /// Quotes are ordinary characters
    None,
}

fn parse_delimiter(text: &str) -> Result<char, &'static str> {
    let delimiter = if matches!(text, "tab" | "\\t") { Some('\t') } else { text.parse().ok() };
    delimiter
        .filter(|it| !"\"'\r\n".contains(*it))
        .ok_or("expected tab, or one character that is not a quote or a newline")
}
