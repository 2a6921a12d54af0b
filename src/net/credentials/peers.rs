//! Mutual TLS 1.3 between nodes, with certificates that are issued by a CA or derived from the
//! cluster secret.
//!
//! With a secret, every node derives the same CA from it and signs its own certificate. The secret
//! is never transmitted, and the handshake is the same as with certificates from files. Because
//! every node holds the CA key, such a certificate proves cluster membership, but not a particular
//! node ID.
//!
//! Certificates identify nodes rather than addresses, because a node's address can change.
//!
//! A resumed TLS session skips certificate verification, so it must not outlast what verification
//! would say. With a secret, that changes only when the file does, because the certificates never
//! expire. Both the tickets and the key that opens them belong to one [`Credentials`], so any reload
//! at either end forgets them. Certificates from files do expire, so their sessions never resume.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::{fmt, io};

use aws_lc_rs::hmac;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ED25519, SerialNumber,
};
use ringpost_base::config::{ConfigError, NodeConfig, PeerAuthConfig};
use ringpost_base::id::NodeId;
use ringpost_base::tls::{certificates, crypto_provider, private_key};
use ringpost_base::util::key_file::{self, SecretError};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::aws_lc_rs::Ticketer;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::pki_types::{
    CertificateDer, DnsName, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, TrustAnchor, UnixTime,
};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    ClientConfig, DigitallySignedStruct, NamedGroup, RootCertStore, ServerConfig, SignatureScheme,
    version,
};
use tokio_util::sync::CancellationToken;
use x509_parser::asn1_rs::Tag;
use x509_parser::certificate::X509Certificate;
use x509_parser::error::X509Error;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer as _;

use super::files::{Files, Loaded, LoadedFile, Reloadable};
use super::tickets::Tickets;

const ALPN: &[u8] = b"h2";
/// Minimum secret length, in characters. Secrets must be random, because anyone who can connect to
/// a peer port receives a certificate and can use it to test guesses offline.
const SECRET_CHARS_MIN: usize = 32;
/// Domain separation label for the derived key. Any change to the derivation needs a new label.
const LABEL: &[u8] = b"ringpost peer ca 1\0";
/// The DER prefix that precedes the 32 bytes of an Ed25519 private key (RFC 8410).
const PKCS8_ED25519: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// The node IDs that a certificate is valid for: its common names, its DNS names, and the first
/// label of each DNS name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeNames(BTreeSet<NodeId>);

impl NodeNames {
    /// Extracts the names from a certificate without verifying its signature. Skips names that are
    /// not valid node IDs.
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Result<Self, X509Error> {
        let (_, certificate) = X509Certificate::from_der(certificate)?;
        // RFC 5280, section 4.1.2.4, allows a CA to use only these two string types.
        let common_names = certificate.subject().iter_common_name().filter(|name| {
            [Tag::Utf8String, Tag::PrintableString].contains(&name.attr_value().tag())
        });
        let mut names: Vec<_> = common_names.filter_map(|name| name.as_str().ok()).collect();
        let alternatives = certificate.subject_alternative_name()?;
        for name in alternatives
            .iter()
            .flat_map(|extension| &extension.value.general_names)
        {
            if let GeneralName::DNSName(name) = *name
                && DnsName::try_from(name).is_ok()
            {
                names.push(name);
                names.extend(name.split('.').next());
            }
        }
        let nodes = names.into_iter().filter_map(|name| NodeId::new(name).ok());
        Ok(Self(nodes.collect()))
    }

    /// Returns whether the certificate is valid for `node`.
    pub fn contains(&self, node: &str) -> bool {
        self.0.contains(node)
    }
}

impl fmt::Display for NodeNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.0.iter().map(NodeId::as_str).collect();
        let names = names.join(", ");
        f.write_str(if names.is_empty() { "no node" } else { &names })
    }
}

type Certified<K> = Result<(CertificateDer<'static>, K), rcgen::Error>;

/// Derives a CA from a secret and the cluster name. The resulting certificate is identical on every
/// node.
fn derive_ca(secret: &str, cluster: &str) -> Certified<Issuer<'static, KeyPair>> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    let seed = hmac::sign(&key, &[LABEL, cluster.as_bytes()].concat());
    let pkcs8 = [PKCS8_ED25519.as_slice(), seed.as_ref()].concat();
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&pkcs8.into(), &PKCS_ED25519)?;
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::CommonName, "ringpost peer CA");
    params.serial_number = Some(SerialNumber::from(1));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let certificate = params.self_signed(&key)?.der().clone();
    Ok((certificate, Issuer::new(params, key)))
}

