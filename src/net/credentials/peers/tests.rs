//! Tests for certificate names, derived certificates and in-memory handshakes.

use std::io;

use rcgen::{DistinguishedName, DnValue, date_time_ymd};
use rustls::{ClientConnection, HandshakeKind, ServerConnection};

use super::*;
use crate::credentials::server_name;

const OLD_SECRET: &str = "old-0123456789abcdef0123456789abcdef";
const NEW_SECRET: &str = "new-0123456789abcdef0123456789abcdef";

fn node(id: &str) -> NodeId {
    NodeId::new(id).unwrap()
}

/// Derives the credentials of node `id` from a secret file that lists `secrets`, one per line.
fn credentials_from_secrets(id: &str, secrets: &[&str]) -> Credentials {
    Credentials::from_secret(secrets.join("\n").as_bytes(), "ringpost", &node(id)).unwrap()
}

/// Performs a handshake. Returns the peer names as seen by the server and by the client.
fn handshake(client: &Credentials, server: &Credentials) -> Result<[NodeNames; 2], rustls::Error> {
    accept(dial(client, 1), server).map(|(names, _)| names)
}

fn dial(client: &Credentials, port: u16) -> ClientConnection {
    let name = server_name((std::net::Ipv6Addr::from_bits(u128::MAX), port).into());
    ClientConnection::new(Arc::clone(&client.client), name).unwrap()
}

fn resumes(client: &Credentials, server: &Credentials) -> bool {
    accept(dial(client, 1), server).unwrap().1
}

/// Completes a handshake. Also returns whether it has resumed a session.
fn accept(
    mut client: ClientConnection,
    server: &Credentials,
) -> Result<([NodeNames; 2], bool), rustls::Error> {
    let mut server = ServerConnection::new(Arc::clone(&server.server))?;
    while client.is_handshaking() || server.is_handshaking() || client.wants_write() {
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).unwrap();
        server.read_tls(&mut io::Cursor::new(bytes)).unwrap();
        server.process_new_packets()?;
        let mut bytes = Vec::new();
        server.write_tls(&mut bytes).unwrap();
        client.read_tls(&mut io::Cursor::new(bytes)).unwrap();
        client.process_new_packets()?;
    }
    assert_eq!(client.alpn_protocol(), Some(ALPN));
    let group = client.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), NamedGroup::X25519);
    let first = |chain: Option<&[CertificateDer<'_>]>| {
        NodeNames::from_certificate(&chain.unwrap()[0]).unwrap()
    };
    let names = [server.peer_certificates(), client.peer_certificates()].map(first);
    Ok((
        names,
        server.handshake_kind() == Some(HandshakeKind::Resumed),
    ))
}

/// A CA and its PEM certificate.
struct Ca {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Ca {
    fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let pem = pem("CERTIFICATE", certificate.der());
        let issuer = Issuer::new(params, key);
        Self { issuer, pem }
    }

    /// Returns a node's three files: the CA, the node's certificate and its key.
    fn files(&self, name: &str, until_year: i32) -> [LoadedFile; 3] {
        let mut params = CertificateParams::new(vec![format!("{name}.nodes")]).unwrap();
        params.not_after = date_time_ymd(until_year, 1, 1);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        [
            file("peer-ca", &self.pem),
            file("peer-cert", &pem("CERTIFICATE", certificate.der())),
            file("peer-key", &pem("PRIVATE KEY", &key.serialize_der())),
        ]
    }

    fn credentials(&self, id: &str) -> Credentials {
        Credentials::from_files(&self.files(id, 4000), &node(id)).unwrap()
    }
}

fn file(key: &'static str, content: &str) -> LoadedFile {
    LoadedFile {
        key,
        path: key.into(),
        content: Ok(content.into()),
    }
}

fn pem(label: &str, der: &[u8]) -> String {
    use base64::Engine as _;
    let text = base64::engine::general_purpose::STANDARD.encode(der);
    format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n")
}

#[test]
fn nodes_with_the_same_secret_see_each_others_names() {
    let one = credentials_from_secrets("n1", &[OLD_SECRET]);
    let other = credentials_from_secrets("n2", &[OLD_SECRET]);
    let [client, server] = handshake(&one, &other).unwrap();
    assert!(client.contains("n1") && !client.contains("n2"), "{client}");
    assert!(server.contains("n2") && !server.contains("n1"), "{server}");
}

