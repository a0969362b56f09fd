//! Finds out whether other machines can reach a TCP port of this one.

use std::net::SocketAddr;

/// An address beyond loopback at which some process listens on `port`. Blocks.
#[cfg(target_os = "linux")]
pub(crate) fn outside_address(port: u16) -> Option<SocketAddr> {
    use procfs::net::{TcpState, tcp, tcp6};

    let ipv4 = tcp().inspect_err(|error| tracing::warn!(%error, "cannot check on which addresses the worker listens"));

    // A kernel without IPv6 has no table for it.
    let sockets = [ipv4, tcp6()].into_iter().flatten().flatten();
    let mut addresses = sockets.filter(|socket| socket.state == TcpState::Listen).map(|socket| socket.local_address);

    addresses.find(|address| address.port() == port && !address.ip().to_canonical().is_loopback())
}

/// The BSD kernels let a socket bind all interfaces beside one that has bound only loopback.
#[cfg(not(target_os = "linux"))]
pub(crate) fn outside_address(port: u16) -> Option<SocketAddr> {
    use std::io::ErrorKind;
    use std::net::{Ipv4Addr, Ipv6Addr, TcpListener};

    let wildcards = [SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)), SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))];

    wildcards
        .into_iter()
        .find(|address| TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse))
}
