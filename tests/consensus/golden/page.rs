//! The page of a scene: comments, commands, and under each command its trace.
//!
//! A comment begins with `#`, a command with `> `, and a line of a trace with a space. Playing the scene makes the
//! traces.

#[derive(Debug, Clone, PartialEq, Eq)]
enum PageLine {
    /// A comment or an empty line.
    Text(String),
    Command(String),
}

/// A page without its traces.
#[derive(Debug)]
pub struct ScenePage {
    /// The lines with their numbers in the file.
    lines: Vec<(usize, PageLine)>,
}

/// A command that could not be played, or an expectation that does not hold.
#[derive(Debug)]
pub struct SceneError {
    /// The number of the line.
    pub line: usize,
    pub text: String,
}

impl ScenePage {
    pub fn parse(text: &str) -> ScenePage {
        let line = |(index, line): (usize, &str)| {
            let line = match line.strip_prefix("> ") {
                Some(command) => PageLine::Command(command.to_owned()),
                None if line.starts_with(' ') => return None,
                None => PageLine::Text(line.to_owned()),
            };
            Some((index + 1, line))
        };
        ScenePage { lines: text.lines().enumerate().filter_map(line).collect() }
    }

    pub fn has_header(&self) -> bool {
        matches!(self.lines.first(), Some((_, PageLine::Text(text))) if text.starts_with("# "))
    }

    /// Plays every command with `run`, which returns its trace. Returns the whole page.
    pub fn play(&self, mut run: impl FnMut(&str) -> Result<Vec<String>, String>) -> Result<String, SceneError> {
        let mut text = String::new();
        for (number, line) in &self.lines {
            match line {
                PageLine::Text(line) => text += &format!("{line}\n"),
                PageLine::Command(command) => {
                    text += &format!("> {command}\n");
                    let trace = run(command).map_err(|fault| SceneError {
                        line: *number,
                        text: format!("{command}: {fault}\nSo far:\n{text}"),
                    })?;
                    for line in trace {
                        text += &format!("  {line}\n");
                    }
                }
            }
        }
        Ok(text)
    }
}

/// The first line in which two pages differ.
pub fn first_difference(before: &str, after: &str) -> String {
    let equal = before.lines().zip(after.lines()).take_while(|(before, after)| before == after).count();
    let line = |text: &str| text.lines().nth(equal).unwrap_or_default().to_owned();
    format!("line {}\n- {}\n+ {}", equal + 1, line(before), line(after))
}

#[test]
fn playing_a_page_replaces_its_traces() {
    let page = ScenePage::parse("# why\n\n> one\n  old\n> two\n");
    let played = page.play(|command| Ok(vec![format!("new {command}")])).unwrap();
    assert_eq!(played, "# why\n\n> one\n  new one\n> two\n  new two\n");
}
