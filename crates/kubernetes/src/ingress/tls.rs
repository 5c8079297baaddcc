//! Translates the TLS settings of a host: its certificate, client authentication and passthrough.

use std::collections::BTreeMap;

use gogate_config::{
    sha256,
    spec::{Credential, ServerNameSpec, ServiceSpec},
};

use super::{
    backends,
    hosts::{Host, Hosts, Member, wildcards_above},
    model::{Denial, Ingress, Reason},
    paths::Path,
};
use crate::{
    part::{DEFERRED_SECRET, FULL_MEMORY, KeyPair, PartBuilder},
    resources::{Kind, ObjectId, QualifiedName},
};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientAuth {
    Optional,
    Required,
}

#[derive(Default)]
pub(super) struct HostTls<'a> {
    /// The host's entry in the `server_names` of the HTTPS listener, if the host needs one.
    pub entry: Option<ServerNameSpec>,
    /// The Ingresses that request TLS for the host, even if their certificate is unusable.
    pub requested_by: Vec<&'a Ingress<'a>>,
    pub client_auth: Option<ClientAuth>,
    /// The Ingresses whose client authentication cannot be enforced.
    pub failures: Vec<(&'a Ingress<'a>, Denial)>,
    /// The Ingresses whose client authentication contradicts that of an older Ingress.
    pub conflicts: BTreeMap<&'a QualifiedName, Denial>,
}

struct ClientVerification {
    mode: ClientAuth,
    /// A hash of the CA certificates, regardless of their order and their formatting.
    authorities: [u8; 32],
    ca: Credential,
}

pub(super) fn translate<'a>(
    builder: &mut PartBuilder<'_>,
    host: &Host<'a>,
    hosts: &Hosts<'a>,
) -> HostTls<'a> {
    if host.has_only_solvers() {
        return HostTls::default();
    }
    let wildcard_above = |(dot, _): (usize, &str)| hosts.get(&format!("*{}", &host.name[dot..]));
    let parent = host.name.match_indices('.').next().and_then(wildcard_above);
    let source = [Some(host), parent].into_iter().flatten().find(|host| host.ingresses().any(has_tls));
    let source = source.filter(|_| !host.name.is_empty());
    let mut tls =
        HostTls { requested_by: ingresses_requesting_tls(builder, host, parent), ..HostTls::default() };
    let mut entry = ServerNameSpec::default();
    if !host.is_redirect {
        add_client_auth(builder, host, &mut tls, &mut entry);
    }
    for ingress in host.ingresses().filter(|own| !has_tls(own) && own.text("ssl-redirect").is_none()) {
        let is_foreign =
            |other: &&&Ingress<'_>| other.namespace() != ingress.namespace() && other.may_affect(ingress);
        if let Some(cause) = tls.requested_by.iter().find(is_foreign) {
            let message = format!(
                "the `spec.tls` of Ingress {} redirects `{}` to HTTPS; add `spec.tls`, or set `ssl-redirect` to false",
                cause.name(),
                host.name
            );
            ingress.warn(Reason::Differs, message);
        }
    }
    if let Some(service) = passthrough_service(builder, host) {
        entry =
            ServerNameSpec { passthrough: Some(true), service: Some(service), ..ServerNameSpec::default() };
    } else if source.is_some() {
        entry.certificates.extend(certificate(builder, host, parent));
    }
    // An empty entry prevents a wildcard's settings from applying to this host.
    let is_below_wildcard = wildcards_above(host, hosts).next().is_some();
    tls.entry = (!host.members.is_empty() && (is_below_wildcard || entry != ServerNameSpec::default()))
        .then_some(entry);
    tls
}

/// Returns the Ingresses that request TLS for `host`, directly or through the `wildcard` above it. The host does not inherit the
/// certificate of another namespace's wildcard. Such a wildcard therefore counts only if the host has another source of a certificate,
/// because its redirect would otherwise lead clients to an invalid one.
fn ingresses_requesting_tls<'a>(
    builder: &mut PartBuilder<'_>,
    host: &Host<'a>,
    wildcard: Option<&Host<'a>>,
) -> Vec<&'a Ingress<'a>> {
    let with_tls = |host: Option<&Host<'a>>| {
        Vec::from_iter(host.into_iter().flat_map(Host::ingresses).filter(|ingress| has_tls(ingress)))
    };
    let (mut requesting, inherited) =
        (with_tls(Some(host).filter(|host| !host.name.is_empty())), with_tls(wildcard));
    let is_of_owner = |ingress: &&Ingress<'_>| Some(ingress.namespace()) == host.owner();
    if !inherited.is_empty()
        && (requesting.iter().chain(&inherited).any(is_of_owner)
            || default_certificate_may_cover(builder, &host.name))
    {
        requesting.extend(inherited);
    }
    requesting
}

