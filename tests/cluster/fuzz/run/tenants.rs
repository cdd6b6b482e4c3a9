//! Requests under tenant tokens.

use super::Run;
use crate::failure::{Checked, successful};
use crate::script::Request;
use crate::system::client::Client;

pub struct Tenant {
    client: Client,
    /// Whether an admin, a drop or a rename has revoked its token.
    is_revoked: bool,
}

impl Run<'_> {
    /// Sends a request with the database's own token, if the cluster has accounts.
    pub(super) fn sql_as_tenant(&mut self, request: &Request) -> Checked {
        let client = match self.tenants.remove(&request.db) {
            Some(tenant) if tenant.is_revoked => {
                self.system.check_denied(&tenant.client, &request.db)?;
                self.count("checks: revoked token");
                self.system.create_tenant(&request.db)?
            }
            Some(tenant) => Some(tenant.client),
            None => self.system.create_tenant(&request.db)?,
        };
        let Some(client) = client else { return self.sql(request) };
        let admin = std::mem::replace(&mut self.system.client, client);
        let result = self.sql(request);
        let client = std::mem::replace(&mut self.system.client, admin);
        self.tenants.insert(request.db.clone(), Tenant { client, is_revoked: false });
        result
    }

    pub(super) fn suspend(&mut self, db: &str) -> Checked {
        // A full disk could leave it suspended. Without accounts, the script's own subscribers would be stopped too.
        let Some(tenant) = self.tenants.get(db).filter(|it| !it.is_revoked && !self.system.has_own_disks()) else {
            return Ok(());
        };
        let path = format!("/v1/db/{db}/limits");
        successful(self.system.write("PATCH", &path, br#"{"access":"suspended"}"#)?)?;
        self.system.check_denied(&tenant.client, db)?;
        let limits = br#"{"access":"default","timeout_ms":3600000,"concurrency":64,"rate":10000}"#;
        successful(self.system.write("PATCH", &path, limits)?)?;
        successful(self.system.write("DELETE", &format!("/v1/db/{db}/tokens"), b"")?)?;
        self.revoke_tenant(db);
        self.count("checks: suspension");
        Ok(())
    }

    pub(super) fn revoke_tenant(&mut self, db: &str) {
        if let Some(tenant) = self.tenants.get_mut(db) {
            tenant.is_revoked = true;
        }
    }
}
