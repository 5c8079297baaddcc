//! Translates what happens when a backend fails: retries, `default-backend` and `custom-http-errors`.

use std::collections::BTreeSet;

use gogate_config::spec::{ErrorServiceSpec, PolicySpec, RetriesSpec, ServiceSpec};

use super::{
    annotations::split_list,
    model::{Ingress, Reason},
};
use crate::{
    part::{PartBuilder, PortSelector},
    resources::QualifiedName,
};

/// The default of ingress-nginx, which includes the first attempt.
const DEFAULT_TRIES: u64 = 3;
const RETRIES_MAX: u64 = 10;

pub(super) fn retries(ingress: &Ingress<'_>) -> Option<RetriesSpec> {
    const NAME: &str = "proxy-next-upstream";
    // Without any failure in the list, the gateway retries after failed connections and resets.
    let mut on = BTreeSet::new();
    for word in ingress.text(NAME).unwrap_or_default().split_whitespace() {
        match (word, word.strip_prefix("http_")) {
            ("off", _) => return None,
            ("error" | "invalid_header", _) => on.extend(["connect", "reset"]),
            ("timeout", _) => _ = on.insert("connect"),
            (_, Some(status @ ("403" | "404" | "429" | "500" | "502" | "503" | "504"))) => {
                _ = on.insert(status);
            }
            _ => ingress.warn(Reason::Differs, format!("annotation `{NAME}`: `{word}` is not supported")),
        }
    }
    let attempts = match ingress.number("proxy-next-upstream-tries").unwrap_or(DEFAULT_TRIES) {
        0 => RETRIES_MAX,
        1 => return None,
        tries => (tries - 1).min(RETRIES_MAX),
    };
    Some(RetriesSpec {
        attempts: Some(attempts),
        on: on.into_iter().map(str::to_owned).collect(),
        // With the default budget, one broken Pod among three would already cause failures.
        budget_percent: Some(100),
        ..RetriesSpec::default()
    })
}

/// Adds the first port of the Service in `default-backend`. A mistake is only reported, because the annotation protects nothing.
pub(super) fn default_backend(builder: &mut PartBuilder<'_>, ingress: &Ingress<'_>) -> Option<String> {
    let name = QualifiedName::new(ingress.namespace(), ingress.text("default-backend")?);
    let port = builder
        .service(&name)
        .and_then(|service| service.spec.ports.as_ref()?.first())
        .map_or(0, |port| port.port);
    let backend = builder.find_backend(&name, PortSelector::Number(port));
    let service = backend.and_then(|backend| builder.add_backend(backend, ServiceSpec::default()));
    let reason = if builder.service(&name).is_some() { Reason::Differs } else { Reason::MissingReference };
    service
        .map_err(|problem| {
            ingress.warn(reason, format!("annotation `default-backend` is ignored: {problem}"));
        })
        .ok()
}

pub(super) fn error_pages(ingress: &Ingress<'_>, default_backend: Option<&str>) -> Option<PolicySpec> {
    const NAME: &str = "custom-http-errors";
    let parse = |list| {
        let statuses = split_list(list)
            .map(|status| status.parse::<u16>().ok().filter(|status| (400..600).contains(status)));
        statuses.collect::<Option<BTreeSet<_>>>().filter(|statuses| !statuses.is_empty())
    };
    let statuses = ingress.lenient(NAME, "a comma-separated list of statuses from 400 to 599", parse)?;
    if ingress.text("default-backend").is_none() {
        ingress.ignore(NAME, "name the Service that has the pages in `default-backend`");
    }
    let pages = ErrorServiceSpec {
        service: Some(default_backend?.to_owned()),
        statuses: statuses.iter().map(u16::to_string).collect(),
        ..ErrorServiceSpec::default()
    };
    Some(PolicySpec { error_service: Some(pages), ..PolicySpec::default() })
}
