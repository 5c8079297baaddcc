//! The controller's behaviour when the gateway cannot store a Secret or a part at once, and when a Secret is invalid at the start.

use serde_json::{Value, json};

use crate::{
    capacity::add,
    ingress::fixture::manifest,
    mock_servers::{MockServers, MockState},
};

pub fn key_pair() -> Value {
    let pair = rcgen::generate_simple_self_signed(["*.shop.test".to_owned()]).unwrap();
    json!({ "tls.crt": pair.cert.pem(), "tls.key": pair.signing_key.serialize_pem() })
}

/// Returns servers with the Ingresses and Secrets `n0`, `n1` and so on, oldest first.
fn servers_with_sites(count: usize) -> MockServers {
    let (servers, pair) = (MockServers::start(), key_pair());
    servers.update(|state| {
        let annotations = json!({ "ingressclass.kubernetes.io/is-default-class": "true" });
        let class = json!({ "metadata": { "name": "gogate", "annotations": annotations }, "spec": { "controller": "gogate.dev/ingress-controller" } });
        let service = json!({ "metadata": { "name": "web", "namespace": "shop" }, "spec": { "ports": [{ "port": 80 }] } });
        state.objects.extend([("ingressclasses", vec![class]), ("services", vec![service])]);
        for n in 0..count {
            let (name, created) = (format!("n{n}"), format!("{}-01-01T00:00:00Z", 2000 + n));
            let metadata = json!({ "name": name, "namespace": "shop", "creationTimestamp": created });
            let mut ingress = manifest(&format!("Prefix {name}.shop.test/ web"), &[]);
            (ingress["metadata"], ingress["spec"]["tls"]) = (metadata.clone(), json!([{ "secretName": name }]));
            state.objects.entry("ingresses").or_default().push(ingress);
            state.objects.entry("secrets").or_default().push(json!({ "metadata": metadata, "stringData": pair }));
        }
    });
    servers
}

fn certificate_of(part: &Value, site: usize) -> &Value {
    &part["listeners"]["k8s.ingress-https"]["server_names"][format!("n{site}.shop.test")]["certificates"][0]
}

/// Gives the Ingress of a site the hosts `h0.siteN.test`, `h1.siteN.test` and so on.
fn set_hosts(state: &mut MockState, site: usize, count: usize) {
    let rules = &mut state.objects.get_mut("ingresses").unwrap()[site]["spec"]["rules"];
    let with_host =
        |number| json!({ "host": format!("h{number}.site{site}.test"), "http": rules[0]["http"] });
    *rules = (0..count).map(with_host).collect();
}

fn has_event(state: &MockState, site: usize, text: &str) -> bool {
    state.events.iter().any(|event| event.starts_with(&format!("\"n{site}\"")) && event.contains(text))
}

#[test]
fn a_refused_secret_concerns_only_its_own_ingress() {
    // Releases before 0.6.0 report a full store with 503, and so does a node that lacks memory.
    for (status, kind) in [(409, "secret-store-full"), (503, "unavailable")] {
        let servers = servers_with_sites(1);
        servers.update(|state| state.secret_limit = Some((0, status, kind)));
        let _controller = servers.start_controller();
        servers.wait_until(|state| has_event(state, 0, "no space"));
        servers.update(|state| assert_eq!(state.parts[0]["routes"][0]["match"]["host"], "n0.shop.test"));
    }
}

#[test]
fn a_secret_is_stored_soon_after_a_lack_of_memory_has_ended() {
    let servers = servers_with_sites(1);
    servers.update(|state| state.secret_limit = Some((0, 503, "unavailable")));
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, 0, "no space"));
    servers.update(|state| state.secret_limit = None);
    servers.wait_until(|state| certificate_of(state.parts.last().unwrap(), 0).is_string());
}

#[test]
fn additional_secrets_leave_space_for_a_renewal() {
    let servers = servers_with_sites(4);
    servers.update(|state| {
        (state.secret_limit, state.reserved_secrets) = (Some((3, 409, "secret-store-full")), 1);
    });
    let controller = servers.start_controller();
    servers.wait_until(|state| !state.parts.is_empty());
    drop(controller);
    let served: Vec<_> = servers
        .update(|state| (0..4).filter(|site| certificate_of(&state.parts[0], *site).is_string()).collect());
    assert_eq!(served.len(), 3);
    servers.update(|state| state.objects.get_mut("secrets").unwrap()[served[0]]["stringData"] = key_pair());
    let _controller = servers.start_controller();
    servers.wait_until(|state| {
        certificate_of(state.parts.last().unwrap(), served[0]) != certificate_of(&state.parts[0], served[0])
    });
    servers.update(|state| {
        assert!(
            state.parts.iter().all(|part| served.iter().all(|site| certificate_of(part, *site).is_string()))
        );
    });
}

