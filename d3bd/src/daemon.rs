//! Runs a replica with HTTP in front of it, until a signal comes or the replica must end.

use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::time::Duration;

use d3b_replica::tls::Certificates;
use d3b_replica::{Host, OpenReplica, ReplicaEnd, ReplicaError, ReplicaSettings, RunningReplica};
use tokio::net::UnixListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::config::DaemonSettings;
use crate::systemd::{self, Notification};
use crate::{default_key, server, webhooks};

/// How long a stopping daemon waits for requests under way.
const DRAIN_MAX: Duration = Duration::from_secs(5);
/// How often the daemon checks whether the replica must end, and updates the status that systemd shows.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// How often a replica tries to start whose disk is full.
const ROOM_INTERVAL: Duration = Duration::from_secs(1);

/// How often the daemon checks whether a certificate expires soon.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Maximum number of connections to webhooks, if the open file limit allows it.
const WEBHOOK_CONNECTIONS_MAX: u64 = 2_048;

/// Why the daemon could not start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    #[error("cannot listen on {address} (HTTP)")]
    Listen { address: String, source: std::io::Error },
    #[error("cannot create a cluster key to authenticate peers; give all replicas the same --cluster-key-file")]
    ClusterKey(#[source] std::io::Error),
    /// The system provided no threads, sockets or signals.
    #[error("the system refused {what}")]
    System { what: &'static str, source: std::io::Error },
}

fn refused(what: &'static str) -> impl FnOnce(std::io::Error) -> DaemonError {
    move |source| DaemonError::System { what, source }
}

/// Runs a replica until a signal comes or the replica must end.
pub fn run(settings: &DaemonSettings) -> Result<(), DaemonError> {
    let mut settings = settings.clone();
    let mut signals = None;
    if settings.replica.cluster_key.is_none() && settings.replica.peer_tls.is_none() {
        use_default_key(&mut settings.replica)?;
    }
    while run_once(&mut settings, &mut signals)? == ReplicaEnd::Again {}
    Ok(())
}

fn use_default_key(replica: &mut ReplicaSettings) -> Result<(), DaemonError> {
    match default_key::load(&replica.data_dir) {
        Ok((path, key)) => {
            tracing::info!(file = %path.display(), "authenticating peers with the per-user cluster key");
            replica.cluster_key = Some(key);
        }
        Err(error) if replica.replicas.len() == 1 && replica.join.is_none() => {
            tracing::warn!(%error, "cannot create a cluster key, so no peer can connect; set --cluster-key-file");
        }
        Err(error) => return Err(DaemonError::ClusterKey(error)),
    }
    Ok(())
}

/// `signals` is `None` at first. Later runs continue with it, so that a signal between two runs is not lost.
fn run_once(settings: &mut DaemonSettings, signals: &mut Option<Signals>) -> Result<ReplicaEnd, DaemonError> {
    let mut waits = false;
    let opened = loop {
        match OpenReplica::open(&mut settings.replica) {
            Err(error) if d3b_replica::lacks_room(&settings.replica.data_dir) => {
                if !std::mem::replace(&mut waits, true) {
                    tracing::error!(%error, "the disk is full: this replica starts when there is room");
                }
                if is_asked_to_stop(signals, ROOM_INTERVAL)? {
                    return Ok(ReplicaEnd::Stopped);
                }
            }
            opened => break opened?,
        }
    };
    let listener = listen(settings.listen)?;
    // If the system chose the port, it stays the same when the replica starts again.
    settings.listen = listener.local_addr().unwrap_or(settings.listen);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("d3bd-io")
        .build()
        .map_err(refused("threads"))?;
    let alive = || {
        systemd::notify(Notification::Alive);
    };
    let host = Host { runtime: runtime.handle(), http: settings.listen, tls: settings.http.tls.clone(), alive };
    let replica = opened.start(&host)?;
    let served = runtime.block_on(serve(settings, &replica, listener, signals));
    let ended = replica.stop();
    runtime.shutdown_timeout(Duration::from_secs(1));
    let cause = served?;
    let ended = ended?;
    Ok(if cause == StopCause::Signal { ReplicaEnd::Stopped } else { ended })
}

/// Waits between two attempts to start. Returns whether a signal asks the process to stop. Before its first start, a signal ends
/// it at once.
fn is_asked_to_stop(signals: &mut Option<Signals>, pause: Duration) -> Result<bool, DaemonError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(refused("threads"))?;
    Ok(runtime.block_on(async {
        let Some(Signals { terminate, interrupt, .. }) = signals else {
            tokio::time::sleep(pause).await;
            return false;
        };
        tokio::select! {
            _ = terminate.recv() => true,
            _ = interrupt.recv() => true,
            () = tokio::time::sleep(pause) => false,
        }
    }))
}

/// Why HTTP is no longer served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StopCause {
    /// A signal asks the process to stop.
    Signal,
    /// The replica must end, perhaps to start again.
    Replica,
}

fn listen(address: SocketAddr) -> Result<TcpListener, DaemonError> {
    let failed = |source| DaemonError::Listen { address: address.to_string(), source };
    let listener = TcpListener::bind(address).map_err(failed)?;
    listener.set_nonblocking(true).map_err(failed)?;
    Ok(listener)
}

