//! Authentication and authorization: accounts, sessions, passwords and shape tokens.

pub(crate) mod access;
pub(crate) mod initial_admin;
pub(crate) mod passwords;
pub(crate) mod shape_token;