#[test]
fn the_additional_secret_of_an_older_ingress_displaces_no_served_certificate() {
    let servers = servers_with_sites(2);
    let oldest = servers.update(|state| {
        state.secret_limit = Some((1, 409, "secret-store-full"));
        state.objects.get_mut("secrets").unwrap().remove(0)
    });
    let controller = servers.start_controller();
    servers.wait_until(|state| state.parts.last().is_some_and(|part| certificate_of(part, 1).is_string()));
    drop(controller);
    servers.update(|state| {
        let secrets = state.objects.get_mut("secrets").unwrap();
        secrets[0]["stringData"]["tls.key"] = json!("typo");
        secrets.push(oldest);
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, 0, "no space"));
    servers.update(|state| assert!(state.parts.iter().all(|part| certificate_of(part, 1).is_string())));
}

#[test]
fn routes_do_not_wait_for_many_new_secrets_and_no_host_loses_its_certificate_in_a_mass_renewal() {
    const SITES: usize = 120;
    let servers = servers_with_sites(SITES);
    let controller = servers.start_controller();
    let has_all = |part: &Value| (0..SITES).all(|site| certificate_of(part, site).is_string());
    servers.wait_until(|state| state.parts.last().is_some_and(has_all));
    drop(controller);
    servers.update(|state| {
        assert!(
            state.parts[0]["routes"].as_array().unwrap().len() > SITES
                && certificate_of(&state.parts[0], 0).is_null()
        );
        state.parts.drain(..state.parts.len() - 1);
        let pair = key_pair();
        state
            .objects
            .get_mut("secrets")
            .unwrap()
            .iter_mut()
            .for_each(|secret| secret["stringData"] = pair.clone());
    });
    let old_secrets = servers.update(|state| state.secrets.clone());
    let _controller = servers.start_controller();
    servers.wait_until(|state| state.secrets.len() == SITES && state.secrets.is_disjoint(&old_secrets));
    servers.update(|state| {
        assert!(state.parts.iter().all(has_all) && state.events.is_empty(), "{:?}", state.events);
    });
}

#[test]
fn a_restart_keeps_the_last_valid_certificate_of_an_invalid_secret() {
    for name in ["tls".to_owned(), "long-".repeat(30) + "tls"] {
        let servers = servers_with_sites(1);
        servers.update(|state| {
            state.objects.get_mut("secrets").unwrap()[0]["metadata"]["name"] = json!(name);
            state.objects.get_mut("ingresses").unwrap()[0]["spec"]["tls"][0]["secretName"] = json!(name);
        });
        let controller = servers.start_controller();
        servers.wait_until(|state| !state.parts.is_empty());
        drop(controller);
        servers.update(|state| {
            state.objects.get_mut("secrets").unwrap()[0]["stringData"]["tls.key"] = json!("typo");
        });
        let _controller = servers.start_controller();
        servers.wait_until(|state| has_event(state, 0, "the previous certificate is served"));
        servers.update(|state| {
            assert!(certificate_of(&state.parts[0], 0).is_string());
            assert_eq!((&state.parts[0], state.secrets.len()), (state.parts.last().unwrap(), 1));
        });
    }
}

