//! The rules that do not need a server. `end_to_end` compares the verdicts with libpq's.

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SigningKey as _,
};
use rustls::internal::msgs::codec::Codec as _;

use super::*;

type Signed = CertifiedIssuer<'static, KeyPair>;

fn parameters(subject: &str, alternative: &[&str]) -> CertificateParams {
    let names: Vec<_> = alternative.iter().map(|name| (*name).to_owned()).collect();
    let mut parameters = CertificateParams::new(names).unwrap();
    parameters
        .distinguished_name
        .push(DnType::CommonName, subject);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters
}

fn sign(parameters: CertificateParams, issuer: Option<&Signed>) -> Signed {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    match issuer {
        Some(issuer) => CertifiedIssuer::signed_by(parameters, key, issuer),
        None => CertifiedIssuer::self_signed(parameters, key),
    }
    .unwrap()
}

fn accepts(trusted: &Signed, chain: &[&Signed], name_check: NameCheck, host: &str) -> bool {
    let verifier = Verifier::new(trusted.pem().as_bytes(), name_check).unwrap();
    let host = ServerName::try_from(host).unwrap();
    let chain: Vec<_> = chain.iter().map(|it| it.der().clone()).collect();
    verifier
        .verify_server_cert(&chain[0], &chain[1..], &host, &[], UnixTime::now())
        .is_ok()
}

#[test]
fn the_common_name_counts_only_without_an_alternative_name_of_the_hosts_kind() {
    let root = sign(parameters("root", &[]), None);
    for (host, subject, alternative, is_named) in [
        ("db.example", "other", ["db.example"].as_slice(), true),
        ("db.example", "DB.example", &[], true),
        ("db.example.", "other", &["db.example"], true),
        ("db.example", "db.example", &["10.0.0.1"], true),
        ("db.example", "db.example", &["other.example"], false),
        ("db.example", "localhost", &[], false),
        ("db.example", "*.example", &[], true),
        ("a.db.example", "other", &["*.example"], false),
        ("example", "*.example", &[], false),
        ("db.example", "d*.example", &[], false),
        ("10.0.0.1", "10.0.0.1", &["db.example"], true),
        ("10.0.0.1", "10.0.0.1", &["10.0.0.2"], false),
        ("fd00:0::1", "other", &["fd00::1"], true),
    ] {
        let server = sign(parameters(subject, alternative), Some(&root));
        let verdicts = [NameCheck::Always, NameCheck::UnlessPinned, NameCheck::Never]
            .map(|check| accepts(&root, &[&server], check, host));
        assert_eq!(verdicts, [is_named, is_named, true], "{host} {subject}");
    }
}

#[test]
fn a_pinned_certificate_must_match_the_host_only_with_verify_full() {
    let own = sign(parameters("localhost", &[]), None);
    let verdicts = [NameCheck::Always, NameCheck::UnlessPinned, NameCheck::Never]
        .map(|check| accepts(&own, &[&own], check, "db.example"));
    assert_eq!(verdicts, [false, true, true]);
}

#[test]
fn every_certificate_in_the_chain_must_be_current() {
    for expired in 0..4 {
        let dated = |depth, name| {
            let mut parameters = parameters(name, &[]);
            let year = if depth == expired { 2001 } else { 2999 };
            parameters.not_after = rcgen::date_time_ymd(year, 1, 1);
            parameters
        };
        let root = sign(dated(0, "root"), None);
        let middle = sign(dated(1, "middle"), Some(&root));
        let server = sign(dated(2, "db"), Some(&middle));
        let is_accepted = accepts(&root, &[&server, &middle], NameCheck::Never, "db");
        assert_eq!(is_accepted, expired == 3, "{expired}");
    }
}

#[test]
fn an_issuer_is_recognized_by_its_key_and_not_only_by_its_name() {
    let [root, namesake] = [(); 2].map(|()| sign(parameters("root", &[]), None));
    let server = sign(parameters("db", &[]), Some(&namesake));
    let chain = [&server, &namesake];
    assert!(accepts(&namesake, &chain, NameCheck::Never, "db"));
    assert!(!accepts(&root, &chain, NameCheck::Never, "db"));
    assert!(!accepts(&root, &[&namesake], NameCheck::Never, "db"));
}

#[test]
fn the_handshake_must_be_signed_with_the_key_of_the_certificate() {
    let [own, other] = [(); 2].map(|()| sign(parameters("db", &[]), None));
    let verifier = Verifier::new(own.pem().as_bytes(), NameCheck::Never).unwrap();
    for (signer, is_valid) in [(&own, true), (&other, false)] {
        let signature = signer.key().sign(b"transcript").unwrap();
        let scheme = SignatureScheme::ECDSA_NISTP256_SHA256.to_array();
        let length = u16::try_from(signature.len()).unwrap().to_be_bytes();
        let encoded = [&scheme[..], &length, &signature].concat();
        let signed = DigitallySignedStruct::read_bytes(&encoded).unwrap();
        let verdicts = [
            verifier.verify_tls12_signature(b"transcript", own.der(), &signed),
            verifier.verify_tls13_signature(b"transcript", own.der(), &signed),
        ];
        assert_eq!(verdicts.map(|verdict| verdict.is_ok()), [is_valid; 2]);
    }
}
