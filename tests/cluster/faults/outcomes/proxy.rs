//! A load balancer that can hand one request to the test instead of forwarding it.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};
use std::thread;

use d3b::lock;

use super::TIMEOUT;

/// A request that has not reached its replica.
pub struct Intercepted {
    bytes: Vec<u8>,
    replica: SocketAddr,
    /// The client waits for a response until this is dropped.
    pub client: Option<TcpStream>,
}

impl Intercepted {
    /// Returns the method and the path.
    pub fn request_line(&self) -> String {
        self.bytes.lines().next().unwrap().unwrap()
    }

    /// Sends the request, and returns the connection on which the response arrives.
    pub fn deliver(&self) -> io::Result<TcpStream> {
        let mut replica = TcpStream::connect(self.replica)?;
        replica.set_read_timeout(Some(TIMEOUT))?;
        replica.write_all(&self.bytes)?;
        Ok(replica)
    }
}

pub struct Proxy {
    pub url: String,
    state: Arc<Mutex<State>>,
}

struct State {
    replica: SocketAddr,
    /// Who gets the next request, and which replica gets the later ones.
    interception: Option<(Sender<Intercepted>, SocketAddr)>,
}

impl Proxy {
    pub fn start(replica: SocketAddr) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(State { replica, interception: None }));
        let shared = Arc::downgrade(&state);
        thread::spawn(move || {
            while let (Ok((client, _)), Some(state)) = (listener.accept(), shared.upgrade()) {
                thread::spawn(move || serve(client, &state));
            }
        });
        Proxy { url, state }
    }

    /// Sends the next request other than a heartbeat to `test`, and then fails over to `next`.
    pub fn intercept(&self, test: Sender<Intercepted>, next: SocketAddr) {
        lock(&self.state).interception = Some((test, next));
    }
}

/// Handles a connection's only request.
fn serve(mut client: TcpStream, state: &Mutex<State>) -> io::Result<()> {
    let mut reader = BufReader::new(&client);
    let head: Vec<String> = (&mut reader).lines().map_while(|line| line.ok().filter(|it| !it.is_empty())).collect();
    let length = head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
    let mut bytes = format!("{}\r\nconnection: close\r\n\r\n", head.join("\r\n")).into_bytes();
    reader.take(length.unwrap_or(0)).read_to_end(&mut bytes)?;
    let mut state = lock(state);
    let request = Intercepted { bytes, replica: state.replica, client: None };
    let is_statement = head.first().is_some_and(|line| !line.contains("/heartbeat"));
    if let Some((test, next)) = state.interception.take_if(|_| is_statement) {
        state.replica = next;
        return test.send(Intercepted { client: Some(client), ..request }).map_err(io::Error::other);
    }
    drop(state);
    io::copy(&mut request.deliver()?, &mut client).map(drop)
}
