//! Client configuration: global options, contexts, credentials and saved logins.

pub mod contexts;
pub mod settings;

pub(crate) mod credentials;
pub(crate) mod logins;

mod files;
