//! Runs a replica and its HTTP server until a signal arrives or the replica must exit.

use std::net::TcpListener;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b_replica::{Host, OpenReplica, ReplicaEnd, ReplicaError, ReplicaSettings, RunningReplica};
use sd_notify::NotifyState;
use tokio::net::UnixListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::config::DaemonSettings;
use crate::config::paths::diagnose_data_dir;
use crate::server::listener;
use crate::{alerts, default_key, reload, systemd, webhooks};

/// How long shutdown waits for in-flight requests.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long shutdown waits for open transactions, including [`DRAIN_TIMEOUT`]. `docker stop` allows 10 seconds.
const TRANSACTIONS_TIMEOUT: Duration = Duration::from_secs(8);
/// How often to check whether the replica must exit and to update the systemd status.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Retry interval for starting with a full disk.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of connections to webhooks, if the open file limit allows it.
const WEBHOOK_CONNECTIONS_MAX: u64 = 2_048;

/// An error that prevents the daemon from starting or forces it to stop.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    #[error("replica.data_dir = {path:?}: {problem}")]
    DataDir { path: PathBuf, problem: String },
    #[error(
        "cannot create a cluster key to authenticate peers; give all replicas the same peer.key_file (--cluster-key-file)"
    )]
    ClusterKey(#[source] std::io::Error),
    /// An operating system resource could not be created.
    #[error("cannot set up {what}")]
    System { what: &'static str, source: std::io::Error },
}

fn system_error(what: &'static str) -> impl FnOnce(std::io::Error) -> DaemonError {
    move |source| DaemonError::System { what, source }
}

/// Runs a replica until a signal arrives or the replica must exit, restarting it in-process when it asks to.
///
/// # Errors
///
/// Fails if the replica cannot start, a listener cannot be bound, or the replica stops with a fatal error.
pub fn run(settings: &DaemonSettings) -> Result<(), DaemonError> {
    let mut settings = settings.clone();
    let mut signals = None;
    reload::start(settings.certificates().cloned().collect()).map_err(system_error("certificate reloading"))?;
    use_default_key(&mut settings.replica)?;
    while run_once(&mut settings, &mut signals)? == ReplicaEnd::Again {}
    Ok(())
}

/// Loads the per-user cluster key, unless a key or a peer certificate is configured.
pub(crate) fn use_default_key(replica: &mut ReplicaSettings) -> Result<(), DaemonError> {
    if replica.cluster_key.is_some() || replica.peer_tls.is_some() {
        return Ok(());
    }
    match default_key::load(&replica.data_dir) {
        Ok((path, key)) => {
            tracing::info!(file = %path.display(), "authenticating peers with the per-user cluster key");
            replica.cluster_key = Some(key);
        }
        Err(error) if replica.replicas.len() == 1 && replica.join.is_empty() => {
            tracing::warn!(%error, "cannot create a cluster key, so no peer can connect; set --cluster-key-file");
        }
        Err(error) => return Err(DaemonError::ClusterKey(error)),
    }
    Ok(())
}

/// `signals` is `None` on the first run. Later runs reuse it, so that a signal between two runs is not lost.
fn run_once(settings: &mut DaemonSettings, signals: &mut Option<Signals>) -> Result<ReplicaEnd, DaemonError> {
    let opened = loop {
        match OpenReplica::open(&mut settings.replica) {
            Err(_) if let Some(problem) = diagnose_data_dir(&settings.replica.data_dir) => {
                return Err(DaemonError::DataDir { path: settings.replica.data_dir.clone(), problem });
            }
            Err(error) if d3b_replica::is_out_of_space(&settings.replica.data_dir) => {
                tracing::error!(%error, recurring = true, "the disk is full; waiting for free space before starting");
                if wait_for_stop_signal(signals, DISK_FULL_RETRY_INTERVAL)? {
                    return Ok(ReplicaEnd::Stopped);
                }
            }
            opened => break opened?,
        }
    };
    let listener = d3b_replica::listen("http.listen", settings.listen)?;
    // Keep an OS-assigned port across in-process restarts.
    settings.listen = listener.local_addr().unwrap_or(settings.listen);
    let runtime = multi_threaded_runtime("d3bd-io", IO_KEEP_ALIVE)?;
    // Consensus messages must not wait behind the work of clients.
    let peer_runtime = multi_threaded_runtime("d3bd-peer", PEER_KEEP_ALIVE)?;
    let alive = || {
        systemd::notify(&[NotifyState::Watchdog]);
    };
    let host = Host { runtime: peer_runtime.handle(), http: settings.listen, tls: settings.http.tls.clone(), alive };
    let replica = opened.start(&host)?;
    let served = runtime.block_on(serve(settings, &replica, listener, signals));
    let ended = replica.stop(&mut settings.replica);
    shut_down(runtime);
    shut_down(peer_runtime);
    let cause = served?;
    let ended = ended?;
    Ok(if cause == StopCause::Signal { ReplicaEnd::Stopped } else { ended })
}

/// More than all permits for reads and transactions together, so that long statements never leave other work without a thread.
const BLOCKING_THREADS_MAX: usize = 1_024;
/// An idle blocking thread exits after this time. Tokio's idle threads take turns, so the pool keeps as many threads as it
/// gets tasks in this time. With the default of ten seconds, a light load would keep every thread of an earlier burst.
const IO_KEEP_ALIVE: Duration = Duration::from_millis(100);
/// The same for peer traffic and checkpoints. The replica's polls come more often, so that pool normally has a thread. With none,
/// a checkpoint would stop the replica whenever clients have used up the process's threads.
const PEER_KEEP_ALIVE: Duration = Duration::from_secs(1);

fn multi_threaded_runtime(thread_name: &str, keep_alive: Duration) -> Result<tokio::runtime::Runtime, DaemonError> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_keep_alive(keep_alive)
        .thread_name(thread_name)
        .build()
        .map_err(system_error("threads"))
}

