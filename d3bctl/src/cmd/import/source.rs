//! The input file, and the detection of its format and dialect. An ambiguous file is an error that names the option.

use std::io::{self, BufRead, BufReader, Read};

use d3b::Hasher;

use super::csv::{CsvReader, Dialect, declared_delimiter};
use super::json::JsonReader;
use super::rows::{ReadError, Row, is_number};
use crate::cli::{Import, ImportFormat, Quote};
use crate::output::progress::Indicator;
use crate::session::print_error;
use crate::transfer::InputFile;

const DELIMITERS: [u8; 4] = *b",;\t|";
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// How much of the file is used to detect the format and the delimiter.
const SAMPLE_BYTES: usize = 64 << 10;
const SAMPLE_ROWS: u64 = 100;

pub(super) struct Source {
    pub(super) file: InputFile,
    /// `None` for JSON.
    pub(super) dialect: Option<Dialect>,
    /// The file is one or more objects outside an array, although nothing says that it is NDJSON.
    pub(super) may_be_document: bool,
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
    pub(super) fn detect(file: InputFile, import: &Import) -> Result<Source, ReadError> {
        let mut source = Source { file, dialect: None, may_be_document: false };
        let mut sample = Vec::new();
        source.open()?.take(SAMPLE_BYTES as u64).read_to_end(&mut sample).map_err(|error| ReadError::new(1, error))?;
        if sample.iter().take(2).any(|byte| matches!(byte, 0 | 0xfe | 0xff)) {
            return Err(ReadError::not_utf8(1));
        }
        let sample = String::from_utf8_lossy(&sample);
        let has_csv_options = import.delimiter.is_some()
            || import.quote.is_some()
            || !import.null.is_empty()
            || import.decimal_comma
            || import.no_header;
        let start: String = sample.chars().filter(|letter| !letter.is_whitespace()).take(2).collect();
        let extension = import.file.extension().map(|extension| extension.to_string_lossy().to_ascii_lowercase());
        let format = import.format.unwrap_or(match extension.as_deref() {
            Some("tsv" | "tab") => ImportFormat::Tsv,
            Some("ndjson" | "jsonl") => ImportFormat::Ndjson,
            Some("json") => ImportFormat::Json,
            _ if matches!(start.as_str(), "[{" | "[[" | "[]" | "[\"" | "{\"") => ImportFormat::Json,
            _ => ImportFormat::Csv,
        });
        if matches!(format, ImportFormat::Json | ImportFormat::Ndjson) {
            if has_csv_options {
                let reason = "--delimiter, --quote, --null, --decimal-comma and --no-header do not apply to JSON";
                return Err(ReadError::new(1, reason).hint("omit the option, or pass --format csv"));
            }
            source.may_be_document = format == ImportFormat::Json && start.starts_with('{');
            return Ok(source);
        }
        let first = sample.lines().next().unwrap_or_default();
        let quote = match import.quote {
            None if first.len() > 1 && first.starts_with('\'') && first.ends_with('\'') => {
                let error = ReadError::new(1, "the fields appear to be in single quotes");
                return Err(error.hint("pass --quote single, or --quote double to keep the single quotes"));
            }
            None | Some(Quote::Double) => Some(b'"'),
            Some(Quote::Single) => Some(b'\''),
            Some(Quote::None) => None,
        };
        let usual = Dialect { delimiter: if format == ImportFormat::Tsv { b'\t' } else { b',' }, quote };
        let mut dialect = match import.delimiter.or(declared_delimiter(sample.as_bytes())) {
            Some(delimiter) => Dialect { delimiter, quote },
            None if import.format == Some(ImportFormat::Tsv) => usual,
            None => source.detect_delimiter(usual, &sample)?,
        };
        if dialect.delimiter == b'\t' && import.quote.is_none() && !first.starts_with('"') {
            dialect = source.detect_quoting(dialect)?;
        }
        Ok(Source { dialect: Some(dialect), ..source })
    }