#[test]
fn another_secret_or_another_cluster_is_rejected_on_both_sides() {
    let one = credentials_from_secrets("n1", &[OLD_SECRET]);
    let other_cluster =
        Credentials::from_secret(OLD_SECRET.as_bytes(), "other", &node("n2")).unwrap();
    for other in [credentials_from_secrets("n2", &[NEW_SECRET]), other_cluster] {
        assert!(handshake(&one, &other).is_err());
        assert!(handshake(&other, &one).is_err());
    }
}

#[test]
fn a_secret_can_be_rotated_in_three_steps() {
    let steps = [
        &[OLD_SECRET][..],
        &[OLD_SECRET, NEW_SECRET],
        &[NEW_SECRET, OLD_SECRET],
        &[NEW_SECRET],
    ];
    let at = |id, step: usize| credentials_from_secrets(id, steps[step]);
    for (step, next) in [(0, 1), (1, 2), (2, 3)] {
        for (one, other) in [(step, next), (next, step), (step, step)] {
            let result = handshake(&at("n1", one), &at("n2", other));
            assert!(result.is_ok(), "{one} to {other}: {result:?}");
        }
    }
    assert!(handshake(&at("n1", 0), &at("n2", 3)).is_err());
}

#[test]
fn a_second_wave_of_connections_resumes_sessions_and_still_knows_the_names() {
    let [n1, n2, n3] = ["n1", "n2", "n3"].map(|id| credentials_from_secrets(id, &[OLD_SECRET]));
    for is_second in [false, true] {
        for (port, server, name) in [(2, &n2, "n2"), (3, &n3, "n3")] {
            let wave: Vec<_> = (0..20).map(|_| dial(&n1, port)).collect();
            for connection in wave {
                let ([client, server], is_resumed) = accept(connection, server).unwrap();
                assert!(client.contains("n1") && server.contains(name));
                assert_eq!(is_resumed, is_second);
            }
        }
    }
}

#[test]
fn no_session_outlasts_a_reload_at_either_end() {
    let both = |id| credentials_from_secrets(id, &[OLD_SECRET, NEW_SECRET]);
    let only_new = |id| credentials_from_secrets(id, &[NEW_SECRET]);
    let (n1, n2) = (both("n1"), both("n2"));
    assert!(!resumes(&n1, &n2) && resumes(&n1, &n2));
    // n1 has a ticket, and a certificate from the secret that n2 removes.
    assert!(handshake(&n1, &only_new("n2")).is_err());
    assert!(!resumes(&n1, &n2) && resumes(&n1, &n2));
    assert!(handshake(&only_new("n1"), &n2).is_err());
    assert!(!resumes(&both("n1"), &n2) && !resumes(&n1, &both("n2")));
}

#[test]
fn a_certificate_that_can_expire_is_verified_for_every_connection() {
    let ca = Ca::new("ours");
    let (n1, n2) = (ca.credentials("n1"), ca.credentials("n2"));
    assert!(!resumes(&n1, &n2) && !resumes(&n1, &n2));
}

#[test]
fn accepts_only_certificates_from_the_same_ca() {
    let ca = Ca::new("ours");
    let other = Ca::new("theirs");
    let n1 = ca.credentials("n1");
    assert!(handshake(&n1, &ca.credentials("n2")).is_ok());
    assert!(handshake(&n1, &other.credentials("n2")).is_err());
    assert!(handshake(&other.credentials("n2"), &n1).is_err());
    assert!(handshake(&credentials_from_secrets("n2", &[OLD_SECRET]), &n1).is_err());
}

#[test]
fn both_cas_in_one_file_are_accepted() {
    let ca = Ca::new("ours");
    let other = Ca::new("theirs");
    let both = file("peer-ca", &format!("{}{}", ca.pem, other.pem));
    let [n1, n2] = [(ca, "n1"), (other, "n2")].map(|(ca, id)| {
        let [_, certificate, key] = ca.files(id, 4000);
        Credentials::from_files(&[both.clone(), certificate, key], &node(id)).unwrap()
    });
    assert!(handshake(&n1, &n2).is_ok());
    assert!(handshake(&n2, &n1).is_ok());
}

#[test]
fn an_expired_certificate_is_rejected() {
    let ca = Ca::new("ours");
    let n1 = ca.credentials("n1");
    let expired = Credentials::from_files(&ca.files("n2", 2001), &node("n2")).unwrap();
    assert!(handshake(&n1, &expired).is_err());
    assert!(handshake(&expired, &n1).is_err());
}

#[test]
fn a_client_without_a_certificate_is_rejected() {
    let mut anonymous = credentials_from_secrets("n2", &[OLD_SECRET]);
    let verifier = NodeVerifier {
        roots: Arc::clone(&anonymous.roots),
        algorithms: crypto_provider().signature_verification_algorithms,
    };
    let client = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    anonymous.client = Arc::new(client);
    let rejected =
        handshake(&anonymous, &credentials_from_secrets("n1", &[OLD_SECRET])).unwrap_err();
    assert!(
        matches!(rejected, rustls::Error::NoCertificatesPresented),
        "{rejected}"
    );
}

