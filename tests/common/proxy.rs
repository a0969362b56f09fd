//! A fault-injecting TCP proxy for one link (node to NATS, client to NATS, or server to server).
//!
//! The link can be cut, stalled, black-holed, delayed or throttled at any time, in each direction independently. The
//! number of connections and the bytes in flight on each are bounded. A delayed or throttled link loses nothing: when
//! its queue is full the proxy stops reading, and the rest waits in the socket buffers and in the sender.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used, clippy::disallowed_methods)] // shared by tests

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::JoinHandle;

const CONNECTIONS_MAX: usize = 256;
const HANDSHAKE_CHUNKS: u64 = 3;
const PACKET_BYTES_MAX: usize = 1400;
const CHUNK_BYTES: usize = 16 * 1024;
/// High enough that small messages on a slow link wait for the configured delay only.
const CHUNKS_MAX: usize = 16 * 1024;
/// Bytes in flight per connection and direction, like a TCP window.
const WINDOW_BYTES: usize = 4 * 1024 * 1024;
/// Length of the queue that the connections of a throttled link share. It keeps the link busy if a timer fires late.
const SHARED_QUEUE: Duration = Duration::from_millis(20);

/// One Mbit/s, for [`Proxy::set_bandwidth`].
pub const MBIT: u64 = 1_000_000;

/// State of the link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Link {
    /// Forwards traffic unchanged.
    Open,
    /// Delays every byte by this duration, in each direction.
    Slow(Duration),
    /// Half-open: connections stay up and new ones are accepted, but nothing is forwarded until the link reopens.
    Stalled,
    /// Half-open without backpressure: data is read and discarded. A connection that lost data is closed when the link
    /// reopens, because a TCP stream cannot continue after a gap.
    Swallowing,
    /// As with a wrong MTU: each connection works until its first write of over 1,400 bytes, and then swallows.
    LosingLarge,
    /// Delays the first write of each connection, which towards the server is the login.
    SlowStart(Duration),
    /// For a route: swallows on all connections but the one that the servers reserve for the system account.
    SwallowingPooled,
    /// Closes existing connections, and new ones as soon as they are accepted.
    Cut,
}

/// One direction of the link, shared by all connections.
struct Direction {
    link: watch::Sender<Link>,
    bits_per_second: Mutex<Option<u64>>,
    /// When the last chunk that was accepted will have been transmitted.
    busy_until: tokio::sync::Mutex<Instant>,
    forwarded_bytes: AtomicU64,
}

impl Direction {
    fn open() -> Arc<Self> {
        Arc::new(Self {
            link: watch::Sender::new(Link::Open),
            bits_per_second: Mutex::new(None),
            busy_until: tokio::sync::Mutex::new(Instant::now()),
            forwarded_bytes: AtomicU64::new(0),
        })
    }

    /// Waits for space in the shared queue, and returns the time at which `bytes` will have been transmitted.
    async fn transmit(&self, bytes: usize) -> Instant {
        let Some(bits_per_second) = *self.bits_per_second.lock().unwrap() else { return Instant::now() };

        // The lock is fair, so busy connections take turns, one chunk at a time.
        let mut busy_until = self.busy_until.lock().await;
        if *busy_until > Instant::now() + SHARED_QUEUE {
            tokio::time::sleep_until((*busy_until - SHARED_QUEUE).into()).await;
        }

        let duration = Duration::from_secs_f64(8.0 * bytes as f64 / bits_per_second as f64);
        *busy_until = Instant::now().max(*busy_until) + duration;
        *busy_until
    }
}

/// Both directions.
#[derive(Clone)]
struct Links {
    to_server: Arc<Direction>,
    to_client: Arc<Direction>,
}

/// Bytes in flight on one connection.
struct Chunk {
    due: Instant,
    bytes: Bytes,
    _space: OwnedSemaphorePermit,
}

/// A running proxy. Dropping it closes the listener and all connections.
pub struct Proxy {
    address: SocketAddr,
    links: Links,
    accepting: JoinHandle<()>,
    /// Total number of connections accepted.
    accepted: Arc<AtomicUsize>,
    target_port: Arc<AtomicU16>,
}

impl Proxy {
    /// Starts a proxy to `port` on localhost.
    pub async fn to(port: u16) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let links = Links { to_server: Direction::open(), to_client: Direction::open() };
        let accepted = Arc::default();
        let target_port = Arc::new(AtomicU16::new(port));
        let accepting = tokio::spawn(accept(listener, Arc::clone(&target_port), links.clone(), Arc::clone(&accepted)));

