//! Extracts what the translation needs from the document that the gateway runs.

use std::collections::{BTreeSet, HashMap, HashSet};

use gogate_config::{
    spec::{ListenerSpec, StreamShareSpec},
    yaml::{Node, Value},
};

use crate::{
    part::{
        ActiveDocument, CaUser, InheritedSplits, VACANCIES_PREFIX,
        names::{PREFIX, protection_marker},
        sources::SOURCES_PREFIX,
    },
    resources::Kind,
};

/// Returns the names of the document's policies that have `shared: true`, and its other facts on which a translation depends.
pub(super) fn read(root: &Node) -> (BTreeSet<String>, ActiveDocument) {
    let (mut shared_policies, mut active) = (BTreeSet::new(), ActiveDocument::default());
    for (name, policy) in section(root, "policies") {
        if let Some((namespace, uid)) =
            name.strip_prefix(SOURCES_PREFIX).and_then(|rest| rest.split_once('.'))
        {
            let kinds = Kind::ALL.iter().filter(|kind| recorded_items(policy).any(|own| own == kind.name()));
            active.sources.extend(kinds.map(|kind| (*kind, namespace.to_owned(), uid.to_owned())));
        }
        if let Some(namespace) = name.strip_prefix(VACANCIES_PREFIX) {
            active.secret_history.restore_vacancies(namespace, recorded_items(policy));
        }
        if text(policy, "shared").is_some_and(|flag| flag.eq_ignore_ascii_case("true")) {
            shared_policies.insert(name.to_owned());
            active.buffering_policies.extend(child(policy, "buffer").map(|_| name.to_owned()));
            let rewrite =
                ["strip_prefix", "add_prefix", "replace_path"].iter().find_map(|key| child(policy, key));
            active.rewriting_policies.extend(rewrite.map(|_| name.to_owned()));
        }
    }
    let certificates: HashMap<_, _> = section(root, "certificates")
        .filter_map(|(name, certificate)| Some((name, own_secret(certificate, "key")?)))
        .collect();
    let client_pairs =
        section(root, "services").filter_map(|(_, service)| own_secret(child(service, "tls")?, "key_file"));
    active.key_pairs = certificates.values().copied().chain(client_pairs).map(str::to_owned).collect();
    for key in ["policies", "services", "listeners"] {
        child(root, key).into_iter().for_each(|node| collect_own_secrets(node, &mut active.other_secrets));
    }
    active.other_secrets.retain(|name| !active.key_pairs.contains(name));
    active.secret_history.restore_secrets(active.key_pairs.union(&active.other_secrets));
    for (host, entry) in
        section(root, "listeners").flat_map(|(_, listener)| section(listener, "server_names"))
    {
        let pairs =
            items(entry, "certificates").iter().filter_map(|name| certificates.get(name.scalar_text()?));
        active.served_hosts.extend(pairs.map(|pair| ((*pair).to_owned(), host.to_owned())));
    }
    active.cas = cas(root);
    active.redirected_hosts = redirected_hosts(root);
    let is_marked =
        |kind: &Kind| child(root, "policies").and_then(|all| child(all, &protection_marker(*kind))).is_some();
    active.protecting_kinds = [Kind::GrpcRoute, Kind::ListenerSet].into_iter().filter(is_marked).collect();
    (shared_policies, active)
}

/// Returns the data that the controller has stored in a policy that no route uses.
fn recorded_items(policy: &Node) -> impl Iterator<Item = &str> {
    let list = child(policy, "request_headers").into_iter().flat_map(|edit| items(edit, "remove"));
    list.filter_map(Node::scalar_text)
}

fn cas(root: &Node) -> HashMap<CaUser, String> {
    let of_listeners = section(root, "listeners").flat_map(|(name, listener)| {
        let entries =
            child(listener, "tls").map(|tls| ("", tls)).into_iter().chain(section(listener, "server_names"));
        entries.filter_map(|(host, entry)| {
            own_secret(entry, "client_ca_file")
                .map(|ca| (CaUser::Listener(name.to_owned(), host.to_owned()), ca))
        })
    });
    let of_services = section(root, "services").filter_map(|(name, service)| {
        own_secret(child(service, "tls")?, "ca_file").map(|ca| (CaUser::of_service(name), ca))
    });
    of_listeners.chain(of_services).map(|(user, name)| (user, name.to_owned())).collect()
}

fn redirected_hosts(root: &Node) -> HashSet<String> {
    let redirecting = section(root, "policies").filter(|(_, policy)| child(policy, "https_only").is_some());
    let policies: HashSet<_> = redirecting.map(|(name, _)| name).collect();
    let redirects = |route: &&Node| {
        items(route, "policies").iter().filter_map(Node::scalar_text).any(|name| policies.contains(name))
    };
    let routes = items(root, "routes").iter().filter(redirects);
    routes.filter_map(|route| text(child(route, "match")?, "host")).map(str::to_owned).collect()
}

pub(super) fn stream_splits(root: &Node) -> InheritedSplits {
    let share = |share| StreamShareSpec {
        service: text(share, "service").map(str::to_owned),
        weight: text(share, "weight").and_then(|weight| weight.parse().ok()),
    };
    let destinations = section(root, "listeners").filter_map(|(name, listener)| {
        let kind = match text(listener, "protocol")? {
            "udp" => Kind::UdpRoute,
            "tcp" if child(listener, "tls").is_none() => Kind::TcpRoute,
            _ => return None,
        };
        let split = items(listener, "split").iter().map(share).collect();
        let responses = text(listener, "responses").and_then(|number| number.parse().ok());
        Some((name.to_owned(), (kind, ListenerSpec { split, responses, ..ListenerSpec::default() })))
    });
    InheritedSplits(destinations.collect())
}

/// Returns the name of the controller's stored secret to which `key` refers.
fn own_secret<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    secret_reference(child(node, key)?)
}

fn secret_reference(value: &Node) -> Option<&str> {
    value.scalar_text()?.strip_prefix("${secret:")?.strip_suffix('}').filter(|name| name.starts_with(PREFIX))
}

fn collect_own_secrets(node: &Node, names: &mut BTreeSet<String>) {
    for (_, value) in entries(node) {
        names.extend(secret_reference(value).map(str::to_owned));
        collect_own_secrets(value, names);
    }
}

fn section<'a>(node: &'a Node, key: &str) -> impl Iterator<Item = (&'a str, &'a Node)> + use<'a> {
    child(node, key).into_iter().flat_map(entries)
}

fn items<'a>(node: &'a Node, key: &str) -> &'a [Node] {
    if let Some(Value::List(items)) = child(node, key).map(|list| &list.value) { items } else { &[] }
}

fn text<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    child(node, key)?.scalar_text()
}

fn child<'a>(node: &'a Node, key: &str) -> Option<&'a Node> {
    entries(node).find_map(|(own, value)| (own == key).then_some(value))
}

fn entries(node: &Node) -> impl Iterator<Item = (&str, &Node)> {
    let pairs = if let Value::Map(pairs) = &node.value { &pairs[..] } else { &[] };
    pairs.iter().filter_map(|(key, value)| Some((key.scalar_text()?, value)))
}