#[test]
fn an_error_names_the_file_that_does_not_match() {
    let ca = Ca::new("ours");
    let good = ca.files("n1", 4000);
    let other = ca.files("n2", 4000);
    let rejected = |files: [&LoadedFile; 3]| {
        let keys = ["peer-ca", "peer-cert", "peer-key"];
        let files = std::array::from_fn::<_, 3, _>(|at| LoadedFile {
            key: keys[at],
            ..files[at].clone()
        });
        let rejected = Credentials::from_files(&files, &node("n1")).err();
        rejected.expect("the files should be rejected")
    };
    let [ca, certificate, key] = &good;
    let empty = file("peer-ca", "");
    assert_eq!(rejected([&empty, certificate, key]).key, "peer-ca");
    assert_eq!(rejected([key, certificate, key]).key, "peer-ca");
    let error = rejected([ca, &other[1], &other[2]]);
    assert_eq!(error.key, "peer-cert");
    let reason = error.reason;
    assert!(
        reason.contains("n2") && reason.contains("this node, n1"),
        "{reason}"
    );
    assert_eq!(rejected([ca, key, key]).key, "peer-cert");
    assert_eq!(rejected([ca, certificate, &other[2]]).key, "peer-key");
    assert_eq!(rejected([ca, certificate, certificate]).key, "peer-key");
}

#[test]
fn the_derived_ca_depends_only_on_the_secret_and_the_cluster() {
    let ca = |secret: &str, cluster: &str| {
        let (certificate, _) = derive_ca(secret, cluster).unwrap();
        certificate
    };
    let one = ca(OLD_SECRET, "ringpost");
    assert_eq!(one, ca(OLD_SECRET, "ringpost"));
    let longer = format!("{OLD_SECRET}x");
    assert_ne!(one, ca(&longer, "ringpost"));
    assert_ne!(one, ca(OLD_SECRET, "other"));
}

#[test]
fn a_node_gets_a_new_key_at_every_start() {
    let (_, ca) = derive_ca(OLD_SECRET, "ringpost").unwrap();
    let node = node("n1");
    let one = issue(&ca, &node).unwrap();
    let other = issue(&ca, &node).unwrap();
    assert_ne!(one.1, other.1);
}

fn names(common: &[&str], dns: &[&str]) -> NodeNames {
    let dns: Vec<String> = dns.iter().map(ToString::to_string).collect();
    let mut params = CertificateParams::new(dns).unwrap();
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "not-a-node");
    for name in common {
        params.distinguished_name.push(DnType::CommonName, *name);
    }
    let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
    NodeNames::from_certificate(certificate.der()).unwrap()
}

#[test]
fn a_certificate_names_nodes_by_common_name_and_dns_names() {
    let names = names(&["n1"], &["n2", "n3.ringpost.svc"]);
    for named in ["n1", "n2", "n3", "n3.ringpost.svc"] {
        assert!(names.contains(named), "{named} in {names}");
    }
    for other in ["", "ringpost", "svc", "N1", "n", "n11", "not-a-node"] {
        assert!(!names.contains(other), "{other} in {names}");
    }
}

#[test]
fn wildcards_and_invalid_names_match_no_node() {
    let none = names(&["a b"], &["*.ringpost.svc", "n1..svc", "n2.a b"]);
    assert_eq!(none, NodeNames(BTreeSet::new()), "{none}");
    assert_eq!(none.to_string(), "no node");
    assert!(!none.contains("*"));
}

#[test]
fn a_common_name_may_be_a_printable_string() {
    let mut params = CertificateParams::default();
    let name = DnValue::PrintableString("n7".try_into().unwrap());
    params.distinguished_name.push(DnType::CommonName, name);
    let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
    assert!(
        NodeNames::from_certificate(certificate.der())
            .unwrap()
            .contains("n7")
    );
}

#[test]
fn ignores_common_names_with_other_string_types() {
    let mut params = CertificateParams::default();
    let name = DnValue::Ia5String("n7".try_into().unwrap());
    params.distinguished_name.push(DnType::CommonName, name);
    let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
    assert!(
        !NodeNames::from_certificate(certificate.der())
            .unwrap()
            .contains("n7")
    );
}

#[test]
fn an_invalid_certificate_is_rejected() {
    assert!(NodeNames::from_certificate(&CertificateDer::from(vec![1, 2, 3])).is_err());
}