#[test]
fn a_restart_with_an_invalid_default_certificate_changes_no_redirect() {
    let servers = servers_with_sites(1);
    servers.update(|state| {
        let rules = &mut state.objects.get_mut("ingresses").unwrap()[0]["spec"]["rules"];
        *rules = ["*.shop.test", "*.blog.test"]
            .map(|host| json!({ "host": host, "http": rules[0]["http"] }))
            .into();
        // The default certificate covers only the first of these hosts.
        add(state, "ingresses", "blog/covered", manifest("Prefix www.shop.test/ web", &[]));
        add(state, "ingresses", "blog/uncovered", manifest("Prefix www.blog.test/ web", &[]));
        add(state, "services", "blog/web", json!({ "spec": { "ports": [{ "port": 80 }] } }));
    });
    let arguments = ["--default-certificate", "shop/n0"];
    let controller = servers.start_controller_with(&arguments);
    servers.wait_until(|state| !state.parts.is_empty());
    drop(controller);
    servers.update(|state| {
        state.objects.get_mut("secrets").unwrap()[0]["stringData"]["tls.key"] = json!("typo");
    });
    let _controller = servers.start_controller_with(&arguments);
    servers.wait_until(|state| has_event(state, 0, "the previous certificate is served"));
    servers.update(|state| {
        for part in &state.parts {
            let redirects = |host: &str| {
                let route =
                    part["routes"].as_array().unwrap().iter().find(|route| route["match"]["host"] == host);
                let mut policies = route.unwrap()["policies"].as_array().into_iter().flatten();
                policies.any(|name| part["policies"][name.as_str().unwrap()]["https_only"] == true)
            };
            assert_eq!(["www.shop.test", "www.blog.test"].map(redirects), [true, false]);
        }
    });
}

#[test]
fn a_restart_without_the_permission_for_secrets_keeps_the_certificates() {
    let servers = servers_with_sites(1);
    let controller = servers.start_controller();
    servers.wait_until(|state| !state.parts.is_empty());
    drop(controller);
    servers.update(|state| state.forbidden.insert("secrets"));
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, 0, "may not read it; the previous certificate is served"));
    servers.update(|state| {
        assert!(certificate_of(&state.parts[0], 0).is_string());
        assert_eq!((&state.parts[0], state.secrets.len()), (state.parts.last().unwrap(), 1));
    });
}

