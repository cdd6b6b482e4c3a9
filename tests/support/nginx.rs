//! A real reverse proxy.

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;

use crate::cluster::free_port;
use crate::faults::needs::Prerequisite;
use crate::process::ChildProcess;
use crate::wait_until;

pub const NEEDS: &[Prerequisite] = &[Prerequisite::Program("nginx", "nginx")];

/// Starts nginx in front of the URL `upstream`, and returns its address. With HTTP/1.0, it takes a closed connection for the end of a body.
pub fn start(directory: &Path, upstream: &str) -> (ChildProcess, SocketAddr) {
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|it| format!("{it}_temp_path temp;")).concat();
    let server = format!("listen {address}; location / {{ proxy_pass {upstream}; proxy_http_version 1.0; }}");
    let main = "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}";
    let configuration = format!("{main} http {{ access_log off; {paths} server {{ {server} }} }}");
    std::fs::write(directory.join("nginx.conf"), configuration).unwrap();
    let nginx = ChildProcess::spawn(Command::new("nginx").args(["-c", "nginx.conf", "-p"]).arg(directory));
    wait_until("nginx listens", || TcpStream::connect(address).is_ok());
    (nginx, address)
}
