//! Compares the names in a certificate with the host, with an issuer, and with a CA's constraints.

use std::mem::discriminant;
use std::net::IpAddr;

use rustls::CertificateError;
use rustls::pki_types::ServerName;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, NameConstraints};
use x509_parser::x509::X509Name;

/// Checks that the certificate is for `host`. As in libpq, the common name counts only if there is
/// no alternative name of the host's kind, and an IP address may also be written as a DNS name.
pub fn check_host(
    certificate: &X509Certificate<'_>,
    host: &ServerName<'_>,
) -> Result<(), CertificateError> {
    let text = host.to_str();
    let is_address = matches!(host, ServerName::IpAddress(_));
    let mut names = Vec::new();
    let mut has_kind = false;
    for name in alternative_names(certificate) {
        match name {
            GeneralName::DNSName(name) => {
                has_kind |= !is_address;
                names.push((*name).to_owned());
            }
            GeneralName::IPAddress(octets) => {
                has_kind |= is_address;
                names.extend(address(octets).map(|address| address.to_string()));
            }
            _ => {}
        }
    }
    if !has_kind {
        names.extend(common_name(certificate).map(str::to_owned));
    }
    if names
        .iter()
        .any(|name| matches_host(name, text.trim_end_matches('.')))
    {
        return Ok(());
    }
    Err(CertificateError::NotValidForNameContext {
        expected: host.to_owned(),
        presented: names,
    })
}

/// A leading `*` matches exactly one label.
fn matches_host(name: &str, host: &str) -> bool {
    match (name.strip_prefix("*."), host.split_once('.')) {
        (Some(parent), Some((_, rest))) => !parent.is_empty() && parent.eq_ignore_ascii_case(rest),
        _ => name.eq_ignore_ascii_case(host),
    }
}

fn alternative_names<'a>(certificate: &'a X509Certificate<'_>) -> &'a [GeneralName<'a>] {
    // The chain's checks have rejected a malformed extension.
    match certificate.subject_alternative_name() {
        Ok(Some(names)) => &names.value.general_names,
        _ => &[],
    }
}

fn common_name<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a str> {
    let name = certificate.subject().iter_common_name().next()?;
    std::str::from_utf8(name.as_slice()).ok()
}

fn address(octets: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from))
        .ok()
}

/// Compares two distinguished names, ignoring their string types and ASCII case.
pub fn is_same_name(one: &X509Name<'_>, other: &X509Name<'_>) -> bool {
    one.iter_attributes().count() == other.iter_attributes().count() && starts_with(one, other)
}

fn starts_with(name: &X509Name<'_>, prefix: &X509Name<'_>) -> bool {
    let mut attributes = name.iter_attributes();
    prefix.iter_attributes().all(|expected| {
        attributes.next().is_some_and(|found| {
            found.attr_type() == expected.attr_type()
                && found.as_slice().eq_ignore_ascii_case(expected.as_slice())
        })
    })
}

/// Returns whether all of a certificate's names are within a CA's name constraints.
pub fn satisfies(
    certificate: &X509Certificate<'_>,
    constraints: &NameConstraints<'_>,
    is_server: bool,
) -> bool {
    let mut names = alternative_names(certificate).to_vec();
    // A common name that can stand in for a DNS name has the same constraints.
    let has_dns_name = names.iter().any(|it| matches!(it, GeneralName::DNSName(_)));
    if is_server && !has_dns_name {
        let domain = common_name(certificate)
            .filter(|name| name.contains('.') && !name.contains([' ', ':']));
        names.extend(domain.map(GeneralName::DNSName));
    }
    if certificate.subject().iter_attributes().next().is_some() {
        names.push(GeneralName::DirectoryName(certificate.subject().clone()));
    }
    names.iter().all(|name| {
        let [permitted, excluded] = [
            &constraints.permitted_subtrees,
            &constraints.excluded_subtrees,
        ]
        .map(|subtrees| {
            let bases = subtrees.iter().flatten().map(|subtree| &subtree.base);
            let of_kind = bases.filter(|base| discriminant(*base) == discriminant(name));
            of_kind
                .map(|base| is_within(name, base))
                .collect::<Vec<_>>()
        });
        (permitted.is_empty() || permitted.contains(&Some(true)))
            && excluded.iter().all(|is_within| *is_within == Some(false))
    })
}

/// Returns whether `name` is in the subtree at `base`, or `None` for an unsupported kind of name.
fn is_within(name: &GeneralName<'_>, base: &GeneralName<'_>) -> Option<bool> {
    match (name, base) {
        (GeneralName::DNSName(name), GeneralName::DNSName(base)) => {
            let (name, base) = (name.to_ascii_lowercase(), base.to_ascii_lowercase());
            Some(name.strip_suffix(&base).is_some_and(|rest| {
                base.is_empty() || base.starts_with('.') || rest.is_empty() || rest.ends_with('.')
            }))
        }
        (GeneralName::IPAddress(address), GeneralName::IPAddress(base)) => {
            let (network, mask) = base.split_at(base.len() / 2);
            let mut octets = address.iter().zip(network).zip(mask);
            let is_equal = octets.all(|((own, other), mask)| own & mask == other & mask);
            Some(address.len() == network.len() && is_equal)
        }
        (GeneralName::DirectoryName(name), GeneralName::DirectoryName(base)) => {
            Some(starts_with(name, base))
        }
        _ => None,
    }
}
