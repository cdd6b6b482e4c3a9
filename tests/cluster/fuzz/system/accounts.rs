//! The admin account and tenant tokens.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::json;

use super::System;
use super::bystander::BYSTANDER;
use super::client::Client;
use crate::failure::{Checked, Oracle, body, successful};

const PASSWORD: &str = "the password of this test";

impl System {
    pub(super) fn create_admin(&mut self) -> Checked {
        let account = json!({ "account": "root", "password": PASSWORD, "role": "admin" }).to_string();
        // A retry is refused if the first attempt took effect, so only the login tells.
        self.write("POST", "/v1/accounts", account.as_bytes())?;
        let basic = format!("Basic {}", BASE64_STANDARD.encode(format!("root:{PASSWORD}")));
        let created = self.wait("the admin logs in", |system| {
            let url = system.url(1, "/v1/tokens");
            let response = system.cluster.http.send("POST", &url, &[("authorization", &basic)], "{}");
            Ok(if response.status == 201 { Ok(body(&response)) } else { Err(response.text()) })
        })?;
        self.client.token = created["token"].as_str().map(str::to_owned);
        self.wait_until_accepted(&self.client.clone())
    }

    /// Returns a client that may only write to `db`, or `None` without accounts or disk space.
    pub fn create_tenant(&mut self, db: &str) -> Checked<Option<Client>> {
        if self.client.token.is_none() {
            return Ok(None);
        }
        let request = json!({ "db": db, "role": "writer", "days": 7 }).to_string();
        let response =
            self.repeat("a token is created", "POST", &self.any_url("/v1/tokens"), None, request.as_bytes())?;
        if response.status == 507 && self.has_own_disks() {
            return Ok(None);
        }
        let mut tenant = self.client.clone();
        tenant.token = body(&successful(response)?)["token"].as_str().map(str::to_owned);
        self.wait_until_accepted(&tenant)?;
        self.check_denied(&tenant, BYSTANDER)?;
        Ok(Some(tenant))
    }

    /// A lagging replica learns of a token later.
    fn wait_until_accepted(&mut self, client: &Client) -> Checked {
        for machine in self.healthy() {
            self.wait("a token is accepted", |system| {
                let response = client.attempt("GET", &system.url(machine, "/v1/db?level=linearizable"), None, b"");
                Ok(response.and_then(|it| if it.status == 200 { Ok(()) } else { Err(it.text()) }))
            })?;
        }
        Ok(())
    }

    pub fn check_denied(&mut self, tenant: &Client, db: &str) -> Checked {
        let url = self.any_url(&format!("/v1/db/{db}/query"));
        let query = br#"{"sql":"SELECT count(*) FROM sqlite_schema"}"#;
        let response = self.wait("a tenant gets a response", |_| Ok(tenant.attempt("POST", &url, None, query)))?;
        match response.status {
            401 | 403 => Ok(()),
            _ => Oracle::Access.fail("a token reaches another database", format!("{db}: {}", response.text())),
        }
    }
}
