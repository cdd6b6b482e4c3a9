//! TLS for clients and between replicas, with certificates of `d3bd cert`.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use d3b::Digest;
use d3b::tls::{ClientTls, IdentityFiles, TlsIdentity};
use d3b_tests::cluster::{d3bctl, d3bd};
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use rcgen::{CertificateParams, Issuer, KeyPair};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};
use serde_json::json;
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig};

/// A CA with its certificates.
pub(crate) struct Authority {
    directory: tempfile::TempDir,
}

impl Authority {
    /// With certificates for a replica, `node`, and for a client, `client`.
    pub(crate) fn new() -> Authority {
        let authority = Authority { directory: tempfile::tempdir().expect("a temporary directory") };
        for kind in ["ca", "node", "client"] {
            let mut command = d3bd(authority.directory.path());
            let output = command.args(["cert", kind]).output().expect("d3bd can be run");
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        }
        authority
    }

    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.directory.path().join(file)
    }

    fn read(&self, file: &str) -> Vec<u8> {
        std::fs::read(self.path(file)).expect("a file of this test")
    }

    /// Flags of d3bd for the certificate of a replica.
    pub(crate) fn flags(&self, prefix: &str) -> Vec<String> {
        let flag = |what: &str, file: &str| [format!("--{prefix}-{what}"), self.path(file).display().to_string()];
        [flag("cert", "node.crt"), flag("key", "node.key")].concat()
    }

    fn ca_flag(&self, prefix: &str) -> [String; 2] {
        [format!("--{prefix}-ca"), self.path("ca.crt").display().to_string()]
    }

    /// How the tests send requests.
    pub(crate) fn client(&self) -> TlsConfig {
        let certificate = |file| Certificate::from_pem(&self.read(file)).expect("a certificate");
        let key = PrivateKey::from_pem(&self.read("client.key")).expect("a key");
        TlsConfig::builder()
            .root_certs(RootCerts::new_with_certs(&[certificate("ca.crt")]))
            .client_cert(Some(ClientCert::new_with_certs(&[certificate("client.crt")], key)))
            .build()
    }

    /// Replaces the certificate of the replica by one for these names that ended a while ago, or ends in a while.
    fn replace_node(&self, names: &[&str], end: i32) {
        let ca = TlsIdentity::read(&self.path("ca.crt"), &self.path("ca.key")).expect("a CA");
        let ca_key = KeyPair::try_from(&ca.key).expect("a key");
        let issuer = Issuer::from_ca_cert_der(&ca.chain[0], ca_key).expect("a CA");
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut parameters = CertificateParams::new(names).expect("names");
        parameters.not_after = rcgen::date_time_ymd(end, 1, 1);
        let key = KeyPair::from_pem(&String::from_utf8(self.read("node.key")).expect("text")).expect("a key");
        let certificate = parameters.signed_by(&key, &issuer).expect("a certificate");
        std::fs::write(self.path("node.crt"), certificate.pem()).expect("a file of this test");
    }

    /// Opens a connection with the certificate `name`, or without one.
    fn connect(&self, address: SocketAddr, name: Option<&str>) -> StreamOwned<ClientConnection, TcpStream> {
        let files = name.map(|name| (self.path(&format!("{name}.crt")), self.path(&format!("{name}.key"))));
        let identity = files.as_ref().map(|(certificate, key)| IdentityFiles { certificate, key });
        let tls = ClientTls::read(Some(&self.path("ca.crt")), identity).expect("certificates");
        let name = ServerName::from(address.ip());
        let session = ClientConnection::new(tls.config().expect("certificates"), name).expect("a session");
        let stream = TcpStream::connect(address).expect("a server");
        stream.set_read_timeout(Some(Duration::from_secs(60))).expect("a socket");
        StreamOwned::new(session, stream)
    }
}

