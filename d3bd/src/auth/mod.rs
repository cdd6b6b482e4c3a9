//! Authentication and authorization: accounts, sessions, passwords and signed tokens.

pub(crate) mod access;
pub(crate) mod initial_admin;
pub(crate) mod jwt;
pub(crate) mod keys;
pub(crate) mod passwords;
pub(crate) mod shape_token;
