//! Authentication between nodes: mutual TLS 1.3, with certificates of a CA or derived from the cluster's secret.
//!
//! Every node derives the same CA from the secret, and uses it to sign a certificate for itself. So the secret is
//! never sent, and the TLS handshake is the same as with certificates from files. Because each
//! node holds the CA key, such a certificate proves membership in the cluster, but not a node ID.
//!
//! Certificates name nodes, not addresses, because nodes may change their address. Sessions are never resumed,
//! because a resumed session skips the certificate check, and its CA may have been removed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::{fmt, io};

use ::ring::hmac;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ED25519, SerialNumber,
};
use ringpost_base::config::{Config, ConfigError, PeerTrust};
use ringpost_base::id::NodeId;
use ringpost_base::tls::{certificates, private_key};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{WebPkiSupportedAlgorithms, ring, verify_tls13_signature};
use rustls::pki_types::{
    CertificateDer, DnsName, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, TrustAnchor, UnixTime,
};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme, version,
};
use tokio_util::sync::CancellationToken;
use x509_parser::asn1_rs::Tag;
use x509_parser::certificate::X509Certificate;
use x509_parser::error::X509Error;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer as _;

use super::files::{Files, Loaded, LoadedFile, Reloaded, SecretsError, secrets};

const ALPN: &[u8] = b"h2";
/// Minimum length of a secret, in characters. Secrets must be random, because anyone who can connect to a peer port
/// sees a certificate, and can use it to check guesses offline.
const SECRET_CHARS_MIN: usize = 32;
/// Domain separation of the derived key. A new derivation needs a new label.
const LABEL: &[u8] = b"ringpost peer ca 1\0";
/// DER prefix of an Ed25519 private key (RFC 8410), followed by the key's 32 bytes.
const PKCS8_ED25519: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// The nodes that a certificate is for: its common names, its DNS names, and the first label of each DNS name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Names(BTreeSet<NodeId>);

impl Names {
    /// Reads the names in a certificate, without checking its signature. Skips names that are not valid node ids.
    pub fn of(certificate: &CertificateDer<'_>) -> Result<Self, X509Error> {
        let (_, certificate) = X509Certificate::from_der(certificate)?;
        // RFC 5280, section 4.1.2.4, lets a CA use only these two types.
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

    /// Returns whether the certificate is for `node`.
    pub fn has(&self, node: &str) -> bool {
        self.0.contains(node)
    }
}

impl fmt::Display for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.0.iter().map(NodeId::as_str).collect();
        let names = names.join(", ");
        f.write_str(if names.is_empty() { "no node" } else { &names })
    }
}

type Certified<K> = Result<(CertificateDer<'static>, K), rcgen::Error>;

/// Derives a CA from a secret and the cluster's name. Its certificate is the same on every node.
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

/// Issues a certificate for a node, with a new key. It does not expire; removing the secret from the file revokes it.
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
pub(crate) struct Credentials {
    /// For accepted connections.
    pub server: Arc<ServerConfig>,
    /// For connections that this node opens.
    pub client: Arc<ClientConfig>,
    roots: Arc<RootCertStore>,
    /// Cancelled when a CA is no longer accepted.
    withdrawn: CancellationToken,
}

/// Why no credentials can be made from the cluster's secrets.
#[derive(Debug, thiserror::Error)]
enum DeriveError {
    #[error(transparent)]
    Secrets(#[from] SecretsError),
    #[error("no certificate can be made ({0})")]
    Certificate(#[from] rcgen::Error),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

/// Why another node is refused although its handshake has succeeded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdmitError {
    #[error("it has shown no certificate")]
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
        let provider = Arc::new(ring::default_provider());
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
            withdrawn: CancellationToken::new(),
        })
    }

    fn of_files(
        [ca, certificate, key]: &[LoadedFile; 3],
        node: &NodeId,
    ) -> Result<Self, ConfigError> {
        let mut roots = RootCertStore::empty();
        for root in ca.parse(certificates)? {
            let rejected = |error| ca.reject(format!("a certificate in it is no CA's ({error})"));
            roots.add(root).map_err(rejected)?;
        }
        let chain = certificate.parse(certificates)?;
        let names = Names::of(&chain[0]).map_err(|error| {
            certificate.reject(format!("its first certificate is invalid ({error})"))
        })?;
        if !names.has(node.as_str()) {
            return Err(certificate.reject(format!(
                "it is for {names}; it must be for this node, {node}: as common name, DNS name, or first label of one"
            )));
        }
        let private = key.parse(private_key)?;
        Self::new(roots, chain, private).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => key.reject("it is not the key of --peer-cert"),
            error => certificate.reject(format!("it cannot be used ({error})")),
        })
    }

    /// Makes the credentials from a file of secrets. The first one signs this node's certificate; all are accepted.
    fn of_secret(file: &[u8], cluster: &str, node: &NodeId) -> Result<Self, DeriveError> {
        let mut roots = RootCertStore::empty();
        let mut own = None;
        for (_, secret) in secrets(file, "secret", SECRET_CHARS_MIN)? {
            let (root, ca) = derive_ca(secret, cluster)?;
            roots.add(root)?;
            own.get_or_insert(ca);
        }
        let own = own.ok_or(SecretsError::Empty { kind: "secret" })?;
        let (certificate, key) = issue(&own, node)?;
        Ok(Self::new(roots, vec![certificate], key)?)
    }

    /// Returns the other node after a handshake with these credentials, if it has shown a valid certificate.
    pub fn admit(&self, chain: Option<&[CertificateDer<'_>]>) -> Result<Arc<Admitted>, AdmitError> {
        let first = chain.and_then(|chain| chain.first());
        let first = first.ok_or(AdmitError::NoCertificate)?;
        Ok(Arc::new(Admitted {
            names: Names::of(first)?,
            withdrawn: self.withdrawn.clone(),
        }))
    }
}

