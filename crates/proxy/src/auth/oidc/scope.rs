//! Decides which clients share their sessions.

use std::collections::BTreeSet;

use gogate_config::{document::Oidc, sha256_hex};

use super::{form::encode_form, provider::ProviderSettings};

/// Login parameters that affect only the provider's pages or the refresh token, and neither the user's claims nor the access token.
const PRESENTATION_PARAMETERS: [&str; 5] = ["access_type", "display", "login_hint", "prompt", "ui_locales"];

/// The settings that determine the contents of a session, and who may have issued it.
#[derive(PartialEq, Eq)]
pub(super) struct SessionScope {
    settings: Vec<(&'static str, String)>,
    pub(super) forwarded: ForwardedTokens,
}

/// The provider's tokens that a session stores, because services receive them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ForwardedTokens {
    pub(super) access_token: bool,
    pub(super) id_token: bool,
}

impl SessionScope {
    pub(super) fn new(provider: &ProviderSettings, client_id: &str, scopes: &[String]) -> Self {
        let mut settings = vec![
            ("issuer", provider.issuer.text.clone()),
            ("client", client_id.to_owned()),
            ("scope", scope_parameter(scopes)),
        ];
        // The discovery document names the keys, so a client with another document could issue sessions for any user.
        settings.extend(provider.discovery_url.iter().map(|url| ("discovery", url.text.clone())));
        settings.extend(BTreeSet::from_iter(&provider.tenants).into_iter().map(|id| ("tenant", id.clone())));
        Self { settings, forwarded: ForwardedTokens::default() }
    }

    pub(super) fn of_policy(policy: &Oidc) -> Self {
        let mut scope = Self::new(&ProviderSettings::from(policy), &policy.client_id, &policy.scopes);
        scope.settings.extend(policy.cookie_domain.iter().map(|domain| ("domain", domain.clone())));
        scope.forwarded = ForwardedTokens {
            access_token: policy.forward_access_token.is_some(),
            id_token: policy.forward_id_token.is_some(),
        };
        scope
    }

    /// Separates this scope from those with other login parameters. A scope needs that only if the document has such a
    /// scope, so the sessions of earlier releases otherwise stay valid.
    pub(super) fn separate_by(&mut self, parameters: &[(String, String)]) {
        self.settings.push(("parameters", parameters_hash(parameters)));
    }

    /// Settings that are not used do not contribute, so that the sessions of earlier releases stay valid.
    pub(super) fn hash(&self) -> String {
        let settings = self.settings.iter().map(|(name, value)| (*name, value.as_str()));
        let tokens = [(self.forwarded.access_token, "access"), (self.forwarded.id_token, "id")];
        let tokens = tokens.into_iter().filter_map(|(is_stored, kind)| is_stored.then_some(("token", kind)));
        sha256_hex(encode_form(settings.chain(tokens)))
    }
}

/// Returns the parameter `scope` in a canonical order, starting with `openid`.
pub(super) fn scope_parameter(scopes: &[String]) -> String {
    let others: BTreeSet<&str> =
        scopes.iter().map(String::as_str).filter(|scope| *scope != "openid").collect();
    ["openid"].into_iter().chain(others).collect::<Vec<_>>().join(" ")
}

/// Hashes the login parameters that may determine the tokens, such as `audience`, `resource` or `organization`.
pub(super) fn parameters_hash(parameters: &[(String, String)]) -> String {
    let pairs = parameters.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    // A policy that makes its users enter their password again must not accept a session that began without that.
    let demands_login =
        |name: &str, value: &str| name == "prompt" && value.split(' ').any(|word| word == "login");
    let significant: BTreeSet<_> = pairs
        .filter(|(name, value)| !PRESENTATION_PARAMETERS.contains(name) || demands_login(name, value))
        .collect();
    sha256_hex(encode_form(significant))[..12].to_owned()
}
