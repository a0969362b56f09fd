//! Reserves TCP ports for servers that cannot be started on port 0, or that must restart on the same port.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::sync::Mutex;

/// Below the ephemeral range, so that no outgoing connection takes a port before its server binds it.
const PORTS: Range<u16> = 10_000..32_000;

/// One locked file per reserved port. Other test processes skip these ports until this process exits.
static RESERVED: Mutex<Vec<File>> = Mutex::new(Vec::new());

/// Ports that nothing listens on and that no other test has reserved.
pub fn free_ports(count: usize) -> Vec<u16> {
    let folder = std::env::temp_dir().join(format!("nats-ring-ports-{}", rustix::process::getuid().as_raw()));
    fs::create_dir_all(&folder).unwrap();

    let reserve = |port: &u16| {
        let lock = File::create(folder.join(port.to_string())).unwrap();
        let is_free = lock.try_lock().is_ok() && TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
        is_free.then(|| RESERVED.lock().unwrap().push(lock)).is_some()
    };

    // A random start makes it unlikely that a client left over from another test reaches this test's server.
    let first = rand::random_range(PORTS);
    let ports: Vec<u16> = (first..PORTS.end).chain(PORTS.start..first).filter(reserve).take(count).collect();
    assert_eq!(ports.len(), count, "too few free ports in {PORTS:?}");

    ports
}
