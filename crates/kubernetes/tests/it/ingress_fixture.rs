//! Builds Ingresses, and looks up the routes that they produce.

use gogate_kubernetes::resources::Kind;
use serde_json::{Value, json};

use crate::harness::{Cluster, id, rank_for_path};

type Annotations<'a> = &'a [(&'a str, &'a str)];

/// Returns a cluster whose default IngressClass belongs to gogate.
pub fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    let class = json!({
        "metadata": { "annotations": { "ingressclass.kubernetes.io/is-default-class": "true" } },
        "spec": { "controller": "gogate.dev/ingress-controller" },
    });
    cluster.add(Kind::IngressClass, "/gogate", &class.to_string());
    cluster.add(Kind::Service, "rival/old", "spec: { ports: [{ port: 80 }] }");
    cluster
}

pub fn backend(service: &str) -> Value {
    json!({ "service": { "name": service, "port": { "number": 80 } } })
}

/// `rule` has the form `TYPE HOST/PATH SERVICE`. Annotations without a prefix get that of ingress-nginx.
pub fn manifest(rule: &str, annotations: Annotations<'_>) -> Value {
    let [r#type, url, service] = rule.split(' ').collect::<Vec<_>>().try_into().unwrap();
    let (host, path) = url.split_at(url.find('/').unwrap());
    let paths = json!([{ "path": path, "pathType": r#type, "backend": backend(service) }]);
    let mut ingress = json!({ "spec": { "rules": [{ "host": host, "http": { "paths": paths } }] } });
    for (name, value) in annotations {
        let prefix = if name.contains('/') { "" } else { "nginx.ingress.kubernetes.io/" };
        ingress["metadata"]["annotations"][format!("{prefix}{name}")] = json!(value);
    }
    ingress
}

impl Cluster {
    pub fn ingress(&mut self, name: &str, rule: &str, annotations: Annotations<'_>) {
        self.add(Kind::Ingress, name, &manifest(rule, annotations).to_string());
    }

    /// Adds an Ingress that names the Secret `tls` for the host `shop.test`.
    pub fn tls_ingress(&mut self, name: &str, rule: &str, annotations: Annotations<'_>) {
        let mut ingress = manifest(rule, annotations);
        ingress["spec"]["tls"] = json!([{ "hosts": ["shop.test"], "secretName": "tls" }]);
        self.add(Kind::Ingress, name, &ingress.to_string());
    }

    /// Selects among the HTTPS routes that name exactly this host, by the gateway's precedence of paths.
    pub fn matching_route(&self, url: &str) -> Value {
        let (host, path) = url.split_at(url.find('/').unwrap());
        let rank = |route: &Value| {
            let applies = route["match"]["host"].as_str().unwrap_or_default() == host
                && route["listeners"].as_array()?.contains(&json!("k8s.ingress-https"));
            rank_for_path(&route["match"], path).filter(|_| applies)
        };
        let routes = self.document()["routes"].as_array().cloned().unwrap_or_default();
        routes.into_iter().rev().filter(|route| rank(route).is_some()).max_by_key(rank).unwrap_or_default()
    }

    /// Returns the name of the Service or the fixed status for each URL.
    pub fn targets<const N: usize>(&self, urls: [&str; N]) -> [String; N] {
        urls.map(|url| self.matching_route(url)).map(|route| match route["service"].as_str() {
            Some(service) => service.split('.').nth(2).unwrap().to_owned(),
            None if route.is_null() => "none".to_owned(),
            None => route["respond"]["status"].to_string(),
        })
    }

    pub fn policy(&self, url: &str, key: &str) -> Value {
        let (document, route) = (self.document(), self.matching_route(url));
        let names = route["policies"].as_array().into_iter().flatten();
        names
            .filter_map(Value::as_str)
            .find_map(|name| document["policies"][name].get(key))
            .cloned()
            .unwrap_or_default()
    }

    pub fn service(&self, url: &str) -> Value {
        self.document()["services"][self.matching_route(url)["service"].as_str().unwrap()].clone()
    }

    pub fn server_name(&self, host: &str) -> Value {
        self.document()["listeners"]["k8s.ingress-https"]["server_names"][host].clone()
    }

    #[track_caller]
    pub fn assert_warning(&self, ingress: &str, reason: &str, text: &str) {
        let warnings = self.translate().feedback.warnings;
        let mut own = warnings.iter().filter(|warning| warning.object == id(Kind::Ingress, ingress));
        assert!(
            own.any(|warning| warning.reason == reason && warning.message.contains(text)),
            "{warnings:#?}"
        );
    }
}
