//! Tests for the Kubernetes manifests: both `kubernetes.yaml` and the chart's output for other
//! values.
//!
//! No cluster is needed. The tests emulate the kubelet by materializing each pod's volumes and
//! environment, and then validate the result with `ringpost serve --check`.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{CertificateParams, KeyPair};
use ringpost_server::client_paths;
use ringpost_testkit::node::built_binary;
use serde::Deserialize as _;
use serde_yaml_ng::{Deserializer, Value};

use super::{
    Directory, PUBLIC_KEY, SECRET, Variables, assert_auth_required, assert_backup_round_trips,
    assert_bootstrap_waits_for, assert_grace_covers_drain, assert_job_completes_scale_down,
    check_config, helm, image, ports, read, seconds,
};

pub const PLAIN: &str = "deploy/kubernetes.yaml";

/// The configuration directory inside the container.
const CONFIG_DIR: &str = "/etc/ringpost";

/// The zone that every pod is scheduled in.
const ZONE: &str = "eu-west-1a";
/// A shell function that stubs out curl. It responds like the Kubernetes API, but only if it is
/// called with the pod's token and the expected URL.
const CURL_STUB: &str = r#"curl() {
    case "$*" in *"Bearer the-token https://kubernetes.default.svc/api/v1/nodes/machine-1") ;; *) return 22;; esac
    echo '{"metadata":{"managedFields":[{"f:topology.kubernetes.io/zone":{}}],
        "labels":{"a":"b","topology.kubernetes.io/zone": "eu-west-1a","z":"y"}}}'
}
"#;

/// The objects of one release, named `ringpost`, in the namespace `chat`.
pub struct Objects(pub Vec<Value>);

/// Returns `kubernetes.yaml`, followed by the rendered chart variants if helm is installed.
fn installations() -> &'static [Objects] {
    static ALL: LazyLock<Vec<Objects>> = LazyLock::new(|| {
        let mut all = vec![Objects::parse(&read(PLAIN))];
        all.extend(helm::installations());
        all
    });
    &ALL
}

pub fn text(value: &Value) -> &str {
    value
        .as_str()
        .unwrap_or_else(|| panic!("not a string: {value:?}"))
}

fn items(value: &Value) -> &[Value] {
    value
        .as_sequence()
        .unwrap_or_else(|| panic!("not a list: {value:?}"))
}

fn texts(value: &Value) -> impl Iterator<Item = (String, String)> {
    let fields = value.as_mapping().into_iter().flatten();
    fields.map(|(key, value)| (text(key).to_owned(), text(value).to_owned()))
}

impl Objects {
    pub fn parse(yaml: &str) -> Self {
        let documents = Deserializer::from_str(yaml).map(Value::deserialize);
        let documents = documents.map(|document| document.expect("valid YAML"));
        Self(documents.filter(|document| !document.is_null()).collect())
    }

    pub fn find(&self, kind: &str, name: &str) -> Option<&Value> {
        self.0
            .iter()
            .find(|object| object["kind"] == kind && object["metadata"]["name"] == name)
    }

    #[track_caller]
    pub fn object(&self, kind: &str, name: &str) -> &Value {
        let found = self.find(kind, name);
        found.unwrap_or_else(|| panic!("no {kind} {name}"))
    }

    fn set(&self) -> &Value {
        &self.object("StatefulSet", "ringpost")["spec"]
    }

    fn pod(&self) -> &Value {
        &self.set()["template"]
    }

    fn container(&self) -> &Value {
        let containers = items(&self.pod()["spec"]["containers"]);
        assert_eq!(containers.len(), 1);
        &containers[0]
    }

    fn pods(&self) -> impl Iterator<Item = String> {
        let count = self.set()["replicas"].as_u64().unwrap();
        (0..count).map(|number| format!("ringpost-{number}"))
    }

