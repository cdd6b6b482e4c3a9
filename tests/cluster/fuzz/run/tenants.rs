//! Requests under tenant tokens.

use super::Run;
use crate::failure::Checked;
use crate::script::Request;
use crate::system::client::Client;

pub struct Tenant {
    client: Client,
    /// Whether its database has been dropped or renamed.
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

    pub(super) fn revoke_tenant(&mut self, db: &str) {
        if let Some(tenant) = self.tenants.get_mut(db) {
            tenant.is_revoked = true;
        }
    }
}
