//! Ties the defaults and limits in the documentation to their definitions.
//!
//! `tests/tidy/values/PAGE.txt` has a line for each quantity in a page: its source, and a phrase from the page with
//! the quantity in square brackets.
//!
//! ```text
//! STATEMENTS_MAX              up to [10,000] statements    a constant, or a function without parameters
//! hrana/stream.rs:BYTES_MAX   at most [16 MiB]             a constant whose name is not unique
//! --keep-alive                closed after [75 s]          the default of a setting
//! values.yaml@days:           valid for [730] days         the first number after a text in a file, ignoring spaces
//! --wait*2+PAUSE              gives up after [151 s]       a sum, difference, product or quotient, rounded down
//! ~--wait*2+PAUSE             about [150 s]                the same, to within 5%
//! -                           a [10 MB] photo              an example, a measurement, or another program's limit
//! ```
//!
//! Every size and duration outside a code block needs a line, so that a new one cannot go unchecked.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{SourceFile, check, files, rust};

/// Pages that consist of measurements.
const MEASURED: &[&str] = &["docs/internals/soak-test.md", "docs/reference/performance.md"];

const NUMBERS: &[&str] =
    &["zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten", "eleven", "twelve"];

const PREPOSITIONS: &[&str] =
    &[" within ", " for ", " than ", " after ", " about ", " up to ", " at most ", " at least "];

/// Unit names, with their value in milliseconds or bytes.
const UNITS: &[(&[&str], f64)] = &[
    (&["ms", "millisecond", "milliseconds", "byte", "bytes"], 1.0),
    (&["s", "second", "seconds", "kB", "KB"], 1e3),
    (&["min", "minute", "minutes"], 6e4),
    (&["h", "hour", "hours"], 36e5),
    (&["d", "day", "days"], 864e5),
    (&["week", "weeks"], 6048e5),
    (&["KiB"], 1_024.0),
    (&["MiB"], 1_048_576.0),
    (&["GiB"], 1_073_741_824.0),
    (&["TiB"], 1_099_511_627_776.0),
    (&["MB", "million"], 1e6),
    (&["GB", "billion"], 1e9),
];

fn unit(name: &str) -> Option<f64> {
    UNITS.iter().find(|(names, _)| names.contains(&name)).map(|(_, factor)| *factor)
}

/// Splits the number off the start of `text`, such as "1,000", "0.5", "five" or "half a".
fn number(text: &str) -> Option<(f64, &str)> {
    let digits = text.find(|c: char| !c.is_ascii_digit() && c != ',' && c != '.').unwrap_or(text.len());
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        let (digits, rest) = text.split_at(text[..digits].trim_end_matches([',', '.']).len());
        return Some((digits.replace(',', "").parse().ok()?, rest));
    }
    let articles = [("half an", 0.5), ("half a", 0.5), ("an", 1.0), ("a", 1.0), ("every", 1.0), ("each", 1.0)];
    let mut words = NUMBERS.iter().copied().zip((0..).map(f64::from)).chain(articles);
    words.find_map(|(word, value)| {
        let rest = text.get(word.len()..).filter(|rest| !rest.starts_with(char::is_alphanumeric))?;
        text[..word.len()].eq_ignore_ascii_case(word).then_some((value, rest))
    })
}

/// Parses a count, a duration in milliseconds or a size in bytes.
fn quantity(text: &str) -> Option<f64> {
    let (value, rest) = number(text)?;
    let name = rest.trim_start_matches([' ', '-']);
    Some(value * if name.is_empty() { 1.0 } else { unit(name)? })
}

/// Finds the sizes and durations in `text`. Without a preposition, "a second" is taken for an ordinal.
fn quantities(text: &str) -> impl Iterator<Item = Range<usize>> {
    let inside_word = |at: usize| text[..at].ends_with(|c: char| c.is_alphanumeric() || ".,_".contains(c));
    text.char_indices().filter(move |(at, _)| !inside_word(*at)).filter_map(move |(at, first)| {
        let (_, rest) = number(&text[at..])?;
        let word = text[at..text.len() - rest.len()].to_lowercase();
        let rest = rest.strip_prefix([' ', '-']).unwrap_or(rest);
        let name = rest.split(|c: char| !c.is_alphanumeric()).next()?;
        let follows_preposition = PREPOSITIONS.iter().any(|preposition| text[..at].ends_with(preposition));
        let counts = first.is_ascii_digit() || NUMBERS.contains(&word.as_str()) || follows_preposition;
        (counts && unit(name).is_some() && !name.ends_with("illion")).then(|| at..text.len() - rest.len() + name.len())
    })
}

