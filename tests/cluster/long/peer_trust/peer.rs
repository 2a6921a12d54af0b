//! A fake peer, with which tests make gRPC calls to a node's peer port.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use foca::Codec as _;
use hyper::Uri;
use hyper_util::rt::TokioIo;
use prost::Message as _;
use ringpost::id::{Generation, NodeId};
use ringpost_base::tls::crypto_provider;
use ringpost_cluster::membership::{Exchange, Identity, Record};
use ringpost_cluster::ring::view::{Member, MemberState};
use ringpost_map::advertised::Storage;
use ringpost_net::wire::proto::peer_client::PeerClient;
use ringpost_net::wire::{GossipCodec, PROTOCOL_VERSION, proto as gossip};
use ringpost_protocol::wire::proto;
use ringpost_protocol::wire::proto::links_client::LinksClient;
use ringpost_testkit::node::partitions;
use ringpost_testkit::{Node, TIMEOUT};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_stream::StreamExt as _;
use tokio_util::either::Either;
use tonic::metadata::BinaryMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};

use super::files::{Ca, CertifiedKey};

pub fn runtime() -> Runtime {
    Runtime::new().expect("the runtime starts")
}

/// Connects without TLS.
pub async fn plain(node: &Node) -> Result<PeerClient<Channel>, Status> {
    Ok(PeerClient::new(connect(node, None).await?))
}

/// Connects with TLS, presenting the client certificate `own` if given. The node's certificate must
/// be signed by `ca`.
pub async fn with_certificate(
    node: &Node,
    ca: &Ca,
    own: Option<&CertifiedKey>,
) -> Result<PeerClient<Channel>, Status> {
    let channel = connect(node, Some(tls(ca, own))).await;
    Ok(PeerClient::new(channel?))
}

/// Opens a link with a plain tonic client, sends `batches`, and keeps the link open.
pub async fn link(
    node: &Node,
    tls: Option<TlsConnector>,
    caller: &Caller,
    batches: impl IntoIterator<Item = proto::RequestBatch, IntoIter: Send + 'static>,
) -> Result<Streaming<proto::ReplyBatch>, Status> {
    link_on(connect(node, tls).await?, caller, batches).await
}

/// Like [`link`], but on an existing connection.
pub async fn link_on(
    channel: Channel,
    caller: &Caller,
    batches: impl IntoIterator<Item = proto::RequestBatch, IntoIter: Send + 'static>,
) -> Result<Streaming<proto::ReplyBatch>, Status> {
    let mut call = Request::new(tokio_stream::iter(batches).chain(tokio_stream::pending()));
    let caller = BinaryMetadataValue::from_bytes(&caller.0.encode_to_vec());
    call.metadata_mut().insert_bin("caller-bin", caller);
    let mut client = LinksClient::new(channel);
    Ok(client.link(call).await?.into_inner())
}

/// Opens a tunnel to the node `target`, sends `bytes` through it, and leaves it open.
pub async fn tunnel(
    node: &Node,
    caller: &Caller,
    target: &str,
    bytes: &'static [u8],
) -> Result<Streaming<proto::RawBytes>, Status> {
    let chunk = proto::RawBytes { data: bytes.into() };
    let mut call = Request::new(tokio_stream::once(chunk).chain(tokio_stream::pending()));
    for (key, value) in [
        ("caller-bin", &caller.0.encode_to_vec()[..]),
        ("target-bin", target.as_bytes()),
    ] {
        let value = BinaryMetadataValue::from_bytes(value);
        call.metadata_mut().insert_bin(key, value);
    }
    let mut client = LinksClient::new(connect(node, None).await?);
    Ok(client.tunnel(call).await?.into_inner())
}

pub async fn connect(node: &Node, tls: Option<TlsConnector>) -> Result<Channel, Status> {
    connect_over(None, node, tls).await
}

/// Like [`connect`], but performs the handshake on `socket` if given.
pub async fn connect_over(
    socket: Option<TcpStream>,
    node: &Node,
    tls: Option<TlsConnector>,
) -> Result<Channel, Status> {
    let name = format!("{}.nodes", node.id);
    let connector = Connector { socket, tls, name };
    let channel = endpoint(node).connect_with_connector(connector).await;
    channel.map_err(|error| Status::unavailable(error.to_string()))
}

