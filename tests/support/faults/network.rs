//! A virtual network whose links can be cut (in one or both directions) and can drop, delay, duplicate and reorder
//! packets.
//!
//! Each host is a network namespace with one TUN device. A thread in the test process forwards packets between them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::fs::File;
use std::io::{PipeWriter, Read as _, Write as _};
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::rng::Random;

/// Name of the TUN device on each host.
const DEVICE: &str = "d3b0";
/// Upper bound on the packet size, in bytes.
const PACKET_MAX: usize = 2_000;
/// A link with limited bandwidth drops the packets that would wait longer than this.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(50);
/// Index of the host that runs the test itself.
pub const TEST: usize = 0;

/// Fault settings for one direction between two hosts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkQuality {
    /// Drops all packets.
    pub cut: bool,
    /// Percentage of packets dropped.
    pub loss: u64,
    /// Percentage of packets delivered twice.
    pub duplicated: u64,
    /// Percentage of packets that skip the delay and so overtake earlier ones.
    pub reordered: u64,
    /// Base delay in milliseconds.
    pub delay: u64,
    /// Maximum additional random delay in milliseconds.
    pub jitter: u64,
    /// Bandwidth in bytes per second, if it is limited.
    pub rate: Option<u32>,
}

pub const CUT: LinkQuality =
    LinkQuality { cut: true, loss: 0, duplicated: 0, reordered: 0, delay: 0, jitter: 0, rate: None };

/// A network namespace and its IP address.
#[derive(Debug, Clone)]
pub struct NetworkHost {
    pub address: Ipv4Addr,
    /// File descriptor for `setns`.
    pub namespace: Arc<OwnedFd>,
}

impl NetworkHost {
    /// Moves the calling thread, and all threads and processes it spawns later, to this host.
    ///
    /// # Errors
    ///
    /// Fails if `setns` fails.
    pub fn enter(&self) -> std::io::Result<()> {
        // SAFETY: the descriptor is open. The call only changes the thread's network namespace and accesses no memory.
        match unsafe { libc::setns(self.namespace.as_raw_fd(), libc::CLONE_NEWNET) } {
            0 => Ok(()),
            _ => Err(std::io::Error::last_os_error()),
        }
    }
}

/// Host 0 runs the test; host N runs replica N.
#[derive(Debug)]
pub struct VirtualNetwork {
    hosts: Vec<NetworkHost>,
    links: Arc<Links>,
    /// Closing this pipe stops the switch thread.
    stop: Option<PipeWriter>,
    switch: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Links {
    hosts: usize,
    links: Mutex<Vec<LinkQuality>>,
}

impl Links {
    fn of(&self, from: usize, to: usize) -> LinkQuality {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)[from * self.hosts + to]
    }
}

impl VirtualNetwork {
    /// Creates a fault-free network and moves the calling thread to host 0.
    pub fn new(replicas: usize, seed: u64) -> VirtualNetwork {
        let count = replicas + 1;
        let made: Vec<(NetworkHost, File)> = (0..count).map(make_host).collect();
        let (hosts, devices): (Vec<NetworkHost>, Vec<File>) = made.into_iter().unzip();
        let links = Arc::new(Links { hosts: count, links: Mutex::new(vec![LinkQuality::default(); count * count]) });
        let (stopped, stop) = std::io::pipe().expect("missing pipe");
        let shared = Arc::clone(&links);
        let switch = std::thread::spawn(move || {
            let stopped = File::from(OwnedFd::from(stopped));
            let random = Random::new(seed);
            Switch {
                devices,
                stopped,
                links: shared,
                random,
                waiting: BinaryHeap::new(),
                busy_until: BTreeMap::new(),
                count: 0,
            }
            .run();
        });
        hosts[TEST].enter().expect("failed to enter network namespace");
        VirtualNetwork { hosts, links, stop: Some(stop), switch: Some(switch) }
    }

    /// The address at which replicas reach the test.
    pub fn test_address(&self) -> Ipv4Addr {
        self.hosts[TEST].address
    }