/// The text of a Markdown or roff page on one line, without code blocks.
fn prose(page: &str) -> String {
    let mut in_code = false;
    let lines = page.lines().filter(|line| {
        in_code ^= line.trim_start().starts_with("```") || [".nf", ".fi"].contains(line);
        !in_code
    });
    lines.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ")
}

/// The offset of the brace that closes the block in which `code` starts.
fn closing_brace(code: &str) -> usize {
    let is_closing = |at: &usize| code[..*at].matches('{').count() == code[..*at].matches('}').count();
    code.match_indices('}').map(|(at, _)| at).find(is_closing).unwrap_or_default()
}

/// The constants, the functions without parameters, and the defaults of settings in shipped code.
struct Definitions {
    /// Each name's files and expressions.
    constants: BTreeMap<String, Vec<(String, String)>>,
    settings: String,
    files: Vec<SourceFile>,
}

impl Definitions {
    fn read() -> Definitions {
        let mut constants: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut settings = String::new();
        for source in rust("").iter().filter(|source| !source.is_test()) {
            let code = source.shipped().map(|(_, line)| line.trim()).collect::<Vec<_>>().join(" ");
            for definition in code.split("const ").skip(1).filter_map(|rest| rest.split(';').next()) {
                if let Some((name, rest)) = definition.split_once(": ")
                    && let Some((_, expression)) = rest.split_once(" = ")
                {
                    constants.entry(name.to_owned()).or_default().push((source.path.clone(), expression.to_owned()));
                }
            }
            for (name, rest) in code.split("fn ").skip(1).filter_map(|function| function.split_once("() -> ")) {
                let body = rest.split_once(" { ").map(|(_, body)| &body[..closing_brace(body)]).unwrap_or_default();
                constants.entry(name.to_owned()).or_default().push((source.path.clone(), body.to_owned()));
            }
            if source.path == "d3bd/src/config.rs" {
                settings = code;
            }
        }
        Definitions { constants, settings, files: files("") }
    }

    /// The value of a source, in milliseconds or bytes if it has a unit.
    fn value(&self, source: &str) -> Result<f64, String> {
        // Flags and paths contain `-` and `/` too, so these are operators only next to a digit or a capital letter.
        let is_operand = |c: char| c.is_ascii_digit() || c.is_ascii_uppercase();
        let is_operator = |&(at, sign): &(usize, &str)| {
            "+*".contains(sign) || source[..at].ends_with(is_operand) || source[at + 1..].starts_with(is_operand)
        };
        let last = |signs: [char; 2]| source.rmatch_indices(signs).find(is_operator);
        if let Some((at, sign)) = last(['+', '-']).or_else(|| last(['*', '/'])) {
            return self
                .evaluate("", &format!("{} {sign} {}", self.value(&source[..at])?, self.value(&source[at + 1..])?));
        }
        if let Ok(number) = source.parse() {
            return Ok(number);
        }
        if let Some((file, text)) = source.split_once('@') {
            return self.number_after(file, text).ok_or_else(|| format!("no {file} has a number after {text}"));
        }
        if let Some(flag) = source.strip_prefix("--") {
            let (_, row) = self.settings.split_once(&format!("\", \"{flag}\", \"")).ok_or("no such setting")?;
            return row.split('"').nth(2).and_then(quantity).ok_or_else(|| "its default is no quantity".to_owned());
        }
        let (file, name) = source.rsplit_once(':').unwrap_or(("", source));
        let factors = [("SECONDS", 1e3), ("DAYS", 864e5), ("KIB", 1_024.0), ("MIB", 1_048_576.0)];
        let factor = factors.into_iter().find(|(word, _)| name.split('_').any(|part| part == *word));
        Ok(self.constant(file, name)? * factor.map_or(1.0, |(_, factor)| factor))
    }

