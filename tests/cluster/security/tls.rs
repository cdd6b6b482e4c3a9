//! Client and peer TLS, with certificates from `d3bd cert`.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use d3b::Digest;
use d3b::tls::{ClientTls, IdentityFiles, TlsIdentity};
use d3b_tests::cluster::{d3bctl, d3bd};
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use rcgen::{CertificateParams, Issuer, KeyPair};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};
use serde_json::json;
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig};

/// A certificate authority and the certificates it has issued.
pub(crate) struct Authority {
    directory: tempfile::TempDir,
}

impl Authority {
    /// Creates a CA with a replica certificate, `node`, and a client certificate, `client`.
    pub(crate) fn new() -> Authority {
        let authority = Authority { directory: tempfile::tempdir().expect("failed to create temp directory") };
        for kind in ["ca", "node", "client"] {
            let mut command = d3bd(authority.directory.path());
            let output = command.args(["cert", kind]).output().expect("failed to run d3bd");
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        }
        authority
    }

    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.directory.path().join(file)
    }

    fn read(&self, file: &str) -> Vec<u8> {
        std::fs::read(self.path(file)).expect("failed to delete file")
    }

    /// The d3bd flags that configure the replica certificate.
    pub(crate) fn flags(&self, prefix: &str) -> Vec<String> {
        let flag = |what: &str, file: &str| [format!("--{prefix}-{what}"), self.path(file).display().to_string()];
        [flag("cert", "node.crt"), flag("key", "node.key")].concat()
    }

    pub(crate) fn ca_flag(&self, prefix: &str) -> [String; 2] {
        [format!("--{prefix}-ca"), self.path("ca.crt").display().to_string()]
    }

    /// TLS configuration for the test's HTTP client.
    pub(crate) fn client(&self) -> TlsConfig {
        let certificate = |file| Certificate::from_pem(&self.read(file)).expect("expected a certificate");
        let key = PrivateKey::from_pem(&self.read("client.key")).expect("expected a key");
        TlsConfig::builder()
            .root_certs(RootCerts::new_with_certs(&[certificate("ca.crt")]))
            .client_cert(Some(ClientCert::new_with_certs(&[certificate("client.crt")], key)))
            .build()
    }

    /// Makes a cluster serve HTTPS with this authority's certificate, and its client trust that.
    pub(crate) fn with_https(&self, options: ClusterOptions) -> ClusterOptions {
        let mut options = ClusterOptions { tls: Some(self.client()), ..options };
        options.flags.extend(self.flags("tls"));
        options
    }

    /// The configuration of a client that trusts this authority and offers these ALPN protocols.
    pub(crate) fn alpn_client(&self, protocols: &[&str]) -> Arc<rustls::ClientConfig> {
        let tls = ClientTls::read(Some(&self.path("ca.crt")), None).expect("failed to load certificates");
        let mut config = Arc::unwrap_or_clone(tls.config().expect("failed to load certificates"));
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
        Arc::new(config)
    }

    /// Replaces the replica certificate with one for `names` that expires at `end`.
    pub(crate) fn replace_node(&self, names: &[&str], end: SystemTime) {
        let ca = TlsIdentity::read(&self.path("ca.crt"), &self.path("ca.key")).expect("invalid CA");
        let ca_key = KeyPair::try_from(&ca.key).expect("expected a key");
        let issuer = Issuer::from_ca_cert_der(&ca.chain[0], ca_key).expect("invalid CA");
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut parameters = CertificateParams::new(names).expect("invalid names");
        parameters.not_after = rcgen::date_time_ymd(1970, 1, 1) + end.duration_since(UNIX_EPOCH).expect("invalid time");
        let key = KeyPair::from_pem(&String::from_utf8(self.read("node.key")).expect("expected UTF-8 text"))
            .expect("expected a key");
        let certificate = parameters.signed_by(&key, &issuer).expect("expected a certificate");
        std::fs::write(self.path("node.crt"), certificate.pem()).expect("failed to delete file");
    }

    /// Connects with the client certificate `name`, or without one.
    fn connect(&self, address: SocketAddr, name: Option<&str>) -> StreamOwned<ClientConnection, TcpStream> {
        let files = name.map(|name| (self.path(&format!("{name}.crt")), self.path(&format!("{name}.key"))));
        let identity = files.as_ref().map(|(certificate, key)| IdentityFiles { certificate, key });
        let tls = ClientTls::read(Some(&self.path("ca.crt")), identity).expect("failed to load certificates");
        let name = ServerName::from(address.ip());
        let session =
            ClientConnection::new(tls.config().expect("failed to load certificates"), name).expect("TLS setup failed");
        let stream = TcpStream::connect(address).expect("failed to connect");
        stream.set_read_timeout(Some(Duration::from_secs(60))).expect("socket operation failed");
        StreamOwned::new(session, stream)
    }
}