/// Verifies the certificate of a node that was called: its signature and validity period, but not the address.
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
pub(crate) struct Admitted {
    /// The node ids that its certificate allows it to use.
    pub names: Names,
    /// Cancelled when the connection must end.
    pub withdrawn: CancellationToken,
}

/// The credentials for connections between nodes. Each handshake uses the newest.
pub(crate) type PeerTls = Reloaded<Credentials>;

/// Loads the credentials from the configured files. When a CA or secret is later removed, all connections
/// to peers end, because any of them may have been verified by it. The nodes connect again at once.
pub(super) fn load(config: &Config, files: &mut Files) -> Loaded<Credentials> {
    let PeerTrust { ca, cert, key, .. } = &config.peers;
    let paths = [("peer-ca", ca), ("peer-cert", cert), ("peer-key", key)].into_iter();
    let paths = paths.filter_map(|(key, path)| Some((key, path.as_ref()?)));
    let secret = config.peers.secret.iter().filter(|_| ca.is_none());
    let paths = paths.chain(secret.map(|path| ("cluster-secret-file", path)));
    let (node, cluster) = (config.id.clone(), config.cluster.clone());
    let mut accepted: Vec<TrustAnchor<'static>> = Vec::new();
    let mut withdrawn = CancellationToken::new();
    files.load(paths, move |files| {
        let mut new = match <&[LoadedFile; 3]>::try_from(files) {
            Ok(files) => Credentials::of_files(files, &node)?,
            Err(_) => files[0].parse(|file| Credentials::of_secret(file, &cluster, &node))?,
        };
        if accepted.iter().any(|ca| !new.roots.roots.contains(ca)) {
            tracing::info!(%node, "a CA or secret of peers is no longer accepted: their connections end");
            std::mem::take(&mut withdrawn).cancel();
        }
        accepted.clone_from(&new.roots.roots);
        new.withdrawn = withdrawn.clone();
        Ok(new)
    })
}

/// Returns the reason for a failed handshake, with the settings that may cause it.
pub(crate) fn reason(error: &io::Error) -> String {
    use rustls::{AlertDescription as Alert, CertificateError as Bad, Error};
    let cause = error.get_ref();
    let reason = match cause.and_then(|cause| cause.downcast_ref::<Error>()) {
        // The node that refuses sees an invalid certificate, the refused one an alert.
        Some(
            Error::InvalidCertificate(Bad::BadSignature | Bad::UnknownIssuer)
            | Error::AlertReceived(Alert::BadCertificate | Alert::DecryptError | Alert::UnknownCA),
        ) => {
            "the cluster secrets of the two nodes differ (--cluster-secret-file), or the CA of one has not signed the \
             certificate of the other (--peer-ca)"
        }
        Some(Error::InvalidMessage(_)) => {
            "it does not speak TLS: it has no cluster secret (--cluster-secret-file) or certificate (--peer-cert), or \
             is no node at all"
        }
        _ => match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
                "it has ended the handshake; perhaps it has no cluster secret or certificate"
            }
            _ => return error.to_string(),
        },
    };
    format!("{reason}: {error}")
}

#[cfg(test)]
mod tests;