/// Returns `false` if there is no default certificate, or if it is valid only for other hosts. The names of an earlier version that
/// replaces an unusable Secret are unknown. That version counts as covering the hosts that are already redirected to HTTPS.
fn default_certificate_may_cover(builder: &mut PartBuilder<'_>, host: &str) -> bool {
    let Some(name) = builder.settings.default_certificate.clone() else { return false };
    let active = &builder.rejections.active;
    let was_covered = active.key_pair_of(&name).is_some() && active.redirected_hosts.contains(host);
    let id = ObjectId { kind: Kind::Secret, name };
    match builder.contents(&id) {
        Ok(secret) => secret.spec.certificate().map_or(was_covered, |own| own.covers(host)),
        Err(_) => was_covered && builder.rejections.is_forbidden(&id),
    }
}

fn has_tls(ingress: &Ingress<'_>) -> bool {
    ingress.object.spec.tls.as_ref().is_some_and(|entries| !entries.is_empty())
}

/// Returns whether an entry of `spec.tls` is meant for `host`. An entry without hosts is meant for all.
fn names_host(ingress: &Ingress<'_>, host: &str) -> bool {
    let parent = host.find('.').map(|dot| &host[dot..]);
    ingress.object.spec.tls.iter().flatten().any(|entry| {
        let names = entry.hosts.as_deref().unwrap_or_default();
        let is_wildcard_above = |name: &str| parent.is_some() && name.strip_prefix('*') == parent;
        names.is_empty() || names.iter().any(|name| name == host || is_wildcard_above(name))
    })
}

/// Selects the first usable certificate for `host`. The owner's Ingresses come first, then the owner's Ingresses for the `wildcard`
/// above the host. The other namespaces that share the host provide the certificate only if the owner requests no TLS for it.
fn certificate<'a>(
    builder: &mut PartBuilder<'_>,
    host: &Host<'a>,
    wildcard: Option<&Host<'a>>,
) -> Option<String> {
    let sources = [Some(host), wildcard.filter(|wildcard| wildcard.name != host.name)].into_iter().flatten();
    let candidates = sources
        .flat_map(|source| source.ingresses().filter(|own| has_tls(own)).map(move |own| (source, own)));
    let (own, mut foreign): (Vec<_>, Vec<_>) =
        candidates.partition(|(_, ingress)| Some(ingress.namespace()) == host.owner());
    if let ([], [(source, _), ..]) = (&own[..], &foreign[..])
        && source.name != host.name
    {
        let message = format!(
            "`{}` is served with the default certificate: the certificate of `{}` belongs to another namespace; add `spec.tls`",
            host.name, source.name
        );
        host.ingresses().for_each(|ingress| ingress.warn(Reason::Differs, message.clone()));
        return None;
    }
    foreign.retain(|(source, _)| source.name == host.name);
    // An owner that requests TLS may rely on the default certificate, which no other namespace may replace.
    let has_default = builder.settings.default_certificate.is_some();
    let is_claimed = own.iter().any(|(source, ingress)| has_default || names_host(ingress, &source.name));
    let (mut failures, mut selected) = (Vec::new(), None);
    'search: for (source, ingress) in own.into_iter().chain(foreign.iter().copied()) {
        let is_overruled = is_claimed && Some(ingress.namespace()) != host.owner();
        builder.set_owner(ingress.object);
        let entries = ingress.object.spec.tls.iter().flatten();
        let (listed, unlisted): (Vec<_>, Vec<_>) =
            entries.partition(|entry| entry.hosts.iter().flatten().any(|name| *name == source.name));
        let is_listed = !listed.is_empty();
        let secrets = if is_listed { listed } else { unlisted }
            .into_iter()
            .filter_map(|entry| entry.secret_name.as_deref());
        for name in secrets.filter(|name| !name.is_empty()) {
            let name = QualifiedName::new(ingress.namespace(), name);
            // A certificate that is already served stays until the owner's Secret is usable, for example while cert-manager issues it.
            if is_overruled && (failures.is_empty() || !builder.is_served_with(&host.name, &name)) {
                continue;
            }
            match add_certificate(builder, name, &host.name, is_listed) {
                Ok(KeyPair { reference, ignored_update }) => {
                    ignored_update.into_iter().for_each(|message| ingress.warn(Reason::Differs, message));
                    selected = Some((reference, (&source.name, ingress.namespace())));
                    break 'search;
                }
                // Thousands of events about a state that ends by itself would only delay the statuses.
                Err((_, problem)) if problem == DEFERRED_SECRET => {}
                Err(failure) => failures.push((source, ingress, failure)),
            }
        }
    }
    for (source, ingress, (reason, problem)) in failures {
        let substitute = match &selected {
            None => "the default certificate",
            Some((_, origin)) if *origin == (&source.name, ingress.namespace()) => continue,
            Some(_) => "the certificate of another Ingress",
        };
        ingress.warn(reason, format!("`{}` is served with {substitute}: {problem}", host.name));
    }
    for (_, ingress) in foreign.into_iter().filter(|_| is_claimed && selected.is_none()) {
        let problem = "its oldest namespace requests TLS too, and has no usable certificate";
        ingress.warn(
            Reason::Differs,
            format!("`{}` is served with the default certificate: {problem}", host.name),
        );
    }
    selected.map(|(reference, _)| reference)
}

