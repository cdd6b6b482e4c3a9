//! The settings of the HTTP server.

use std::sync::Arc;
use std::time::Duration;

use d3b_replica::Services;
use d3b_replica::tls::Certificates;

use super::addressing::Addressing;
use super::cors::CorsPolicy;
use super::proxies::Proxies;
use crate::api::parameters::Timeout;
use crate::auth::initial_admin::InitialAdmin;

#[derive(Debug, Clone)]
pub struct HttpOptions {
    /// Maximum upload size, in bytes.
    pub upload_max: u64,
    /// Maximum size of a body or WebSocket message with SQL, in bytes.
    pub request_max: u64,
    /// The timeout of a request that does not set one.
    pub(crate) timeout: Timeout,
    pub cors: CorsPolicy,
    pub addressing: Addressing,
    pub proxies: Proxies,
    /// Certificates for HTTPS on the TCP listener, or `None` for plain HTTP.
    pub tls: Option<Arc<Certificates>>,
    /// Whether to serve remote clients while the cluster has no accounts.
    pub insecure: bool,
    pub initial_admin: Option<InitialAdmin>,
    /// Timeout for receiving a request's headers, measured from the start of the connection or the end of the previous
    /// response.
    pub keep_alive: Duration,
    /// Maximum concurrent connections, subject to the open file limit. Excess connections receive 429.
    pub connections_max: u64,
    /// The effective settings, for bug reports.
    pub settings: String,
}

impl HttpOptions {
    /// Returns `connections_max`, lowered to what the open file limit allows.
    pub(crate) fn connection_limit(&self, services: &Services) -> u64 {
        services.clients_max.min(self.connections_max)
    }
}