/// Issues a node certificate with a fresh key. The certificate does not expire, and is revoked by
/// removing the secret from the file.
fn issue(ca: &Issuer<'_, KeyPair>, node: &NodeId) -> Certified<PrivateKeyDer<'static>> {
    let key = KeyPair::generate_for(&PKCS_ED25519)?;
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::CommonName, node.as_str());
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    let certificate = params.signed_by(&key, ca)?.der().clone();
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    Ok((certificate, key.into()))
}

/// This node's certificate and key, and the CAs that it accepts.
pub struct Credentials {
    /// The configuration for inbound connections.
    pub server: Arc<ServerConfig>,
    /// The configuration for outbound connections.
    pub client: Arc<ClientConfig>,
    roots: Arc<RootCertStore>,
    /// Canceled when a CA is removed.
    revoked: CancellationToken,
}

/// An error deriving credentials from the cluster secrets.
#[derive(Debug, thiserror::Error)]
enum DeriveError {
    #[error(transparent)]
    Secrets(#[from] SecretError),
    #[error("cannot generate a certificate ({0})")]
    Certificate(#[from] rcgen::Error),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

/// Why a peer was rejected after a successful handshake.
#[derive(Debug, thiserror::Error)]
pub enum AdmitError {
    #[error("it did not present a certificate")]
    NoCertificate,
    #[error(transparent)]
    Unreadable(#[from] X509Error),
}

impl Credentials {
    fn new(
        roots: RootCertStore,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Self, rustls::Error> {
        let mut provider = Arc::unwrap_or_clone(crypto_provider());
        // Each forwarded WebSocket takes a handshake, so only the cheapest group is offered. Given
        // the choice, rustls picks one that costs several times as much.
        provider
            .kx_groups
            .retain(|it| it.name() == NamedGroup::X25519);
        let provider = Arc::new(provider);
        let roots = Arc::new(roots);
        let clients =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
                .build()
                .map_err(|error| rustls::Error::General(error.to_string()))?;
        let servers = NodeVerifier {
            roots: Arc::clone(&roots),
            algorithms: provider.signature_verification_algorithms,
        };
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&version::TLS13])?
            .with_client_cert_verifier(clients)
            .with_single_cert(chain.clone(), key.clone_key())?;
        server.alpn_protocols = vec![ALPN.to_vec()];
        server.send_tls13_tickets = 0;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(servers))
            .with_client_auth_cert(chain, key)?;
        client.alpn_protocols = vec![ALPN.to_vec()];
        client.enable_sni = false;
        client.resumption = Resumption::disabled();
        Ok(Self {
            server: Arc::new(server),
            client: Arc::new(client),
            roots,
            revoked: CancellationToken::new(),
        })
    }

    /// Allows sessions to resume for as long as both nodes keep their credentials.
    fn with_resumption(mut self) -> Result<Self, rustls::Error> {
        let server = Arc::make_mut(&mut self.server);
        server.ticketer = Ticketer::new()?;
        // Each replaces the one that was used, so a node has as many as it has dialed at once.
        server.send_tls13_tickets = 1;
        Arc::make_mut(&mut self.client).resumption = Resumption::store(Arc::<Tickets>::default());
        Ok(self)
    }

    fn from_files(
        [ca, certificate, key]: &[LoadedFile; 3],
        node: &NodeId,
    ) -> Result<Self, ConfigError> {
        let mut roots = RootCertStore::empty();
        for root in ca.parse(certificates)? {
            let rejected =
                |error| ca.reject(format!("it contains an invalid CA certificate ({error})"));
            roots.add(root).map_err(rejected)?;
        }
        let chain = certificate.parse(certificates)?;
        let names = NodeNames::from_certificate(&chain[0]).map_err(|error| {
            certificate.reject(format!("its first certificate is invalid ({error})"))
        })?;
        if !names.contains(node.as_str()) {
            return Err(certificate.reject(format!(
                "it is for {names}, but must name this node, {node}, in its common name, a DNS name, or the first label of a DNS name"
            )));
        }
        let private = key.parse(private_key)?;
        Self::new(roots, chain, private).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => key.reject("it is not the key of --peer-cert"),
            error => certificate.reject(format!("it cannot be used ({error})")),
        })
    }

    /// Derives credentials from a file of secrets. The first secret signs this node's certificate,
    /// and all of them are accepted from peers.
    fn from_secret(file: &[u8], cluster: &str, node: &NodeId) -> Result<Self, DeriveError> {
        let mut roots = RootCertStore::empty();
        let mut own = None;
        for secret in key_file::secrets(file)? {
            let (root, ca) = derive_ca(&secret.at_least(SECRET_CHARS_MIN)?, cluster)?;
            roots.add(root)?;
            own.get_or_insert(ca);
        }
        let own = own.ok_or(SecretError::Empty)?;
        let (certificate, key) = issue(&own, node)?;
        Ok(Self::new(roots, vec![certificate], key)?.with_resumption()?)
    }

