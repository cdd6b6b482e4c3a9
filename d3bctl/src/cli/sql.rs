//! Arguments for the commands that run SQL or transfer rows.

use std::path::PathBuf;

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{Args, ValueHint};

const MIGRATION_JOBS: u8 = 8;

#[derive(Debug, Args)]
pub struct Query {
    /// Database name
    pub db: String,
    /// SQL to run, @FILE, or - for standard input; multiple statements run atomically
    #[arg(required_unless_present = "batch", conflicts_with = "batch")]
    pub sql: Option<String>,
    /// Values for ?1, ?2, ...: a number, null, text:TEXT, blob:@FILE, blob:HEX, or any other text
    #[arg(value_name = "ARG", allow_negative_numbers = true)]
    pub args: Vec<String>,
    /// Bind every value as text
    #[arg(long, conflicts_with_all = ["args_json", "batch"])]
    pub text: bool,
    /// Omit column names; csv then uses LF line endings, and line prints only values
    #[arg(long)]
    pub no_header: bool,
    /// All values as JSON: an array, or an object with prefixed names such as {":id":7}
    #[arg(long, value_name = "JSON", conflicts_with_all = ["args", "batch"])]
    pub args_json: Option<String>,
    /// Run an atomic batch from a file containing the body of POST /v1/db/DB/batch, or just its statements array; - is
    /// standard input
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub batch: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct ShellArguments {
    /// Database to open; use .open to switch
    pub db: Option<String>,
}

#[derive(Debug, Clone, Args)]
pub struct Migrate {
    /// Database name, or a quoted pattern with *, ? or [...], such as 'tenant-*'
    pub db: String,
    /// Directory of numbered .sql files, or one created by D1, dbmate, Diesel, Drizzle, Flyway, golang-migrate, goose,
    /// Prisma or sqlx
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub directory: PathBuf,
    /// Show the state of each migration without applying or recording any; exit with 11 if one is pending
    #[arg(long)]
    pub status: bool,
    /// Check that the database has the schema of all migrations up to and including NAME, and record them as applied
    /// without running them; if NAME was edited after it was applied, only accept that edit
    #[arg(long, value_name = "NAME", conflicts_with = "ignore_missing")]
    pub baseline: Option<String>,
    /// Record the baseline without checking the database
    #[arg(long, requires = "baseline")]
    pub force: bool,
    /// Run each file as a tool with foreign keys on or off would; by default, as the tool for which it was written does
    #[arg(long, value_name = "SETTING", value_parser = PossibleValuesParser::new(["on", "off"]).map(|it| it == "on"))]
    pub foreign_keys: Option<bool>,
    /// Continue even if an applied migration has no file
    #[arg(long)]
    pub ignore_missing: bool,
    /// With a pattern: how many databases to migrate at the same time
    #[arg(short, long, value_name = "N", default_value_t = MIGRATION_JOBS, value_parser = clap::value_parser!(u8).range(1..=64))]
    pub jobs: u8,
}

#[derive(Debug, Args)]
pub struct Watch {
    /// Database name
    pub db: String,
    /// Only changes to this table
    pub table: Option<String>,
    /// First slot; by default only new changes are shown
    #[arg(long, value_name = "SLOT")]
    pub from: Option<u64>,
    /// Last slot; by default the command runs until interrupted
    #[arg(long, value_name = "SLOT")]
    pub to: Option<u64>,
    /// Enable change data capture; retains the latest 64 MiB of changes and slows writes slightly
    #[arg(long)]
    pub keep: bool,
    /// Disable change data capture and discard the retained changes
    #[arg(long, conflicts_with_all = ["keep", "table", "from", "to"])]
    pub drop: bool,
}