    /// The first number after `text` in a file of any language. It may be a shift.
    fn number_after(&self, file: &str, text: &str) -> Option<f64> {
        let file = self.files.iter().find(|it| it.path.ends_with(file))?;
        let code: String = file.text.split_whitespace().collect();
        let rest = code.split_once(text)?.1.trim_start_matches(|c: char| !c.is_ascii_digit());
        let number = rest.split(|c: char| !c.is_ascii_digit() && !"_<".contains(c)).next()?;
        self.evaluate("", &number.replace("<<", " << ")).ok()
    }

    fn constant(&self, file: &str, name: &str) -> Result<f64, String> {
        let (name, field) = name.split_once('.').map_or((name, None), |(name, field)| (name, field.parse().ok()));
        let all = self.constants.get(name).into_iter().flatten();
        match all.filter(|(path, _)| path.ends_with(file)).collect::<Vec<_>>()[..] {
            [(path, tuple)] if let Some(field) = field.filter(|_| tuple.starts_with('(')) => {
                self.evaluate(path, tuple[1..tuple.len() - 1].split(',').nth(field).unwrap_or_default())
            }
            [(path, expression)] => self.evaluate(path, expression),
            [] => Err(format!("no constant is named {name}")),
            _ => Err(format!("several constants are named {name}; add the file")),
        }
    }

    /// Evaluates the few kinds of constant expressions that limits are written in.
    fn evaluate(&self, file: &str, expression: &str) -> Result<f64, String> {
        let expression = expression.trim();
        let evaluate = |part| self.evaluate(file, part);
        // `if cfg!(test) { .. } else { .. }`
        if let Some((_, shipped)) = expression.split_once("else {") {
            return evaluate(shipped.trim_end_matches('}'));
        }
        // `test_override(..).unwrap_or(..)`
        if let Some((_, default)) =
            expression.strip_prefix("d3b::test_override").and_then(|it| it.split_once(".unwrap_or"))
        {
            return evaluate(default);
        }
        for operator in [" << ", " + ", " - ", " * ", " / ", " as "] {
            let is_outermost =
                |at: &usize| expression[..*at].matches('(').count() == expression[..*at].matches(')').count();
            let Some(at) = expression.rmatch_indices(operator).map(|(at, _)| at).find(is_outermost) else { continue };
            let left = evaluate(&expression[..at])?;
            let right = || evaluate(&expression[at + operator.len()..]);
            return Ok(match operator.trim() {
                "<<" => left * right()?.exp2(),
                "+" => left + right()?,
                "-" => left - right()?,
                "*" => left * right()?,
                "/" => (left / right()?).floor(),
                _ => left,
            });
        }
        if let Some((function, argument)) = expression.strip_suffix(')').and_then(|call| call.split_once('(')) {
            let factor = match function {
                _ if let Some(left) = function.strip_suffix(".saturating_mul") => evaluate(left)?,
                "" | "Ticks" | "Duration::from_millis" | "Capacity::new" => 1.0,
                _ if function.ends_with("Duration::from_secs") => 1e3,
                _ => return Err(format!("cannot evaluate {expression}")),
            };
            return Ok(evaluate(argument)? * factor);
        }
        let name = expression.rsplit("::").next().unwrap_or_default();
        let literal = expression.replace('_', "").replace("u16::MAX", "65535").parse();
        literal.or_else(|_| self.constant(file, name)).or_else(|_| self.constant("", name))
    }
}

/// Compares a page with its list of values.
fn violations(page: &SourceFile, list: &str, definitions: &Definitions) -> Vec<String> {
    let text = prose(&page.text);
    let mut found = Vec::new();
    let mut covered = Vec::new();
    for line in list.lines().filter(|line| !line.is_empty()) {
        let (source, phrase) = line.split_once(' ').unwrap_or((line, ""));
        let parts = phrase.trim().split_once('[').and_then(|(before, rest)| Some((before, rest.split_once(']')?)));
        let Some((before, (stated, after))) = parts else {
            found.push(format!("expected SOURCE and a phrase with a [quantity]: {line}"));
            continue;
        };
        let phrase = format!("{before}{stated}{after}");
        if !text.contains(&phrase) {
            found.push(format!("the page does not say \"{phrase}\""));
        }
        covered.extend(text.match_indices(&phrase).map(|(at, _)| at + before.len()));
        let (source, tolerance) = source.strip_prefix('~').map_or((source, 0.0), |source| (source, 0.05));
        match (source, definitions.value(source)) {
            ("-", _) => {}
            (_, Ok(value)) if quantity(stated).is_some_and(|stated| (stated - value).abs() <= value * tolerance) => {}
            (_, Ok(value)) => found.push(format!("\"{phrase}\", but {source} is {value}")),
            (_, Err(error)) => found.push(format!("{source}: {error}")),
        }
    }
    for range in quantities(&text).filter(|range| !covered.contains(&range.start)) {
        let before = &text[text.floor_char_boundary(range.start.saturating_sub(30))..range.start];
        found.push(format!("no line in tests/tidy/values/ covers \"{before}[{}]\"", &text[range]));
    }
    found.into_iter().map(|violation| format!("{}: {violation}", page.path)).collect()
}