    /// Runs `work` on a host, where the processes that it spawns remain. Call it from the test's host.
    pub fn on_host<T>(&self, host: usize, work: impl FnOnce() -> T) -> T {
        self.hosts[host].enter().expect("failed to enter network namespace");
        let result = work();
        self.hosts[TEST].enter().expect("failed to leave network namespace");
        result
    }

    /// Delays every link in each direction, including those of the test.
    pub fn delay_all(&self, milliseconds: u64) {
        let link = LinkQuality { delay: milliseconds, ..LinkQuality::default() };
        self.links.links.lock().unwrap_or_else(PoisonError::into_inner).fill(link);
    }

    /// The replicas' hosts, in replica ID order.
    pub fn replicas(&self) -> Vec<NetworkHost> {
        self.hosts[TEST + 1..].to_vec()
    }

    /// Configures the link from one host to another, leaving the reverse direction unchanged.
    pub fn set(&self, from: u32, to: u32, link: LinkQuality) {
        println!("link {from} -> {to}: {link:?}");
        let at = from as usize * self.hosts.len() + to as usize;
        self.links.links.lock().unwrap_or_else(PoisonError::into_inner)[at] = link;
    }

    /// Cuts the link between two hosts in both directions.
    pub fn cut(&self, one: u32, other: u32) {
        self.set(one, other, CUT);
        self.set(other, one, CUT);
    }

    /// Configures all links between replicas. Links to the test host are unaffected.
    pub fn set_all(&self, link: LinkQuality) {
        println!("every link: {link:?}");
        let mut links = self.links.links.lock().unwrap_or_else(PoisonError::into_inner);
        let hosts = self.hosts.len();
        for (from, to) in (1..hosts).flat_map(|from| (1..hosts).map(move |to| (from, to))) {
            links[from * hosts + to] = link;
        }
    }

    /// Clears all faults.
    pub fn heal(&self) {
        self.set_all(LinkQuality::default());
    }
}

impl Drop for VirtualNetwork {
    fn drop(&mut self) {
        self.stop = None;
        if let Some(switch) = self.switch.take() {
            // A panic in the thread has already been printed.
            let _ = switch.join();
        }
    }
}

/// Creates a network namespace with a TUN device.
fn make_host(number: usize) -> (NetworkHost, File) {
    let address = Ipv4Addr::new(10, 78, 0, u8::try_from(number + 1).expect("too many hosts"));
    let make = move || -> std::io::Result<(NetworkHost, File)> {
        // SAFETY: the call accesses no memory, and it moves only this short-lived thread into a new namespace.
        if unsafe { libc::unshare(libc::CLONE_NEWNET) } != 0 {
            return Err(std::io::Error::last_os_error());
        }
        let device = open_device()?;
        let settings = [
            vec!["link", "set", "lo", "up"],
            vec!["addr", "add", "ADDRESS", "dev", DEVICE],
            vec!["link", "set", DEVICE, "up"],
        ];
        let address_and_net = format!("{address}/24");
        for mut setting in settings {
            setting.iter_mut().filter(|word| **word == "ADDRESS").for_each(|word| *word = &address_and_net);
            let status = Command::new("ip").args(&setting).status()?;
            assert!(status.success(), "ip {setting:?}: {status}");
        }
        let namespace = Arc::new(File::open("/proc/thread-self/ns/net")?.into());
        Ok((NetworkHost { address, namespace }, device))
    };
    let made = std::thread::spawn(make).join().expect("network setup thread panicked");
    made.unwrap_or_else(|error| panic!("failed to set up network namespace: {error}"))
}

/// Opens a TUN device in the calling thread's network namespace.
fn open_device() -> std::io::Result<File> {
    let device = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    // SAFETY: `ifreq` is a plain C struct for which all zeros is a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (target, byte) in request.ifr_name.iter_mut().zip(DEVICE.bytes()) {
        *target = byte.cast_signed();
    }
    request.ifr_ifru.ifru_flags =
        libc::c_short::try_from(libc::IFF_TUN | libc::IFF_NO_PI).expect("TUN flags fit in a short");
    // SAFETY: the request is initialized and outlives the call, and its name is NUL-terminated.
    match unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } {
        -1 => Err(std::io::Error::last_os_error()),
        _ => Ok(device),
    }
}

