//! The input file, and the detection of its format and dialect. An ambiguous file is an error that names the option.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek as _, SeekFrom};
use std::path::Path;

use d3b::fs::Observed;
use itertools::Either;

use crate::csv::{CsvReader, Dialect, declared_delimiter};
use crate::json::JsonReader;
use crate::options::{FileFormat, ImportOptions, Quote};
use crate::rows::{Diagnostic, Row, is_number};

const DELIMITERS: [char; 4] = [',', ';', '\t', '|'];
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// How much of the file is used to detect the format and the delimiter.
const SAMPLE_BYTES: usize = 64 << 10;
const SAMPLE_ROWS: u64 = 100;

type Observer<'a> = &'a dyn Fn(&[u8]) -> io::Result<()>;

/// A regular file with UTF-8 text, whose format is known.
pub struct Source {
    file: File,
    /// The byte offset at which the text starts.
    start: u64,
    /// `None` for JSON.
    dialect: Option<Dialect>,
    /// The file is one or more objects outside an array, although nothing says that it is NDJSON.
    pub(crate) may_be_document: bool,
    /// Quotes are read as ordinary characters, because the file would otherwise be malformed.
    pub(crate) ignores_quotes: bool,
}

/// The result of reading the file in a candidate dialect.
#[derive(Default)]
struct Survey {
    /// The number of fields in the first row.
    width: usize,
    /// Every row is well-formed and has `width` fields.
    is_regular: bool,
    has_multiline_rows: bool,
}

impl Source {
    /// Detects the format from the extension of `name` and from the content, unless `options` specify it. `observe` is as
    /// in [`Source::rows`]. The text starts at the file's current position.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or ambiguous, or if an option does not apply to its format.
    pub fn detect(
        mut file: File,
        name: &Path,
        options: &ImportOptions,
        observe: Observer<'_>,
    ) -> Result<Source, Diagnostic> {
        let start = file.stream_position().map_err(|error| Diagnostic::new(1, error))?;
        let mut source = Source { file, start, dialect: None, may_be_document: false, ignores_quotes: false };
        let mut sample = Vec::new();
        source.open()?.take(SAMPLE_BYTES as u64).read_to_end(&mut sample).map_err(|error| Diagnostic::new(1, error))?;
        if sample.iter().take(2).any(|byte| matches!(byte, 0 | 0xfe | 0xff)) {
            return Err(Diagnostic::not_utf8(1));
        }
        let sample = String::from_utf8_lossy(&sample);
        let has_csv_options = options.delimiter.is_some()
            || options.quote.is_some()
            || !options.null.is_empty()
            || options.decimal_comma
            || options.no_header;
        let start: String = sample.chars().filter(|letter| !letter.is_whitespace()).take(2).collect();
        let extension = name.extension().map(|extension| extension.to_string_lossy().to_ascii_lowercase());
        let format = options.format.unwrap_or(match extension.as_deref() {
            Some("tsv" | "tab") => FileFormat::Tsv,
            Some("ndjson" | "jsonl") => FileFormat::Ndjson,
            Some("json") => FileFormat::Json,
            _ if matches!(start.as_str(), "[{" | "[[" | "[]" | "[\"" | "{\"") => FileFormat::Json,
            _ => FileFormat::Csv,
        });
        if matches!(format, FileFormat::Json | FileFormat::Ndjson) {
            if has_csv_options {
                let reason = "--delimiter, --quote, --null, --decimal-comma and --no-header do not apply to JSON";
                return Err(Diagnostic::new(1, reason).hint("omit the option, or pass --format csv"));
            }
            source.may_be_document = format == FileFormat::Json && start.starts_with('{');
            return Ok(source);
        }
        let first = sample.lines().next().unwrap_or_default();
        let quote = match options.quote {
            None if first.len() > 1 && first.starts_with('\'') && first.ends_with('\'') => {
                let error = Diagnostic::new(1, "the fields appear to be in single quotes");
                return Err(error.hint("pass --quote single, or --quote double to keep the single quotes"));
            }
            None | Some(Quote::Double) => Some(b'"'),
            Some(Quote::Single) => Some(b'\''),
            Some(Quote::None) => None,
        };
        let usual = Dialect { delimiter: if format == FileFormat::Tsv { '\t' } else { ',' }, quote };
        let mut dialect = match options.delimiter.or(declared_delimiter(sample.as_bytes())) {
            Some(delimiter) => Dialect { delimiter, quote },
            None if options.format == Some(FileFormat::Tsv) => usual,
            None => source.detect_delimiter(usual, &sample, observe)?,
        };
        if dialect.delimiter == '\t' && options.quote.is_none() && !first.starts_with('"') {
            dialect = source.detect_quoting(dialect, observe)?;
            source.ignores_quotes = dialect.quote.is_none();
        }
        Ok(Source { dialect: Some(dialect), ..source })
    }