#[test]
fn documented_values_match_their_definitions() {
    let definitions = Definitions::read();
    let name = |file: &SourceFile| file.path.rsplit('/').next().unwrap_or_default().to_owned();
    let mut lists: BTreeMap<_, _> =
        files("tests/tidy/values").into_iter().map(|list| (name(&list), list.text)).collect();
    // The other man pages are generated from the definitions and from man/written/.
    let is_page = |path: &str| {
        (path.starts_with("docs/") && path.ends_with(".md") && !MEASURED.contains(&path))
            || (path.starts_with("man/") && path.ends_with(".7"))
            || path.starts_with("man/written/")
            || ["ARCHITECTURE.md", "SECURITY.md"].contains(&path)
    };
    let mut found = Vec::new();
    for page in files("").iter().filter(|file| is_page(&file.path)) {
        let list = lists.remove(&format!("{}.txt", name(page))).unwrap_or_default();
        found.extend(violations(page, &list, &definitions));
    }
    found.extend(lists.keys().map(|list| format!("tests/tidy/values/{list} has no page")));
    check(found);
}

#[test]
fn finds_stale_and_unlisted_values() {
    let constant = |name: &str, expression: &str| (name.to_owned(), vec![("a.rs".to_owned(), expression.to_owned())]);
    let constants = [constant("IDLE", "Duration::from_secs(2 + 3)"), constant("BODY_KIB", "(1 << 10) * 2 as u64")];
    let settings = r#""a.b", "wait", "T", "75s","#.to_owned();
    let files = vec![SourceFile { path: "c/d-e.h".into(), text: "#define A 1\n#define B (4 << 10)".into() }];
    let definitions = Definitions { constants: constants.into(), settings, files };
    let list = "IDLE  expires in [five seconds]\nBODY_KIB  [2 MiB] body\n--wait  for [75 s]";
    let run = |text: &str| violations(&SourceFile { path: "p".into(), text: text.into() }, list, &definitions);
    let page = "It expires in\nfive seconds. A 2 MiB body waits for 75 s.\n```\nsleep 9s\n```\n";
    assert_eq!(run(page), [""; 0]);
    let unlisted = run(&format!("{page}Keys last 1,000 days."));
    assert!(matches!(&unlisted[..], [only] if only.ends_with("[1,000 days]\"")), "{unlisted:?}");
    assert_eq!(run(&format!("{page}A second lock expires within a second.")).len(), 1);
    let edited = run(&page.replace("75 s", "a while"));
    assert_eq!(edited, ["p: the page does not say \"for 75 s\""]);
    let stale =
        violations(&SourceFile { path: "p".into(), text: "in a second".into() }, "IDLE in [a second]", &definitions);
    assert_eq!(stale, ["p: \"in a second\", but IDLE is 5000"]);
    assert_eq!(definitions.value("IDLE+--wait/2*4-1000"), Ok(154_000.0));
    assert_eq!(definitions.value("c/d-e.h@defineB/3"), Ok(1_365.0));
    assert!(definitions.value("c/d-e.h@defineC").is_err());
    let rounded =
        |list: &str| violations(&SourceFile { path: "p".into(), text: "5 s".into() }, list, &definitions).len();
    assert_eq!(["IDLE+100 [5 s]", "~IDLE+100 [5 s]", "~IDLE+500 [5 s]"].map(rounded), [1, 0, 1]);
}
