//! Operations on whole databases, their quotas and their media.

use d3b_tests::TestResponse;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;

use super::Run;
use crate::failure::{Checked, Oracle, code, successful};
use crate::model::{Database, Mark};

pub fn media_path(id: &str) -> String {
    format!("/media/{}", utf8_percent_encode(id, NON_ALPHANUMERIC))
}

pub fn media_bytes(id: &str, size: usize) -> Vec<u8> {
    format!("{size} {id}").bytes().cycle().take(size).collect()
}

/// The response that the model requires, unless a limit refuses the request.
#[derive(Clone, Copy)]
pub enum Required {
    Success,
    SuccessOr(&'static str),
    Error(&'static str),
}

impl Run<'_> {
    /// Sends a write to a path below a database, and returns whether it took effect.
    fn change(
        &mut self,
        method: &str,
        db: &str,
        path: &str,
        body: impl AsRef<[u8]>,
        required: Required,
    ) -> Checked<bool> {
        let response = self.system.write(method, &format!("/v1/db/{db}{path}"), body.as_ref())?;
        let may_grow = method != "DELETE" && !matches!(path, "/rename" | "/quota");
        self.took_effect(db, response, may_grow, required)
    }

    pub(super) fn took_effect(
        &mut self,
        db: &str,
        response: TestResponse,
        may_grow: bool,
        required: Required,
    ) -> Checked<bool> {
        let code = code(&response);
        let is_limit = self.lacks_space(db, &code) && (may_grow || code == "disk-full");
        if is_limit || matches!(required, Required::SuccessOr(it) | Required::Error(it) if it == code) {
            self.count(format!("refusals: {code}"));
            return Ok(false);
        }
        let response = successful(response)?;
        match required {
            Required::Error(error) => Oracle::Model.fail(format!("success instead of {error}"), response.what),
            Required::Success | Required::SuccessOr(_) => Ok(true),
        }
    }

    pub(super) fn if_unused(&self, name: &str) -> Required {
        if self.model.contains_key(name) { Required::Error("exists") } else { Required::Success }
    }

    fn if_exists(&self, db: &str) -> Required {
        if self.model.contains_key(db) { Required::Success } else { Required::Error("db-not-found") }
    }

    pub(super) fn upload(&mut self, db: &str, like: Option<&str>, statements: &[String]) -> Checked {
        let source = like.and_then(|like| self.model.get(like));
        let mut database = source.map_or_else(|| Database::new(b""), Database::copy);
        let session = database.connect();
        // A statement that fails is just missing from the file.
        statements.iter().for_each(|sql| drop(session.run(sql)));
        let is_intact = session.run("PRAGMA integrity_check").is_ok_and(|rows| rows == [json!(["ok"])]);
        let required = if is_intact { Required::Success } else { Required::SuccessOr("not-a-database") };
        if self.change("PUT", db, "/file", database.bytes(), required)? {
            database.may_have_quota = self.model.get(db).is_some_and(|replaced| replaced.may_have_quota);
            database.time_zone = None;
            database.media = self.model.remove(db).map(|replaced| replaced.media).unwrap_or_default();
            self.model.insert(db.to_owned(), database);
            self.orphan_transactions(db);
        }
        Ok(())
    }

    pub(super) fn mark(&mut self, db: &str) -> Checked {
        if !self.model.contains_key(db) || self.system.wait_for_backup(0)?.is_none() {
            return Ok(());
        }
        let slot = self.query(&self.system.any_url(&format!("/v1/db/{db}")), "SELECT 1")?.slot();
        let state = self.database(db).copy();
        self.database(db).marks.push(Mark { slot, state });
        Ok(())
    }

    pub(super) fn branch(&mut self, db: &str, name: &str, mark: Option<usize>) -> Checked {
        let Some(source) = self.model.get(db) else { return Ok(()) };
        let mark = mark.and_then(|index| source.mark(index));
        let mut copy = mark.map_or(source, |mark| &mark.state).copy();
        copy.may_have_quota = source.may_have_quota;
        let body = json!({ "name": name, "slot": mark.map(|mark| mark.slot) }).to_string();
        if self.change("POST", db, "/branches", body, self.if_unused(name))? {
            self.model.insert(name.to_owned(), copy);
            self.check_database(name)?;
        }
        Ok(())
    }

    pub(super) fn rollback(&mut self, db: &str, mark: usize) -> Checked {
        let Some(mark) = self.model.get(db).and_then(|database| database.mark(mark)) else { return Ok(()) };
        let mut state = mark.state.copy();
        let body = json!({ "slot": mark.slot }).to_string();
        if self.change("POST", db, "/rollback", body, Required::Success)? {
            state.may_have_quota = self.database(db).may_have_quota;
            state.marks = std::mem::take(&mut self.database(db).marks);
            self.model.insert(db.to_owned(), state);
            self.orphan_transactions(db);
            self.check_database(db)?;
            self.count("checks: rollback");
        }
        Ok(())
    }

    pub(super) fn rename(&mut self, db: &str, name: &str) -> Checked {
        let body = json!({ "name": name }).to_string();
        if self.model.contains_key(db) && self.change("POST", db, "/rename", body, self.if_unused(name))? {
            self.rename_in_model(db, name);
        }
        Ok(())
    }

    pub(super) fn replace_database(&mut self, db: &str, name: &str, by_rename: bool) -> Checked {
        let (Some(source), Some(target)) = (self.model.get(db), self.model.get(name)) else { return Ok(()) };
        let mut state = source.copy();
        state.may_have_quota = target.may_have_quota;
        let path = format!("/v1/db/{db}/{}", if by_rename { "rename" } else { "branches" });
        let body = json!({ "name": name, "replace": true }).to_string();
        let response = self.system.write("POST", &path, body.as_bytes())?;
        let history = response.header("d3b-history").map(str::to_owned);
        let required = if db == name { Required::Error("exists") } else { Required::Success };
        if self.took_effect(name, response, true, required)? {
            state.marks = std::mem::take(&mut self.database(name).marks);
            if by_rename {
                self.rename_in_model(db, name);
                self.end_feeds(&history.expect("missing history ID"));
            }
            self.model.insert(name.to_owned(), state);
            self.orphan_transactions(name);
            self.check_database(name)?;
            self.count("checks: replacement");
        }
        Ok(())
    }

    pub(super) fn rename_in_model(&mut self, db: &str, name: &str) {
        let database = self.model.remove(db).expect("the database exists");
        self.model.insert(name.to_owned(), database);
        self.revoke_tenant(db);
        self.orphan_transactions(db);
    }

    pub(super) fn drop_database(&mut self, db: &str) -> Checked {
        if self.change("DELETE", db, "", "", self.if_exists(db))? {
            self.model.remove(db);
            self.revoke_tenant(db);
            self.orphan_transactions(db);
        }
        Ok(())
    }

    pub(super) fn set_quota(&mut self, db: Option<&str>, size: Option<u64>) -> Checked {
        let body = json!({ "size": size }).to_string();
        if let Some(db) = db {
            if self.change("PUT", db, "/quota", body, self.if_exists(db))? {
                self.database(db).may_have_quota |= size.is_some();
            }
            return Ok(());
        }
        let response = self.system.write("PUT", "/v1/quota", body.as_bytes())?;
        if !(code(&response) == "disk-full" && self.system.has_own_disks()) {
            successful(response)?;
            self.has_default_quota = size.is_some();
        }
        Ok(())
    }

    pub(super) fn set_time_zone(&mut self, db: &str, zone: Option<&str>) -> Checked {
        if self.change("PUT", db, "/settings", json!({ "time_zone": zone }).to_string(), self.if_exists(db))? {
            self.database(db).time_zone = zone.map(str::to_owned);
        }
        Ok(())
    }

    pub(super) fn put_media(&mut self, db: &str, id: &str, size: usize) -> Checked {
        let bytes = media_bytes(id, size);
        if self.model.contains_key(db) && self.change("PUT", db, &media_path(id), &bytes, Required::Success)? {
            self.database(db).media.insert(id.to_owned(), bytes);
        }
        Ok(())
    }

    pub(super) fn delete_media(&mut self, db: &str, id: &str) -> Checked {
        let Some(database) = self.model.get(db) else { return Ok(()) };
        let required =
            if database.media.contains_key(id) { Required::Success } else { Required::Error("media-not-found") };
        if self.change("DELETE", db, &media_path(id), "", required)? {
            self.database(db).media.remove(id);
        }
        Ok(())
    }
}