    /// Returns the names and contents of the files in a volume.
    fn volume(&self, name: &str) -> Vec<(String, String)> {
        let volumes = items(&self.pod()["spec"]["volumes"]);
        let volume = volumes.iter().find(|volume| volume["name"] == name);
        let volume = volume.unwrap_or_else(|| panic!("no volume {name}"));
        if let Some(name) = volume["configMap"]["name"].as_str() {
            return texts(&self.object("ConfigMap", name)["data"]).collect();
        }
        if !volume["emptyDir"].is_null() {
            return Vec::new();
        }
        if let Some(token) =
            volume["projected"]["sources"][0]["serviceAccountToken"]["path"].as_str()
        {
            return vec![(token.to_owned(), "the-token".to_owned())];
        }
        let name = text(&volume["secret"]["secretName"]);
        match self.find("Secret", name) {
            Some(secret) => {
                let decoded = |value| String::from_utf8(STANDARD.decode(value).unwrap()).unwrap();
                let data = texts(&secret["data"]);
                data.map(|(key, value)| (key, decoded(value))).collect()
            }
            None if name == "admin-tls" => {
                let key = KeyPair::generate().unwrap();
                let certificate = CertificateParams::default().self_signed(&key).unwrap();
                [
                    ("tls.crt", certificate.pem()),
                    ("tls.key", key.serialize_pem()),
                ]
                .map(|(key, value)| (key.to_owned(), value))
                .to_vec()
            }
            None if name == "database" => vec![("uri".to_owned(), super::POSTGRES_URL.to_owned())],
            // A user-supplied Secret, with the keys listed in the deployment guide.
            None => [
                ("cluster", SECRET),
                ("api-keys", SECRET),
                ("jwt-key.pem", PUBLIC_KEY),
            ]
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .to_vec(),
        }
    }

    /// Returns a pod's effective settings, given the files and variables that the kubelet would
    /// provide.
    fn settings(&self, pod: &str) -> toml::Table {
        let directory = Directory::new();
        let localize = |text: &str| text.replace(CONFIG_DIR, directory.path());
        let container = self.container();
        let first = self.pod()["spec"]["initContainers"].get(0);
        let containers = first.into_iter().chain([container]);
        for mount in containers.flat_map(|container| items(&container["volumeMounts"])) {
            if mount["name"] == "data" {
                let claims = items(&self.set()["volumeClaimTemplates"]);
                assert_eq!(claims[0]["metadata"]["name"], "data");
                continue;
            }
            let folder = localize(text(&mount["mountPath"]));
            fs::create_dir_all(&folder).unwrap();
            for (name, content) in self.volume(text(&mount["name"])) {
                fs::write(Path::new(&folder).join(name), localize(&content)).unwrap();
            }
        }
        if let Some(first) = first {
            let variable = &first["env"][0];
            assert_eq!(
                variable["valueFrom"]["fieldRef"]["fieldPath"],
                "spec.nodeName"
            );
            let output = Command::new(text(&first["command"][0]))
                .arg(text(&first["command"][1]))
                .arg(CURL_STUB.to_owned() + &localize(text(&first["args"][0])))
                .env(text(&variable["name"]), "machine-1")
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        let mut variables: Variables = image::variables();
        let declared = items(&container["env"]);
        let has_ipv6 = |variable: &Value| {
            variable["value"]
                .as_str()
                .is_some_and(|value| value.contains("[::]"))
        };
        let ip = if declared.iter().any(has_ipv6) {
            "fd00::3"
        } else {
            "10.1.2.3"
        };
        for variable in declared {
            let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                Some("metadata.name") => pod.to_owned(),
                Some("metadata.namespace") => "chat".to_owned(),
                Some("status.podIP") => ip.to_owned(),
                Some("metadata.labels['topology.kubernetes.io/zone']") => ZONE.to_owned(),
                Some(other) => panic!("{other}"),
                None => variables.iter().fold(
                    text(&variable["value"]).to_owned(),
                    |value, (name, known)| value.replace(&format!("$({name})"), known),
                ),
            };
            variables.insert(text(&variable["name"]).to_owned(), value);
        }
        let args: Vec<_> = items(&container["args"])
            .iter()
            .map(|arg| localize(text(arg)))
            .collect();
        check_config(
            &args.iter().map(String::as_str).collect::<Vec<_>>(),
            &variables,
        )
    }

    /// Returns the Service that a client URL routes to. Asserts that all client paths route to the
    /// same one.
    fn service_at(&self, url: &str) -> &Value {
        let mut services = client_paths()
            .into_iter()
            .map(|path| self.service_of_path(url, path));
        let first = services.next().expect("a path");
        assert!(services.all(|service| service == first), "{url}");
        first
    }

