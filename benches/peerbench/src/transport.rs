//! Opens the byte stream under a WebSocket: TCP on loopback, with or without TLS.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::error::Error;
use crate::payload::User;

pub type Input = Box<dyn AsyncRead + Unpin>;
/// Must be flushed after each write, because TLS buffers whatever the socket does not accept.
pub type Output = Box<dyn AsyncWrite + Unpin>;

/// How to reach the nodes. This also applies after a redirect, whatever scheme it specifies.
pub enum Transport {
    Plain,
    Tls(TlsConnector),
}

impl Transport {
    /// Creates a TLS transport that trusts only the CA certificate in a PEM file.
    pub fn tls(ca_file: &Path) -> Result<Self, Error> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca_file)?)?;
        let config = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self::Tls(Arc::new(config).into()))
    }

    pub async fn connect(&self, user: User, node: SocketAddrV4) -> Result<(Input, Output), Error> {
        let stream = dial(user, node).await?;
        match self {
            Self::Plain => {
                let (input, output) = stream.into_split();
                Ok((Box::new(input), Box::new(output)))
            }
            Self::Tls(connector) => {
                let name = IpAddr::V4(*node.ip()).into();
                let (input, output) = tokio::io::split(connector.connect(name, stream).await?);
                Ok((Box::new(input), Box::new(output)))
            }
        }
    }
}

async fn dial(user: User, node: SocketAddrV4) -> Result<TcpStream, Error> {
    if !node.ip().is_loopback() {
        return Err(Error::NotLoopback(node));
    }
    // Each source IP has only about 28,000 ephemeral ports, so spread users across 127.2.0.0/16.
    let [.., high, low] = user.to_be_bytes();
    let socket = TcpSocket::new_v4()?;
    socket.bind((Ipv4Addr::new(127, 2, high, low), 0).into())?;
    socket.set_nodelay(true)?;
    // Avoid leaving sockets in TIME_WAIT for the next run.
    socket.set_zero_linger()?;
    Ok(socket.connect(node.into()).await?)
}
