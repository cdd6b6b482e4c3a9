//! Formats requests as curl commands.

use d3b::client::{Endpoint, Method, Request, shell_quoted};

use crate::config::credentials::Credentials;
use crate::config::settings::Settings;

/// Returns the curl command for a request, without any secrets. `body` holds the arguments for a body that is not shown.
pub fn command(endpoint: &Endpoint, settings: &Settings, request: &Request, body: &[&str]) -> String {
    let Settings { flags, credentials, .. } = settings;
    let mut words = vec!["curl".to_owned()];
    for (option, path) in [("--cacert", &flags.ca), ("--cert", &flags.cert), ("--key", &flags.key)] {
        words.extend(path.as_ref().map(|path| format!("{option} {}", shell_quoted(&path.to_string_lossy()))));
    }
    words.extend(credentials.as_ref().map(|credentials| match credentials {
        Credentials::Token(_) | Credentials::Login(_) => "-H \"Authorization: Bearer $D3B_TOKEN\"".to_owned(),
        Credentials::Password { account, .. } => format!("-u {}", shell_quoted(account)),
    }));
    if request.method == Method::HEAD {
        words.push("-I".to_owned());
    } else if request.method != Method::GET {
        words.push(format!("-X {}", request.method));
    }
    // curl sets a form's content type and boundary itself.
    let headers = request.headers.iter().filter(|(_, value)| !value.starts_with("multipart/form-data"));
    words.extend(headers.map(|(name, value)| format!("-H {}", shell_quoted(&format!("{name}: {value}")))));
    words.extend(body.iter().copied().map(shell_quoted));
    if let Some(bytes) = request.body.in_memory().filter(|bytes| body.is_empty() && !bytes.is_empty()) {
        words.push(format!("--data-binary {}", shell_quoted(&String::from_utf8_lossy(&bytes))));
    }
    words.push(shell_quoted(&format!("{endpoint}{}", request.target)));
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use d3b::IdempotencyKey;
    use d3b::client::Body;

    use super::*;

    #[test]
    fn requests_are_shown_as_curl_commands() {
        let endpoint: Endpoint = "127.0.0.1:1".parse().unwrap();
        let settings = Settings::anonymous(&crate::cli::Cli::parse_from(["d3bctl", "list"]).globals).unwrap();
        let key = IdempotencyKey::new("k 1").unwrap();
        let request = Request::post(&["v1", "db", "a b", "query"])
            .body("application/json", Body::bytes(br#"{"sql":"SELECT 'x'"}"#))
            .write(&key, "a b");
        assert_eq!(
            command(&endpoint, &settings, &request, &[]),
            r#"curl -X POST -H 'content-type: application/json' -H 'idempotency-key: k 1' --data-binary '{"sql":"SELECT '\''x'\''"}' http://127.0.0.1:1/v1/db/a%20b/query"#
        );
        let request = Request::get(&["v1", "db"]).parameter("level", "stale");
        assert_eq!(command(&endpoint, &settings, &request, &[]), "curl 'http://127.0.0.1:1/v1/db?level=stale'");
    }
}
