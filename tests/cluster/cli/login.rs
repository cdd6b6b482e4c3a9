//! `d3bctl login`, `logout` and `whoami`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;

use d3b_tests::cluster::d3bctl;
use serde_json::Value;

use crate::cli::shell::{one_replica, run};

const PASSWORD: &str = "correct horse battery\n";

#[test]
fn login_lasts_until_token_expires_and_is_bound_to_cluster() {
    let mut cluster = one_replica();
    let directory = cluster.directory().to_owned();
    let endpoint = cluster.replica(1).url("");
    let file = directory.join("no-configuration/d3b/logins.toml");
    // Runs a command and asserts its exit code and output.
    let check = |line: &str, input: &str, code: i32, expected: &str| {
        let printed = run(d3bctl(&directory).env("D3B_OUTPUT", "table").args(line.split(' ')), input);
        let all = format!("{}{}", printed.out, printed.errors);
        assert!(printed.code == code && all.contains(expected) && !all.contains("d3b_"), "{line}: {printed:?}");
        printed.out
    };
    let token_ids = || -> Vec<String> {
        let list: Value = serde_json::from_str(&check("--as ann token list -o json", "", 0, "")).expect("invalid JSON");
        let tokens = list["tokens"].as_array().expect("expected a list");
        tokens.iter().map(|token| token["id"].as_str().expect("expected an ID").to_owned()).collect()
    };
    check(&format!("context save prod -e {endpoint}"), "", 0, "");
    check("login ann", PASSWORD, 6, "has no accounts");
    check("account create ann", PASSWORD, 0, "");
    check("list", "", 4, "d3bctl login");
    check("login ann", "wrong\n", 4, "wrong account name or password");
    check("login", PASSWORD, 2, "d3bctl login NAME");
    check("login ann", PASSWORD, 0, "you are ann, admin of all databases");
    assert_eq!(file.metadata().expect("missing logins file").permissions().mode() & 0o777, 0o600);
    check(&format!("whoami -e {endpoint}"), "", 0, "logged in until");

    // The token is never sent to another server, whether it is the only endpoint, one of several, or overrides the
    // context.
    let other = TcpListener::bind("127.0.0.1:0").expect("failed to bind");
    let address = other.local_addr().expect("failed to get local address");
    let lines = [format!("-e {address}"), format!("-e {address},{endpoint}"), format!("-e {address} --context prod")];
    let count = lines.len();
    let heads = std::thread::spawn(move || {
        let respond = |mut stream: std::net::TcpStream| {
            let head = BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let head = head.collect::<String>().to_lowercase();
            let body = r#"{"auth_enabled":false,"cluster":"","role":"admin","databases":[]}"#;
            write!(stream, "HTTP/1.1 200 OK\r\nd3b-replica: 1\r\ncontent-length: {}\r\n\r\n{body}", body.len())
                .unwrap();
            head
        };
        other.incoming().take(count).flatten().map(respond).collect::<String>()
    });
    for line in lines {
        check(&format!("whoami {line}"), "", 0, "has no accounts");
    }
    let heads = heads.join().expect("server thread panicked");
    assert!(heads.contains("/v1/session") && !heads.contains("authorization"), "{heads}");
    check(&format!("list -e {endpoint},{address}"), "", 4, &format!("is not sent to http://{address}"));

    // Logging in again replaces the token. Each account has its own.
    let first = token_ids();
    check("login ann", PASSWORD, 0, "");
    let second = token_ids();
    assert!(first.len() == 1 && second.len() == 1 && first != second, "{first:?} {second:?}");
    // A login expires, so granting permanent access also requires the password.
    check("account create bob --role reader", PASSWORD, 4, "D3B_PASSWORD");
    let mistyped = run(d3bctl(&directory).env("D3B_PASSWORD", "wrong").args(["token", "create"]), "");
    assert!(mistyped.errors.contains("wrong account name or password"), "{mistyped:?}");
    let with_password = |line: &str, input: &str| {
        let printed = run(d3bctl(&directory).env("D3B_PASSWORD", PASSWORD.trim()).args(line.split(' ')), input);
        assert!(printed.code == 0 && !printed.errors.contains("revoked"), "{line}: {printed:?}");
    };
    with_password("account create bob --role reader", PASSWORD);
    check("account password", PASSWORD, 4, "requires the old password");
    with_password("account password", PASSWORD);
    check("login bob", PASSWORD, 0, "");
    check("whoami", "", 0, "you are bob, reader");
    assert_eq!(token_ids().len(), 2);
    check("logout", "", 0, "still logged in as ann");
    assert_eq!(token_ids(), second);

    // A user-supplied token stays valid after logout.
    let created = run(d3bctl(&directory).args(["token", "create", "--for", "bob", "-o", "line"]), "");
    assert!(created.errors.contains(&format!("revoked together with token {}", second[0])), "{created:?}");
    let token = created.out;
    check("login --with-token", "nothing\n", 4, "invalid or expired token");
    check("login --with-token", &token, 0, "you are bob");
    check("logout", "", 0, "stays valid");
    assert_eq!(token_ids().len(), 2);

    check(&format!("token delete {}", second[0]), "", 0, "");
    check("list", "", 4, "your login as ann was revoked");
    check("shell", ".databases\n", 4, "your login as ann was revoked");
    let saved = std::fs::read_to_string(&file).expect("missing logins file");
    let (before, _) = saved.split_once("expires").expect("missing expiry");
    std::fs::write(&file, format!("{before}expires = \"2020-01-02T03:04:05Z\"")).expect("file I/O failed");
    check("list", "", 4, "your login as ann expired on 2020-01-02");
    check("logout", "", 0, "was no longer valid");
    check("logout", "", 5, "you are not logged in");

    check("login ann", PASSWORD, 0, "");
    cluster.replica_mut(1).kill();
    check("logout", "", 3, "you are still logged in");
    check("logout --local", "", 0, "stays valid");
    assert!(!std::fs::read_to_string(&file).expect("missing logins file").contains("d3b_"));
}
