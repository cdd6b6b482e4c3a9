//! A network of hosts whose links a test controls: they can cut (also one way), lose, delay, duplicate and reorder
//! packets.
//!
//! Each host is a network namespace with one TUN device. A thread of the test carries the packets between the devices.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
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

/// The name of each host's device.
const DEVICE: &str = "d3b0";
/// Larger than any packet of such a device, in bytes.
const PACKET_MAX: usize = 2_000;
/// The host of the test itself.
pub const TEST: usize = 0;

/// What happens to packets from one host to another. Each direction has its own link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkQuality {
    /// Whether every packet is lost.
    pub cut: bool,
    /// How many percent of the packets are lost.
    pub loss: u64,
    /// How many percent of the packets arrive twice.
    pub duplicated: u64,
    /// How many percent of the packets overtake earlier ones.
    pub reordered: u64,
    /// The delay in milliseconds.
    pub delay: u64,
    /// The highest additional delay in milliseconds.
    pub jitter: u64,
}

pub const CUT: LinkQuality = LinkQuality { cut: true, loss: 0, duplicated: 0, reordered: 0, delay: 0, jitter: 0 };

/// A network namespace with its address.
#[derive(Debug, Clone)]
pub struct NetworkHost {
    pub address: Ipv4Addr,
    /// For `setns`.
    pub namespace: Arc<OwnedFd>,
}

impl NetworkHost {
    /// Moves the calling thread to this host, and with it every thread and process that it starts later.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn enter(&self) -> std::io::Result<()> {
        // SAFETY: the descriptor is open. The call changes the network of the calling thread, and touches no memory.
        match unsafe { libc::setns(self.namespace.as_raw_fd(), libc::CLONE_NEWNET) } {
            0 => Ok(()),
            _ => Err(std::io::Error::last_os_error()),
        }
    }
}

/// Host 0 belongs to the test. The others belong to the replicas with the same number.
#[derive(Debug)]
pub struct VirtualNetwork {
    hosts: Vec<NetworkHost>,
    links: Arc<Links>,
    /// Closing it ends the switch.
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
    /// A network for some replicas, without faults. The calling thread moves to host 0.
    pub fn new(replicas: usize, seed: u64) -> VirtualNetwork {
        let count = replicas + 1;
        let made: Vec<(NetworkHost, File)> = (0..count).map(make_host).collect();
        let (hosts, devices): (Vec<NetworkHost>, Vec<File>) = made.into_iter().unzip();
        let links = Arc::new(Links { hosts: count, links: Mutex::new(vec![LinkQuality::default(); count * count]) });
        let (stopped, stop) = std::io::pipe().expect("a pipe");
        let shared = Arc::clone(&links);
        let switch = std::thread::spawn(move || {
            let stopped = File::from(OwnedFd::from(stopped));
            Switch { devices, stopped, links: shared, random: Random::new(seed), waiting: BinaryHeap::new(), count: 0 }
                .run();
        });
        hosts[TEST].enter().expect("a thread of root's may change its network");
        VirtualNetwork { hosts, links, stop: Some(stop), switch: Some(switch) }
    }

    /// The hosts of the replicas, by ascending id.
    pub fn replicas(&self) -> Vec<NetworkHost> {
        self.hosts[TEST + 1..].to_vec()
    }

    /// Changes the link from one host to another. The other direction stays.
    pub fn set(&self, from: u32, to: u32, link: LinkQuality) {
        println!("link {from} -> {to}: {link:?}");
        let at = from as usize * self.hosts.len() + to as usize;
        self.links.links.lock().unwrap_or_else(PoisonError::into_inner)[at] = link;
    }

    /// Cuts both links between two hosts.
    pub fn cut(&self, one: u32, other: u32) {
        self.set(one, other, CUT);
        self.set(other, one, CUT);
    }

    /// Changes all links between replicas. Those of the test stay good.
    pub fn set_all(&self, link: LinkQuality) {
        println!("every link: {link:?}");
        let mut links = self.links.links.lock().unwrap_or_else(PoisonError::into_inner);
        let hosts = self.hosts.len();
        for (from, to) in (1..hosts).flat_map(|from| (1..hosts).map(move |to| (from, to))) {
            links[from * hosts + to] = link;
        }
    }

    /// Ends all faults.
    pub fn heal(&self) {
        self.set_all(LinkQuality::default());
    }
}

