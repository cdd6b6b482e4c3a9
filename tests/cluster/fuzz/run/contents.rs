//! Compares the contents of databases: on each replica, in the model, in downloads and in restored clusters.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};
use std::time::Instant;

use d3b_tests::{Cluster, ClusterOptions, TestResponse};
use serde_json::{Value, json};

use super::Run;
use super::databases::media_path;
use super::sql::statement;
use crate::failure::{Checked, Oracle, body, elements, successful};
use crate::generate::{DATABASES, MEASURED};
use crate::model::{Database, Rows};
use crate::script::{LOCAL_TIME, TIME_ZONES};
use crate::system::bystander::BYSTANDER;

/// Returns a query for each table, which digests its rowids and stored columns and shows the first rows. Of virtual
/// tables it reads the shadow tables with their content, because an index's layout depends on when it was flushed.
const TABLE_QUERIES: &str = r#"
    SELECT format('SELECT %Q, count(*), hex(sha256(group_concat(r))), substr(group_concat(r), 1, 300)
                   FROM (SELECT concat_ws(''|'', %s, %s) AS r FROM "%w" NOT INDEXED)',
        t.name,
        iif(t.wr OR t.name = 'sqlite_sequence', 'NULL', '_rowid_'),
        (SELECT group_concat(format('iif(octet_length("%w") > 64, hex(substr(sha256("%w"), 1, 8)), quote("%w"))',
                                    c.name, c.name, c.name))
         FROM temp.pragma_table_xinfo(t.name) AS c WHERE hidden <> 2),
        t.name)
    FROM temp.pragma_table_list AS t
    WHERE schema = 'main' AND (t.name NOT GLOB 'sqlite_*' OR t.name = 'sqlite_sequence')
        AND (type = 'table' OR type = 'shadow' AND (t.name GLOB '*_content' OR t.name GLOB '*_rowid'))
    ORDER BY t.name"#;

const SCHEMA: &str =
    "SELECT * FROM (SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*' ORDER BY 1, 2)";

/// Describes a database's schema and tables, with one row for each object and table.
fn tables(mut query: impl FnMut(&str) -> Checked<Rows>) -> Checked<Rows> {
    let queries = query(TABLE_QUERIES)?;
    let parts: Vec<&str> = [SCHEMA].into_iter().chain(queries.iter().filter_map(|row| row[0].as_str())).collect();
    let mut rows = query(&parts.join(" UNION ALL "))?;
    // VACUUM removes this table if nothing uses it, and the model skips VACUUM.
    rows.retain(|row| row[0] != "sqlite_sequence" || row[1] != 0);
    Ok(rows)
}

pub fn local_tables(database: &Database) -> Checked<Rows> {
    let session = database.connect();
    tables(|sql| session.run(sql).or_else(|error| Oracle::Model.fail("SQLite cannot read a file", error.message)))
}

fn media_row(id: &str, bytes: &[u8]) -> Value {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    json!(["media", id, bytes.len(), hasher.finish()])
}

