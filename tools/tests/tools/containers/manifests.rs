//! The containers that an orchestrator would start for a file.

use yaml_rust2::{Yaml, YamlLoader};

pub(super) struct Container {
    pub(super) hostname: String,
    pub(super) dns_name: String,
    pub(super) user: String,
    pub(super) mount_path: String,
    /// Each as `NAME=value`.
    pub(super) variables: Vec<String>,
    pub(super) args: Vec<String>,
    pub(super) liveness: Vec<Probe>,
    pub(super) readiness: Probe,
}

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

pub(super) fn compose(file: &str) -> Vec<Container> {
    let container = |(name, service): (&Yaml, &Yaml)| {
        let get = |key: &str| service[key].borrowed_or(&service["<<"][key]).clone();
        Container {
            hostname: text(&get("hostname")),
            dns_name: text(name),
            user: text(&get("user")).split_once(':').unwrap().0.into(),
            mount_path: text(&get("volumes")[0]).split_once(':').unwrap().1.into(),
            variables: get("environment").as_hash().unwrap().iter().map(variable).collect(),
            args: texts(&get("command")),
            liveness: Vec::new(),
            readiness: Probe::Exec(texts(&get("healthcheck")["test"]).split_off(1)),
        }
    };
    YamlLoader::load_from_str(file).unwrap()[0]["services"].as_hash().unwrap().iter().map(container).collect()
}

pub(super) fn kubernetes(file: &str) -> Vec<Container> {
    let objects = YamlLoader::load_from_str(file).unwrap();
    let [service, budget, set] = ["Service", "PodDisruptionBudget", "StatefulSet"]
        .map(|kind| objects.iter().find(|object| text(&object["kind"]) == kind).unwrap());
    let (spec, template) = (&set["spec"], &set["spec"]["template"]);
    // The test relies on these: all pods start at once, and have names before they are ready.
    assert_eq!([&spec["podManagementPolicy"], &service["spec"]["clusterIP"]].map(text), ["Parallel", "None"]);
    assert_eq!(service["spec"]["publishNotReadyAddresses"].as_bool(), Some(true));
    // Only evictions, which respect the budget, may stop a pod.
    assert_eq!(spec["updateStrategy"]["type"].as_str(), Some("OnDelete"));
    assert_eq!(budget["spec"]["maxUnavailable"].as_i64(), Some(1));
    assert_eq!(service["metadata"]["name"], spec["serviceName"]);
    for selector in
        [&service["spec"]["selector"], &budget["spec"]["selector"]["matchLabels"], &spec["selector"]["matchLabels"]]
    {
        assert_eq!(*selector, template["metadata"]["labels"]);
    }
    let container = &template["spec"]["containers"][0];
    let probe = |kind: &str| {
        let request = &container[kind]["httpGet"];
        Probe::Http(request["port"].as_i64().unwrap() as u16, text(&request["path"]))
    };
    let pod = |ordinal| {
        let hostname = format!("{}-{ordinal}", text(&set["metadata"]["name"]));
        Container {
            dns_name: format!("{hostname}.{}", text(&spec["serviceName"])),
            hostname,
            user: template["spec"]["securityContext"]["runAsUser"].as_i64().unwrap().to_string(),
            mount_path: text(&container["volumeMounts"][0]["mountPath"]),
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
    (0..spec["replicas"].as_i64().unwrap()).map(pod).collect()
}