    /// Returns the Service that one path under a client URL routes to.
    fn service_of_path(&self, url: &str, client_path: &str) -> &Value {
        let (scheme, rest) = url.split_once("://").unwrap();
        let Some(ingress) = self.find("Ingress", "ringpost") else {
            let (pod, rest) = rest.split_once('.').unwrap();
            let (service, rest) = rest.split_once('.').unwrap();
            assert_eq!((scheme, rest), ("ws", "chat.svc:7001"), "{url}");
            assert!(self.pods().any(|known| known == pod), "{url}");
            return self.object("Service", service);
        };
        let spec = &ingress["spec"];
        assert_eq!(scheme == "wss", !spec["tls"].is_null(), "{url}");
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let rule = &items(&spec["rules"])[0];
        assert_eq!(text(&rule["host"]), host);
        let path = format!("{path}{client_path}");
        let matches = |rule: &&Value| match (text(&rule["pathType"]), text(&rule["path"])) {
            ("Exact", exact) => path == exact,
            ("Prefix", prefix) => path.starts_with(&format!("{prefix}/")),
            other => panic!("{other:?}"),
        };
        let mut rules = items(&rule["http"]["paths"]).iter().filter(matches);
        let rule = rules
            .next()
            .unwrap_or_else(|| panic!("no path for {url}{client_path}"));
        assert!(rules.next().is_none(), "two paths for {url}");
        let service = &rule["backend"]["service"];
        assert_eq!(text(&service["port"]["name"]), "clients");
        self.object("Service", text(&service["name"]))
    }
}

#[test]
fn every_pod_can_start_and_is_reachable_at_its_advertised_url() {
    for objects in installations() {
        let headless = text(&objects.set()["serviceName"]);
        for pod in objects.pods() {
            let settings = objects.settings(&pod);
            assert_auth_required(&settings);
            assert_eq!(settings["id"].as_str(), Some(&*pod));
            assert_eq!(settings["zone"].as_str(), Some(ZONE));
            let [_, peers, _] = ports(&settings);
            let peer = settings["advertise_peer"].as_str().unwrap();
            let addresses = ["10.1.2.3", "[fd00::3]"].map(|ip| format!("{ip}:{peers}"));
            assert!(addresses.contains(&peer.to_owned()), "{peer}");

            let url = settings["advertise_url"].as_str().unwrap();
            let service = objects.service_at(url);
            let name = text(&service["metadata"]["name"]);
            let selected = &service["spec"]["selector"]["statefulset.kubernetes.io/pod-name"];
            let redirects_disabled =
                settings.get("redirect").and_then(|value| value.as_str()) == Some("never");
            // With redirects disabled, the URL routes to all pods. Otherwise, it must route only to
            // this one.
            assert_eq!(name == "ringpost", redirects_disabled, "{url}");
            let routes_to_pod = selected == pod.as_str()
                || name == headless && url.starts_with(&format!("ws://{pod}."));
            assert_ne!(routes_to_pod, redirects_disabled, "{url}");
        }
    }
}

#[test]
fn the_seed_is_the_headless_service_which_includes_unready_pods() {
    for objects in installations() {
        let settings = objects.settings("ringpost-0");
        let name = text(&objects.set()["serviceName"]);
        let [_, peers, _] = ports(&settings);
        let seed = toml::Value::from(format!("{name}:{peers}"));
        assert_eq!(settings["seeds"].as_array().unwrap(), &[seed]);
        let service = objects.object("Service", name);
        assert_eq!(service["spec"]["clusterIP"], "None");
        assert_eq!(service["spec"]["publishNotReadyAddresses"], true);
        assert_eq!(objects.set()["podManagementPolicy"], "Parallel");
    }
}

#[test]
fn pods_have_time_to_drain_and_are_evicted_one_at_a_time() {
    for objects in installations() {
        let grace = objects.pod()["spec"]["terminationGracePeriodSeconds"].as_u64();
        let grace = seconds(&grace.unwrap().to_string());
        assert_grace_covers_drain(grace, &objects.settings("ringpost-0"));
        let budget = objects.object("PodDisruptionBudget", "ringpost");
        assert_eq!(budget["spec"]["maxUnavailable"], 1);
    }
}

