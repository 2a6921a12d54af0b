//! The Helm chart.
//!
//! `RINGPOST_HELM` is the path of helm, by default `helm`. `RINGPOST_PYTHON` is a Python interpreter that has the
//! package `kubernetes_validate`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Output};
use std::thread;

use serde_json::{Value, json};

use super::kubernetes::{Objects, PLAIN, text};
use super::{Directory, read};
use crate::support::{python::python_with, skipped};

const CHART: &str = "deploy/helm";

/// Chart values of different installations.
const INSTALLATIONS: [&str; 3] = [
    "
nodes: 5
ingress: {host: ws.example.com}
backup: {enabled: true}
",
    "
ingress: {host: ws.example.com, routing: one-address, tls: false, trustedProxies: [10.1.0.0/16]}
tokens: public-key
publicKey: |
  -----BEGIN PUBLIC KEY-----
  MCowBQYDK2VwAyEA11qYAYKxCrfVS/7TyWQHOg7hcvPapiMlrwIaaPcHURo=
  -----END PUBLIC KEY-----
resources: {limits: {memory: 768Mi}}
drainSeconds: 90
postgres: {secret: database, urlKey: uri, outbox: true}
zones: {source: lookup}
",
    "
image: {repository: registry.example/ringpost, tag: next}
imagePullSecrets: [{name: registry}]
ingress: {host: ws.example.com, className: nginx, tlsSecret: ws, annotations: {example.com/a: b}}
access: |
  [[room]]
  name = 'lobby'
  join = 'anyone'
settings:
  allowed_origins: ['https://www.example.com', 'https://*.example.com']
  webhook_url: http://backend.chat.svc/ringpost
  message_rate: 1000000
  inbox_age: 7d
  clients_may_broadcast: true
ipv6: true
adminTlsSecret: admin-tls
serviceMonitor: {enabled: true, labels: {release: prometheus}}
podAnnotations: {example.com/a: b}
nodeSelector: {example.com/a: b}
tolerations: [{key: a, operator: Exists}]
affinity: {podAntiAffinity: {}}
priorityClassName: high
backup: {enabled: true, schedules: {weekly: '47 4 * * 0'}, restoreFrom: weekly, existingClaim: mine}
",
];

/// Runs helm. Returns `None` if helm is not installed.
fn run(args: &[&str]) -> Option<Output> {
    let helm = std::env::var("RINGPOST_HELM").unwrap_or_else(|_| "helm".to_owned());
    let mut command = Command::new(&helm);
    // helm must not contact a cluster of the developer.
    command.env("KUBECONFIG", "/dev/null").args(args);
    let output = command.current_dir(env!("CARGO_MANIFEST_DIR")).output();
    if let Err(error) = &output {
        skipped(&format!("{helm} cannot be run ({error})"));
    }
    output.ok()
}

/// Returns the output of helm. Asserts that helm succeeds.
fn helm(args: &[&str]) -> Option<String> {
    let output = run(args)?;
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{args:?}: {error}");
    Some(String::from_utf8(output.stdout).unwrap())
}

/// Renders the chart with these values, which are YAML.
fn rendered(values: &str, args: &[&str]) -> Option<String> {
    let directory = Directory::new();
    directory.write("values.yaml", values);
    let values = format!("{}/values.yaml", directory.path());
    let template = ["template", "ringpost", CHART, "--namespace", "chat"];
    helm(&[&template[..], &["--values", &values], args].concat())
}

/// Renders all [`INSTALLATIONS`]. Returns none if helm is not installed.
pub fn installations() -> Vec<Objects> {
    let all = INSTALLATIONS
        .iter()
        .map_while(|installation| rendered(installation, &[]));
    all.map(|yaml| Objects::parse(&yaml)).collect()
}

#[test]
fn helm_lint_accepts_the_chart() {
    helm(&["lint", "--strict", CHART]);
}

#[test]
fn the_chart_has_the_version_of_the_package() {
    let chart: serde_yaml_ng::Value =
        serde_yaml_ng::from_str(&read("deploy/helm/Chart.yaml")).unwrap();
    for key in ["version", "appVersion"] {
        assert_eq!(text(&chart[key]), env!("CARGO_PKG_VERSION"), "{key}");
    }
}