    /// Returns the field delimiter, or `None` for JSON.
    pub fn delimiter(&self) -> Option<char> {
        self.dialect.map(|dialect| dialect.delimiter)
    }

    fn detect_delimiter(&self, usual: Dialect, sample: &str, observe: Observer<'_>) -> Result<Dialect, Diagnostic> {
        let mut candidates = Vec::new();
        for delimiter in DELIMITERS {
            let dialect = Dialect { delimiter, ..usual };
            let survey = self.survey(dialect, SAMPLE_ROWS, observe)?;
            if survey.width > 1 && delimiter == '\t' && usual.delimiter == '\t' {
                return Ok(dialect);
            }
            if survey.width > 1 {
                candidates.push((dialect, survey));
            }
        }
        let mut regular = candidates.iter().filter(|(_, survey)| survey.is_regular);
        if let (Some((one, _)), Some((other, _))) = (regular.next(), regular.next()) {
            let error =
                Diagnostic::new(1, format!("the delimiter could be {:?} or {:?}", one.delimiter, other.delimiter));
            return Err(error.hint("choose one with --delimiter"));
        }
        if let Some((dialect, _)) = candidates.iter().max_by_key(|(_, survey)| (survey.is_regular, survey.width)) {
            return Ok(*dialect);
        }
        let lines: Vec<Vec<&str>> =
            sample.trim().lines().take(20).map(|line| line.split_whitespace().collect()).collect();
        let is_table = lines.len() > 1 && lines.iter().all(|words| words.len() > 1 && words.len() == lines[0].len());
        if is_table && lines[1].iter().any(|word| is_number(word)) {
            let error = Diagnostic::new(1, "the fields appear to be separated by spaces");
            return Err(error.hint("pass --delimiter ' ', or --delimiter , to import a single column"));
        }
        Ok(usual)
    }

    /// Many TSV files have no quoting. In those, treating a leading `"` as a quote would merge rows.
    fn detect_quoting(&self, quoted: Dialect, observe: Observer<'_>) -> Result<Dialect, Diagnostic> {
        let unquoted = Dialect { quote: None, ..quoted };
        let survey = self.survey(quoted, u64::MAX, observe)?;
        if survey.is_regular && !survey.has_multiline_rows || !self.survey(unquoted, u64::MAX, observe)?.is_regular {
            return Ok(quoted);
        }
        if survey.is_regular {
            let error = Diagnostic::new(1, "the file has different rows depending on whether \" is a quote");
            return Err(error.hint("pass --quote none if every line is a row, or else --quote double"));
        }
        Ok(unquoted)
    }

    fn survey(&self, dialect: Dialect, rows_max: u64, observe: Observer<'_>) -> Result<Survey, Diagnostic> {
        let input = BufReader::new(Observed { input: self.open()?, observe });
        let mut reader = CsvReader::new(input, dialect);
        let mut survey = Survey::default();
        for _ in 0..rows_max {
            match reader.next() {
                Ok(None) => break,
                Ok(Some(row)) if row.is_blank() => {}
                Ok(Some(row)) if survey.width == 0 || survey.width == row.fields.len() => {
                    survey.width = row.fields.len();
                    survey.has_multiline_rows |= reader.line > row.line;
                }
                // An interrupted survey says nothing about the dialect.
                Ok(Some(_)) | Err(_) => {
                    return observe(&[]).map(|()| survey).map_err(|error| Diagnostic::new(1, error));
                }
            }
        }
        Ok(Survey { is_regular: true, ..survey })
    }

    /// Rewinds the file and skips its byte order mark. Only one reader can be in use at a time.
    fn open(&self) -> Result<impl BufRead, Diagnostic> {
        let failed = |error: io::Error| Diagnostic::new(1, error);
        let mut input = BufReader::new(&self.file);
        input.seek(SeekFrom::Start(self.start)).map_err(failed)?;
        if input.fill_buf().map_err(failed)?.starts_with(BYTE_ORDER_MARK) {
            input.consume(BYTE_ORDER_MARK.len());
        }
        Ok(input)
    }

    /// Reads the rows from the start. `observe` receives the file's bytes, and can stop the reading with an error.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable. The iterator also fails for a malformed row, and must not be used after that.
    pub fn rows(
        &self,
        observe: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<impl Iterator<Item = Result<Row, Diagnostic>>, Diagnostic> {
        let input = BufReader::new(Observed { input: self.open()?, observe });
        let mut reader = match self.dialect {
            Some(dialect) => Either::Left(CsvReader::new(input, dialect)),
            None => Either::Right(JsonReader::new(input)),
        };
        Ok(std::iter::from_fn(move || reader.as_mut().either(CsvReader::next, JsonReader::next).transpose()))
    }
}
