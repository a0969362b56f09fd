//! Opens a socket to one server, including TLS and authentication.

use std::sync::Arc;
use std::time::Duration;

use async_nats::{Auth, ServerAddr, ServerInfo};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::BytesMut;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::protocol::{self, ServerOp};
use crate::connect::options::ResolvedOptions;
use crate::types::spawn_boxed;

/// Timeout for one write to the server.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Protocol level 1: the client accepts further `INFO` messages.
const PROTOCOL: u8 = 1;

/// A byte stream to a server, with or without TLS.
type Socket = Box<dyn ReadWrite>;

pub(in crate::connect) trait ReadWrite: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ReadWrite for T {}

/// A connection that has completed the handshake.
pub(in crate::connect) struct Dialled {
    pub(in crate::connect) socket: Socket,
    /// Bytes received after the handshake.
    pub(in crate::connect) buffer: BytesMut,
    pub(in crate::connect) server_id: String,
    pub(super) server_name: String,
    /// The lowest of the server's, the account's and the user's `max_payload`.
    pub(in crate::connect) max_payload: usize,
}

/// A socket on which the server has introduced itself.
pub(super) struct Greeting {
    socket: Socket,
    buffer: BytesMut,
    server: ServerInfo,
}

pub(super) async fn open_socket(address: &ServerAddr, resolved: &ResolvedOptions) -> Result<Greeting, String> {
    let tcp = TcpStream::connect((address.host(), address.port())).await.map_err(|error| error.to_string())?;
    tcp.set_nodelay(true).map_err(|error| error.to_string())?;

    let mut socket: Socket = Box::new(tcp);
    let mut buffer = BytesMut::new();

    if resolved.tls.settings().first {
        socket = start_tls(socket, address, resolved).await?;
    }

    let server = match read_op(&mut socket, &mut buffer).await? {
        ServerOp::Info(info) => serde_json::from_slice::<ServerInfo>(&info).map_err(|error| error.to_string())?,
        op => return Err(format!("expected INFO from the server, got {op:?}")),
    };

    Ok(Greeting { socket, buffer, server })
}

/// Returns the name of the server that responds at `address`, without logging in.
pub(in crate::connect) async fn greet(address: &ServerAddr, resolved: &Arc<ResolvedOptions>) -> Result<String, String> {
    let Greeting { socket, server, .. } = open_socket(address, resolved).await?;

    // The server logs an error for a connection that closes before its TLS handshake.
    if server.tls_required && !resolved.tls.settings().first {
        let address = address.clone();
        let resolved = Arc::clone(resolved);

        spawn_boxed(async move {
            let _ = timeout(resolved.options.connection_timeout, start_tls(socket, &address, &resolved)).await;
        });
    }

    Ok(server.server_name)
}

/// Connects and performs the handshake. Returns `None` if the server is not the wanted one.
pub(super) async fn handshake(
    address: &ServerAddr,
    resolved: &ResolvedOptions,
    name: &str,
    wanted_server_id: Option<&str>,
) -> Result<Option<Dialled>, String> {
    let greeting = open_socket(address, resolved).await?;

    if wanted_server_id.is_some_and(|wanted_server_id| wanted_server_id != greeting.server.server_id) {
        return Ok(None);
    }

    log_in(greeting, address, resolved, name).await.map(Some)
}

/// The rest of the handshake: TLS and authentication.
pub(super) async fn log_in(
    Greeting { mut socket, mut buffer, server }: Greeting,
    address: &ServerAddr,
    resolved: &ResolvedOptions,
    name: &str,
) -> Result<Dialled, String> {
    let tls = resolved.tls.settings();

    // A server that was discovered over TLS has a `tls://` address. Its unencrypted greeting cannot waive TLS.
    let encrypt = server.tls_required || tls.is_required() || address.tls_required();
    if encrypt && !tls.first {
        // Nothing that arrived unencrypted may pass for part of the encrypted stream.
        buffer.clear();
        socket = start_tls(socket, address, resolved).await?;
    }

    let line = connect_line(name, resolved.login.auth(server.nonce.as_bytes()).await?, encrypt);

    // The `INFO` with this user's limit follows the first `PONG`, so wait for a second one.
    send(&mut socket, format!("{line}PING\r\nPING\r\n").as_bytes()).await?;
    let mut max_payload = server.max_payload;
    let mut pongs = 0;

    while pongs < 2 {
        match read_op(&mut socket, &mut buffer).await? {
            ServerOp::Pong => pongs += 1,
            ServerOp::Info(info) => max_payload = announced_max_payload(&info).unwrap_or(max_payload),
            ServerOp::Error(reason) => return Err(reason),
            _ => {}
        }
    }

    Ok(Dialled { socket, buffer, server_id: server.server_id, server_name: server.server_name, max_payload })
}

