//! Translates the ACME settings that Caddy and Traefik have in common.

use gogate_config::spec::{Credential, DnsSolverSpec};

use crate::output::{Note, Translation};

/// Translates a key type, or adds a note if gogate does not support it.
pub(super) fn key_type(output: &mut Translation, position: &str, name: &str) -> Option<String> {
    let translated = match name.to_ascii_lowercase().as_str() {
        "p256" | "ec256" => "ecdsa-p256",
        "p384" | "ec384" => "ecdsa-p384",
        "rsa2048" => "rsa-2048",
        "rsa4096" => "rsa-4096",
        _ => {
            let hint = "set `key_type` to ecdsa-p256, ecdsa-p384, rsa-2048 or rsa-4096";
            output.add_note(Note::new(position, &format!("key type {name}"), hint));
            return None;
        }
    };
    Some(translated.into())
}

/// Translates a DNS provider, and adds a note about what the operator must still do. Credentials are never
/// copied.
pub(super) fn dns_provider(
    output: &mut Translation,
    position: &str,
    setting: &str,
    provider: &str,
) -> Option<DnsSolverSpec> {
    let named = DnsSolverSpec { provider: Some(provider.into()), ..Default::default() };
    let secret = |name: &str| Some(Credential::Stored(name.into()));
    let (solver, hint) = match provider {
        "cloudflare" => (
            DnsSolverSpec { token: secret("cloudflare"), ..named },
            "store the token with `gogate secret set cloudflare`",
        ),
        "route53" => (
            DnsSolverSpec {
                access_key_id: secret("route53-id"),
                secret_access_key: secret("route53-key"),
                ..named
            },
            "store the access key with `gogate secret set route53-id` and `gogate secret set route53-key`",
        ),
        _ => {
            output.add_note(Note::new(position, setting, "write `dns` beside `challenge: dns-01`"));
            return None;
        }
    };
    output.add_note(Note::new(position, &format!("the credentials of {setting}"), hint));
    Some(solver)
}
