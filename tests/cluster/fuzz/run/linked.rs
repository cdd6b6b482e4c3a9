//! Sends statements from a real program, through the drop-in library.

use d3b_tests::linked::LinkedProgram;
use rusqlite::ffi;
use serde_json::{Value, json};

use super::Run;
use super::sql::{Reply, Verdict};
use crate::failure::{Checked, elements};
use crate::model::Rows;
use crate::script::{LATIN_1, LOCAL_TIME, Request};

impl Run<'_> {
    pub(super) fn linked(&mut self, request: &Request, hours: u8) -> Checked {
        let session = self.database(&request.db).connect();
        session.run("PRAGMA foreign_keys = OFF").expect("failed to restore SQLite's default");
        let endpoint = self.system.url(request.machine, "");
        let zone = format!("XXX-{hours}");
        let mut environment = vec![("TZ", zone.as_str()), ("D3B_ENDPOINTS", &endpoint)];
        environment.extend(self.system.client.token.as_deref().map(|token| ("D3B_TOKEN", token)));
        let mut program = LinkedProgram::start_with(std::slice::from_ref(&endpoint), &request.db, &environment);
        for sql in &request.statements {
            let reply = match program.run(sql) {
                Ok(values) => Reply::Results(vec![values]),
                Err(message) => self.library_error(&request.db, program.code, message),
            };
            // The library has given up, so nothing can settle the outcome.
            self.database(&request.db).is_exact &= !matches!(reply, Reply::Lost(_));
            let in_zone = sql.replace(LOCAL_TIME, &format!("'{hours:02}:00:00'"));
            let verdict = self.judge(request, sql, reply, |_| match in_zone.strip_prefix(LATIN_1) {
                Some(sql) => session.run_latin1(sql).map(|()| Vec::new()),
                None => Ok(vec![as_strings(&session.run(&in_zone)?)]),
            })?;
            if verdict == Verdict::Skipped {
                break;
            }
            self.count("steps: linked statement");
        }
        // This fails if no transaction is open. Otherwise the next step would wait for its lock to expire.
        let _ = program.run("ROLLBACK");
        Ok(())
    }

    /// Translates an extended result code to the REST API's error.
    fn library_error(&self, db: &str, sqlite_code: i32, detail: String) -> Reply {
        let code = match sqlite_code & 0xff {
            ffi::SQLITE_IOERR => return Reply::Lost(detail),
            ffi::SQLITE_BUSY | ffi::SQLITE_ABORT => "busy",
            ffi::SQLITE_FULL if self.lacks_space(db, "quota-exceeded") => "quota-exceeded",
            ffi::SQLITE_FULL => "disk-full",
            _ => "sql-error",
        };
        Reply::Error(json!({ "type": code, "sqlite_code": sqlite_code, "detail": detail }))
    }
}

/// Converts rows to the result of [`LinkedProgram::run`].
fn as_strings(rows: &Rows) -> Vec<Value> {
    let convert = |value: &Value| if value.is_number() { json!(value.to_string()) } else { value.clone() };
    rows.iter().flat_map(elements).map(convert).collect()
}
