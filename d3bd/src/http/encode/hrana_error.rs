//! Errors as Hrana has them: a message, and a code that is SQLite's where there is one.

use d3b::{Code, Problem};
use serde::Serialize;

#[derive(Serialize)]
pub(crate) struct Error {
    message: String,
    code: String,
}

impl From<&Problem> for Error {
    fn from(problem: &Problem) -> Error {
        let message = match &problem.hint {
            Some(hint) => format!("{} ({hint})", problem.detail),
            None => problem.detail.clone(),
        };
        Error { message, code: code(problem) }
    }
}

/// The line of a cursor that says that a step has failed.
pub(crate) fn step_error(step: usize, problem: &Problem) -> Vec<u8> {
    let entry = serde_json::json!({"type": "step_error", "step": step, "error": Error::from(problem)});
    format!("{entry}\n").into_bytes()
}

fn code(problem: &Problem) -> String {
    if let Some(name) = problem.sqlite_code.and_then(sqlite_name) {
        return name;
    }
    match problem.code {
        // Programs that know SQLite try again after this one.
        Code::Conflict | Code::Overloaded => "SQLITE_BUSY".to_owned(),
        Code::SqlError => "SQLITE_ERROR".to_owned(),
        Code::Constraint => "SQLITE_CONSTRAINT".to_owned(),
        Code::StatementDenied => "SQLITE_AUTH".to_owned(),
        Code::TooLarge => "SQLITE_TOOBIG".to_owned(),
        Code::DiskFull => "SQLITE_FULL".to_owned(),
        Code::Cancelled => "SQLITE_INTERRUPT".to_owned(),
        other => other.name().replace('-', "_").to_ascii_uppercase(),
    }
}

/// The name of an extended result code.
fn sqlite_name(code: i32) -> Option<String> {
    /// The primary codes, from 1.
    const PRIMARY: &str = "ERROR INTERNAL PERM ABORT BUSY LOCKED NOMEM READONLY INTERRUPT IOERR CORRUPT NOTFOUND FULL \
        CANTOPEN PROTOCOL EMPTY SCHEMA TOOBIG CONSTRAINT MISMATCH MISUSE NOLFS AUTH FORMAT RANGE NOTADB";
    /// The extended codes of constraints, from 1. Programs tell them apart.
    const CONSTRAINTS: &str =
        "CHECK COMMITHOOK FOREIGNKEY FUNCTION NOTNULL PRIMARYKEY TRIGGER UNIQUE VTAB ROWID PINNED DATATYPE";
    let at = |names: &'static str, number: i32| names.split(' ').nth(usize::try_from(number - 1).ok()?);
    match (at(PRIMARY, code & 0xff)?, code >> 8) {
        ("CONSTRAINT", extended @ 1..) => Some(format!("SQLITE_CONSTRAINT_{}", at(CONSTRAINTS, extended)?)),
        (primary, _) => Some(format!("SQLITE_{primary}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_those_of_sqlite() {
        let check = |sqlite_code, code, expected: &str| {
            let problem = Problem { sqlite_code, ..Problem::new(code, "") };
            assert_eq!(super::code(&problem), expected);
        };
        check(Some(2067), Code::Constraint, "SQLITE_CONSTRAINT_UNIQUE");
        check(Some(1555), Code::Constraint, "SQLITE_CONSTRAINT_PRIMARYKEY");
        check(Some(787), Code::Constraint, "SQLITE_CONSTRAINT_FOREIGNKEY");
        check(Some(3091), Code::Constraint, "SQLITE_CONSTRAINT_DATATYPE");
        check(Some(19), Code::Constraint, "SQLITE_CONSTRAINT");
        check(Some(1), Code::SqlError, "SQLITE_ERROR");
        check(Some(267), Code::SqlError, "SQLITE_CORRUPT");
        check(Some(0), Code::SqlError, "SQLITE_ERROR");
        check(None, Code::Conflict, "SQLITE_BUSY");
        check(None, Code::NoQuorum, "NO_QUORUM");
    }
}