#[test]
fn ports_and_labels_agree_in_all_objects() {
    for objects in installations() {
        let container = objects.container();
        let named: Vec<_> = items(&container["ports"])
            .iter()
            .map(|port| (text(&port["name"]), port["containerPort"].as_u64().unwrap()))
            .collect();
        let numbers: Vec<_> = named.iter().map(|(_, number)| *number).collect();
        assert_eq!(
            numbers,
            ports(&objects.settings("ringpost-0")).map(u64::from)
        );
        let is_named = |port: &Value| named.iter().any(|(name, _)| port == *name);

        for (probe, path) in [
            ("startupProbe", "/healthz"),
            ("readinessProbe", "/readyz"),
            ("livenessProbe", "/healthz"),
        ] {
            assert_eq!(container[probe]["httpGet"]["path"], path);
            assert_eq!(container[probe]["httpGet"]["port"], "admin");
        }
        let pod = objects.pod();
        let labels = &pod["metadata"]["labels"];
        assert!(labels["app.kubernetes.io/name"].is_string());
        let selects = |selector: &Value| selector == labels;
        assert!(selects(&objects.set()["selector"]["matchLabels"]));
        let budget = objects.object("PodDisruptionBudget", "ringpost");
        assert!(selects(&budget["spec"]["selector"]["matchLabels"]));
        let policy = objects.object("NetworkPolicy", "ringpost");
        assert!(selects(&policy["spec"]["podSelector"]["matchLabels"]));
        for rule in items(&policy["spec"]["ingress"]) {
            assert!(is_named(&rule["ports"][0]["port"]), "{rule:?}");
        }
        for spread in items(&pod["spec"]["topologySpreadConstraints"]) {
            assert!(selects(&spread["labelSelector"]["matchLabels"]));
        }
        for service in objects
            .0
            .iter()
            .filter(|object| object["kind"] == "Service")
        {
            let spec = &service["spec"];
            let selects_one_pod =
                spec["selector"]["statefulset.kubernetes.io/pod-name"].is_string();
            assert!(selects_one_pod || selects(&spec["selector"]), "{service:?}");
            for port in items(&spec["ports"]) {
                let number = (text(&port["name"]), port["port"].as_u64().unwrap());
                assert!(named.contains(&number), "{port:?}");
                let target = &port["targetPort"];
                assert!(target.is_null() || is_named(target), "{port:?}");
            }
        }
    }
}

#[test]
fn pods_do_not_run_as_root_and_have_no_unneeded_privileges() {
    for objects in installations() {
        let spec = &objects.pod()["spec"];
        assert_eq!(spec["automountServiceAccountToken"], false);
        let security = &spec["securityContext"];
        assert_eq!(security["runAsNonRoot"], true);
        assert_eq!(security["seccompProfile"]["type"], "RuntimeDefault");
        let user = format!(
            "{}:{}",
            security["runAsUser"].as_u64().unwrap(),
            security["runAsGroup"].as_u64().unwrap()
        );
        assert_eq!(image::instruction("USER"), user);
        // Without this group, the node cannot read its secrets.
        assert_eq!(security["fsGroup"], security["runAsGroup"]);
        let security = &objects.container()["securityContext"];
        assert_eq!(security["readOnlyRootFilesystem"], true);
        assert_eq!(security["allowPrivilegeEscalation"], false);
        assert_eq!(security["capabilities"]["drop"][0], "ALL");
    }
}

#[test]
fn pods_have_a_memory_limit_and_the_first_bootstrap_waits_for_all_of_them() {
    for objects in installations() {
        let settings = objects.settings("ringpost-0");
        let memory = &objects.container()["resources"]["limits"]["memory"];
        assert!(memory.is_string());
        assert_bootstrap_waits_for(objects.set()["replicas"].as_i64().unwrap(), &settings);
    }
}

#[test]
fn image_variables_do_not_override_the_configuration_file() {
    for objects in installations() {
        let config = objects.object("ConfigMap", "ringpost");
        let file: toml::Table = toml::from_str(text(&config["data"]["ringpost.toml"])).unwrap();
        for name in image::variables().into_keys() {
            let key = name.trim_start_matches("RINGPOST_").to_lowercase();
            assert!(!file.contains_key(&key), "{key}");
        }
    }
}

