//! The arguments of `login`.

use clap::Args;

const LOGIN_DAYS: u32 = 90;

#[derive(Debug, Args)]
pub struct LoginArguments {
    /// Account name; defaults to --as or the context's account, otherwise prompts. Without a terminal, the password is
    /// read from D3B_PASSWORD or standard input
    #[arg(value_name = "NAME")]
    pub account: Option<String>,
    /// Days until the login expires
    #[arg(long, value_name = "N", default_value_t = LOGIN_DAYS, value_parser = clap::value_parser!(u32).range(1..=3650))]
    pub days: u32,
    /// Save an existing token, read from standard input
    #[arg(long, conflicts_with_all = ["account", "days"])]
    pub with_token: bool,
}
