//! Tests that `serve --check` validates the configured files and warns about unsafe settings.

use std::path::PathBuf;

use super::{output, ringpost};

/// A temporary file that only its owner can read. Deleted on drop.
pub struct Secret(pub PathBuf);

impl Secret {
    pub fn new(name: &str, text: &str) -> Self {
        let name = format!("{name}-{}", std::process::id());
        let path = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name);
        std::fs::write(&path, text).unwrap();
        let secret = Self(path);
        #[cfg(unix)]
        secret.chmod(0o600);
        secret
    }

    #[cfg(unix)]
    fn chmod(&self, mode: u32) {
        use std::os::unix::fs::PermissionsExt as _;
        let permissions = std::fs::Permissions::from_mode(mode);
        std::fs::set_permissions(&self.0, permissions).unwrap();
    }
}

impl Drop for Secret {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

const CHECK: &str = "serve --check --id n1 --data-dir none --insecure-users";

#[test]
fn an_invalid_file_is_reported_with_its_flag() {
    let short = Secret::new("short", "short\n");
    let long = Secret::new("long", "0123456789abcdef0123456789abcdef");
    for (flag, words) in [
        ("--cluster-secret-file", "fewer than 32"),
        ("--api-keys-file", "fewer than 16"),
    ] {
        for (file, words) in [
            (&short.0, words),
            (&PathBuf::from("/no/such"), "cannot be read"),
        ] {
            let (code, out, error) = output(ringpost(CHECK).arg(flag).arg(file));
            assert_eq!((code, out.as_str()), (2, ""), "{flag}: {error}");
            assert!(error.contains(flag) && error.contains(words), "{error}");
            assert!(!error.contains("short\n"), "{error}");
        }
        let (code, _, error) = output(ringpost(CHECK).arg(flag).arg(&long.0));
        assert_eq!(code, 0, "{flag}: {error}");
    }
    let [ca, cert, key] = ["--peer-ca", "--peer-cert", "--peer-key"];
    let mut command = ringpost(CHECK);
    command.args([ca]).arg(&long.0).args([cert]).arg(&long.0);
    let (code, _, error) = output(command.args([key]).arg(&long.0));
    assert_eq!(code, 2, "{error}");
    assert!(
        error.contains("--peer-ca") && error.contains("no certificate"),
        "{error}"
    );
    let mut command =
        ringpost("serve --id n1 --data-dir none --insecure-users --peer-listen 127.0.0.1:0");
    command.arg("--cluster-secret-file").arg(&short.0);
    let (code, _, error) = output(&mut command);
    assert_eq!(code, 2, "the node should also fail to start: {error}");
}

#[test]
fn unsafe_settings_warn_but_do_not_fail() {
    let lines = |error: &str| -> Vec<String> {
        assert!(
            error.lines().all(|line| line.starts_with("# warning: ")),
            "{error}"
        );
        error.lines().map(str::to_owned).collect()
    };
    let line = format!("{CHECK} --seeds 127.0.0.1:1,127.0.0.1:2 --advertise-url ws://n1.example");
    let (code, out, error) = output(&mut ringpost(&line));
    assert_eq!(code, 0, "{error}");
    assert!(out.starts_with("# ok"), "{out}");
    let warnings = lines(&error);
    assert_eq!(warnings.len(), 4, "{warnings:?}");
    for words in [
        "--insecure-users",
        "--cluster-secret-file",
        "--api-keys-file",
        "ws://",
    ] {
        assert!(
            warnings.iter().any(|line| line.contains(words)),
            "{words}: {warnings:?}"
        );
    }
    let secret = Secret::new("secret", "0123456789abcdef0123456789abcdef");
    let keys = Secret::new("keys", "0123456789abcdef");
    let safer = || {
        let mut command = ringpost(&format!("{CHECK} --seeds 127.0.0.1:1,127.0.0.1:2"));
        command.arg("--cluster-secret-file").arg(&secret.0);
        command.arg("--api-keys-file").arg(&keys.0);
        output(&mut command)
    };
    let warnings = lines(&safer().2);
    assert_eq!(
        warnings.len(),
        1,
        "only --insecure-users is left: {warnings:?}"
    );
    #[cfg(unix)]
    {
        keys.chmod(0o644);
        let warnings = lines(&safer().2);
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(warnings[1].contains("--api-keys-file") && warnings[1].contains("chmod"));
    }
}

#[test]
fn rejects_expired_future_and_untrusted_certificates() {
    let key = rcgen::KeyPair::generate().unwrap();
    let key_file = Secret::new("certificate-key", &key.serialize_pem());
    let certificate = |name: &str, years: [i32; 2]| {
        let mut params = rcgen::CertificateParams::new(["n1".to_owned()]).unwrap();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        [params.not_before, params.not_after] = years.map(|year| rcgen::date_time_ymd(year, 1, 1));
        Secret::new(name, &params.self_signed(&key).unwrap().pem())
    };
    let valid = certificate("valid", [2000, 3000]);
    let other = certificate("other", [2000, 3000]);
    let expired = certificate("expired", [2000, 2001]);
    let future = certificate("future", [2999, 3000]);
    for (kind, file, rejection) in [
        ("tls", &valid, None),
        ("peer", &valid, None),
        ("tls", &expired, Some("has expired")),
        ("admin-tls", &future, Some("not valid yet")),
        ("peer", &other, Some("--peer-ca would reject")),
    ] {
        let mut command = ringpost(CHECK);
        command.arg(format!("--{kind}-cert")).arg(&file.0);
        command.arg(format!("--{kind}-key")).arg(&key_file.0);
        if kind == "peer" {
            command.arg("--peer-ca").arg(&valid.0);
        }
        let (code, _, error) = output(&mut command);
        assert_eq!(code, rejection.map_or(0, |_| 2), "{kind}: {error}");
        assert!(error.contains(rejection.unwrap_or_default()), "{error}");
    }
}

#[test]
fn reports_other_problems_that_would_prevent_startup() {
    let (code, _, error) = output(ringpost(CHECK).env("RUST_LOG", "ringpost=loud"));
    assert!(code == 2 && error.contains("RUST_LOG"), "{error}");
    let (code, _, error) = output(ringpost(CHECK).args(["--api-keys-file", "/dev/zero"]));
    assert!(code == 2 && error.contains("--api-keys-file"), "{error}");
    // This address is reserved for documentation (RFC 5737), so no machine has it.
    let (code, _, error) = output(ringpost(CHECK).args(["--listen", "203.0.113.9:7001"]));
    assert!(
        code == 0 && error.contains("does not have this address"),
        "{error}"
    );
}
