//! Configuration tests.

use super::*;

fn merge(flags: Flags, environment: &[(&str, &str)]) -> Result<DaemonSettings, ConfigError> {
    let environment = environment.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
    Merged::collect(&flags, &environment)?.settings()
}

fn file(text: &str) -> (tempfile::TempDir, Flags) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("d3b.toml");
    std::fs::write(&path, text).unwrap();
    (directory, Flags { config: Some(path), ..Flags::default() })
}

fn given(values: &[(&'static str, &str)]) -> Flags {
    let values = values.iter().map(|(key, value)| (*key, (*value).to_owned())).collect();
    Flags { config: None, values }
}

#[track_caller]
fn check_error(result: Result<DaemonSettings, ConfigError>, expected: &str) {
    use std::error::Error as _;
    let error = result.expect_err("settings should be rejected");
    let text = format!("{error}: {}", error.source().map(ToString::to_string).unwrap_or_default());
    assert!(text.contains(expected), "{text:?} should contain {expected:?}");
}

#[test]
fn defaults_to_single_node_on_loopback() {
    let settings = merge(Flags::default(), &[]).unwrap();
    assert_eq!(settings.replica.replicas, BTreeMap::from([(ReplicaId(1), "127.0.0.1:8124".to_owned())]));
    assert!(settings.listen.ip().is_loopback());
    assert_eq!(settings.http.upload_max, 64 << 30);
}

#[test]
fn flags_override_environment_and_file() {
    let (_directory, mut flags) =
        file("[replica]\nid = 3\n[http]\nlisten = '127.0.0.1:1'\n[paxos]\nheartbeat = '20ms'");
    flags.values.insert("http.listen", "127.0.0.1:3".to_owned());
    let settings = merge(flags, &[("D3BD_HTTP_LISTEN", "127.0.0.1:2"), ("D3BD_REPLICA_ID", "2")]).unwrap();
    assert_eq!(settings.replica.id, ReplicaId(2));
    assert_eq!(settings.listen.port(), 3);
    assert_eq!(settings.replica.heartbeat, Duration::from_millis(20));
}

#[test]
fn reports_position_of_unknown_keys() {
    let (_directory, flags) = file("[http]\nlistn = '127.0.0.1:1'");
    check_error(merge(flags, &[]), "line 2, column 1");
    check_error(merge(Flags::default(), &[("D3BD_LISTEN", "127.0.0.1:2")]), "did you mean D3BD_HTTP_LISTEN?");
}

#[test]
fn ignores_service_link_variables() {
    for service in ["D3BD", "D3BD_PEERS", "D3BD_HTTP", "D3BD_0"] {
        for (name, value) in [
            ("SERVICE_HOST", "10.96.0.7"),
            ("SERVICE_PORT", "8055"),
            ("SERVICE_PORT_HTTP_API", "8055"),
            ("PORT", "tcp://10.96.0.7:8055"),
            ("PORT_8055_TCP", "tcp://10.96.0.7:8055"),
            ("PORT_8055_UDP_ADDR", "10.96.0.7"),
            ("NAME", "/app/d3bd"),
            ("ENV_D3BD_REPLICA_ID", "2"),
        ] {
            merge(Flags::default(), &[(&format!("{service}_{name}"), value)]).unwrap();
        }
    }
    check_error(merge(Flags::default(), &[("D3BD_PORT", "8055")]), "unknown environment variable D3BD_PORT");
}

#[test]
fn rejects_invalid_values() {
    let flags = |id: &str, replicas: &str| given(&[("replica.id", id), ("peer.replicas", replicas)]);
    check_error(merge(flags("0", ""), &[]), "must be a positive integer");
    check_error(merge(flags("2", "1=127.0.0.1:1"), &[]), "does not include this replica");
    check_error(merge(flags("1", "1=127.0.0.1:1,1=127.0.0.1:2"), &[]), "listed twice");
    check_error(merge(flags("1", "1=127.0.0.1:1,2=127.0.0.1:1"), &[]), "two replicas have the address");
    check_error(merge(flags("1", "1=127.0.0.1"), &[]), "must be HOST:PORT");
    check_error(merge(Flags::default(), &[("D3BD_PAXOS_HEARTBEAT", "fast")]), "must be a duration");
    check_error(merge(Flags::default(), &[("D3BD_PAXOS_HEARTBEAT", "50")]), "must be a duration");
    check_error(merge(Flags::default(), &[("D3BD_LIMITS_UPLOAD_MAX", "many")]), "must be a number of bytes");
    let slow = [("D3BD_SNAPSHOT_BYTES_PER_SECOND", "64KiB")];
    check_error(merge(Flags::default(), &slow), "at least 1MiB");
    check_error(merge(Flags::default(), &[("D3BD_HTTP_DOMAIN", "*.db.example")]), "such as db.example");
    check_error(merge(Flags::default(), &[("D3BD_LOG_FORMAT", "xml")]), "must be text or json");
    check_error(merge(Flags::default(), &[("D3BD_HTTP_ORIGINS", "*")]), "such as https://app.example");
}

#[test]
fn zero_disables_slow_query_log() {
    let slow = |value| merge(given(&[("log.slow", value)]), &[]).unwrap().replica.slow;
    assert_eq!((slow("0"), slow("0s"), slow("20ms")), (None, None, Some(Duration::from_millis(20))));
    check_error(merge(given(&[("log.slow", "often")]), &[]), "must be a duration");
}

#[test]
fn rejects_out_of_range_durations() {
    for key in ["D3BD_PAXOS_HEARTBEAT", "D3BD_PAXOS_ELECTION_TIMEOUT", "D3BD_BLOBS_GRACE"] {
        check_error(merge(Flags::default(), &[(key, "2500000000000000h")]), "up to 366 days");
    }
    check_error(merge(Flags::default(), &[("D3BD_BLOBS_GRACE", "10ms")]), "at least 1s");
}

#[test]
fn ignores_non_utf8_foreign_variables() {
    use std::os::unix::ffi::OsStringExt as _;
    let junk = || OsString::from_vec(vec![0xff]);
    let variables = |name: &str| [(junk(), junk()), ("D3BD_REPLICA_ID".into(), "2".into()), (name.into(), junk())];
    let found = environment(variables("LANG").into_iter()).unwrap();
    assert_eq!(found, BTreeMap::from([("D3BD_REPLICA_ID".to_owned(), "2".to_owned())]));
    let error = environment(variables("D3BD_LOG_LEVEL").into_iter()).unwrap_err();
    assert_eq!(error.to_string(), "environment variable D3BD_LOG_LEVEL is not valid UTF-8");
}

#[test]
fn requires_tls_or_insecure_for_public_listeners() {
    let open = given(&[("http.listen", "0.0.0.0:8055")]);
    check_error(merge(open, &[]), "--insecure");
    assert!(merge(given(&[("http.listen", "0.0.0.0:8055"), ("security.insecure", "true")]), &[]).is_ok());
    let peers = given(&[("peer.listen", "0.0.0.0:8124")]);
    check_error(merge(peers, &[]), "--peer-tls-cert");
}

#[test]
fn parses_typed_toml_values() {
    let (_directory, flags) = file("[peer]\nreplicas = ['1=127.0.0.1:1', '2=127.0.0.1:2']\n[repair]\nauto = true");
    let settings = merge(flags, &[]).unwrap();
    assert_eq!((settings.replica.replicas.len(), settings.replica.repair_auto), (2, true));
    let (_directory, flags) = file("[replica]\nid = 1.5");
    check_error(merge(flags, &[]), "line 2, column 6");
}
