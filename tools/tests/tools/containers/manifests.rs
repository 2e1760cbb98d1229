//! The containers that an orchestrator would start for a file.

use yaml_rust2::{Yaml, YamlLoader};

pub(super) struct Manifest {
    pub(super) nodes: Vec<Container>,
    pub(super) secrets: Secrets,
    /// The volume with the applications' secrets.
    pub(super) client_volume: String,
}

/// How the secrets are created.
pub(super) enum Secrets {
    Service(Box<Container>),
    Script { stateful_set: String },
}

#[derive(Clone)]
pub(super) struct Container {
    pub(super) hostname: String,
    pub(super) dns_name: String,
    pub(super) user: String,
    /// Each as `VOLUME:PATH`, or `VOLUME:PATH:ro`. The data directory is the first.
    pub(super) mounts: Vec<String>,
    /// Each as `NAME=value`.
    pub(super) variables: Vec<String>,
    pub(super) args: Vec<String>,
    pub(super) liveness: Vec<Probe>,
    pub(super) readiness: Probe,
}

#[derive(Clone)]
pub(super) enum Probe {
    Http(u16, String),
    Exec(Vec<String>),
}

fn text(value: &Yaml) -> String {
    value.as_str().unwrap().to_owned()
}

fn texts(list: &Yaml) -> Vec<String> {
    list.as_vec().unwrap().iter().map(text).collect()
}

fn variable((name, value): (&Yaml, &Yaml)) -> String {
    format!("{}={}", text(name), text(value))
}

/// A key's value, also through merge keys.
fn merged(map: &Yaml, key: &str) -> Yaml {
    if map[key].is_badvalue() && !map["<<"].is_badvalue() { merged(&map["<<"], key) } else { map[key].clone() }
}

pub(super) fn compose(file: &str) -> Manifest {
    let container = |(name, service): (&Yaml, &Yaml)| {
        let get = |key: &str| merged(service, key);
        let is_node = text(name) != "secrets";
        assert_eq!(
            get("depends_on")["secrets"]["condition"].as_str(),
            is_node.then_some("service_completed_successfully")
        );
        Container {
            hostname: text(get("hostname").borrowed_or(name)),
            dns_name: text(name),
            user: text(&get("user")).split_once(':').unwrap().0.into(),
            mounts: texts(&get("volumes")),
            variables: get("environment").as_hash().unwrap().iter().map(variable).collect(),
            args: texts(&get("command")),
            liveness: Vec::new(),
            readiness: Probe::Exec(if is_node { texts(&get("healthcheck")["test"]).split_off(1) } else { Vec::new() }),
        }
    };
    let file = YamlLoader::load_from_str(file).unwrap();
    let mut services = file[0]["services"].as_hash().unwrap().iter().map(container);
    let secrets = Secrets::Service(services.next().unwrap().into());
    Manifest { nodes: services.collect(), secrets, client_volume: "client".into() }
}

pub(super) fn kubernetes(file: &str) -> Manifest {
    let objects = YamlLoader::load_from_str(file).unwrap();
    let [service, policy, budget, set] = ["Service", "NetworkPolicy", "PodDisruptionBudget", "StatefulSet"]
        .map(|kind| objects.iter().find(|object| text(&object["kind"]) == kind).unwrap());
    let (spec, template) = (&set["spec"], &set["spec"]["template"]);
    // The test relies on these: all pods start at once, and have names before they are ready.
    assert_eq!([&spec["podManagementPolicy"], &service["spec"]["clusterIP"]].map(text), ["Parallel", "None"]);
    assert_eq!(service["spec"]["publishNotReadyAddresses"].as_bool(), Some(true));
    // Only evictions, which respect the budget, may stop a pod.
    assert_eq!(spec["updateStrategy"]["type"].as_str(), Some("OnDelete"));
    assert_eq!(budget["spec"]["maxUnavailable"].as_i64(), Some(1));
    assert_eq!(service["metadata"]["name"], spec["serviceName"]);
    // A rule without sources would admit everybody.
    let rules = &policy["spec"]["ingress"];
    assert!(rules.as_vec().unwrap().iter().all(|rule| !rule["from"][0].is_badvalue()));
    assert_eq!(rules[0]["ports"][0]["port"], service["spec"]["ports"][0]["port"]);
    for selector in [
        &service["spec"]["selector"],
        &policy["spec"]["podSelector"]["matchLabels"],
        &rules[0]["from"][0]["podSelector"]["matchLabels"],
        &budget["spec"]["selector"]["matchLabels"],
        &spec["selector"]["matchLabels"],
    ] {
        assert_eq!(*selector, template["metadata"]["labels"]);
    }
    let container = &template["spec"]["containers"][0];
    let probe = |kind: &str| {
        let request = &container[kind]["httpGet"];
        Probe::Http(request["port"].as_i64().unwrap() as u16, text(&request["path"]))
    };
    let name = text(&set["metadata"]["name"]);
    let (mounts, secret) = (&container["volumeMounts"], &template["spec"]["volumes"][0]);
    assert_eq!(mounts[1]["name"], secret["name"]);
    let pod = |ordinal| {
        let hostname = format!("{name}-{ordinal}");
        Container {
            dns_name: format!("{hostname}.{}", text(&spec["serviceName"])),
            hostname,
            user: template["spec"]["securityContext"]["runAsUser"].as_i64().unwrap().to_string(),
            mounts: vec![
                format!("data-{ordinal}:{}", text(&mounts[0]["mountPath"])),
                format!("{}:{}:ro", text(&secret["secret"]["secretName"]), text(&mounts[1]["mountPath"])),
            ],
            variables: container["env"]
                .as_vec()
                .unwrap()
                .iter()
                .map(|of| variable((&of["name"], &of["value"])))
                .collect(),
            args: texts(&container["args"]),
            liveness: ["startupProbe", "livenessProbe"].map(probe).into(),
            readiness: probe("readinessProbe"),
        }
    };
    let nodes = (0..spec["replicas"].as_i64().unwrap()).map(pod).collect();
    Manifest { nodes, client_volume: format!("{name}-client"), secrets: Secrets::Script { stateful_set: name } }
}
