//! With `verify-ca` and `verify-full`, a node accepts the same certificates as `psql`.

use std::fs;
use std::path::Path;
use std::process::Command;

use ringpost_testkit::postgres::{PASSWORD, Postgres, with_url};
use ringpost_testkit::{Cluster, TIMEOUT, wait_until};

/// `root NAME EXTENSIONS` makes a self-signed certificate, and `sign NAME ISSUER EXTENSIONS` an
/// issued one. Both are X.509 v1 without extensions, unless OpenSSL is too new to write that.
/// `server ISSUER EXTENSIONS` issues the server's, with the common name `db.example`.
const FUNCTIONS: &str = r#"
    set -e
    ec() { echo "ec -pkeyopt ec_paramgen_curve:$1"; }
    issue() {
        name=$1 extensions=$2; shift 2
        echo "$extensions" | tr ' ' '\n' > extensions
        openssl req -new -nodes -newkey ${KEY:-$(ec P-256)} -subj "/CN=${CN:-$name}" \
            -keyout $name.key -out request
        openssl x509 -req -in request -days ${DAYS:-9} ${extensions:+-extfile extensions} "$@" \
            -out $name.crt
    }
    root() { issue $1 "$2" -signkey $1.key; }
    sign() { issue $1 "$3" -CA $2.crt -CAkey $2.key; cat $2.crt >> $1.crt; }
    server() { CN=db.example sign db "$@"; }
    # Recent versions of OpenSSL reject a negative lifetime.
    expired() {
        DAYS=0 "$@"
        local end=$(date +%s)
        until (($(date +%s) > end)); do sleep 0.1; done
    }
    CA=basicConstraints=critical,CA:TRUE SAN=subjectAltName ONLY=nameConstraints=critical,permitted
    root ca $CA
"#;

/// The verdicts of `verify-ca` and `verify-full`.
type Verdicts = [bool; 2];
const VALID: Verdicts = [true, true];
const MISNAMED: Verdicts = [true, false];
const INVALID: Verdicts = [false, false];

/// Commands that leave the server's chain in `db.crt` and the trusted file in `ca.crt`. The host is
/// `db.example`.
const CASES: &[(&str, Verdicts)] = &[
    // The recipes in the PostgreSQL manual.
    (
        "KEY=rsa:2048 CN=db.example root db $CA; cp db.crt ca.crt",
        VALID,
    ),
    ("KEY=rsa:2048; root ca $CA; server ca", VALID),
    ("sign middle ca $CA; server middle", VALID),
    ("root ca keyUsage=keyCertSign; server ca", VALID),
    ("server ca $CA", VALID),
    ("KEY=$(ec P-521); root ca $CA; server ca", VALID),
    ("KEY=ed25519; root ca $CA; server ca", VALID),
    ("server ca $SAN=IP:10.0.0.1", VALID),
    ("server ca $SAN=DNS:*.example", VALID),
    ("root ca \"$CA $ONLY;DNS:example\"; server ca", VALID),
    ("server ca $SAN=DNS:other.example", MISNAMED),
    ("CN=project:instance sign db ca", MISNAMED),
    ("server ca; root ca $CA", INVALID),
    ("expired server ca", INVALID),
    ("expired root ca $CA; server ca", INVALID),
    ("sign middle ca; server middle", INVALID),
    (
        "sign middle ca basicConstraints=CA:FALSE; server middle",
        INVALID,
    ),
    (
        "sign middle ca \"$CA keyUsage=digitalSignature\"; server middle",
        INVALID,
    ),
    (
        "root ca $CA,pathlen:0; sign middle ca $CA; server middle",
        INVALID,
    ),
    ("root ca \"$CA $ONLY;DNS:other\"; server ca", INVALID),
    (
        "root ca \"$CA $ONLY;IP:10.0.0.0/255.0.0.0\"; server ca $SAN=IP:11.0.0.1",
        INVALID,
    ),
    ("server ca extendedKeyUsage=clientAuth", INVALID),
    ("server ca 1.2.3.4=critical,ASN1:NULL", INVALID),
];

/// Runs `commands`, and starts the database with the certificate that they have made.
fn start_with(database: &Postgres, directory: &Path, commands: &str, settings: &str) {
    let script = format!("{FUNCTIONS}{commands}");
    let mut shell = Command::new("bash");
    let output = shell.args(["-fc", &script]).current_dir(directory).output();
    let output = output.expect("bash starts");
    assert!(output.status.success(), "{output:?}");
    for name in ["db.crt", "db.key"] {
        let text = fs::read_to_string(directory.join(name)).expect("OpenSSL has written it");
        database.write(name, &text);
    }
    database.configure(&format!(
        "fsync = off\nssl = on\nssl_cert_file = '../db.crt'\nssl_key_file = '../db.key'\n{settings}"
    ));
    database.start();
}

/// Returns whether `psql` connects in this mode, and whether a node does.
fn connects(database: &Postgres, ca: &Path, mode: &str) -> (bool, bool) {
    let (ip, port, ca) = (database.address.ip(), database.address.port(), ca.display());
    let url = format!(
        "postgres://app:{PASSWORD}@db.example:{port}/postgres?hostaddr={ip}&sslmode={mode}"
    );
    let cluster = Cluster::reserve(1).with(&["--outbox", "--postgres-ca", &ca.to_string()]);
    let cluster = with_url(cluster, &url).started();
    let logs = |text| cluster.nodes[0].log_text().contains(text);
    let is_connected = || logs("using the tables in PostgreSQL");
    wait_until(3 * TIMEOUT, "the node has judged the certificate", || {
        is_connected() || logs("its certificate")
    });
    // libpq cannot bind a password login to a certificate that is signed with Ed25519.
    let psql = database.accepts(&format!("{url}&sslrootcert={ca}&channel_binding=disable"));
    (psql, is_connected())
}

#[test]
fn a_node_accepts_the_same_certificates_as_libpq() {
    let scratch = Cluster::reserve(1);
    let Some(database) = Postgres::for_cluster(&scratch) else {
        return;
    };
    let ca = scratch.directory.join("ca.crt");
    let mut wrong = Vec::new();
    let usual = CASES.iter().map(|case| (case, ""));
    let tls12 = CASES[..3]
        .iter()
        .map(|case| (case, "ssl_max_protocol_version = 'TLSv1.2'"));
    for ((commands, verdicts), settings) in usual.chain(tls12) {
        start_with(&database, &scratch.directory, commands, settings);
        for (mode, expected) in ["verify-ca", "verify-full"].into_iter().zip(*verdicts) {
            let (psql, node) = connects(&database, &ca, mode);
            if (psql, node) != (expected, expected) {
                wrong.push(format!(
                    "{commands} {settings}, {mode}: psql {psql}, node {node}"
                ));
            }
        }
        database.crash();
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