fn endpoint(node: &Node) -> Endpoint {
    let endpoint = Endpoint::from_shared(format!("http://{}", node.peer));
    // Without a timeout, a request hangs if the node closes the connection just before it is sent.
    endpoint.expect("a valid address").timeout(TIMEOUT)
}

pub fn tls(ca: &Ca, own: Option<&CertifiedKey>) -> TlsConnector {
    let certificate =
        |text: &str| CertificateDer::from_pem_slice(text.as_bytes()).expect("valid PEM");
    let mut roots = RootCertStore::empty();
    roots.add(certificate(&ca.pem)).expect("a valid CA");
    let config = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the provider supports TLS 1.3")
        .with_root_certificates(roots);
    let mut config = match own {
        None => config.with_no_client_auth(),
        Some(own) => {
            let key = PrivateKeyDer::from_pem_slice(own.key.as_bytes()).expect("valid PEM");
            let chain = vec![certificate(&own.certificate)];
            config
                .with_client_auth_cert(chain, key)
                .expect("the key matches the certificate")
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    TlsConnector::from(Arc::new(config))
}

struct Connector {
    socket: Option<TcpStream>,
    tls: Option<TlsConnector>,
    name: String,
}

impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<Either<TcpStream, TlsStream<TcpStream>>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let socket = self.socket.take();
        let tls = self.tls.clone();
        let name = self.name.clone();
        Box::pin(async move {
            let address = uri.authority().expect("the URL has an address").as_str();
            let stream = match socket {
                Some(socket) => socket,
                None => TcpStream::connect(address).await?,
            };
            let name = ServerName::try_from(name).expect("a valid name");
            let stream = match tls {
                None => Either::Left(stream),
                Some(tls) => Either::Right(tls.connect(name, stream).await?),
            };
            Ok(TokioIo::new(stream))
        })
    }
}

/// The identity that a call claims.
pub struct Caller(gossip::Caller);

impl Caller {
    pub fn new(node: &str) -> Self {
        Self(gossip::Caller {
            cluster: "ringpost".to_owned(),
            protocol_version: PROTOCOL_VERSION,
            node: node.to_owned(),
            generation: 1,
            partitions: partitions().count().into(),
            mode: "serve".to_owned(),
            mode_version: ringpost_protocol::wire::PROTOCOL_VERSION,
            data: bytes::Bytes::new(),
        })
    }

    /// Overrides the claimed generation.
    pub fn with_generation(self, generation: u64) -> Self {
        Self(gossip::Caller {
            generation,
            ..self.0
        })
    }

    /// Returns a member with valid addresses.
    pub fn identity(id: &str) -> Member {
        Member {
            id: NodeId::new(id).expect("a valid ID"),
            generation: Generation(1),
            revision: 0,
            peer: "127.0.0.1:1".into(),
            url: "ws://127.0.0.1:1".into(),
            weight: 1,
            zone: None,
            metadata: Storage::in_memory(2).into(),
            draining: false,
            leaving: false,
            restarts: false,
            unstable: None,
            state: MemberState::Alive,
        }
    }

    /// Builds a membership exchange whose sender is the node `from`.
    pub fn exchange(&self, from: &str) -> gossip::MemberList {
        self.exchange_with(Self::identity(from), Vec::new())
    }

    /// Builds a membership exchange from the sender's record and those of other members.
    pub fn exchange_with(&self, from: Member, others: Vec<Member>) -> gossip::MemberList {
        let record = |member| Record::alive(Identity::new(member));
        gossip::MemberList {
            caller: Some(self.0.clone()),
            ..gossip::MemberList::from(Exchange {
                feedback: ringpost_cluster::membership::HealthFeedback::default(),
                from: record(from),
                digest: 0,
                members: others.into_iter().map(record).collect(),
            })
        }
    }

    /// Builds a gossip packet whose sender is the node `from`.
    pub fn packet(&self, from: &str) -> gossip::GossipPacket {
        let header = foca::Header {
            src: Identity::new(Self::identity(from)),
            src_incarnation: 0,
            dst: Identity::new(Self::identity("n1")),
            message: foca::Message::Announce,
        };
        let mut packet = Vec::new();
        let encoded = GossipCodec.encode_header(&header, &mut packet);
        encoded.expect("the header is encoded");
        gossip::GossipPacket {
            caller: Some(self.0.clone()),
            packet: packet.into(),
        }
    }
}
