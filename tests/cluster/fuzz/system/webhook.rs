//! The receiver of the bystander's sink. Rows must arrive in order and at least once.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use serde_json::Value;

use crate::failure::{Checked, Oracle};

pub struct Webhook {
    pub address: SocketAddr,
    rows: Arc<Mutex<Vec<u64>>>,
}

impl Webhook {
    pub fn start(host: Ipv4Addr) -> Webhook {
        let listener = TcpListener::bind((host, 0)).expect("failed to bind");
        let webhook = Webhook { address: listener.local_addr().expect("no local address"), rows: Arc::default() };
        let rows = Arc::downgrade(&webhook.rows);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let Some(rows) = rows.upgrade() else { return };
                thread::spawn(move || serve(&stream, &rows));
            }
        });
        webhook
    }

    /// Returns the number of distinct rows so far.
    pub fn received(&self) -> Checked<u64> {
        self.rows.lock().expect("mutex poisoned").iter().try_fold(0, |highest, &row| {
            if row > highest + 1 {
                return Oracle::Subscriber.fail("a sink skipped rows", format!("{row} follows {highest}"));
            }
            Ok(highest.max(row))
        })
    }
}

impl Drop for Webhook {
    /// Wakes the listener, so that it ends.
    fn drop(&mut self) {
        self.rows = Arc::default();
        let _ = TcpStream::connect(self.address);
    }
}

fn serve(mut stream: &TcpStream, rows: &Mutex<Vec<u64>>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let head = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let length = head.filter_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).last();
    let mut body = vec![0; length.ok_or(io::ErrorKind::UnexpectedEof)?];
    reader.read_exact(&mut body)?;
    let changes = serde_json::Deserializer::from_slice(&body).into_iter::<Value>().map_while(Result::ok);
    rows.lock().expect("mutex poisoned").extend(changes.filter_map(|change| change["new"]["x"].as_u64()));
    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
}