impl Drop for VirtualNetwork {
    fn drop(&mut self) {
        self.stop = None;
        if let Some(switch) = self.switch.take() {
            // If it has panicked, the message was printed.
            let _ = switch.join();
        }
    }
}

/// Creates a namespace with its device.
fn make_host(number: usize) -> (NetworkHost, File) {
    let address = Ipv4Addr::new(10, 78, 0, u8::try_from(number + 1).expect("few hosts"));
    let make = move || -> std::io::Result<(NetworkHost, File)> {
        // SAFETY: the thread ends right after it. The call moves it into a new namespace, and touches no memory.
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
    let made = std::thread::spawn(make).join().expect("a network can be set up");
    made.unwrap_or_else(|error| panic!("no network namespace with a device: {error}"))
}

/// Opens a TUN device in the network of the calling thread.
fn open_device() -> std::io::Result<File> {
    let device = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    // SAFETY: this is a plain C structure, for which zeros are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (place, byte) in request.ifr_name.iter_mut().zip(DEVICE.bytes()) {
        *place = byte.cast_signed();
    }
    request.ifr_ifru.ifru_flags = libc::c_short::try_from(libc::IFF_TUN | libc::IFF_NO_PI).expect("small flags");
    // SAFETY: the request is initialized and outlives the call, and its name ends with a zero.
    match unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } {
        -1 => Err(std::io::Error::last_os_error()),
        _ => Ok(device),
    }
}

/// A packet in flight. The order of the fields is the order of delivery.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Packet {
    due: Instant,
    number: u64,
    to: usize,
    bytes: Vec<u8>,
}

/// Carries the packets between the devices.
struct Switch {
    devices: Vec<File>,
    stopped: File,
    links: Arc<Links>,
    random: Random,
    waiting: BinaryHeap<Reverse<Packet>>,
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

    /// Waits for a packet or a deadline. Returns whether the network was dropped.
    fn wait(&self) -> bool {
        let descriptors = self.devices.iter().chain([&self.stopped]).map(File::as_raw_fd);
        let mut polled: Vec<libc::pollfd> =
            descriptors.map(|fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 }).collect();
        let left = self.waiting.peek().map(|Reverse(next)| next.due.saturating_duration_since(Instant::now()));
        // Rounded up, to avoid a busy loop in the last millisecond.
        let left = left.map_or(1_000, |left| i32::try_from(left.as_micros().div_ceil(1_000)).unwrap_or(1_000));
        // SAFETY: pointer and length belong to one vector, which outlives the call.
        unsafe { libc::poll(polled.as_mut_ptr(), polled.len() as libc::nfds_t, left) };
        polled.last().is_some_and(|stopped| stopped.revents != 0)
    }

    fn take_from(&mut self, from: usize) {
        let mut buffer = [0; PACKET_MAX];
        // The limit keeps one host from delaying the others.
        for _ in 0..64 {
            let Ok(length) = (&self.devices[from]).read(&mut buffer) else { return };
            // Only IPv4. The last byte of the destination is the number of the host.
            if length < 20 || buffer[0] >> 4 != 4 || buffer[16..19] != [10, 78, 0] {
                continue;
            }
            let to = usize::from(buffer[19]).wrapping_sub(1);
            if to >= self.devices.len() || to == from {
                continue;
            }
            let link = self.links.of(from, to);
            for _ in 0..1 + u64::from(self.random.percent(link.duplicated)) {
                self.post(link, to, &buffer[..length]);
            }
        }
    }

    fn post(&mut self, link: LinkQuality, to: usize, bytes: &[u8]) {
        if link.cut || self.random.percent(link.loss) {
            return;
        }
        let mut delay = link.delay + self.random.below(link.jitter + 1);
        if self.random.percent(link.reordered) {
            delay = 0;
        }
        self.count += 1;
        let due = Instant::now() + Duration::from_millis(delay);
        self.waiting.push(Reverse(Packet { due, number: self.count, to, bytes: bytes.to_vec() }));
    }

    fn deliver(&mut self) {
        let now = Instant::now();
        while self.waiting.peek().is_some_and(|Reverse(next)| next.due <= now) {
            let Some(Reverse(packet)) = self.waiting.pop() else { return };
            // A host whose queue is full loses the packet.
            let _ = (&self.devices[packet.to]).write(&packet.bytes);
        }
    }
}
