//! Tests which server names of a listener share a TLS configuration.

use std::{collections::BTreeMap, fs, sync::Arc};

use gogate_config::check;

use crate::routing::{listener_tls::ListenerTls, table::RoutingTable};

#[test]
fn server_names_with_equal_settings_share_a_configuration_that_a_new_name_does_not_replace() {
    let directory = tempfile::tempdir().unwrap();
    let pair = rcgen::generate_simple_self_signed(["*.test".to_owned()]).unwrap();
    let [cert, key] =
        [("cert", pair.cert.pem()), ("key", pair.signing_key.serialize_pem())].map(|(name, pem)| {
            fs::write(directory.path().join(name), pem).unwrap();
            directory.path().join(name).display().to_string()
        });
    let compile = |hosts: &[&str], previous: &RoutingTable| {
        let required = format!("client_auth: required, client_ca_file: '{cert}'");
        let names = Vec::from_iter(hosts.iter().map(|host| format!("{host}: {{ {required} }}"))).join(", ");
        let optional = format!("z.test: {{ client_auth: optional, client_ca_file: '{cert}' }}");
        let text = format!(
            "certificates: {{ own: {{ cert_file: '{cert}', key_file: '{key}' }} }}
listeners: {{ web: {{ address: '127.0.0.1:1', tls: {{ certificates: [own] }}, server_names: {{ {names}, {optional} }} }} }}"
        );
        RoutingTable::compile(1, &check::stored_document(&text).unwrap().0, &BTreeMap::new(), previous)
            .unwrap()
    };
    let config = |table: &RoutingTable, host: &str| -> Arc<ListenerTls> {
        Arc::clone(table.routing.compiled["web"].select(Some(host)).0.unwrap())
    };
    let first = compile(&["b.test", "c.test"], &RoutingTable::default());
    let second = compile(&["a.test", "b.test", "c.test"], &first);
    let shared = config(&first, "b.test");
    assert!(
        Arc::ptr_eq(&shared, &config(&first, "c.test")) && !Arc::ptr_eq(&shared, &config(&first, "z.test"))
    );
    assert!(["a.test", "b.test", "c.test"].iter().all(|host| Arc::ptr_eq(&shared, &config(&second, host))));
}