pub(crate) fn single_threaded_runtime() -> Result<tokio::runtime::Runtime, DaemonError> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(system_error("threads"))
}

/// Gives up on blocking work that hangs, such as a DNS lookup, but waits for idle threads: see [`d3b::thread`].
pub(crate) fn shut_down(runtime: tokio::runtime::Runtime) {
    runtime.shutdown_timeout(Duration::from_secs(1));
}

/// Sleeps between start attempts and returns whether a stop signal arrived. Before the first start no handlers are
/// installed, so a signal kills the process immediately.
fn wait_for_stop_signal(signals: &mut Option<Signals>, pause: Duration) -> Result<bool, DaemonError> {
    let Some(Signals { terminate, interrupt, .. }) = signals else {
        std::thread::sleep(pause);
        return Ok(false);
    };
    Ok(single_threaded_runtime()?.block_on(async {
        tokio::select! {
            _ = terminate.recv() => true,
            _ = interrupt.recv() => true,
            () = tokio::time::sleep(pause) => false,
        }
    }))
}

/// The reason for shutting down the HTTP server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StopCause {
    /// SIGTERM or SIGINT was received.
    Signal,
    /// The replica must exit or restart.
    Replica,
}

/// Serves HTTP until a signal arrives or the replica must exit.
async fn serve(
    settings: &DaemonSettings,
    replica: &RunningReplica,
    listener: TcpListener,
    signals: &mut Option<Signals>,
) -> Result<StopCause, DaemonError> {
    let listener = tokio::net::TcpListener::from_std(listener).map_err(system_error("a socket"))?;
    let unix = settings.listen_unix.as_deref().map(listen_unix).transpose()?;
    let lame_duck = CancellationToken::new();
    let drain = CancellationToken::new();
    let services = &replica.services;
    let (sinks_sender, sinks) = watch::channel(Vec::new());
    let webhook_connections = WEBHOOK_CONNECTIONS_MAX.min(settings.http.connection_limit(services) / 2);
    let joins = !settings.replica.join.is_empty();
    let alerts = AbortOnDropHandle::new(tokio::spawn(alerts::run(Arc::clone(services), sinks.clone(), joins)));
    let initial_admin = settings.http.initial_admin.clone();
    let _initial_admin =
        initial_admin.map(|admin| AbortOnDropHandle::new(tokio::spawn(admin.ensure(Arc::clone(services)))));
    let mut tasks = JoinSet::new();
    tasks.spawn(webhooks::run(Arc::clone(services), sinks_sender, webhook_connections, drain.clone()));
    let options = settings.http.clone();
    tasks.spawn(listener::serve(
        listener,
        unix,
        Arc::clone(services),
        options,
        sinks,
        lame_duck.clone(),
        drain.clone(),
    ));
    tracing::info!(
        replica = %services.driver.replica,
        http = %settings.listen,
        peers = %settings.replica.peer_listen,
        data_dir = %settings.replica.data_dir.display(),
        "d3bd {} is listening",
        env!("CARGO_PKG_VERSION"),
    );
    // Install signal handlers before reporting readiness, because systemd may send a signal right away.
    let signals = match signals {
        Some(signals) => signals,
        None => signals.insert(Signals::catch().map_err(system_error("signal handlers"))?),
    };
    systemd::notify(&[NotifyState::Ready]);
    let cause = signals.wait(replica, &lame_duck).await;
    drop(alerts);
    lame_duck.cancel();
    // systemd kills a process that keeps running after it has reported that it is stopping.
    if cause == StopCause::Signal || !replica.is_restarting() {
        systemd::notify(&[
            NotifyState::Stopping,
            NotifyState::Status("stopping: transferring leadership and draining"),
        ]);
        tracing::info!("stopping: transferring leadership, then draining requests");
        if let (StopCause::Signal, Some(delay)) = (cause, settings.shutdown_delay) {
            tokio::join!(replica.hand_over(), keep_serving(replica, delay));
        }
        // Finish the backup upload first: the disk may be ephemeral, and if all replicas are stopping, no new leader
        // will upload it.
        if cause == StopCause::Signal {
            services.backups.wait_for_upload().await;
        }
        replica.hand_over().await;
    }
    drain.cancel();
    let transactions_deadline = Instant::now() + TRANSACTIONS_TIMEOUT;
    let drained = async { while tasks.join_next().await.is_some() {} };
    if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
        tracing::warn!("requests still in flight after {DRAIN_TIMEOUT:?}; closing their connections");
        tasks.abort_all();
    }
    if let Some(path) = &settings.listen_unix {
        let _ = std::fs::remove_file(path);
    }
    if cause == StopCause::Signal {
        if !services.transactions.drain(transactions_deadline).await {
            tracing::warn!("transactions still open after {TRANSACTIONS_TIMEOUT:?}; rolling them back");
        }
        // This replica may have been elected in the meantime.
        replica.hand_over().await;
    }
    // If leadership was not transferred, also upload the writes that arrived in the meantime.
    if cause == StopCause::Signal && services.cluster.describe().leader == Some(services.driver.replica.0) {
        services.backups.wait_for_upload().await;
    }
    Ok(cause)
}