#[test]
fn the_values_ask_for_as_much_disk_as_the_manual() {
    for file in [
        "deploy/helm/values.yaml",
        "docs/operations/data-directory.md",
    ] {
        let text = read(file).to_lowercase().replace("\n  #", "");
        assert!(text.contains("plan for three times"), "{file}");
        assert!(text.contains("four times if nearly all messages"), "{file}");
    }
}

#[test]
fn kubernetes_yaml_matches_the_chart() {
    let file = read(PLAIN);
    let (first, there) = file.split_once('\n').unwrap();
    let command = first.strip_prefix("# Made by: helm ").unwrap();
    let args: Vec<_> = command.split(' ').collect();
    let Some(made) = helm(&args) else { return };
    // The number of empty lines between objects depends on the version of helm.
    let lines = |text: &str| {
        let lines = text.lines().map(str::to_owned);
        lines.filter(|line| !line.is_empty()).collect::<Vec<_>>()
    };
    assert!(
        lines(there) == lines(&made),
        "{PLAIN} is outdated. The command in its first line generates the rest"
    );
}

#[test]
fn all_objects_match_the_schemas_of_kubernetes() {
    let Some(python) = python_with("kubernetes_validate") else {
        return;
    };
    let directory = Directory::new();
    let mut all = read(PLAIN);
    for objects in installations() {
        // Kubernetes has no schema for the kinds of the Prometheus Operator.
        let known = |object: &&serde_yaml_ng::Value| object["kind"] != "ServiceMonitor";
        for object in objects.0.iter().filter(known) {
            all += "---\n";
            all += &serde_yaml_ng::to_string(object).unwrap();
        }
    }
    directory.write("all.yaml", &all);
    let mut command = Command::new(python);
    command.args(["-m", "kubernetes_validate", "--strict"]);
    let file = format!("{}/all.yaml", directory.path());
    let output = command.arg(file).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn an_upgrade_does_not_change_the_pod_of_a_job_under_its_old_name() {
    let job_with = |values: &str| {
        let yaml = rendered(&format!("backup: {{enabled: true}}\n{values}"), &[])?;
        let mut objects = Objects::parse(&yaml).0.into_iter();
        let job = objects
            .find(|object| object["kind"] == "Job")
            .expect("a job");
        Some(job["metadata"]["name"].clone())
    };
    let Some(first) = job_with("") else { return };
    assert_eq!(job_with("nodes: 5"), Some(first.clone()));
    assert_ne!(job_with("image: {tag: next}"), Some(first));
}

#[test]
fn invalid_values_are_rejected() {
    for (value, reason) in [
        ("node=5", "'node' not allowed"),
        ("ingress.host=wss://ws.example.com", "/ingress/host"),
        ("resources.limits.memory=2G", "/resources/limits/memory"),
        ("tokens=public-key", "set publicKey or existingSecret"),
        ("settings.drain_timeout=10m", "use drainSeconds"),
        ("settings.zone=a", "use zones.source"),
        (
            "backup.enabled=true,backup.restoreFrom=hourly",
            "has no hourly",
        ),
    ] {
        let Some(output) = run(&["template", "ringpost", CHART, "--set", value]) else {
            return;
        };
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && error.contains(reason),
            "{value}: {error}"
        );
    }
}

/// Kinds of objects by API version.
type Kinds = BTreeMap<String, BTreeSet<String>>;

/// Returns the response of a minimal Kubernetes API that contains one object.
fn answer(path: &str, kinds: &Kinds, object: &Value) -> Option<Value> {
    let kind = object["kind"].as_str()?.to_lowercase();
    if path.ends_with(&format!("/namespaces/chat/{kind}s/ringpost")) {
        return Some(object.clone());
    }
    Some(match path {
        "/version" => json!({"major": "1", "minor": "37", "gitVersion": "v1.37.0"}),
        "/api" => json!({"versions": ["v1"]}),
        "/apis" => {
            let groups = kinds.keys().filter_map(|version| {
                let (name, _) = version.split_once('/')?;
                Some(
                    json!({"name": name, "versions": [{"groupVersion": version, "version": "v1"}]}),
                )
            });
            json!({"groups": groups.collect::<Vec<_>>()})
        }
        _ => {
            let version = path.strip_prefix("/apis/").or(path.strip_prefix("/api/"))?;
            let resources = kinds.get(version)?.iter().map(|kind| {
                let name = format!("{}s", kind.to_lowercase());
                json!({"name": name, "namespaced": true, "kind": kind, "verbs": ["get"]})
            });
            json!({"groupVersion": version, "resources": resources.collect::<Vec<_>>()})
        }
    })
}