fn add_certificate(
    builder: &mut PartBuilder<'_>,
    name: QualifiedName,
    host: &str,
    is_listed: bool,
) -> Result<KeyPair<String>, (Reason, String)> {
    if builder.rejections.is_postponed_server_name(host) {
        return Err((Reason::Differs, FULL_MEMORY.to_owned()));
    }
    let id = ObjectId { kind: Kind::Secret, name };
    let secret = match builder.contents(&id) {
        Ok(secret) => secret,
        Err(_) if builder.rejections.is_forbidden(&id) && builder.is_served_with(host, &id.name) => {
            return builder.add_certificate(&id.name, host).map_err(|problem| (Reason::Differs, problem));
        }
        Err(problem) => return Err((Reason::MissingCertificate, problem)),
    };
    match secret.spec.certificate() {
        Ok(certificate) if certificate.covers(host) => {}
        // ingress-nginx also accepts a certificate that has its host only in the common name.
        Ok(certificate) if is_listed && certificate.covered_names().next().is_none() => {}
        Ok(_) => return Err((Reason::Differs, format!("the certificate in {id} does not cover this host"))),
        // The Secret was already invalid when this controller started.
        Err(_) if builder.is_served_with(host, &id.name) => {}
        Err(problem) => return Err((Reason::Differs, format!("{id}: {problem}"))),
    }
    builder.add_certificate(&id.name, host).map_err(|problem| (Reason::Differs, problem))
}

fn add_client_auth<'a>(
    builder: &mut PartBuilder<'_>,
    host: &Host<'a>,
    tls: &mut HostTls<'a>,
    entry: &mut ServerNameSpec,
) {
    let mut oldest: Option<ClientVerification> = None;
    for ingress in host.ingresses() {
        builder.set_owner(ingress.object);
        match (client_verification(builder, host, ingress), &oldest) {
            (Ok(Some(_)), None) if !host.accepts_settings_of(ingress) => {
                let problem = format!(
                    "it would also apply to an older Ingress of another namespace on `{}`; add it there first, recreate that Ingress, or use another host",
                    host.name
                );
                tls.failures.push((ingress, Denial::annotation("auth-tls-secret", problem)));
            }
            (Err(denial), _) => tls.failures.push((ingress, denial)),
            (Ok(verification), None) => {
                if verification.as_ref().is_some_and(|own| own.mode == ClientAuth::Required) {
                    warn_other_namespaces(host, ingress, "auth-tls-secret", "need a client certificate");
                }
                oldest = verification;
            }
            (Ok(Some(own)), Some(oldest))
                if (own.mode, &own.authorities) != (oldest.mode, &oldest.authorities) =>
            {
                let problem = format!(
                    "an older Ingress of `{}` has another CA or mode; use the same, or another host",
                    host.name
                );
                tls.conflicts.insert(ingress.name(), Denial::annotation("auth-tls-secret", problem));
            }
            (Ok(_), Some(_)) => {}
        }
    }
    if let Some(ClientVerification { mode, ca, .. }) = oldest {
        tls.client_auth = Some(mode);
        entry.client_auth = Some(if mode == ClientAuth::Required { "required" } else { "optional" }.into());
        entry.client_ca_file = Some(ca);
    }
}