/// Runs d3bctl, which must fail. Returns what it says.
#[track_caller]
fn complaint(directory: &Path, arguments: &[&str]) -> String {
    let output = d3bctl(directory).args(arguments).output().expect("d3bctl can be run");
    assert!(!output.status.success(), "{arguments:?} should fail");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[track_caller]
fn check_complaint(directory: &Path, arguments: &[&str], expected: &[&str]) {
    let said = complaint(directory, arguments);
    assert!(expected.iter().all(|words| said.contains(words)), "{arguments:?}: {said}");
}

#[track_caller]
fn check_success(command: &mut Command) {
    let output = command.output().expect("d3bctl can be run");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn clients_and_replicas_need_a_certificate_of_the_cluster() {
    let authority = Authority::new();
    let stranger = Authority::new();
    let mut options = ClusterOptions { tls: Some(authority.client()), ..ClusterOptions::default() };
    for prefix in ["tls", "peer-tls"] {
        options.flags.extend(authority.flags(prefix));
        options.flags.extend(authority.ca_flag(prefix));
    }
    let cluster = Cluster::with(options);
    cluster.create_with("shop", "t(n INTEGER)");
    cluster.replica(cluster.follower()).sql("shop", "INSERT INTO t VALUES(?)", json!([7]));
    // The others fetch the file over connections between replicas.
    let file = vec![7; 3 << 20];
    cluster.replica(1).put("/v1/db/shop/media/large", &file).expect(201);
    cluster.ids().iter().for_each(|id| cluster.replica(*id).wait_for_blob(&Digest::of(&file)));

    let ca = authority.path("ca.crt");
    let certificate = authority.path("client.crt");
    let key = authority.path("client.key");
    let with_certificates = || {
        let mut command = cluster.d3bctl();
        command.env("D3B_CA", &ca).env("D3B_CERT", &certificate).env("D3B_KEY", &key);
        command
    };
    check_success(with_certificates().args(["bench", "--warm-up", "0", "--duration", "300ms", "--clients", "4"]));
    let status = with_certificates().args(["-o", "table", "cluster", "status"]).output().expect("d3bctl can be run");
    let status = String::from_utf8_lossy(&status.stdout).into_owned();
    assert_eq!(status.matches("has certificates until").count(), 3, "{status}");

    let url = cluster.replica(1).url("");
    let ca = ca.display().to_string();
    let directory = cluster.directory();
    check_complaint(directory, &["-e", &url, "list"], &["CA that is not trusted", "--ca"]);
    check_complaint(directory, &["-e", &url, "--ca", &ca, "list"], &["demands a certificate", "--cert"]);
    check_complaint(directory, &["-e", &url.replace("https", "http"), "list"], &["without TLS", "use https://"]);

    // The port for replicas: TLS is needed, and the certificate of a replica of this cluster.
    let peer: SocketAddr = cluster.replica(1).cluster_info().replicas[0].peer.parse().expect("an address");
    let mut plain = TcpStream::connect(peer).expect("a replica");
    plain.write_all(&[0; 64]).expect("a connection");
    // The stranger trusts the replica, but shows a certificate of another CA.
    std::fs::copy(authority.path("ca.crt"), stranger.path("ca.crt")).expect("a file of this test");
    for (authority, name) in [(&stranger, Some("node")), (&authority, Some("client")), (&authority, None)] {
        let mut connection = authority.connect(peer, name);
        let refused = connection.write_all(&[0; 64]).and_then(|()| connection.read_exact(&mut [0]));
        assert!(refused.is_err(), "{name:?} was let in");
    }
    for words in ["the other side does not speak TLS", "its certificate comes from a CA that is not trusted here"] {
        wait_until(&format!("the log says {words:?}"), || cluster.replica(1).said().contains(words));
    }
}

#[test]
fn certificates_are_replaced_while_connections_go_on() {
    let authority = Authority::new();
    let mut options = ClusterOptions { tls: Some(authority.client()), ..ClusterOptions::replicas(1) };
    options.flags.extend(authority.flags("tls"));
    let cluster = Cluster::with(options);
    let replica = cluster.replica(1);
    let mut open = authority.connect(replica.address(), None);
    let mut ask = || {
        open.write_all(b"GET /livez HTTP/1.1\r\nHost: any.example\r\n\r\n").expect("the connection goes on");
        let mut answer = [0; 15];
        open.read_exact(&mut answer).expect("an answer");
        assert_eq!(&answer, b"HTTP/1.1 200 OK");
        // The rest of the answer is shorter than a record.
        let _ = open.read(&mut [0; 4_096]).expect("the rest");
    };
    ask();
    let url = replica.url("");
    let ca = authority.path("ca.crt").display().to_string();
    let list = ["-e", &url, "--ca", &ca, "list"];
    check_success(d3bctl(cluster.directory()).args(list));
    let reload = |expected: &[&str]| {
        replica.process().signal(libc::SIGHUP);
        wait_until(&format!("d3bctl complains: {expected:?}"), || {
            let output = d3bctl(cluster.directory()).args(list).output().expect("d3bctl can be run");
            let said = String::from_utf8_lossy(&output.stderr).into_owned();
            expected.iter().all(|words| said.contains(words))
        });
    };
    authority.replace_node(&["127.0.0.1"], 2020);
    reload(&["its certificate has expired", "d3bd cert node"]);
    assert!(replica.said().contains("the certificate has expired"), "{}", replica.said());
    let wrong_name = ["its certificate is for elsewhere.example, not for 127.0.0.1"];
    authority.replace_node(&["elsewhere.example"], 2100);
    reload(&wrong_name);
    // A bad file changes nothing.
    std::fs::write(authority.path("node.crt"), "no certificate").expect("a file of this test");
    replica.process().signal(libc::SIGHUP);
    wait_until("the log tells of the bad file", || replica.said().contains("the old one stays"));
    reload(&wrong_name);
    ask();
}