fn serve(mut stream: TcpStream, kinds: &Kinds, object: &Value) -> io::Result<()> {
    let mut lines = BufReader::new(&stream).lines();
    let first = lines.next().unwrap_or_else(|| Ok(String::new()))?;
    while lines
        .next()
        .transpose()?
        .is_some_and(|line| !line.is_empty())
    {}
    let target = first.split(' ').nth(1).unwrap_or_default();
    let path = target.split('?').next().unwrap_or_default();
    let (status, body) = match answer(path, kinds, object) {
        Some(body) => ("200 OK", body),
        None => (
            "404 Not Found",
            json!({"kind": "Status", "code": 404, "reason": "NotFound"}),
        ),
    };
    write!(
        stream,
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n{body}"
    )
}

/// Renders the chart with `--set values` against a cluster where the release already has `object`.
fn render_over(mut object: Value, values: &str) -> Option<Output> {
    let mut kinds = Kinds::from([("v1".to_owned(), BTreeSet::from(["Secret".to_owned()]))]);
    for object in Objects::parse(&read(PLAIN)).0 {
        let version = kinds.entry(text(&object["apiVersion"]).to_owned());
        version
            .or_default()
            .insert(text(&object["kind"]).to_owned());
    }
    object["metadata"] = json!({
        "name": "ringpost",
        "labels": {"app.kubernetes.io/managed-by": "Helm"},
        "annotations": {
            "meta.helm.sh/release-name": "ringpost",
            "meta.helm.sh/release-namespace": "chat",
        },
    });
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for stream in listener.incoming() {
            let _ = serve(stream.unwrap(), &kinds, &object);
        }
    });
    let asking = ["--dry-run=server", "--disable-openapi-validation"];
    let template = ["template", "ringpost", CHART, "--namespace", "chat"];
    let options = ["--kube-apiserver", &url, "--set", values];
    run(&[&template[..], &asking[..], &options[..]].concat())
}

#[test]
fn a_scale_down_that_could_lose_the_quorum_is_rejected() {
    for (current, values, advice) in [
        (1, "nodes=3", None),
        (2, "nodes=2", None),
        (3, "nodes=2", None),
        (5, "nodes=3", None),
        (5, "nodes=1,storage.size=", None),
        (2, "nodes=1", Some("From two nodes to one")),
        (3, "nodes=1", Some("go to nodes=2 first")),
        (4, "nodes=2", Some("go to nodes=3 first")),
        (9, "nodes=6", Some("go to nodes=7 first")),
    ] {
        let spec = json!({"replicas": current});
        let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "spec": spec});
        let Some(output) = render_over(set, values) else {
            return;
        };
        let error = String::from_utf8_lossy(&output.stderr);
        let context = format!("from {current} to {values}: {error}");
        assert_eq!(output.status.success(), advice.is_none(), "{context}");
        assert!(error.contains(advice.unwrap_or_default()), "{context}");
    }
}

#[test]
fn changing_the_node_count_restarts_no_pod() {
    let pod_with = |values: &str| {
        let objects = Objects::parse(&rendered(values, &[])?);
        Some(objects.object("StatefulSet", "ringpost")["spec"]["template"].clone())
    };
    let Some(pod) = pod_with("nodes: 1") else {
        return;
    };
    assert_eq!(pod_with("nodes: 5"), Some(pod.clone()));
    assert_ne!(pod_with("nodes: 1\nsettings: {room_age: 2h}"), Some(pod));
}

#[test]
fn an_upgrade_keeps_existing_secrets() {
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "data": {"cluster": "b2xk"}});
    let Some(output) = render_over(secret, "nodes=3") else {
        return;
    };
    assert!(output.status.success(), "{output:?}");
    let objects = Objects::parse(&String::from_utf8_lossy(&output.stdout));
    let data = &objects.object("Secret", "ringpost")["data"];
    assert_eq!(data["cluster"], "b2xk");
    // If a new version of the chart needs another key, the upgrade generates it.
    assert!(text(&data["api-keys"]).len() > 32, "{data:?}");
}