        Self { address, links, accepting, accepted, target_port }
    }

    /// Sends later connections to `port` and leaves the open ones, as a change of a DNS record does.
    pub fn redirect(&self, port: u16) {
        self.target_port.store(port, Ordering::Relaxed);
    }

    /// The port that the proxy listens on.
    pub fn port(&self) -> u16 {
        self.address.port()
    }

    /// The NATS URL for connecting through the proxy.
    pub fn url(&self) -> String {
        format!("nats://{}", self.address)
    }

    /// Sets the state of both directions.
    pub fn set(&self, link: Link) {
        self.set_each(link, link);
    }

    /// Sets the state of each direction. `Link::Cut` in either direction closes the whole connection.
    pub fn set_each(&self, to_server: Link, to_client: Link) {
        self.links.to_server.link.send_replace(to_server);
        self.links.to_client.link.send_replace(to_client);
    }

    /// Limits each direction to a bandwidth that all connections share, whatever the [`Link`] state. `None` is no limit.
    pub fn set_bandwidth(&self, bits_per_second: Option<u64>) {
        self.set_bandwidth_each(bits_per_second, bits_per_second);
    }

    /// Sets the bandwidth of each direction, in bits per second.
    pub fn set_bandwidth_each(&self, to_server: Option<u64>, to_client: Option<u64>) {
        *self.links.to_server.bits_per_second.lock().unwrap() = to_server;
        *self.links.to_client.bits_per_second.lock().unwrap() = to_client;
    }

    /// Total number of bytes forwarded to the server.
    pub fn bytes_to_server(&self) -> u64 {
        self.links.to_server.forwarded_bytes.load(Ordering::Relaxed)
    }

    /// Total number of bytes forwarded to clients.
    pub fn bytes_to_client(&self) -> u64 {
        self.links.to_client.forwarded_bytes.load(Ordering::Relaxed)
    }

    /// Total number of connections accepted.
    pub fn accepted(&self) -> usize {
        self.accepted.load(Ordering::Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.set(Link::Cut);
        self.accepting.abort();
    }
}

async fn accept(listener: TcpListener, target_port: Arc<AtomicU16>, links: Links, accepted: Arc<AtomicUsize>) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let place = Arc::clone(&places).acquire_owned().await.unwrap();
        let Ok((client, _)) = listener.accept().await else { return };

        accepted.fetch_add(1, Ordering::Relaxed);
        let port = target_port.load(Ordering::Relaxed);
        let mut one = links.to_server.link.subscribe();
        let mut other = links.to_client.link.subscribe();
        let links = links.clone();

        tokio::spawn(async move {
            tokio::select! {
                _ = one.wait_for(|link| *link == Link::Cut) => {}
                _ = other.wait_for(|link| *link == Link::Cut) => {}
                () = connection(client, port, links) => {}
            }

            drop(place);
        });
    }
}

async fn connection(client: TcpStream, port: u16, links: Links) {
    let Ok(server) = TcpStream::connect(("127.0.0.1", port)).await else { return };

    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();

    let is_system_route = AtomicBool::new(false);

    // When either direction ends, close both.
    tokio::select! {
        () = direction(from_client, to_server, &links.to_server, &is_system_route) => {}
        () = direction(from_server, to_client, &links.to_client, &is_system_route) => {}
    }
}

async fn direction(from: OwnedReadHalf, to: OwnedWriteHalf, direction: &Direction, is_system_route: &AtomicBool) {
    let (queue, chunks) = mpsc::channel(CHUNKS_MAX);
    tokio::join!(take_in(from, queue, direction, is_system_route), give_out(to, chunks, direction));
}

async fn take_in(
    mut from: OwnedReadHalf,
    queue: mpsc::Sender<Chunk>,
    direction: &Direction,
    is_system_route: &AtomicBool,
) {
    let mut link = direction.link.subscribe();
    let window = Arc::new(Semaphore::new(WINDOW_BYTES));
    let mut buffer = vec![0; CHUNK_BYTES];

    for number in 0_u64.. {
        if link.wait_for(|link| *link != Link::Stalled).await.is_err() {
            return;
        }
        let Ok(count @ 1..) = from.read(&mut buffer).await else { return };

        if number < HANDSHAKE_CHUNKS && String::from_utf8_lossy(&buffer[..count]).contains("route_account") {
            is_system_route.store(true, Ordering::Relaxed);
        }

        let now = *link.borrow();
        let delay = match now {
            Link::SlowStart(delay) if number == 0 => delay,
            Link::SwallowingPooled if !is_system_route.load(Ordering::Relaxed) => {
                return swallow(from, &mut buffer, link, now).await;
            }
            Link::Slow(delay) => delay,
            Link::Swallowing => return swallow(from, &mut buffer, link, now).await,
            Link::LosingLarge if count > PACKET_BYTES_MAX => return swallow(from, &mut buffer, link, now).await,
            _ => Duration::ZERO,
        };

        let space = Arc::clone(&window).acquire_many_owned(count as u32).await.unwrap();
        let due = direction.transmit(count).await + delay;
        let chunk = Chunk { due, bytes: Bytes::copy_from_slice(&buffer[..count]), _space: space };
        if queue.send(chunk).await.is_err() {
            return;
        }
    }
}

/// Discards input until the link state changes. The connection must then close, because later data would follow a gap.
async fn swallow(mut from: OwnedReadHalf, buffer: &mut [u8], mut link: watch::Receiver<Link>, cause: Link) {
    let taken = async { while let Ok(1..) = from.read(buffer).await {} };
    tokio::select! {
        () = taken => {}
        _ = link.wait_for(|link| *link != cause) => {}
    }
}

async fn give_out(mut to: OwnedWriteHalf, mut chunks: mpsc::Receiver<Chunk>, direction: &Direction) {
    let mut link = direction.link.subscribe();
    while let Some(chunk) = chunks.recv().await {
        tokio::time::sleep_until(chunk.due.into()).await;
        let open = link.wait_for(|link| *link != Link::Stalled).await.is_ok();
        if !open || to.write_all(&chunk.bytes).await.is_err() {
            return;
        }

        direction.forwarded_bytes.fetch_add(chunk.bytes.len() as u64, Ordering::Relaxed);
    }
}
