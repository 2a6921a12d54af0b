//! Writes test secrets, certificates and keys to the cluster's directory.

use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use ringpost_testkit::Cluster;

/// Returns a valid secret that contains this name.
pub fn secret(name: &str) -> String {
    format!("{name}-0123456789abcdef0123456789abcdef")
}

/// Replaces a file atomically, so that a node never reads a partial write.
pub fn write(path: &Path, text: &str) {
    let new = path.with_extension("new");
    fs::write(&new, text).expect("the directory is writable");
    fs::rename(&new, path).expect("the new file exists");
}

/// Returns the path of a node's cluster secret file.
pub fn secret_file(cluster: &Cluster, index: usize) -> PathBuf {
    let id = &cluster.nodes[index].id;
    cluster.directory.join(format!("{id}.secret"))
}

/// Configures a node to use these secrets from its next start.
pub fn set_secrets(cluster: &mut Cluster, index: usize, secrets: &[String]) {
    let file = secret_file(cluster, index);
    write(&file, &secrets.join("\n"));
    let file = file.display().to_string();
    let args = ["--cluster-secret-file".to_owned(), file];
    cluster.nodes[index].args.extend(args);
}

/// A CA for tests.
pub struct Ca {
    issuer: Issuer<'static, KeyPair>,
    pub pem: String,
}

/// A PEM-encoded certificate and its private key.
pub struct CertifiedKey {
    pub certificate: String,
    pub key: String,
}

impl Ca {
    pub fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("the key is generated");
        let certificate = params.self_signed(&key).expect("the certificate is signed");
        Self {
            pem: pem("CERTIFICATE", certificate.der()),
            issuer: Issuer::new(params, key),
        }
    }

    /// Issues a certificate for a node, with the DNS name `ID.nodes`.
    pub fn issue(&self, id: &str) -> CertifiedKey {
        let params = CertificateParams::new(vec![format!("{id}.nodes")]).expect("a valid name");
        let key = KeyPair::generate().expect("the key is generated");
        let certificate = params
            .signed_by(&key, &self.issuer)
            .expect("the certificate is signed");
        CertifiedKey {
            certificate: pem("CERTIFICATE", certificate.der()),
            key: pem("PRIVATE KEY", &key.serialize_der()),
        }
    }
}

fn pem(label: &str, der: &[u8]) -> String {
    let text = STANDARD.encode(der);
    format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n")
}

/// Returns the path of a node's PEM file. `kind` is `ca`, `cert` or `key`.
pub fn peer_file(cluster: &Cluster, index: usize, kind: &str) -> PathBuf {
    let id = &cluster.nodes[index].id;
    cluster.directory.join(format!("{id}.{kind}.pem"))
}

/// Configures a node to trust one CA and present a certificate from another (or the same), from its
/// next start.
pub fn set_certificate(cluster: &mut Cluster, index: usize, trusted: &Ca, signed_by: &Ca) {
    let certified = signed_by.issue(&cluster.nodes[index].id);
    for (kind, text) in [
        ("ca", &trusted.pem),
        ("cert", &certified.certificate),
        ("key", &certified.key),
    ] {
        let file = peer_file(cluster, index, kind);
        write(&file, text);
        let args = [format!("--peer-{kind}"), file.display().to_string()];
        cluster.nodes[index].args.extend(args);
    }
}