/// Runs d3bctl, which must fail, and returns its stderr.
#[track_caller]
fn error_output(directory: &Path, arguments: &[&str]) -> String {
    let output = d3bctl(directory).args(arguments).output().expect("failed to run d3bctl");
    assert!(!output.status.success(), "{arguments:?} should fail");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[track_caller]
fn check_failure(directory: &Path, arguments: &[&str], expected: &[&str]) {
    let printed = error_output(directory, arguments);
    assert!(expected.iter().all(|words| printed.contains(words)), "{arguments:?}: {printed}");
}

#[track_caller]
fn check_success(command: &mut Command) {
    let output = command.output().expect("failed to run d3bctl");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn clients_and_peers_need_cluster_certificate() {
    let authority = Authority::new();
    let foreign = Authority::new();
    let mut options = ClusterOptions { tls: Some(authority.client()), ..ClusterOptions::default() };
    for prefix in ["tls", "peer-tls"] {
        options.flags.extend(authority.flags(prefix));
        options.flags.extend(authority.ca_flag(prefix));
    }
    let cluster = Cluster::with(options);
    cluster.create_with("shop", "t(n INTEGER)");
    cluster.replica(cluster.follower()).sql("shop", "INSERT INTO t VALUES(?)", json!([7]));
    // The other replicas fetch the file over peer connections.
    let file = vec![7; 3 << 20];
    cluster.replica(1).put("/v1/db/shop/media/large", &file).expect(201);
    cluster.ids().iter().for_each(|id| cluster.replica(*id).wait_for_blob(&Digest::of(&file)));

    let ca = authority.path("ca.crt");
    let certificate = authority.path("client.crt");
    let key = authority.path("client.key");
    let with_certificates = |mut command: Command| {
        command.env("D3B_CA", &ca).env("D3B_CERT", &certificate).env("D3B_KEY", &key);
        command
    };
    let bench = cluster.client_at(&d3b_tests::build::programs().bench, &cluster.ids());
    check_success(with_certificates(bench).args(["--warm-up", "0", "--duration", "300ms", "--clients", "4"]));
    let status = with_certificates(cluster.d3bctl())
        .args(["-o", "table", "cluster", "status"])
        .output()
        .expect("failed to run d3bctl");
    let status = String::from_utf8_lossy(&status.stdout).into_owned();
    assert_eq!(status.matches("has certificates valid until").count(), 3, "{status}");

    let url = cluster.replica(1).url("");
    let ca = ca.display().to_string();
    let directory = cluster.directory();
    check_failure(directory, &["-e", &url, "list"], &["untrusted CA", "--ca"]);
    check_failure(directory, &["-e", &url, "--ca", &ca, "list"], &["requires a client certificate", "--cert"]);
    check_failure(directory, &["-e", &url.replace("https", "http"), "list"], &["without TLS", "use https://"]);

    // The peer port requires TLS and a replica certificate from this cluster.
    let peer: SocketAddr = cluster.replica(1).cluster_info().replicas[0].peer.parse().expect("expected an address");
    let mut plain = TcpStream::connect(peer).expect("failed to connect");
    plain.write_all(&[0; 64]).expect("connection failed");
    // This client trusts the replica but presents a certificate from another CA.
    std::fs::copy(authority.path("ca.crt"), foreign.path("ca.crt")).expect("failed to delete file");
    for (authority, name) in [(&foreign, Some("node")), (&authority, Some("client")), (&authority, None)] {
        let mut connection = authority.connect(peer, name);
        let rejected = connection.write_all(&[0; 64]).and_then(|()| connection.read_exact(&mut [0]));
        assert!(rejected.is_err(), "{name:?} was accepted");
    }
    for words in ["the peer does not use TLS", "certificate is signed by an untrusted CA"] {
        wait_until(&format!("the log contains {words:?}"), || cluster.replica(1).output().contains(words));
    }
}

#[test]
fn reloads_certificates_without_dropping_connections() {
    let authority = Authority::new();
    let mut options = ClusterOptions { tls: Some(authority.client()), ..ClusterOptions::replicas(1) };
    options.flags.extend(authority.flags("tls"));
    let cluster = Cluster::with(options);
    let replica = cluster.replica(1);
    let mut open = authority.connect(replica.address(), None);
    let mut probe = || {
        open.write_all(b"GET /livez HTTP/1.1\r\nHost: any.example\r\n\r\n").expect("connection closed");
        let mut response = [0; 15];
        open.read_exact(&mut response).expect("no response");
        assert_eq!(&response, b"HTTP/1.1 200 OK");
        // The rest of the response fits in one TLS record.
        let _ = open.read(&mut [0; 4_096]).expect("failed to read response");
    };
    probe();
    let url = replica.url("");
    let ca = authority.path("ca.crt").display().to_string();
    let list = ["-e", &url, "--ca", &ca, "list"];
    check_success(d3bctl(cluster.directory()).args(list));
    let wait_for_error = |expected: &str| {
        wait_until(&format!("d3bctl fails with {expected:?}"), || {
            let output = d3bctl(cluster.directory()).args(list).output().expect("failed to run d3bctl");
            String::from_utf8_lossy(&output.stderr).contains(expected)
        });
    };
    let logged = |text: &str| replica.output().matches(text).count();
    let wrong_name = "certificate is for elsewhere.example, not for 127.0.0.1";
    authority.replace_node(&["elsewhere.example"], SystemTime::now() + Duration::from_secs(365 * 86_400));
    wait_for_error(wrong_name);

    // A certificate without its key is not loaded, and is reported once.
    let other = Authority::new();
    std::fs::rename(other.path("node.crt"), authority.path("node.crt")).expect("failed to replace file");
    replica.wait_for_log("the private key does not match the certificate");
    wait_for_error(wrong_name);
    std::fs::rename(other.path("node.key"), authority.path("node.key")).expect("failed to replace file");
    wait_for_error("untrusted CA");
    assert_eq!(logged("keeping the old one"), 1);

    // SIGHUP reloads even unchanged files.
    wait_until("both reloads are logged", || logged("reloaded the TLS certificate") == 2);
    replica.process().signal(libc::SIGHUP);
    wait_until("the signal is handled", || logged("reloaded the TLS certificate") == 3);

    // Each attempt gives the replica a few seconds to load the certificate while it is valid.
    let mut expires = SystemTime::now();
    wait_until("a short-lived certificate is loaded", || {
        if SystemTime::now() >= expires {
            expires = SystemTime::now() + Duration::from_secs(3);
            authority.replace_node(&["127.0.0.1"], expires);
            replica.process().signal(libc::SIGHUP);
        }
        logged("reloaded the TLS certificate") > 3
    });
    replica.wait_for_log("TLS certificate has expired");
    wait_for_error("renew it with d3bd cert node");
    assert_eq!(logged("TLS certificate has expired"), 1);
    probe();
}

/// Updates the files in `volume` as the kubelet does for a Secret: by atomically replacing the `..data` symlink.
fn update_secret(volume: &Path, node: &Authority, trusted: &[&Authority]) {
    let version = tempfile::tempdir_in(volume).expect("failed to create directory").keep();
    let bundle = trusted.iter().flat_map(|authority| authority.read("ca.crt")).collect();
    for (file, contents) in
        [("node.crt", node.read("node.crt")), ("node.key", node.read("node.key")), ("ca.crt", bundle)]
    {
        std::fs::write(version.join(file), contents).expect("failed to write file");
        if !volume.join(file).is_symlink() {
            symlink(Path::new("..data").join(file), volume.join(file)).expect("failed to create symlink");
        }
    }
    symlink(version, volume.join("..data_tmp")).expect("failed to create symlink");
    std::fs::rename(volume.join("..data_tmp"), volume.join("..data")).expect("failed to replace symlink");
}

#[test]
fn peer_ca_rotates_without_restart() {
    let old = Authority::new();
    let new = Authority::new();
    let secret = Authority { directory: tempfile::tempdir().expect("failed to create temp directory") };
    let volume = secret.directory.path();
    update_secret(volume, &old, &[&old]);
    let mut options = ClusterOptions::replicas(2);
    options.flags.extend(secret.flags("peer-tls"));
    options.flags.extend(secret.ca_flag("peer-tls"));
    let mut cluster = Cluster::with(options);
    cluster.create_with("shop", "t(n)");
    let steps: [(&Authority, &[&Authority]); 3] = [(&old, &[&old, &new]), (&new, &[&old, &new]), (&new, &[&new])];
    for (step, (node, trusted)) in steps.into_iter().enumerate() {
        update_secret(volume, node, trusted);
        let reloads = || cluster.replica(1).output().matches("reloaded the TLS certificate").count();
        wait_until("replica 1 reloads", || reloads() > step);
        // Replica 1 keeps running, and must connect to replica 2 in both directions with the files that it reloaded.
        cluster.replica_mut(2).kill();
        cluster.replica_mut(2).start_ready();
        cluster.replica(2).run("shop", "INSERT INTO t VALUES(1)");
    }
    let peer: SocketAddr = cluster.replica(1).cluster_info().replicas[0].peer.parse().expect("expected an address");
    std::fs::copy(new.path("ca.crt"), old.path("ca.crt")).expect("failed to copy file");
    let mut retired = old.connect(peer, Some("node"));
    assert!(retired.write_all(&[0; 64]).and_then(|()| retired.read_exact(&mut [0])).is_err());
    cluster.replica(1).wait_for_log("certificate is signed by an untrusted CA");
}

/// Opening a FIFO without a writer blocks, like a hung file system.
#[test]
fn hung_certificate_file_blocks_nothing_else() {
    let authority = Authority::new();
    let mut options = ClusterOptions { tls: Some(authority.client()), ..ClusterOptions::replicas(1) };
    options.flags.extend(authority.flags("tls"));
    let mut cluster = Cluster::with(options);
    std::fs::remove_file(authority.path("node.key")).expect("failed to delete file");
    check_success(Command::new("mkfifo").arg(authority.path("node.key")));
    cluster.replica(1).process().signal(libc::SIGHUP);
    cluster.create_with("shop", "t(n)");
    cluster.replica_mut(1).stop();
}