fn announced_max_payload(info: &[u8]) -> Option<usize> {
    serde_json::from_slice::<ServerInfo>(info).ok().map(|info| info.max_payload).filter(|bytes| *bytes > 0)
}

fn connect_line(name: &str, auth: Auth, encrypted: bool) -> String {
    let mut fields = json!({
        "verbose": false, "pedantic": false, "tls_required": encrypted, "name": name, "lang": "rust",
        "version": env!("CARGO_PKG_VERSION"), "protocol": PROTOCOL, "echo": true, "headers": true,
        "no_responders": true,
    });

    for (field, value) in [
        ("user", auth.username),
        ("pass", auth.password),
        ("auth_token", auth.token),
        ("jwt", auth.jwt),
        ("nkey", auth.nkey),
        ("sig", auth.signature.map(|signature| BASE64_URL_SAFE_NO_PAD.encode(signature))),
    ] {
        if let Some(value) = value {
            fields[field] = Value::String(value);
        }
    }

    format!("CONNECT {fields}\r\n")
}

async fn start_tls(socket: Socket, address: &ServerAddr, resolved: &ResolvedOptions) -> Result<Socket, String> {
    let name = ServerName::try_from(address.host().to_owned()).map_err(|error| error.to_string())?;
    resolved.tls.ensure_loaded().await?;

    let connector = TlsConnector::from(Arc::new(resolved.tls.client_config()?));
    let socket = connector.connect(name, socket).await.map_err(|error| error.to_string())?;
    Ok(Box::new(socket))
}

pub(super) async fn read_op(socket: &mut Socket, buffer: &mut BytesMut) -> Result<ServerOp, String> {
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

pub(in crate::connect) async fn send(socket: &mut Socket, bytes: &[u8]) -> Result<(), String> {
    let sent = async {
        socket.write_all(bytes).await?;
        socket.flush().await
    };

    match timeout(WRITE_TIMEOUT, sent).await {
        Ok(sent) => sent.map_err(|error| error.to_string()),
        Err(_) => Err("timed out writing to the server".to_owned()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_greeting_cannot_waive_tls_for_a_server_that_was_discovered_over_tls() {
        const TLS_HANDSHAKE_RECORD: u8 = 0x16;

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let discovered = format!("tls://{}", listener.local_addr().unwrap()).parse().unwrap();
        let options = crate::connect::options::ConnectOptions::new(["nats://me:secret@localhost"]);
        let resolved = ResolvedOptions::new(&options).await.unwrap();

        let first_byte = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.write_all(b"INFO {\"tls_required\":false}\r\n").await.unwrap();
            socket.read_u8().await.unwrap()
        };

        let (dialled, first_byte) = tokio::join!(handshake(&discovered, &resolved, "test", None), first_byte);
        assert_eq!(first_byte, TLS_HANDSHAKE_RECORD);
        assert!(dialled.is_err());
    }

    #[test]
    fn the_connect_line_has_the_given_credentials_unchanged_and_no_others() {
        let mut auth = Auth::new();
        auth.username = Some("me".to_owned());
        auth.password = Some("p\"s\r\n".to_owned());

        let line = connect_line("ring node", auth, true);
        let fields: Value = serde_json::from_str(line.strip_prefix("CONNECT ").unwrap().trim_end()).unwrap();
        assert_eq!((&fields["user"], &fields["pass"]), (&json!("me"), &json!("p\"s\r\n")));
        assert!(line.lines().count() == 1 && fields.get("auth_token").is_none(), "{line}");
    }
}