/// Warns both sides if an annotation of `cause` applies to the paths that other namespaces have on the host.
fn warn_other_namespaces(host: &Host<'_>, cause: &Ingress<'_>, annotation: &str, effect: &str) {
    let is_affected = |member: &&Member<'_>| {
        member.ingress.namespace() != cause.namespace()
            && !member.is_solver()
            && member.ingress.raw(annotation).is_none_or(|value| value == "false")
    };
    for Member { ingress, .. } in host.members.iter().filter(is_affected) {
        let message = format!(
            "all HTTPS requests for `{}` {effect}, also those for Ingress {}, because Ingress {} has `{annotation}`",
            host.name,
            ingress.name(),
            cause.name()
        );
        ingress.warn(Reason::Differs, message.clone());
        cause.warn(Reason::Differs, message);
    }
}

fn client_verification(
    builder: &mut PartBuilder<'_>,
    host: &Host<'_>,
    ingress: &Ingress<'_>,
) -> Result<Option<ClientVerification>, Denial> {
    const SECRET: &str = "auth-tls-secret";
    if ingress.text("auth-tls-match-cn").is_some() {
        let problem = "subjects cannot be matched; use a CA for these clients only, or check X-Forwarded-Client-Cert in the backend";
        return Err(Denial::annotation("auth-tls-match-cn", problem));
    }
    let mode = match (ingress.raw("auth-tls-verify-client"), ingress.raw(SECRET)) {
        (None, None) | (Some("off"), _) => return Ok(None),
        (None | Some("on"), _) => ClientAuth::Required,
        (Some("optional"), _) => ClientAuth::Optional,
        (Some(_), _) => {
            return Err(Denial::annotation(
                "auth-tls-verify-client",
                "the value must be on, off or optional",
            ));
        }
    };
    if host.name.is_empty() {
        return Err(Denial::annotation(
            SECRET,
            "client certificates are requested by host; add a host to every rule",
        ));
    }
    let difference = "the backend receives the client's subject in X-Forwarded-Client-Cert instead of ssl-client-subject-dn";
    ingress.warn(Reason::Differs, format!("annotation `{SECRET}`: {difference}"));
    if let Some(ca) = builder.retained_secret(&[ingress.reference(Kind::Secret, SECRET)?]) {
        // The certificates cannot be compared, so only Ingresses with the same Secret agree.
        let authorities = sha256(format!("{ca:?}").as_bytes());
        return Ok(Some(ClientVerification { mode, authorities, ca }));
    }
    let secret = ingress.referenced(builder, Kind::Secret, SECRET)?;
    if secret.spec.data.contains_key("ca.crl") {
        return Err(Denial::annotation(
            SECRET,
            "revocation lists are not supported; replace the CA, and remove `ca.crl`",
        ));
    }
    let ca = builder.add_ca(&secret.id).map_err(|problem| Denial::annotation(SECRET, problem))?;
    Ok(Some(ClientVerification { mode, ca, authorities: secret.spec.ca_bundle()?.authorities_hash }))
}

/// Returns the service that receives the host's TLS connections undecrypted.
fn passthrough_service(builder: &mut PartBuilder<'_>, host: &Host<'_>) -> Option<String> {
    let is_requested = |member: &&Member<'_>| {
        !host.is_redirect && matches!(member.ingress.strict_flag("ssl-passthrough"), Ok(Some(true)))
    };
    let Member { ingress, paths } = host.members.iter().find(is_requested)?;
    let root = paths.iter().find(|path| Path::of(path).text == "/").map(|path| &path.backend);
    let problem = if host.owner() != Some(ingress.namespace()) || !host.accepts_settings_of(ingress) {
        "the rule needs a host whose oldest Ingress is in this namespace, and that no other namespace used earlier".to_owned()
    } else if let Some(member) = host.members.iter().find(|member| {
        member.ingress.is_protected && member.ingress.may_affect(ingress) && !member.is_solver()
    }) {
        format!("passthrough would bypass the access restrictions of Ingress {}", member.ingress.name())
    } else if let Some(backend) = root.or(ingress.object.spec.default_backend.as_ref()) {
        warn_other_namespaces(host, ingress, "ssl-passthrough", "go to one backend");
        // The route for the same backend reports a failure.
        return backends::add(builder, ingress, backend, ServiceSpec::default()).ok();
    } else {
        "the rule has no backend for the path `/`".to_owned()
    };
    ingress.ignore("ssl-passthrough", &format!("gogate terminates TLS, because {problem}"));
    None
}