    fn detect_delimiter(&self, usual: Dialect, sample: &str) -> Result<Dialect, ReadError> {
        let mut candidates = Vec::new();
        for delimiter in DELIMITERS {
            let dialect = Dialect { delimiter, ..usual };
            let survey = self.survey(dialect, SAMPLE_ROWS)?;
            if survey.width > 1 && delimiter == b'\t' && usual.delimiter == b'\t' {
                return Ok(dialect);
            }
            if survey.width > 1 {
                candidates.push((dialect, survey));
            }
        }
        let mut regular = candidates.iter().filter(|(_, survey)| survey.is_regular);
        if let (Some((one, _)), Some((other, _))) = (regular.next(), regular.next()) {
            let [one, other] = [one, other].map(|dialect| char::from(dialect.delimiter));
            let error = ReadError::new(1, format!("the delimiter could be {one:?} or {other:?}"));
            return Err(error.hint("choose one with --delimiter"));
        }
        if let Some((dialect, _)) = candidates.iter().max_by_key(|(_, survey)| (survey.is_regular, survey.width)) {
            return Ok(*dialect);
        }
        let lines: Vec<Vec<&str>> =
            sample.trim().lines().take(20).map(|line| line.split_whitespace().collect()).collect();
        let is_table = lines.len() > 1 && lines.iter().all(|words| words.len() > 1 && words.len() == lines[0].len());
        if is_table && lines[1].iter().any(|word| is_number(word)) {
            let error = ReadError::new(1, "the fields appear to be separated by spaces");
            return Err(error.hint("pass --delimiter ' ', or --delimiter , to import a single column"));
        }
        Ok(usual)
    }

    /// Many TSV files have no quoting. In those, treating a leading `"` as a quote would merge rows.
    fn detect_quoting(&self, quoted: Dialect) -> Result<Dialect, ReadError> {
        let unquoted = Dialect { quote: None, ..quoted };
        let survey = self.survey(quoted, u64::MAX)?;
        if survey.is_regular && !survey.has_multiline_rows || !self.survey(unquoted, u64::MAX)?.is_regular {
            return Ok(quoted);
        }
        if survey.is_regular {
            let error = ReadError::new(1, "the file has different rows depending on whether \" is a quote");
            return Err(error.hint("pass --quote none if every line is a row, or else --quote double"));
        }
        print_error("note: the file is not valid as quoted TSV, so quotes are read as ordinary characters");
        Ok(unquoted)
    }

    fn survey(&self, dialect: Dialect, rows_max: u64) -> Result<Survey, ReadError> {
        let mut reader = CsvReader::new(self.open()?, dialect);
        let mut survey = Survey::default();
        for _ in 0..rows_max {
            match reader.next() {
                Ok(None) => break,
                Ok(Some(row)) if row.is_blank() => {}
                Ok(Some(row)) if survey.width == 0 || survey.width == row.fields.len() => {
                    survey.width = row.fields.len();
                    survey.has_multiline_rows |= reader.line > row.line;
                }
                Ok(Some(_)) | Err(_) => return Ok(survey),
            }
        }
        Ok(Survey { is_regular: true, ..survey })
    }

    /// Rewinds the file and skips its byte order mark. Only one reader can be in use at a time.
    fn open(&self) -> Result<impl BufRead, ReadError> {
        let failed = |error: io::Error| ReadError::new(1, error);
        let mut input = BufReader::new(self.file.rewound().map_err(failed)?);
        if input.fill_buf().map_err(failed)?.starts_with(BYTE_ORDER_MARK) {
            input.consume(BYTE_ORDER_MARK.len());
        }
        Ok(input)
    }

    /// Reads the rows from the start, and passes the file's bytes to `hasher`.
    pub(super) fn rows<'a>(
        &'a self,
        hasher: &'a mut Hasher,
        progress: &'a Indicator,
    ) -> Result<impl Iterator<Item = Result<Row, ReadError>>, ReadError> {
        let input = BufReader::new(Observed { input: self.open()?, hasher, progress });
        let mut reader = match self.dialect {
            Some(dialect) => Reader::Csv(CsvReader::new(input, dialect)),
            None => Reader::Json(JsonReader::new(input)),
        };
        Ok(std::iter::from_fn(move || match &mut reader {
            Reader::Csv(reader) => reader.next().transpose(),
            Reader::Json(reader) => reader.next().transpose(),
        }))
    }
}

enum Reader<R> {
    Csv(CsvReader<R>),
    Json(JsonReader<R>),
}

/// Hashes what it reads, and reports progress.
struct Observed<'a, R> {
    input: R,
    hasher: &'a mut Hasher,
    progress: &'a Indicator,
}

impl<R: Read> Read for Observed<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(buffer)?;
        self.hasher.update(&buffer[..read]);
        self.progress.set(self.hasher.length());
        Ok(read)
    }
}
