//! The statement being typed. Each input line extends it, completes it, or is a separate command.

use d3b::sql::{self, SqlToken, TokenKind};

use super::names::{self, is_command};

/// An action to take after a line.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DraftStep {
    /// Runs complete statements.
    Run(String),
    Command(String),
    Notice(String),
}

#[derive(Debug, Default)]
pub(super) struct Draft {
    /// The lines so far, each ending in a newline. Empty between statements.
    pub text: String,
}

impl Draft {
    pub fn add(&mut self, line: &str) -> Vec<DraftStep> {
        let command = line.trim();
        let is_first = self.text.is_empty();
        let name = command.split_whitespace().next().unwrap_or_default();
        if is_first && (is_command(command) || name.eq_ignore_ascii_case("help")) {
            return vec![DraftStep::Command(line.to_owned())];
        }
        let mut steps = Vec::new();
        // `.5` is a number.
        if is_command(command) && !command.trim_start_matches('.').starts_with(|c: char| c.is_ascii_digit()) {
            let help = "Ctrl-C discards the statement, \\? lists commands, and \\q quits";
            let notice = match self.open_quote() {
                None if name.starts_with('\\') => None,
                None if name.starts_with('.') && names::is_known(name.trim_end_matches(';')) => {
                    return vec![DraftStep::Command(line.to_owned())];
                }
                // This may be valid SQL: a column can be named help, and `.name` can follow a table.
                None => Some(format!("{name} was added to the unfinished statement; {help}")),
                Some(quote) => Some(format!("{name} is inside an unclosed {quote}; Ctrl-C discards the statement")),
            };
            steps.extend(notice.map(DraftStep::Notice));
        }
        self.text.extend([line, "\n"]);
        // Other lines cannot end a statement. Skipping them avoids quadratic time on long pastes.
        if !is_first && !line.contains([';', '/', '\\']) {
            return steps;
        }
        let command = self.take_command();
        let is_for_command = command.as_deref().is_some_and(names::takes_draft);
        if !is_for_command && sql::is_blank(self.unfinished()) {
            steps.push(DraftStep::Run(self.take()));
        }
        steps.extend(command.map(DraftStep::Command));
        steps
    }

    /// Clears the draft and returns its text.
    pub fn take(&mut self) -> String {
        std::mem::take(&mut self.text).trim_end().to_owned()
    }

    /// Removes a trailing command, as in `SELECT 1 \gx` or `SELECT 1; .tables`.
    fn take_command(&mut self) -> Option<String> {
        let rest = self.unfinished();
        let before = sql::tokens(rest).take_while(|token| token.text != "\\").map(|token| token.text.len()).sum();
        let length = if is_command(rest.trim()) { rest.len() } else { rest[before..].len() };
        let command = self.text.split_off(self.text.len() - length);
        if !self.text.ends_with('\n') {
            self.text.push('\n');
        }
        Some(command.trim().to_owned()).filter(|command| !command.is_empty())
    }

    /// Returns the text after the last complete statement.
    fn unfinished(&self) -> &str {
        let mut rest = self.text.as_str();
        // A semicolon after a backslash belongs to the command.
        while let Some(length) = sql::first_complete(rest)
            && sql::tokens(&rest[..length]).all(|token| token.text != "\\")
        {
            rest = &rest[length..];
        }
        rest
    }

    /// Returns the opening delimiter of any unclosed quote or comment.
    pub fn open_quote(&self) -> Option<&'static str> {
        // The text ends with a newline, so the last token is whitespace unless it is unclosed.
        let SqlToken { text, .. } = sql::tokens(&self.text).last()?;
        ["'", "\"", "`", "[", "/*"].into_iter().find(|quote| text.starts_with(quote))
    }

    /// Returns the token needed before the statement can run.
    pub fn awaited(&self) -> &'static str {
        let count = |text| sql::tokens(self.unfinished()).filter(|token| token.text == text).count();
        let words = sql::tokens(self.unfinished()).filter(|token| token.kind == TokenKind::Word);
        match self.open_quote() {
            Some("[") => "]",
            Some("/*") => "*/",
            Some(quote) => quote,
            None if count("(") > count(")") => ")",
            None if words.take(3).any(|word| word.is("TRIGGER")) && self.text.contains(';') => "END;",
            None => ";",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds in lines. `expected` lists the resulting steps, followed by the token still needed.
    #[track_caller]
    fn check(lines: &str, expected: &str) {
        let mut draft = Draft::default();
        let steps = lines.split('\n').flat_map(|line| draft.add(line)).map(|step| match step {
            DraftStep::Run(sql) => format!("run {sql}"),
            DraftStep::Command(command) => format!("command {command}"),
            DraftStep::Notice(_) => "notice".to_owned(),
        });
        let mut found: Vec<String> = steps.collect();
        found.extend((!draft.text.is_empty()).then(|| format!("wait {}", draft.awaited())));
        assert_eq!(found.join("|"), expected);
    }

    #[test]
    fn statement_may_span_lines() {
        check("SELECT 1; -- done", "run SELECT 1; -- done");
        check("SELECT\n\n.5;", "run SELECT\n\n.5;");
        check("SELECT 1; SELECT", "wait ;");
        check("SELECT ';", "wait '");
        check("SELECT 'it''s', (1", "wait )");
        check("/* a", "wait */");
        check("/* a\n*/", "run /* a\n*/");
        check("CREATE TRIGGER a INSERT ON t BEGIN SELECT 1;", "wait END;");
    }

    #[test]
    fn commands_are_never_silently_swallowed() {
        check("SELECT 1\n.tables\n\\x\n;", "command .tables|command \\x|run SELECT 1\n;");
        check("SELECT 1; .tables", "run SELECT 1;|command .tables");
        check("SELECT 1; \\d t;", "run SELECT 1;|command \\d t;");
        check("EXIT\nhelp select", "command EXIT|command help select");
        for word in ["help", "exit", "Quit", ".tabels"] {
            check(&format!("SELECT 1\n{word}"), "notice|wait ;");
        }
        check("SELECT '\n.tables\n\\q", "notice|notice|wait '");
    }

    #[test]
    fn sql_that_looks_like_a_command_stays_sql() {
        check("SELECT t\n.name,\nhelp\nFROM t;", "notice|notice|run SELECT t\n.name,\nhelp\nFROM t;");
        check("SELECT '\\q' -- \\q\n;", "run SELECT '\\q' -- \\q\n;");
    }

    #[test]
    fn statement_before_command_runs_once() {
        check("DELETE FROM t; \\g", "command \\g|wait ;");
        check("SELECT 1\\G", "command \\G|wait ;");
    }
}
