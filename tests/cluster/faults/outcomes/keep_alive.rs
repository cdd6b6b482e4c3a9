//! Faults that reach the drop-in library after a slow response has started.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::sync::mpsc;
use std::thread;

use d3b_tests::faults::needs::are_met;
use d3b_tests::linked::{self, LinkedProgram};
use d3b_tests::{Cluster, ClusterOptions, nginx};
use serde_json::json;

use super::proxy::Proxy;
use super::{TIMEOUT, read_rows};

/// The wait outlasts the 30 seconds for which the library retries.
#[test]
fn statement_is_repeated_if_nginx_hides_that_its_response_was_cut_off() {
    if !are_met(&[linked::NEEDS, nginx::NEEDS]) {
        return;
    }
    let cluster = Cluster::with(ClusterOptions::replicas(1).flag("--lock-idle-timeout", "50s"));
    cluster.create_with("shop", "t(n)");
    let replica = cluster.replica(1).address();
    let proxy = Proxy::start(replica);
    let (_nginx, address) = nginx::start(cluster.directory(), &proxy.url);
    let url = format!("http://{address}");
    // A cluster without accounts refuses requests from a proxy.
    let password = "a long password";
    let account = json!({"account": "root", "password": password, "role": "admin"});
    cluster.replica(1).post("/v1/accounts", &account).expect(201);
    let [mut holder, mut program] = [cluster.replica(1).url(""), url].map(|url| {
        let environment = [("D3B_ACCOUNT", "root"), ("D3B_PASSWORD", password), ("D3B_ENDPOINTS", &url)];
        LinkedProgram::start_with(std::slice::from_ref(&url), "shop", &environment)
    });
    holder.run_all("BEGIN IMMEDIATE");
    program.run_all("PRAGMA busy_timeout = 100000; BEGIN; SELECT * FROM t");
    let (sender, intercepted) = mpsc::channel();
    proxy.intercept(sender.clone(), replica);
    let statement = thread::spawn(move || (program.run("INSERT INTO t VALUES(0), (1) RETURNING n"), program));
    let forward_headers = || {
        let request = intercepted.recv_timeout(TIMEOUT).unwrap();
        let mut response = BufReader::new(request.deliver().unwrap());
        let mut nginx = request.client.unwrap();
        let head: Vec<_> = response.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
        write!(nginx, "{}\r\n\r\n", head.join("\r\n")).unwrap();
        (response, nginx)
    };
    let first = forward_headers();
    proxy.intercept(sender, replica);
    drop(first);

    let (mut response, mut nginx) = forward_headers();
    // If nginx buffered these spaces, the library would disconnect.
    for byte in response.by_ref().bytes().take(5) {
        assert_eq!(byte.unwrap(), b' ');
        nginx.write_all(b" ").unwrap();
    }
    holder.run_all("COMMIT");
    // The stream's state, the columns and the first row.
    response.lines().take(3).for_each(|line| writeln!(nginx, "{}", line.unwrap()).unwrap());
    drop(nginx);

    let (result, mut program) = statement.join().unwrap();
    assert_eq!(result, Ok(vec![json!("0"), json!("1")]));
    program.run_all("COMMIT");
    assert_eq!(holder.run("SELECT n FROM t"), result);
}

/// The read falls silent first, but has the longer timeout. So its retry sees the write.
#[test]
fn write_and_then_read_fail_over_from_a_replica_that_freezes_during_their_responses() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let options = ClusterOptions::replicas(3).environment("D3B_TEST_PAUSE", "25").flag("--request-timeout", "60s");
    let cluster = Cluster::with(options.flag("--election-timeout", "1s").flag("--lock-idle-timeout", "50s"));
    cluster.create_with("shop", "t(n)");
    let leader = cluster.replica(cluster.leader());
    let follower = cluster.replica(cluster.ids_except(cluster.leader())[0]);
    let mut holder = LinkedProgram::start(&[leader.url("")], "shop");
    holder.run_all("INSERT INTO t VALUES(100000); BEGIN IMMEDIATE");
    let read = "WITH RECURSIVE s(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM s, t WHERE i < n) SELECT max(i) FROM s";
    let statements = [read, "UPDATE t SET n = n / 1000 RETURNING n"].map(|sql| {
        let proxy = Proxy::start(follower.address());
        let mut program = LinkedProgram::start(&[proxy.url.clone(), leader.url("")], "shop");
        program.run_all("PRAGMA busy_timeout = 100000; SELECT * FROM t");
        let (sender, intercepted) = mpsc::channel();
        proxy.intercept(sender, follower.address());
        let statement = thread::spawn(move || program.run(sql));
        let request = intercepted.recv_timeout(TIMEOUT).unwrap();
        let mut response = request.deliver().unwrap();
        assert_eq!(response.peek(&mut [0]).unwrap(), 1);
        (statement, thread::spawn(move || io::copy(&mut response, &mut request.client.unwrap())))
    });
    follower.pause();
    holder.run_all("COMMIT");
    for (statement, forwarding) in statements {
        assert_eq!(statement.join().unwrap(), Ok(vec![json!("100")]));
        assert!(!forwarding.is_finished(), "the library must time out before the proxy does");
    }
    follower.resume();
    assert_eq!(read_rows(follower.address(), "shop"), [100]);
}
