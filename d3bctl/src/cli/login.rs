//! The commands that keep a token for the user, and end it.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum LoginCommand {
    /// Ask once for your password, and keep a token for all later commands to these endpoints
    Login(LoginArguments),
    /// Delete the token of your login, in the cluster and here
    Logout {
        /// Only forget the token here, for a cluster that cannot be reached
        #[arg(long)]
        local: bool,
    },
}

#[derive(Debug, Args)]
pub struct LoginArguments {
    /// The account; the default is that of --as or of the context, or to ask. Without a terminal, its password is in
    /// D3B_PASSWORD or on standard input
    #[arg(value_name = "NAME")]
    pub account: Option<String>,
    /// After how many days the login expires
    #[arg(long, value_name = "N", default_value_t = 90, value_parser = clap::value_parser!(u32).range(1..=3650))]
    pub days: u32,
    /// Keep a token that exists already; it is read from standard input
    #[arg(long, conflicts_with_all = ["account", "days"])]
    pub with_token: bool,
}