impl Run<'_> {
    /// Runs a linearizable read that must succeed. `url` is that of a database.
    pub(super) fn query(&mut self, url: &str, sql: &str) -> Checked<TestResponse> {
        let response = successful(self.system.read("POST", &format!("{url}/query"), &statement(sql))?)?;
        match body(&response).get("error") {
            Some(error) => Oracle::Response.fail("a read failed after its first rows", error),
            None => Ok(response),
        }
    }

    pub(super) fn tables(&mut self, url: &str) -> Checked<Rows> {
        tables(|sql| Ok(elements(&self.query(url, sql)?.rows()).to_vec()))
    }

    fn contents(&mut self, url: &str) -> Checked<Rows> {
        let mut rows = self.tables(url)?;
        let list = body(&successful(self.system.get(&format!("{url}/media"))?)?);
        for id in elements(&list["media"]).iter().filter_map(|file| file["file_id"].as_str()) {
            rows.push(media_row(id, &successful(self.system.get(&format!("{url}{}", media_path(id)))?)?.body));
        }
        if let Some(zone) = body(&successful(self.system.get(&format!("{url}/settings"))?)?)["time_zone"].as_str() {
            rows.push(json!([zone, self.query(url, &format!("SELECT {LOCAL_TIME}"))?.rows()[0][0]]));
        }
        Ok(rows)
    }

    fn check_names(&mut self, oracle: Oracle, endpoint: &str) -> Checked {
        // A race may be changing the list.
        if self.contended.is_some() {
            return Ok(());
        }
        let list = body(&successful(self.system.get(&format!("{endpoint}/v1/db"))?)?);
        let names = elements(&list["databases"]).iter().map(|database| database["name"].clone());
        let found: Vec<Value> =
            names.filter(|name| name == MEASURED || DATABASES.iter().any(|it| name == it)).collect();
        let expected: Vec<Value> = self.model.keys().map(|name| json!(name)).collect();
        oracle.compare("the list of databases differs", endpoint, &found, &expected)
    }

    /// The databases that are at rest.
    fn names(&self) -> Vec<String> {
        self.model.keys().filter(|name| self.contended.as_ref().is_none_or(|it| it.db != **name)).cloned().collect()
    }

    pub(super) fn check(&mut self) -> Checked {
        for db in self.names() {
            self.check_database(&db)?;
            self.check_subscriber(&db)?;
        }
        for machine in self.system.healthy() {
            self.check_names(Oracle::Model, &self.system.url(machine, ""))?;
            self.system.status(machine)?;
        }
        // The bystander's own client is content if any replica serves it.
        let rows = self.system.wait_for_bystander()?;
        for machine in self.system.healthy() {
            self.check_bystander(Oracle::Bystander, &self.system.url(machine, ""), rows)?;
        }
        self.system.wait_for_sink(rows)
    }

    fn check_bystander(&mut self, oracle: Oracle, endpoint: &str, rows: u64) -> Checked {
        let sql = format!("SELECT count(*) FROM t WHERE x <= {rows}");
        let found = self.query(&format!("{endpoint}/v1/db/{BYSTANDER}"), &sql)?.rows();
        oracle.compare("acknowledged rows are missing", endpoint, elements(&found), &[json!([rows])])
    }

    pub(super) fn check_database(&mut self, db: &str) -> Checked {
        let mut first = None;
        let mut summaries = BTreeMap::new();
        for machine in self.system.healthy() {
            let url = self.system.url(machine, &format!("/v1/db/{db}"));
            let place = format!("{db} on machine {machine}");
            let info = body(&successful(self.system.get(&format!("{url}?level=linearizable"))?)?);
            let summary = [json!([info["fingerprint"], info["bytes"], info["media_bytes"]])];
            let other = summaries.entry(info["slot"].as_u64()).or_insert_with(|| summary.clone());
            Oracle::Agreement.compare("replicas diverged", &place, &summary, other)?;
            let found = self.contents(&url)?;
            Oracle::Agreement.compare(
                "replicas diverged",
                &place,
                &found,
                first.get_or_insert_with(|| found.clone()),
            )?;
        }
        self.count("checks: replicas agree");
        let database = &self.model[db];
        if database.is_exact {
            let mut expected = local_tables(database)?;
            expected.extend(database.media.iter().map(|(id, bytes)| media_row(id, bytes)));
            let zone = TIME_ZONES.iter().find(|(name, _)| database.time_zone.as_deref() == Some(name));
            expected.extend(zone.map(|zone| json!(zone)));
            Oracle::Model.compare("the contents differ", db, &first.unwrap_or_default(), &expected)?;
            self.count("checks: contents match the model");
        }
        Ok(())
    }

    pub(super) fn download(&mut self, db: &str) -> Checked {
        if !self.model.contains_key(db) {
            return Ok(());
        }
        let url = self.system.any_url(&format!("/v1/db/{db}"));
        let file = Database::new(&successful(self.system.get(&format!("{url}/file"))?)?.body);
        let mut both = [local_tables(&file)?, self.tables(&url)?];
        // A download suspends the indexes that depend on the SQLite build.
        both.iter_mut().for_each(|rows| rows.retain(|row| row[0] != "index"));
        Oracle::Restore.compare("a download differs", db, &both[0], &both[1])
    }

    pub(super) fn restore(&mut self, continuous: bool) -> Checked {
        let requested = Instant::now();
        let bystander_rows = self.system.wait_for_bystander()?;
        let mut source = None;
        if continuous {
            let slot = self.query(&self.system.any_url(&format!("/v1/db/{BYSTANDER}")), "SELECT 1")?.slot();
            source = self.system.wait_for_backup(slot)?;
        }
        let mut target = Cluster::prepare(ClusterOptions::replicas(1));
        let archive = target.directory().join("backup.d3b").display().to_string();
        if source.is_none() {
            let mut command = self.system.cluster.d3bctl_at(&self.system.healthy());
            command.envs(self.system.client.token.iter().map(|token| ("D3B_TOKEN", token)));
            self.system.d3bctl(Oracle::Restore, command, &["backup", &archive])?;
        }
        target.start_all();
        self.system.d3bctl(Oracle::Restore, target.d3bctl(), &["restore", &source.unwrap_or(archive)])?;
        self.record_restored(&target.replica(1).url(""), requested)?;
        self.check_restored(&target.replica(1).url(""), bystander_rows)
    }

    /// Compares the cluster at `endpoint` with the one under test.
    pub fn check_restored(&mut self, endpoint: &str, bystander_rows: u64) -> Checked {
        self.check_names(Oracle::Restore, endpoint)?;
        for db in self.names() {
            let found = self.contents(&format!("{endpoint}/v1/db/{db}"))?;
            let expected = self.contents(&self.system.any_url(&format!("/v1/db/{db}")))?;
            Oracle::Restore.compare("a restored database differs", &db, &found, &expected)?;
        }
        self.count("checks: restore");
        self.check_bystander(Oracle::Restore, endpoint, bystander_rows)
    }
}
