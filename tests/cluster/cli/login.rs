//! `d3bctl login`, `logout` and `whoami`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;

use d3b_tests::cluster::d3bctl;
use serde_json::Value;

use crate::cli::shell::{one_replica, run};

const PASSWORD: &str = "correct horse battery\n";

#[test]
fn a_login_lasts_until_its_token_ends_and_stays_with_its_cluster() {
    let mut cluster = one_replica();
    let directory = cluster.directory().to_owned();
    let endpoint = cluster.replica(1).url("");
    let file = directory.join("no-configuration/d3b/logins.toml");
    // Runs a command, which must end with this code and say this text.
    let check = |line: &str, input: &str, code: i32, expected: &str| {
        let said = run(d3bctl(&directory).env("D3B_OUTPUT", "table").args(line.split(' ')), input);
        let all = format!("{}{}", said.out, said.errors);
        assert!(said.code == code && all.contains(expected) && !all.contains("d3b_"), "{line}: {said:?}");
        said.out
    };
    let token_ids = || -> Vec<String> {
        let list: Value = serde_json::from_str(&check("--as ann token list -o json", "", 0, "")).expect("JSON");
        let tokens = list["tokens"].as_array().expect("a list");
        tokens.iter().map(|token| token["id"].as_str().expect("an id").to_owned()).collect()
    };
    check(&format!("context save prod -e {endpoint}"), "", 0, "");
    check("login ann", PASSWORD, 6, "has no accounts");
    check("account create ann", PASSWORD, 0, "");
    check("list", "", 4, "d3bctl login");
    check("login ann", "wrong\n", 4, "password is wrong");
    check("login", PASSWORD, 2, "d3bctl login NAME");
    check("login ann", PASSWORD, 0, "you are ann, admin of all databases");
    assert_eq!(file.metadata().expect("it was saved").permissions().mode() & 0o777, 0o600);
    check(&format!("whoami -e {endpoint}"), "", 0, "logged in until");

    // Another server never gets the token: not alone, not beside the cluster, and not in the context.
    let other = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = other.local_addr().expect("it is bound");
    let lines = [format!("-e {address}"), format!("-e {address},{endpoint}"), format!("-e {address} --context prod")];
    let count = lines.len();
    let heads = std::thread::spawn(move || {
        let answer = |mut stream: std::net::TcpStream| {
            let head = BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let head = head.collect::<String>().to_lowercase();
            let body = r#"{"access":false,"role":"admin","databases":[]}"#;
            write!(stream, "HTTP/1.1 200 OK\r\nd3b-replica: 1\r\ncontent-length: {}\r\n\r\n{body}", body.len())
                .unwrap();
            head
        };
        other.incoming().take(count).flatten().map(answer).collect::<String>()
    });
    for line in lines {
        check(&format!("whoami {line}"), "", 0, "has no accounts");
    }
    let heads = heads.join().expect("it answers");
    assert!(heads.contains("/v1/session") && !heads.contains("authorization"), "{heads}");
    check(&format!("list -e {endpoint},{address}"), "", 4, &format!("is not sent to http://{address}"));

    // A second login replaces the token of the first, and another account has its own.
    let first = token_ids();
    check("login ann", PASSWORD, 0, "");
    let second = token_ids();
    assert!(first.len() == 1 && second.len() == 1 && first != second, "{first:?} {second:?}");
    // A login expires, so it grants lasting access only together with the password.
    check("account create bob --role reader", PASSWORD, 4, "D3B_PASSWORD");
    let with_password = |line: &str, input: &str| {
        let said = run(d3bctl(&directory).env("D3B_PASSWORD", PASSWORD.trim()).args(line.split(' ')), input);
        assert!(said.code == 0 && !said.errors.contains("revoked"), "{line}: {said:?}");
    };
    with_password("account create bob --role reader", PASSWORD);
    check("account password", PASSWORD, 4, "requires the old password");
    with_password("account password", PASSWORD);
    check("login bob", PASSWORD, 0, "");
    check("whoami", "", 0, "you are bob, reader");
    assert_eq!(token_ids().len(), 2);
    check("logout", "", 0, "still logged in as ann");
    assert_eq!(token_ids(), second);

    // A token that the user brings outlives the login.
    let created = run(d3bctl(&directory).args(["token", "create", "--for", "bob", "-o", "line"]), "");
    assert!(created.errors.contains(&format!("revoked together with token {}", second[0])), "{created:?}");
    let token = created.out;
    check("login --with-token", "nothing\n", 4, "no such token");
    check("login --with-token", &token, 0, "you are bob");
    check("logout", "", 0, "stays valid");
    assert_eq!(token_ids().len(), 2);

    check(&format!("token delete {}", second[0]), "", 0, "");
    check("list", "", 4, "your login as ann was revoked");
    check("shell", ".databases\n", 4, "your login as ann was revoked");
    let saved = std::fs::read_to_string(&file).expect("it was saved");
    let (before, _) = saved.split_once("expires").expect("it expires");
    std::fs::write(&file, format!("{before}expires = \"2020-01-02T03:04:05Z\"")).expect("a file");
    check("list", "", 4, "your login as ann expired on 2020-01-02");
    check("logout", "", 0, "had ended before");
    check("logout", "", 5, "you are not logged in");

    check("login ann", PASSWORD, 0, "");
    cluster.replica_mut(1).kill();
    check("logout", "", 3, "you are still logged in");
    check("logout --local", "", 0, "stays valid");
    assert!(!std::fs::read_to_string(&file).expect("it was saved").contains("d3b_"));
}