/// A packet in flight. The derived ordering is the delivery order.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Packet {
    due: Instant,
    number: u64,
    to: usize,
    bytes: Vec<u8>,
}

/// Forwards packets between the devices.
struct Switch {
    devices: Vec<File>,
    stopped: File,
    links: Arc<Links>,
    random: Random,
    waiting: BinaryHeap<Reverse<Packet>>,
    /// When each link has sent its queued packets.
    busy_until: BTreeMap<(usize, usize), Instant>,
    count: u64,
}

impl Switch {
    fn run(mut self) {
        while !self.wait() {
            for from in 0..self.devices.len() {
                self.take_from(from);
            }
            self.deliver();
        }
    }

    /// Waits for a packet or the next delivery time. Returns true once the network has been dropped.
    fn wait(&self) -> bool {
        let descriptors = self.devices.iter().chain([&self.stopped]).map(File::as_raw_fd);
        let mut polled: Vec<libc::pollfd> =
            descriptors.map(|fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 }).collect();
        let left = self.waiting.peek().map(|Reverse(next)| next.due.saturating_duration_since(Instant::now()));
        let left = left.unwrap_or(Duration::from_secs(1));
        let timeout = libc::timespec { tv_sec: left.as_secs().cast_signed(), tv_nsec: left.subsec_nanos().into() };
        // SAFETY: the pointer and length describe a vector that outlives the call. The signal mask may be null.
        unsafe { libc::ppoll(polled.as_mut_ptr(), polled.len() as libc::nfds_t, &raw const timeout, std::ptr::null()) };
        polled.last().is_some_and(|stopped| stopped.revents != 0)
    }

    fn take_from(&mut self, from: usize) {
        let mut buffer = [0; PACKET_MAX];
        // Bounded so that one host cannot starve the others.
        for _ in 0..64 {
            let Ok(length) = (&self.devices[from]).read(&mut buffer) else { return };
            // IPv4 only. The last byte of the destination address identifies the host.
            if length < 20 || buffer[0] >> 4 != 4 || buffer[16..19] != [10, 78, 0] {
                continue;
            }
            let to = usize::from(buffer[19]).wrapping_sub(1);
            if to >= self.devices.len() || to == from {
                continue;
            }
            let link = self.links.of(from, to);
            for _ in 0..1 + u64::from(self.random.percent(link.duplicated)) {
                self.post(link, from, to, &buffer[..length]);
            }
        }
    }

    fn post(&mut self, link: LinkQuality, from: usize, to: usize, bytes: &[u8]) {
        if link.cut || self.random.percent(link.loss) {
            return;
        }
        let mut delay = link.delay + self.random.below(link.jitter + 1);
        if self.random.percent(link.reordered) {
            delay = 0;
        }
        let mut sent_at = Instant::now();
        if let Some(rate) = link.rate {
            let busy_until = self.busy_until.entry((from, to)).or_insert(sent_at);
            if *busy_until > sent_at + QUEUE_TIME_MAX {
                return;
            }
            sent_at = sent_at.max(*busy_until) + Duration::from_secs(bytes.len() as u64) / rate;
            *busy_until = sent_at;
        }
        self.count += 1;
        let due = sent_at + Duration::from_millis(delay);
        self.waiting.push(Reverse(Packet { due, number: self.count, to, bytes: bytes.to_vec() }));
    }

    fn deliver(&mut self) {
        let now = Instant::now();
        while self.waiting.peek().is_some_and(|Reverse(next)| next.due <= now) {
            let Some(Reverse(packet)) = self.waiting.pop() else { return };
            // The packet is dropped if the host's queue is full.
            let _ = (&self.devices[packet.to]).write(&packet.bytes);
        }
    }
}
