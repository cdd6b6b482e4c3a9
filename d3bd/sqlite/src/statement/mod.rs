//! The steps of a user statement.
//!
//! [`prepare`] prepares it, [`guard`] authorizes it and counts its steps, and [`arguments`] binds its parameters.
//! [`commit_check`] checks whether COMMIT would then succeed, without committing. [`modules`] handles the SQL
//! that virtual tables run afterwards. [`counters`] keeps clients' counts apart, and [`quick`] decides from a statement's
//! [`program`] whether it may run on a network thread.

pub mod arguments;
pub mod commit_check;
pub mod counters;
pub mod guard;
pub mod modules;
pub mod prepare;
pub mod program;
pub mod quick;
