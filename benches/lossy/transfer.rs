//! One end of a bulk transfer over TCP or QUIC, for `link.py`.
//!
//! `transfer send|receive tcp|quic cubic|bbr ADDRESS CERTIFICATE_FILE SECONDS`. The sender listens, as the leader of a
//! partition does. The receiver prints its goodput in Mbit/s.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use quinn::rustls::{RootCertStore, pki_types::PrivatePkcs8KeyDer};
use quinn::{ClientConfig, Endpoint, ServerConfig, TransportConfig};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout_at};

/// Flow-control window, equal to the default of `cluster.replication.stream_credit_bytes`. quinn's default window would
/// limit the transfer to 200 Mbit/s at a round-trip time of 50 ms.
const WINDOW_BYTES: u32 = 16 << 20;
/// Time before the measurement begins, so that slow start is left out.
const WARM_UP: Duration = Duration::from_secs(3);

fn main() -> Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(run())
}

async fn run() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [role, protocol, congestion, address, certificate, seconds] = &arguments[..] else {
        bail!("run benches/lossy/link.py instead")
    };
    let (address, time) = (address.parse::<SocketAddr>()?, Duration::from_secs(seconds.parse()?));
    let mut transport = TransportConfig::default();
    transport.stream_receive_window(WINDOW_BYTES.into()).send_window(WINDOW_BYTES.into());
    if congestion == "bbr" {
        transport.congestion_controller_factory(Arc::new(quinn::congestion::BbrConfig::default()));
    }
    match (role.as_str(), protocol.as_str()) {
        ("send", "tcp") => {
            let listener = TcpListener::bind(address).await?;
            socket2::SockRef::from(&listener).set_tcp_congestion(congestion.as_bytes())?;
            println!("listening");
            send(listener.accept().await?.0).await
        }
        ("receive", "tcp") => receive(TcpStream::connect(address).await?, time).await,
        ("send", "quic") => {
            let own = rcgen::generate_simple_self_signed(["sender".to_owned()])?;
            std::fs::write(certificate, own.cert.der())?;
            let key = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
            let mut config = ServerConfig::with_single_cert(vec![own.cert.into()], key.into())?;
            config.transport_config(transport.into());
            let endpoint = Endpoint::server(config, address)?;
            println!("listening");
            send(endpoint.accept().await.context("the endpoint is closed")?.await?.open_uni().await?).await
        }
        ("receive", "quic") => {
            let mut roots = RootCertStore::empty();
            roots.add(std::fs::read(certificate)?.into())?;
            let mut config = ClientConfig::with_root_certificates(roots.into())?;
            config.transport_config(transport.into());
            let socket = std::net::UdpSocket::bind("0.0.0.0:0")?;
            socket2::SockRef::from(&socket).set_recv_buffer_size(WINDOW_BYTES as usize)?;
            let endpoint = Endpoint::new(Default::default(), None, socket, Arc::new(quinn::TokioRuntime))?;
            receive(endpoint.connect_with(config, address, "sender")?.await?.accept_uni().await?, time).await
        }
        _ => bail!("cannot {role} over {protocol}"),
    }
}

async fn send(mut stream: impl AsyncWrite + Unpin) -> Result<()> {
    let bytes = vec![7; 1 << 16];
    while stream.write_all(&bytes).await.is_ok() {}
    Ok(())
}

async fn receive(mut stream: impl AsyncRead + Unpin, time: Duration) -> Result<()> {
    let (mut buffer, mut bytes, start) = (vec![0; 1 << 16], 0, Instant::now() + WARM_UP);
    while let Ok(read) = timeout_at(start + time, stream.read(&mut buffer)).await {
        match read? {
            0 => bail!("the sender has ended"),
            len if Instant::now() >= start => bytes += len,
            _ => {}
        }
    }
    println!("{:.1}", bytes as f64 * 8e-6 / time.as_secs_f64());
    Ok(())
}
