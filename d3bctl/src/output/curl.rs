//! Formats requests as curl commands.

use d3b::client::{Endpoint, Method, Request};

/// Returns the curl command for a request. `options` must already be shell-quoted.
pub fn command(endpoint: &Endpoint, options: &[String], request: &Request, body: &[String]) -> String {
    let mut words = Vec::new();
    if request.method == Method::HEAD {
        words.push("-I".to_owned());
    } else if request.method != Method::GET {
        words.extend(["-X".to_owned(), request.method.to_string()]);
    }
    for (name, value) in &request.headers {
        // curl sets a form's content type and boundary itself.
        if !value.starts_with("multipart/form-data") {
            words.extend(["-H".to_owned(), format!("{name}: {value}")]);
        }
    }
    if !body.is_empty() {
        words.extend_from_slice(body);
    } else if let Some(bytes) = request.body.in_memory().filter(|bytes| !bytes.is_empty()) {
        words.extend(["--data-binary".to_owned(), String::from_utf8_lossy(&bytes).into_owned()]);
    }
    words.push(format!("{endpoint}{}", request.target));
    let words = words.iter().map(|word| quoted(word));
    std::iter::once("curl".to_owned()).chain(options.iter().cloned()).chain(words).collect::<Vec<_>>().join(" ")
}

/// Shell-quotes a word if necessary.
pub fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '/' | ':' | '@' | '%' | '+' | ',');
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use d3b::IdempotencyKey;
    use d3b::client::Body;

    use super::*;

    #[test]
    fn requests_are_shown_as_curl_commands() {
        let endpoint: Endpoint = "127.0.0.1:1".parse().unwrap();
        let key = IdempotencyKey::new("k 1").unwrap();
        let request = Request::post(&["v1", "db", "a b", "query"])
            .body("application/json", Body::bytes(br#"{"sql":"SELECT 'x'"}"#))
            .write(&key, "a b");
        assert_eq!(
            command(&endpoint, &[], &request, &[]),
            r#"curl -X POST -H 'content-type: application/json' -H 'idempotency-key: k 1' --data-binary '{"sql":"SELECT '\''x'\''"}' http://127.0.0.1:1/v1/db/a%20b/query"#
        );
        let request = Request::get(&["v1", "db"]).parameter("level", "stale");
        assert_eq!(command(&endpoint, &[], &request, &[]), "curl 'http://127.0.0.1:1/v1/db?level=stale'");
    }
}
