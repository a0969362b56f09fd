//! Connects a listener to the same server as the data connection (the one that carries requests between nodes),
//! including TLS and authentication.

use std::sync::Arc;
use std::time::Duration;

use async_nats::{ServerAddr, ServerInfo};
use bytes::BytesMut;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::login::{Login, connect_line};
use super::protocol::{self, ServerOp};
use crate::connect::connection::Connection;
use crate::connect::options::ConnectOptions;

/// Timeout for querying the NATS client's server pool.
const POOL_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for one write to the server.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Attempts per address to reach the wanted server, because one address may lead to several servers.
const ROUNDS: usize = 8;

/// A byte stream to a server, with or without TLS.
pub(super) type Socket = Box<dyn ReadWrite>;

pub(super) trait ReadWrite: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ReadWrite for T {}

/// A connection that has completed the handshake.
pub(super) struct Dialled {
    pub(super) socket: Socket,
    /// Bytes received after the handshake.
    pub(super) buffer: BytesMut,
    /// ID of the data connection's server at dial time. The listener reconnects if it changes.
    pub(super) data_server_id: String,
}

/// Settings that apply to all servers.
pub(super) struct DialSettings<'a> {
    pub(super) options: &'a ConnectOptions,
    pub(super) login: &'a Login,
    /// The configured addresses. If any requires TLS, it is required for all servers, including discovered ones.
    pub(super) configured: &'a [ServerAddr],
}

/// ID of the server that the data connection is connected to.
pub(super) fn server_of(data: &Connection) -> String {
    data.client().server_info().server_id
}

/// Connects to the data connection's server, or to any server if no address reaches that one.
///
/// # Errors
/// Returns the last error if no server accepts the connection.
pub(super) async fn dial(data: &Connection, settings: &DialSettings<'_>) -> Result<Dialled, String> {
    let pool = timeout(POOL_TIMEOUT, data.client().server_pool()).await;
    let pool = pool.ok().and_then(Result::ok).map(|pool| pool.into_iter().map(|server| server.addr).collect());
    let addresses: Vec<ServerAddr> = pool.unwrap_or_else(|| settings.configured.to_vec());
    let data_server_id = server_of(data);
    let mut reason = "no server address is known".to_owned();
    for round in 0..=ROUNDS {
        // The extra, last round accepts any server.
        let wanted_server_id = (round < ROUNDS).then_some(data_server_id.as_str());
        // Dial concurrently, because many servers discovered long ago may be gone.
        let handshakes = addresses.iter().map(|address| {
            timeout(settings.options.connection_timeout, handshake(address, settings, wanted_server_id))
        });
        let mut handshakes: FuturesUnordered<_> = handshakes.collect();
        while let Some(result) = handshakes.next().await {
            match result {
                Ok(Ok(Some((socket, buffer)))) => {
                    return Ok(Dialled { socket, buffer, data_server_id: data_server_id.clone() });
                }
                Ok(Ok(None)) => {}
                Ok(Err(error)) => reason = error,
                Err(_) => "timed out waiting for the server's INFO".clone_into(&mut reason),
            }
        }
    }
    Err(reason)
}

/// Connects and performs the handshake. Returns `None` if the server is not the wanted one.
async fn handshake(
    address: &ServerAddr,
    settings: &DialSettings<'_>,
    wanted_server_id: Option<&str>,
) -> Result<Option<(Socket, BytesMut)>, String> {
    let options = settings.options;
    let tcp = TcpStream::connect((address.host(), address.port())).await.map_err(|error| error.to_string())?;
    tcp.set_nodelay(true).map_err(|error| error.to_string())?;
    let (mut socket, mut buffer): (Socket, _) = (Box::new(tcp), BytesMut::new());
    if options.tls.first {
        socket = start_tls(socket, address, options).await?;
    }
    let server = match read_op(&mut socket, &mut buffer).await? {
        ServerOp::Info(info) => serde_json::from_slice::<ServerInfo>(&info).map_err(|error| error.to_string())?,
        op => return Err(format!("expected INFO from the server, got {op:?}")),
    };
    if wanted_server_id.is_some_and(|wanted_server_id| wanted_server_id != server.server_id) {
        return Ok(None);
    }
    let encrypt =
        server.tls_required || options.tls.is_required() || settings.configured.iter().any(ServerAddr::tls_required);
    if encrypt && !options.tls.first {
        socket = start_tls(socket, address, options).await?;
    }
    let line = connect_line(&options.name, settings.login, &server.nonce, encrypt)?;
    send(&mut socket, format!("{line}PING\r\n").as_bytes()).await?;
    loop {
        match read_op(&mut socket, &mut buffer).await? {
            ServerOp::Pong => return Ok(Some((socket, buffer))),
            ServerOp::Error(reason) => return Err(reason),
            _ => {}
        }
    }
}

async fn start_tls(socket: Socket, address: &ServerAddr, options: &ConnectOptions) -> Result<Socket, String> {
    let name = ServerName::try_from(address.host().to_owned()).map_err(|error| error.to_string())?;
    let connector = TlsConnector::from(Arc::new(options.tls.load_client_config()?));
    let socket = connector.connect(name, socket).await.map_err(|error| error.to_string())?;
    Ok(Box::new(socket))
}

async fn read_op(socket: &mut Socket, buffer: &mut BytesMut) -> Result<ServerOp, String> {
    loop {
        if let Some(op) = protocol::next(buffer)? {
            return Ok(op);
        }
        match socket.read_buf(buffer).await {
            Ok(0) => return Err("the server closed the connection".to_owned()),
            Ok(_) => {}
            Err(error) => return Err(error.to_string()),
        }
    }
}

pub(super) async fn send(socket: &mut Socket, bytes: &[u8]) -> Result<(), String> {
    let sent = async {
        socket.write_all(bytes).await?;
        socket.flush().await
    };
    match timeout(WRITE_TIMEOUT, sent).await {
        Ok(sent) => sent.map_err(|error| error.to_string()),
        Err(_) => Err("timed out writing to the server".to_owned()),
    }
}
