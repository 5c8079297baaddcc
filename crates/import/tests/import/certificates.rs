//! Tests the translation of certificates and ACME settings.

use gogate_import::Format;

use super::{assert_translation, import, traefik_config, validation_problems};

#[test]
fn certificates_without_acme_are_left_for_the_operator_to_complete() {
    let text = "{\nauto_https disable_certs\n}\na.b {\nreverse_proxy a:1\n}";
    let document = import(Format::Caddy, text);
    assert!(document.lines().nth(1).unwrap().starts_with("# Certificates: "), "{document}");
    assert!(document.contains("certificates:\n  a.b: {}\n"), "{document}");
}

#[test]
fn the_automatic_https_of_caddy_becomes_acme() {
    let site = |address: &str, tls: &str| format!("{address} {{\n{tls}\nreverse_proxy a:1\n}}\n");
    let plain = ["tls: { acme: {} }", "!certificates:", "gogate certificate import"];
    assert_translation(Format::Caddy, &site("a.b", ""), &plain);
    let options = "{\nemail o@a.b\nacme_ca https://ca.b/dir\nacme_eab {\nkey_id k\nmac_key c2Vj\n}\n}\n";
    assert_translation(
        Format::Caddy,
        &[options, &site("a.b", ""), &site("c.b", "tls internal")].concat(),
        &[
            "email: \"o@a.b\"",
            "directory: \"https://ca.b/dir\"",
            "{ hmac: c2Vj, key_id: k }",
            "c.b: { acme: { domains: [c.b], directory: internal } }",
        ],
    );
    let by_dns =
        ["wildcard.a.b: { acme: { domains: [\"*.a.b\"], challenge: dns-01 } }", "write `dns`", "!TOKEN"];
    assert_translation(Format::Caddy, &site("*.a.b", "tls {\ndns ovh TOKEN\n}"), &by_dns);
    // The route must name the plaintext listener; otherwise its requests would be redirected to HTTPS.
    assert_translation(Format::Caddy, &site("http://a.b, https://a.b", ""), &["listeners: [web, secure]"]);
    assert_translation(Format::Caddy, &site("https://10.0.0.1", ""), &["!acme"]);
}

#[test]
fn key_type_chain_profile_provider_and_on_demand_are_translated_or_named() {
    let site = |address: &str, tls: &str| format!("{address} {{\ntls {{\n{tls}\n}}\nreverse_proxy a:1\n}}\n");
    let expected = ["key_type: rsa-2048", "provider: cloudflare", "\"${secret:cloudflare}\"", "!TOKEN"];
    assert_translation(Format::Caddy, &site("*.a.b", "dns cloudflare TOKEN\nkey_type rsa2048"), &expected);
    assert_translation(
        Format::Caddy,
        &site("a.b", "on_demand\nkey_type ed25519"),
        &["add `on_demand", "key type ed25519"],
    );
    let options =
        "{\non_demand_tls {\nask http://a:1/ask\n}\npreferred_chains {\nroot_common_name X1\n}\n}\n";
    let expected = ["on_demand: { ask: \"http://a:1/ask\" }", "preferred_chain: X1"];
    assert_translation(Format::Caddy, &[options, &site("https://", "on_demand")].concat(), &expected);
    let routers =
        traefik_config("routers: { r: { rule: 'Host(`a.b`)', service: s, tls: { certResolver: le } } }");
    let resolver = "{ le: { acme: { keyType: EC384, preferredChain: X1, profile: shortlived } } }";
    let document = import(
        Format::Traefik,
        &format!("{}\ncertificatesResolvers: {resolver}", routers.replace(":80'", ":443'")),
    );
    for text in ["key_type: ecdsa-p384", "preferred_chain: X1", "profile: shortlived"] {
        assert!(document.contains(text), "{document}");
    }
}

#[test]
fn a_resolver_of_traefik_becomes_acme() {
    let compose = |labels: &str| {
        format!(
            "services:\n  traefik:\n    image: traefik\n    command: ['--entrypoints.secure.address=:443', '--certificatesresolvers.le.acme.email=o@a.b']\n  \
             shop:\n    expose: [80]\n    labels:\n      traefik.http.routers.shop.rule: Host(`a.b`)\n      traefik.http.routers.shop.tls.certresolver: le\n{labels}"
        )
    };
    assert_translation(
        Format::Compose,
        &compose(""),
        &["tls: { acme: { email: \"o@a.b\" } }", "!certificates:", "!by hand"],
    );
    let domains = "      traefik.http.routers.shop.tls.domains[0].main: a.b\n      traefik.http.routers.shop.tls.domains[0].sans: c.b,d.b\n";
    let declared =
        ["tls: { certificates: [a.b] }", "a.b: { acme: { domains: [a.b, c.b, d.b], email: \"o@a.b\" } }"];
    assert_translation(Format::Compose, &compose(domains), &declared);
    let resolver = "{ le: { acme: { caServer: 'https://ca.b/dir', dnsChallenge: { provider: ovh } } } }";
    let text = traefik_config("routers: { r: { rule: 'Host(`a.b`)', service: s } }")
        .replace("':80'", "':443', http: { tls: { certResolver: le } }");
    let document = import(Format::Traefik, &format!("{text}\ncertificatesResolvers: {resolver}"));
    for text in ["challenge: dns-01", "https://ca.b/dir", "not translated: dnsChallenge"] {
        assert!(document.contains(text), "{text}\n{document}");
    }
    assert!(validation_problems(&document)[0].contains("`dns` is missing"), "{document}");
}