/// Serves HTTP until a signal comes or the replica must end.
async fn serve(
    settings: &DaemonSettings,
    replica: &RunningReplica,
    listener: TcpListener,
    signals: &mut Option<Signals>,
) -> Result<StopCause, DaemonError> {
    let listener = tokio::net::TcpListener::from_std(listener).map_err(refused("a socket"))?;
    let unix = settings.listen_unix.as_deref().map(listen_unix).transpose()?;
    let (draining, drain) = watch::channel(false);
    let handle = replica.handle();
    let (sinks_sender, sinks) = watch::channel(Vec::new());
    let webhook_connections = WEBHOOK_CONNECTIONS_MAX.min(settings.http.connection_limit(handle) / 2);
    let mut tasks = JoinSet::new();
    tasks.spawn(webhooks::run(handle.clone(), sinks_sender, webhook_connections, drain.clone()));
    tasks.spawn(server::serve(listener, unix, handle.clone(), settings.http.clone(), sinks, drain));
    tracing::info!(
        replica = %replica.handle().replica(),
        http = %settings.listen,
        peers = %settings.replica.peer_listen,
        data_dir = %settings.replica.data_dir.display(),
        "d3bd {} is listening",
        env!("CARGO_PKG_VERSION"),
    );
    // Signals are handled before systemd learns that the daemon is ready, because from then on it may send one.
    let signals = match signals {
        Some(signals) => signals,
        None => signals.insert(Signals::catch().map_err(refused("signals"))?),
    };
    systemd::notify(Notification::Ready);
    let cause = signals.wait(replica, settings).await;
    // Systemd kills a process that goes on after it has said that it stops.
    if cause == StopCause::Signal || !replica.starts_again() {
        systemd::notify(Notification::Stopping);
        // The disks may be discarded after this, as those of a container are. If all replicas stop, no successor may upload.
        if cause == StopCause::Signal {
            replica.handle().backups().wait_for_upload().await;
        }
        replica.hand_over().await;
    }
    let _ = draining.send(true);
    let drained = async { while tasks.join_next().await.is_some() {} };
    if tokio::time::timeout(DRAIN_MAX, drained).await.is_err() {
        tracing::warn!("requests were still under way after {DRAIN_MAX:?}; their connections are closed");
        tasks.abort_all();
    }
    if let Some(path) = &settings.listen_unix {
        let _ = std::fs::remove_file(path);
    }
    // Without a successor, this replica must also upload what clients have written since.
    if cause == StopCause::Signal && replica.handle().cluster().leader == Some(replica.handle().replica().0) {
        replica.handle().backups().wait_for_upload().await;
    }
    Ok(cause)
}

fn listen_unix(path: &Path) -> Result<UnixListener, DaemonError> {
    let failed = |source| DaemonError::Listen { address: path.display().to_string(), source };
    // Removes the socket of an earlier run. Any other file at that path stays, and binding fails. The refused
    // connection alone does not show that it is a socket: connecting to any other file is refused too.
    let is_abandoned = std::fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket())
        && std::os::unix::net::UnixStream::connect(path)
            .is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused);
    if is_abandoned {
        let _ = std::fs::remove_file(path);
    }
    UnixListener::bind(path).map_err(failed)
}

/// The signals that the daemon handles.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Signal,
}

impl Signals {
    /// From now on these signals do not end the process by themselves.
    fn catch() -> std::io::Result<Signals> {
        Ok(Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hang_up: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for a signal to stop, or until the replica must end.
    async fn wait(&mut self, replica: &RunningReplica, settings: &DaemonSettings) -> StopCause {
        let mut look = tokio::time::interval(LOOK_INTERVAL);
        let mut expiry = tokio::time::interval(EXPIRY_INTERVAL);
        let mut shown = String::new();
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return StopCause::Signal,
                _ = self.interrupt.recv() => return StopCause::Signal,
                _ = self.hang_up.recv() => {
                    reload_certificates(settings);
                    systemd::notify(Notification::Reloaded);
                }
                _ = expiry.tick() => settings.certificates().for_each(Certificates::warn_of_expiry),
                _ = look.tick() => {
                    if replica.must_end() {
                        return StopCause::Replica;
                    }
                    let summary = replica.handle().admin().summary();
                    if summary != shown && systemd::notify(Notification::Status(summary.clone())) {
                        shown = summary;
                    }
                }
            }
        }
    }
}

/// Reads the certificates again. No other setting can change while the daemon runs.
fn reload_certificates(settings: &DaemonSettings) {
    for certificates in settings.certificates() {
        let file = certificates.files.certificate.display();
        match certificates.reload() {
            Ok(()) => {
                tracing::info!(%file, "SIGHUP: new connections use the certificate that is in the file now");
                certificates.warn_of_expiry();
            }
            Err(error) => tracing::warn!(%file, %error, "SIGHUP: the certificate cannot be used, so the old one stays"),
        }
    }
    if settings.certificates().next().is_none() {
        tracing::info!("SIGHUP: there are no certificates to reload; restart to change other settings");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_abandoned_socket_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("precious");
        std::fs::write(&file, b"precious").unwrap();
        assert!(listen_unix(&file).is_err());
        assert_eq!(std::fs::read(&file).unwrap(), b"precious");
        let socket = directory.path().join("socket");
        drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
        let listening = listen_unix(&socket).unwrap();
        assert!(listen_unix(&socket).is_err(), "another process listens there");
        drop(listening);
    }
}
