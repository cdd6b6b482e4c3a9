//! The shell's output settings and destination: the terminal, a file or a program.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, Write};
use std::rc::Rc;

use clap::ValueEnum as _;

use super::pager::Pager;
use super::words::{on_or_off, path};
use crate::cli::{Format, Globals};
use crate::error::{Result, at, rejected};
use crate::output::{Output, Records, SheetStyle, TableLayout};

/// Maximum column width for `.width`.
const WIDTH_MAX: usize = 1_000;

/// The table modes. The first name for each layout is the canonical one.
const LAYOUTS: &[(&str, TableLayout)] = &[
    ("table", TableLayout::Aligned),
    ("column", TableLayout::Aligned),
    ("columns", TableLayout::Aligned),
    ("box", TableLayout::Aligned),
    ("aligned", TableLayout::Aligned),
    ("list", TableLayout::Separated('|')),
    ("unaligned", TableLayout::Separated('|')),
    ("tabs", TableLayout::Separated('\t')),
    ("markdown", TableLayout::Markdown),
];

pub(super) struct ShellScreen {
    format: Format,
    pub style: SheetStyle,
    /// The terminal's width and height, or `None` if the shell is not interactive.
    pub terminal: Option<(usize, usize)>,
    pub has_pager: bool,
    /// Receives all results instead of standard output.
    pub redirection: Option<Redirection>,
    /// Receives only the next result.
    pub once: Option<Redirection>,
}

impl ShellScreen {
    pub fn new(globals: &Globals) -> ShellScreen {
        let color = globals.colors(io::stdout());
        let style = SheetStyle { color, records: Records::IfTruncationFails, ..SheetStyle::default() };
        ShellScreen { format: globals.format(), style, terminal: None, has_pager: true, redirection: None, once: None }
    }

    /// Returns the output for the next result.
    pub fn output(&mut self) -> Output {
        self.open(self.format, self.style.clone())
    }

    /// Returns the output for a schema description, which is a table in every mode.
    pub fn description(&mut self) -> Output {
        self.open(Format::Table, SheetStyle { color: self.style.color, ..SheetStyle::default() })
    }

    fn open(&mut self, format: Format, style: SheetStyle) -> Output {
        if let Some(redirection) = self.once.take().or_else(|| self.redirection.clone()) {
            return Output::to(Box::new(redirection), format, SheetStyle { color: false, ..style });
        }
        let out: Box<dyn Write> = match self.terminal {
            Some((_, lines)) if self.has_pager => Box::new(Pager::new(lines)),
            _ => Box::new(io::stdout()),
        };
        Output::to(out, format, SheetStyle { width: self.terminal.map(|(columns, _)| columns), ..style })
    }

    pub fn mode(&self) -> String {
        let layout = LAYOUTS.iter().find(|(_, layout)| self.format == Format::Table && *layout == self.style.layout);
        layout.map_or_else(|| format!("{:?}", self.format).to_lowercase(), |(name, _)| (*name).to_owned())
    }

    /// # Errors
    ///
    /// Fails if `mode` is not a known output mode.
    pub fn set_mode(&mut self, mode: &str) -> Result<()> {
        if let Some((_, layout)) = LAYOUTS.iter().find(|(name, _)| name.eq_ignore_ascii_case(mode)) {
            self.format = Format::Table;
            self.style.layout = *layout;
            return Ok(());
        }
        let modes = "table, csv, json, ndjson, line, list, tabs or markdown; .dump TABLE writes INSERTs";
        self.format =
            Format::from_str(mode, true).map_err(|_| rejected(format!("unknown mode {mode}; use {modes}")))?;
        Ok(())
    }

    pub fn records(&self) -> &'static str {
        match self.style.records {
            Records::Never => "never",
            Records::IfTruncationFails => "if a table is too wide even when truncated",
            Records::IfTooWide => "if a table is too wide",
            Records::Always => "always",
        }
    }

    /// Handles `\x`. Without an argument, toggles between on and off.
    ///
    /// # Errors
    ///
    /// Fails if `word` is neither a boolean nor `auto`.
    pub fn set_records(&mut self, word: Option<&str>) -> Result<()> {
        let on = |word| on_or_off(word).map_err(|_| rejected(format!("expected on, off or auto, not {word}")));
        self.style.records = match word {
            Some(word) if word.eq_ignore_ascii_case("auto") => Records::IfTooWide,
            Some(word) if on(word)? => Records::Always,
            None if self.style.records != Records::Always => Records::Always,
            Some(_) | None => Records::Never,
        };
        Ok(())
    }

    /// # Errors
    ///
    /// Fails if a width is not an integer, or its absolute value exceeds `WIDTH_MAX`.
    pub fn set_widths(&mut self, words: &[&str]) -> Result<()> {
        let width = |word: &&str| {
            let width = word.parse().ok().filter(|width: &isize| width.unsigned_abs() <= WIDTH_MAX);
            width.ok_or_else(|| rejected(format!("width must be between -{WIDTH_MAX} and {WIDTH_MAX}, not {word}")))
        };
        self.style.column_widths = words.iter().map(width).collect::<Result<_, _>>()?;
        Ok(())
    }
}

/// A file or program that receives results. Dropping the last clone waits for the program to exit.
#[derive(Clone)]
pub(super) struct Redirection {
    pub name: String,
    out: Rc<RefCell<dyn Write>>,
}

impl Redirection {
    /// Creates a file, or starts a program if `target` begins with `|`.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be created or the program cannot be started.
    pub fn open(target: &str) -> Result<Redirection> {
        let out: Rc<RefCell<dyn Write>> = match target.strip_prefix('|') {
            Some(line) => Rc::new(RefCell::new(Pager::pipe(line).map_err(at("sh"))?)),
            None => Rc::new(RefCell::new(File::create(path(target)).map_err(at(target))?)),
        };
        Ok(Redirection { name: target.to_owned(), out })
    }
}

impl Write for Redirection {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.borrow_mut().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