#[test]
fn a_changed_password_in_a_full_store_takes_the_space_of_its_previous_value() {
    let servers = servers_with_sites(2);
    let set_password = |state: &mut MockState, hash: &str| {
        let secret = &mut state.objects.get_mut("secrets").unwrap()[0];
        secret["stringData"] = json!({ "auth": format!("ada:{{SHA}}{hash}") });
    };
    servers.update(|state| {
        state.secret_limit = Some((2, 409, "secret-store-full"));
        let ingress = &mut state.objects.get_mut("ingresses").unwrap()[0];
        ingress["spec"]["tls"] = Value::Null;
        ingress["metadata"]["annotations"] = json!({
            "nginx.ingress.kubernetes.io/auth-type": "basic",
            "nginx.ingress.kubernetes.io/auth-secret": "n0",
        });
        set_password(state, "W6ph5Mm5Pz8GgiULbPgzG37mj9g=");
    });
    let controller = servers.start_controller();
    servers.wait_until(|state| !state.parts.is_empty());
    drop(controller);
    let before = servers.update(|state| {
        set_password(state, "qUqP5cyxm6YcTAhz05Hph5gvu9M=");
        state.secrets.clone()
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| {
        let is_active = |name: &String| state.parts.last().unwrap().to_string().contains(name);
        state.secrets.difference(&before).any(is_active)
    });
    servers.update(|state| assert!(state.parts.iter().all(|part| certificate_of(part, 1).is_string())));
}

#[test]
fn a_served_certificate_stays_while_the_owner_of_its_host_waits_for_a_secret() {
    let servers = servers_with_sites(1);
    servers.update(|state| {
        let mut owner = manifest("Prefix n0.shop.test/home web", &[]);
        owner["metadata"] =
            json!({ "name": "home", "namespace": "owner", "creationTimestamp": "1999-01-01T00:00:00Z" });
        state.objects.get_mut("ingresses").unwrap().push(owner);
    });
    let controller = servers.start_controller();
    servers.wait_until(|state| state.parts.last().is_some_and(|part| certificate_of(part, 0).is_string()));
    drop(controller);
    servers.update(|state| {
        state.objects.get_mut("ingresses").unwrap()[1]["spec"]["tls"] = json!([{ "secretName": "pending" }]);
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| {
        state.events.iter().any(|event| event.contains("certificate of another Ingress"))
    });
    servers.update(|state| {
        assert_eq!(certificate_of(state.parts.last().unwrap(), 0), certificate_of(&state.parts[0], 0));
    });
}

#[test]
fn an_older_ingress_for_which_the_nodes_lack_memory_displaces_no_other() {
    let servers = servers_with_sites(3);
    servers.update(|state| {
        set_hosts(state, 0, 1000);
        state.routes_per_write_max = Some(100);
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, 0, "the gateway's memory"));
    let part = servers.update(|state| state.parts[0].to_string());
    assert_eq!(
        ["h0.site0.test", "n1.shop.test", "n2.shop.test"].map(|host| part.contains(host)),
        [false, true, true]
    );
}

#[test]
fn new_ingresses_yield_the_memory_to_the_edit_of_a_larger_one_that_is_served() {
    const SITES: usize = 9;
    let servers = servers_with_sites(SITES);
    let newer = servers.update(|state| {
        (0..SITES).for_each(|site| set_hosts(state, site, if site == 0 { 150 } else { 100 }));
        state.objects.get_mut("ingresses").unwrap().split_off(1)
    });
    let controller = servers.start_controller();
    servers.wait_until(|state| !state.parts.is_empty());
    drop(controller);
    servers.update(|state| {
        let ingresses = state.objects.get_mut("ingresses").unwrap();
        ingresses[0]["metadata"]["annotations"] =
            json!({ "nginx.ingress.kubernetes.io/proxy-read-timeout": "61" });
        ingresses.extend(newer);
        state.routes_per_write_max = Some(2 * state.parts[0]["routes"].as_array().unwrap().len());
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, SITES - 1, "the gateway's memory"));
    servers.update(|state| {
        assert!(
            state.parts.len() > 1
                && state.parts.iter().all(|part| part.to_string().contains("h0.site0.test"))
        );
    });
}

#[test]
fn a_small_new_ingress_of_a_large_namespace_is_left_out_as_soon_as_the_nodes_are_full() {
    let servers = servers_with_sites(2);
    let mut newer = servers.update(|state| {
        set_hosts(state, 0, 500);
        set_hosts(state, 1, 20);
        state.objects.get_mut("ingresses").unwrap().split_off(1)
    });
    let controller = servers.start_controller();
    servers.wait_until(|state| !state.parts.is_empty());
    drop(controller);
    servers.update(|state| {
        let ingresses = state.objects.get_mut("ingresses").unwrap();
        newer[0]["metadata"]["namespace"] = ingresses[0]["metadata"]["namespace"].clone();
        ingresses.extend(newer);
        state.routes_per_write_max = Some(10);
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, 1, "the gateway's memory"));
}

#[test]
fn an_older_ingress_whose_routes_grow_beyond_the_part_displaces_no_served_one() {
    let servers = servers_with_sites(2);
    servers.update(|state| {
        for site in 0..2 {
            set_hosts(state, site, 40);
            for rule in
                state.objects.get_mut("ingresses").unwrap()[site]["spec"]["rules"].as_array_mut().unwrap()
            {
                let paths = &mut rule["http"]["paths"];
                let with_path = |number| {
                    let mut path = paths[0].clone();
                    path["path"] = json!(format!("/{number}{}", "x".repeat(900)));
                    path
                };
                *paths = (0..80).map(with_path).collect();
            }
        }
    });
    let controller = servers.start_controller();
    servers.wait_until(|state| !state.parts.is_empty());
    drop(controller);
    servers.update(|state| {
        assert!(state.parts[0].to_string().contains("h0.site1.test"));
        // These policies enlarge each route, but add none.
        state.objects.get_mut("ingresses").unwrap()[0]["metadata"]["annotations"] = json!({
            "nginx.ingress.kubernetes.io/enable-cors": "true",
            "nginx.ingress.kubernetes.io/limit-rps": "1000",
            "nginx.ingress.kubernetes.io/allowlist-source-range": "10.0.0.0/8",
        });
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| state.events.iter().any(|event| event.contains("8 MiB")));
    servers.update(|state| {
        assert!(has_event(state, 0, "8 MiB") && !has_event(state, 1, "8 MiB"), "{:?}", state.events);
    });
}

#[test]
fn a_secret_can_get_a_new_name_while_the_store_is_full() {
    let servers = servers_with_sites(1);
    let controller = servers.start_controller();
    servers.wait_until(|state| !state.parts.is_empty());
    drop(controller);
    servers.update(|state| {
        (state.secret_limit, state.reserved_secrets) = (Some((0, 409, "secret-store-full")), 100);
        state.objects.get_mut("secrets").unwrap()[0]["metadata"]["name"] = json!("renamed");
        state.objects.get_mut("ingresses").unwrap()[0]["spec"]["tls"][0]["secretName"] = json!("renamed");
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| state.parts.len() > 1);
    servers
        .update(|state| assert!(state.parts[1].to_string().contains("shop.renamed."), "{}", state.parts[1]));
}

#[test]
fn secrets_that_follow_deleted_ones_leave_half_of_the_reserve_to_renewals() {
    let servers = servers_with_sites(3);
    let is_served = |state: &MockState, site| certificate_of(state.parts.last().unwrap(), site).is_string();
    let _controller = servers.start_controller();
    servers.wait_until(|state| !state.parts.is_empty() && (0..3).all(|site| is_served(state, site)));
    let mut removed = servers.update(|state| {
        state.watch_generation += 1;
        state.objects.get_mut("secrets").unwrap().split_off(1)
    });
    servers.wait_until(|state| state.secrets.len() == 1);
    servers.update(|state| {
        (state.secret_limit, state.reserved_secrets) = (Some((1, 409, "secret-store-full")), 2);
        for (site, secret) in (1..).zip(&mut removed) {
            let name = json!(format!("renamed-{site}"));
            secret["metadata"]["name"] = name.clone();
            state.objects.get_mut("ingresses").unwrap()[site]["spec"]["tls"][0]["secretName"] = name;
        }
        state.objects.get_mut("secrets").unwrap().extend(removed);
        state.watch_generation += 1;
    });
    servers.wait_until(|state| is_served(state, 1) || is_served(state, 2));
    let before = servers.update(|state| {
        assert_eq!(state.secrets.len(), 2);
        state.objects.get_mut("secrets").unwrap()[0]["stringData"] = key_pair();
        state.watch_generation += 1;
        certificate_of(state.parts.last().unwrap(), 0).clone()
    });
    servers
        .wait_until(|state| is_served(state, 0) && *certificate_of(state.parts.last().unwrap(), 0) != before);
}

#[test]
fn a_waiting_secret_does_not_take_the_place_of_one_that_returns() {
    let servers = servers_with_sites(2);
    let is_served =
        |state: &MockState| state.parts.last().is_some_and(|part| certificate_of(part, 1).is_string());
    let waiting = servers.update(|state| state.objects.get_mut("secrets").unwrap().remove(0));
    let _controller = servers.start_controller();
    servers.wait_until(is_served);
    let removed = servers.update(|state| {
        (state.secret_limit, state.reserved_secrets) = (Some((0, 409, "secret-store-full")), 2);
        state.watch_generation += 1;
        state.objects.get_mut("secrets").unwrap().remove(0)
    });
    servers.wait_until(|state| state.secrets.is_empty());
    servers.update(|state| {
        state.objects.get_mut("secrets").unwrap().push(waiting);
        state.watch_generation += 1;
    });
    servers.wait_until(|state| has_event(state, 0, "no space"));
    servers.update(|state| {
        state.objects.get_mut("secrets").unwrap().push(removed);
        state.objects.get_mut("ingresses").unwrap()[1]["metadata"]["name"] = json!("renamed");
        state.watch_generation += 1;
    });
    servers.wait_until(is_served);
}

#[test]
fn a_secret_returns_to_a_full_store_after_its_ingress_has_got_another_one() {
    let servers = servers_with_sites(1);
    let uses = |state: &MockState, name| state.secrets.iter().any(|own| own.contains(name));
    let _controller = servers.start_controller();
    servers.wait_until(|state| !state.parts.is_empty() && uses(state, "shop.n0."));
    let removed = servers.update(|state| {
        (state.secret_limit, state.reserved_secrets) = (Some((0, 409, "secret-store-full")), 100);
        state.watch_generation += 1;
        state.objects.get_mut("secrets").unwrap().remove(0)
    });
    servers.wait_until(|state| state.secrets.is_empty());
    let mut other = removed.clone();
    other["metadata"]["name"] = json!("other");
    servers.update(|state| {
        let spec = &mut state.objects.get_mut("ingresses").unwrap()[0]["spec"];
        let rule = |name| json!({ "host": format!("{name}.shop.test"), "http": spec["rules"][0]["http"] });
        spec["rules"] = json!(["n0", "other"].map(rule));
        spec["tls"] = json!(
            ["n0", "other"].map(|name| json!({ "secretName": name, "hosts": [format!("{name}.shop.test")] }))
        );
        state.objects.get_mut("secrets").unwrap().push(other);
        state.watch_generation += 1;
    });
    servers.wait_until(|state| state.parts.last().unwrap().to_string().contains("shop.other."));
    servers.update(|state| {
        state.objects.get_mut("secrets").unwrap().push(removed);
        state.watch_generation += 1;
    });
    servers.wait_until(|state| uses(state, "shop.n0."));
}

#[test]
fn a_deleted_secret_returns_to_a_full_store_after_a_restart() {
    for (is_deleted_while_running, returns_while_running, name) in [
        (true, true, "n1"),
        (true, false, "n1"),
        (true, false, "renamed"),
        (false, false, "n1"),
        (false, false, "renamed"),
    ] {
        let servers = servers_with_sites(2);
        let is_served =
            |state: &MockState| state.parts.last().is_some_and(|part| certificate_of(part, 1).is_string());
        let waiting = servers.update(|state| state.objects.get_mut("secrets").unwrap().remove(0));
        let mut controller = Some(servers.start_controller());
        servers.wait_until(is_served);
        drop(controller.take_if(|_| !is_deleted_while_running));
        let mut removed = servers.update(|state| {
            (state.secret_limit, state.reserved_secrets) = (Some((0, 409, "secret-store-full")), 2);
            state.watch_generation += 1;
            state.objects.get_mut("secrets").unwrap().remove(0)
        });
        controller.get_or_insert_with(|| servers.start_controller());
        servers.wait_until(|state| state.secrets.is_empty() && !is_served(state));
        drop(controller.take());

        // Another Secret of the namespace may replace one whose user the controller has never seen.
        servers.update(|state| {
            if is_deleted_while_running {
                state.objects.get_mut("secrets").unwrap().push(waiting);
            } else {
                state.objects.get_mut("ingresses").unwrap()[0]["spec"]["tls"] = Value::Null;
            }
        });
        if returns_while_running {
            controller = Some(servers.start_controller());
            servers.wait_until(|state| has_event(state, 0, "no space"));
        }
        servers.update(|state| {
            removed["metadata"]["name"] = json!(name);
            state.objects.get_mut("secrets").unwrap().push(removed);
            state.objects.get_mut("ingresses").unwrap()[1]["spec"]["tls"][0]["secretName"] = json!(name);
            state.watch_generation += 1;
        });
        controller.get_or_insert_with(|| servers.start_controller());
        servers.wait_until(is_served);
        servers.update(|state| {
            assert_eq!(state.secrets.len(), 1, "no other Secret is stored");
            assert!(!state.parts.last().unwrap().to_string().contains("lost-secrets"));
        });
    }
}

#[test]
fn both_values_of_an_invalid_secret_return_to_a_full_store_after_a_restart() {
    let servers = servers_with_sites(1);
    let set_data = |state: &mut MockState, data: &Value| {
        state.objects.get_mut("secrets").unwrap()[0]["stringData"] = data.clone();
        state.watch_generation += 1;
    };
    let mut data = key_pair();
    data["ca.crt"] = data["tls.crt"].clone();
    servers.update(|state| {
        state.objects.get_mut("ingresses").unwrap()[0]["metadata"]["annotations"] = json!({
            "nginx.ingress.kubernetes.io/auth-tls-secret": "shop/n0",
            "nginx.ingress.kubernetes.io/auth-tls-verify-client": "on",
        });
        set_data(state, &data);
    });
    let controller = servers.start_controller();
    servers.wait_until(|state| !state.parts.is_empty() && state.secrets.len() == 2);
    let mut placeholder = servers.update(|state| {
        (state.secret_limit, state.reserved_secrets) = (Some((0, 409, "secret-store-full")), 100);
        state.watch_generation += 1;
        state.objects.get_mut("secrets").unwrap().remove(0)
    });
    servers.wait_until(|state| state.secrets.is_empty());
    drop(controller);
    placeholder["stringData"] = json!({ "tls.crt": "", "tls.key": "" });
    servers.update(|state| {
        state.objects.get_mut("secrets").unwrap().push(placeholder);
        state.events.clear();
    });
    let controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, 0, "no certificate in PEM"));
    drop(controller);
    servers.update(|state| set_data(state, &data));
    let _controller = servers.start_controller();
    servers.wait_until(|state| state.secrets.len() == 2);
}