/// Waits for `delay`, unless the replica must exit sooner.
async fn keep_serving(replica: &RunningReplica, delay: Duration) {
    let deadline = Instant::now() + delay;
    while !replica.should_stop() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn listen_unix(path: &Path) -> Result<UnixListener, DaemonError> {
    // Remove a stale socket from an earlier run, but never another kind of file. Check the file type too, because
    // connecting to a non-socket also fails with ECONNREFUSED.
    let is_stale = std::fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket())
        && std::os::unix::net::UnixStream::connect(path)
            .is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused);
    if is_stale {
        let _ = std::fs::remove_file(path);
    }
    let failed =
        |source| ReplicaError::Listen { what: "http.listen_unix", address: path.display().to_string(), source };
    Ok(UnixListener::bind(path).map_err(failed)?)
}

struct Signals {
    terminate: Signal,
    interrupt: Signal,
    drain: Signal,
}

impl Signals {
    /// Installs handlers, so that these signals no longer kill the process.
    fn catch() -> std::io::Result<Signals> {
        Ok(Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            drain: signal(SignalKind::user_defined1())?,
        })
    }

    /// Waits until a stop signal arrives or the replica must exit.
    async fn wait(&mut self, replica: &RunningReplica, lame_duck: &CancellationToken) -> StopCause {
        let mut poll = tokio::time::interval(POLL_INTERVAL);
        let mut reported = String::new();
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return StopCause::Signal,
                _ = self.interrupt.recv() => return StopCause::Signal,
                _ = self.drain.recv() => {
                    tracing::info!("SIGUSR1: sending clients to other replicas until the next restart");
                    lame_duck.cancel();
                }
                _ = poll.tick() => {
                    if replica.should_stop() {
                        return StopCause::Replica;
                    }
                    let summary = replica.services.cluster.summary();
                    if summary != reported && systemd::notify(&[NotifyState::Status(&summary)]) {
                        reported = summary;
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn removes_only_stale_sockets() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("precious");
        std::fs::write(&file, b"precious").unwrap();
        assert!(listen_unix(&file).is_err());
        assert_eq!(std::fs::read(&file).unwrap(), b"precious");
        let socket = directory.path().join("socket");
        drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
        let listening = listen_unix(&socket).unwrap();
        assert!(listen_unix(&socket).is_err(), "the socket is in use");
        drop(listening);
    }
}