    /// Identifies the peer from the certificate chain that it presented in a handshake with these
    /// credentials.
    pub fn admit(
        &self,
        chain: Option<&[CertificateDer<'_>]>,
    ) -> Result<Arc<AuthenticatedPeer>, AdmitError> {
        let first = chain.and_then(|chain| chain.first());
        let first = first.ok_or(AdmitError::NoCertificate)?;
        Ok(Arc::new(AuthenticatedPeer {
            names: NodeNames::from_certificate(first)?,
            revoked: self.revoked.clone(),
        }))
    }
}

/// Verifies a peer's certificate on an outbound connection. Checks the signature and validity
/// period, but not the address.
#[derive(Debug)]
struct NodeVerifier {
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let cert = ParsedCertificate::try_from(end_entity)?;
        let all = self.algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&cert, &self.roots, intermediates, now, all)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("TLS 1.2 is disabled".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// The authenticated node at the other end of a connection.
pub struct AuthenticatedPeer {
    /// The node IDs that the peer's certificate allows it to use.
    pub names: NodeNames,
    /// Canceled when the connection must be closed.
    pub revoked: CancellationToken,
}

/// The credentials for peer connections. Each handshake uses the latest version.
pub type PeerTls = Reloadable<Credentials>;

/// Loads the peer credentials from the configured files.
///
/// If a CA or secret is later removed, all peer connections are closed, because any of them may
/// have been verified with it. The nodes reconnect immediately.
pub fn load(node: &NodeId, config: &NodeConfig, files: &mut Files) -> Loaded<Credentials> {
    let PeerAuthConfig { ca, cert, key, .. } = &config.peers;
    // Use the certificate files if a CA is configured, and otherwise the cluster secret.
    let paths = [("peer-ca", ca), ("peer-cert", cert), ("peer-key", key)].into_iter();
    let paths = paths.filter_map(|(key, path)| Some((key, path.as_ref()?)));
    let secret = config.peers.secret.iter().filter(|_| ca.is_none());
    let paths = paths.chain(secret.map(|path| ("cluster-secret-file", path)));
    let node = node.clone();
    let cluster = config.cluster.clone();
    let mut accepted: Vec<TrustAnchor<'static>> = Vec::new();
    let mut revoked = CancellationToken::new();
    files.load(paths, move |files| {
        // Three files are the CA, certificate and key. A single file holds the secrets.
        let mut new = match <&[LoadedFile; 3]>::try_from(files) {
            Ok(files) => Credentials::from_files(files, &node)?,
            Err(_) => files[0].parse(|file| Credentials::from_secret(file, &cluster, &node))?,
        };
        // Every connection holds a clone of `revoked`. Canceling it closes the existing
        // connections, and `take` leaves a fresh token for later ones.
        if accepted.iter().any(|ca| !new.roots.roots.contains(ca)) {
            tracing::info!(%node, "a peer CA or secret was removed; closing all peer connections");
            std::mem::take(&mut revoked).cancel();
        }
        accepted.clone_from(&new.roots.roots);
        new.revoked = revoked.clone();
        Ok(new)
    })
}

/// Explains a failed handshake, and points to the settings that may have caused it.
pub(crate) fn handshake_failure_reason(error: &io::Error) -> String {
    use rustls::{AlertDescription as Alert, CertificateError as Bad, Error};
    let cause = error.get_ref();
    let reason = match cause.and_then(|cause| cause.downcast_ref::<Error>()) {
        // The rejecting node sees an invalid certificate, and the rejected node sees an alert.
        Some(
            Error::InvalidCertificate(Bad::BadSignature | Bad::UnknownIssuer)
            | Error::AlertReceived(Alert::BadCertificate | Alert::DecryptError | Alert::UnknownCA),
        ) => {
            "the cluster secrets of the two nodes differ (--cluster-secret-file), or one node's \
             certificate is not signed by the other's CA (--peer-ca)"
        }
        Some(Error::InvalidMessage(_)) => {
            "it does not speak TLS: it has no cluster secret (--cluster-secret-file) or \
             certificate (--peer-cert), or is not a Ringpost node"
        }
        _ => match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
                "it aborted the handshake; it may have no cluster secret or certificate"
            }
            _ => return error.to_string(),
        },
    };
    format!("{reason}: {error}")
}

#[cfg(test)]
mod tests;