#[test]
fn backup_jobs_can_reach_the_nodes_and_do_not_match_their_labels() {
    for objects in installations() {
        for job in objects
            .0
            .iter()
            .filter(|object| object["kind"] == "CronJob")
        {
            let pod = &job["spec"]["jobTemplate"]["spec"]["template"];
            let labels = &pod["metadata"]["labels"];
            let spec = &pod["spec"];
            let name = "app.kubernetes.io/name";
            assert_ne!(labels[name], objects.pod()["metadata"]["labels"][name]);
            let policy = objects.object("NetworkPolicy", "ringpost");
            assert!(items(&policy["spec"]["ingress"]).iter().any(|rule| {
                let from = &rule["from"][0]["podSelector"]["matchLabels"];
                rule["ports"][0]["port"] == "admin" && from == labels
            }));
            let container = &spec["containers"][0];
            assert_eq!(container["image"], objects.container()["image"]);
            assert_eq!(
                spec["securityContext"],
                objects.pod()["spec"]["securityContext"]
            );
            assert_eq!(job["spec"]["suspend"], container["args"][0] == "restore");
            // Every path on the command line must be inside a mounted volume.
            let args = items(&container["args"]).iter();
            for (_, path) in args.filter_map(|arg| text(arg).split_once("=/")) {
                let (folder, file) = path.rsplit_once('/').unwrap();
                let mut mounts = items(&container["volumeMounts"]).iter();
                let mount = mounts.find(|mount| mount["mountPath"] == format!("/{folder}"));
                let mut volumes = items(&spec["volumes"]).iter();
                let volume = volumes
                    .find(|volume| volume["name"] == mount.unwrap()["name"])
                    .unwrap();
                match volume["persistentVolumeClaim"]["claimName"].as_str() {
                    Some("mine") => {}
                    Some(claim) => assert!(objects.find("PersistentVolumeClaim", claim).is_some()),
                    None => assert_eq!(volume["secret"]["items"][0]["path"], file),
                }
            }
        }
    }
}

#[test]
fn each_claim_is_mounted_on_install_so_that_helm_can_wait_for_it() {
    for objects in installations() {
        let of_kind = |kind: &'static str| {
            objects
                .0
                .iter()
                .filter(move |object| object["kind"] == kind)
        };
        for claim in of_kind("PersistentVolumeClaim") {
            let job = of_kind("Job").next().expect("a job that runs on install");
            assert!(job["metadata"]["annotations"]["helm.sh/hook"].is_null());
            let pod = &job["spec"]["template"]["spec"];
            let volume = &pod["volumes"][0];
            let container = &pod["containers"][0];
            assert_eq!(
                volume["persistentVolumeClaim"]["claimName"],
                claim["metadata"]["name"]
            );
            assert_eq!(container["volumeMounts"][0]["name"], volume["name"]);
            let args = items(&container["args"]).iter().map(text);
            let output = Command::new(built_binary()).args(args).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
    }
}

#[test]
fn the_scale_down_hook_removes_surplus_nodes_without_data_loss() {
    // Without helm, only `kubernetes.yaml` is available, and it has no hooks.
    let Some(objects) = installations().get(2) else {
        return;
    };
    let job = objects.object("Job", "ringpost-scale-down");
    assert_eq!(
        job["metadata"]["annotations"]["helm.sh/hook"],
        "post-upgrade,post-rollback"
    );
    let pod = &job["spec"]["template"];
    let rules = items(&objects.object("NetworkPolicy", "ringpost")["spec"]["ingress"]);
    assert!(rules.iter().any(|rule| {
        let from = &rule["from"][0]["podSelector"]["matchLabels"];
        rule["ports"][0]["port"] == "admin" && *from == pod["metadata"]["labels"]
    }));
    assert_ne!(
        pod["metadata"]["labels"],
        objects.pod()["metadata"]["labels"]
    );
    let args = items(&pod["spec"]["containers"][0]["args"]).iter();
    let args: Vec<_> = args.map(|arg| text(arg).to_owned()).collect();
    let ids = [
        "ringpost-0",
        "ringpost-1",
        "ringpost-2",
        "ringpost-3",
        "ringpost-4",
    ];
    let node = "http://ringpost-admin.chat.svc:7201";
    let keys = "/etc/ringpost/secrets/api-keys";
    assert_job_completes_scale_down(&ids, objects.pods().count(), &args, node, keys);
}

#[test]
fn backup_and_restore_jobs_round_trip() {
    // Without helm, only `kubernetes.yaml` is available, and it has no backup jobs.
    let Some(objects) = installations().get(1) else {
        return;
    };
    let jobs = ["ringpost-backup-daily", "ringpost-restore"].map(|name| {
        let job = &objects.object("CronJob", name)["spec"]["jobTemplate"]["spec"];
        let args = items(&job["template"]["spec"]["containers"][0]["args"]);
        args.iter().map(|arg| text(arg).to_owned()).collect()
    });
    let node = "http://ringpost-admin.chat.svc:7201";
    let keys = "/etc/ringpost/secrets/api-keys";
    assert_backup_round_trips(&jobs, node, keys, "/var/lib/ringpost");
}
