//! Translates Ingresses, with the annotations and defaults of ingress-nginx.
//!
//! Ingresses are grouped by host, because several Ingresses can share a host, and some annotations affect all of
//! its paths. If a protection cannot be translated, the affected routes respond with 503.

mod access;
mod annotations;
mod backends;
mod canary;
mod failures;
mod fallbacks;
mod headers;
mod hosts;
mod listeners;
mod model;
mod paths;
mod policies;
mod rewrite;
mod routes;
mod snippets;
mod tls;

use std::{collections::BTreeSet, sync::Arc};

pub(crate) use self::model::{Reason, class_name, is_default_class};
use self::{
    hosts::Host,
    listeners::{HTTP, HTTPS, Listeners},
    model::Ingress,
};
use crate::{
    part::{PartBuilder, limits::RouteQuota},
    resources::{QualifiedName, object::oldest_first},
    status::{Feedback, StatusDetails},
};

/// The `controller` of the IngressClasses that this controller implements.
pub(crate) const INGRESS_CONTROLLER: &str = "gogate.dev/ingress-controller";

pub(crate) fn translate<'a>(
    builder: &mut PartBuilder<'a>,
    feedback: &mut Feedback,
    quota: &mut RouteQuota<'a>,
) {
    let (snapshot, settings) = (builder.snapshot, builder.settings);
    let classes = snapshot
        .ingress_classes
        .values()
        .filter(|class| class.spec.controller.as_deref() == Some(INGRESS_CONTROLLER))
        .filter(|class| settings.serves_class(class));
    let has_default = classes.clone().any(is_default_class);
    let classes: BTreeSet<&str> = classes.map(|class| class.id.name.name.as_str()).collect();
    if classes.is_empty() {
        return;
    }
    let objects = snapshot
        .ingresses
        .values()
        .filter(|object| class_name(object).map_or(has_default, |name| classes.contains(name)));
    let mut ingresses: Vec<_> =
        oldest_first(objects).into_iter().map(|object| Ingress::new(object, settings)).collect();
    for ingress in &mut ingresses {
        let admission = hosts::count_routes(ingress)
            .and_then(|routes| quota.admit(ingress.object, routes, builder.rejections));
        if let Err(problem) = admission {
            ingress.is_left_out = true;
            ingress.warn(Reason::Denied, format!("the Ingress is not served: {problem}"));
        } else if let Err(denial) = ingress.strict_flag("canary") {
            // A mistyped canary must not become a main Ingress, because it lacks the main Ingress's protection.
            ingress.is_left_out = true;
            ingress.report("the Ingress is not served", &denial);
        }
    }

    let mut listeners = Listeners::new(builder, &ingresses);
    let hosts = hosts::group(&ingresses);
    let available = listeners.available(&[HTTP, HTTPS]);
    for host in hosts.values() {
        // A host takes its certificate from the wildcard above it.
        let related: Vec<&Host<'_>> =
            std::iter::once(host).chain(hosts::wildcards_above(host, &hosts)).collect();
        let ingresses = || {
            related.iter().flat_map(|host| host.members.iter().chain(&host.canaries)).map(|own| own.ingress)
        };
        let count_reports = || ingresses().map(|ingress| ingress.reports.get()).sum::<usize>();
        let entry = builder.add_unit((&available, &related), |builder| {
            let reports = count_reports();
            let tls = tls::translate(builder, host, &hosts);
            routes::add_host(builder, host, &tls, &listeners);
            (tls.entry, count_reports() == reports)
        });
        listeners.add_server_name(&host.name, entry);
    }
    builder.clear_owner();
    listeners.finish(builder);

    let service = settings.ingress_service.as_ref().map(|name| QualifiedName::new(&settings.namespace, name));
    let addresses = service.map(|service| Arc::<[_]>::from(snapshot.service_addresses(&service)));
    feedback.statuses.reserve(ingresses.len());
    for ingress in &ingresses {
        if let Some(addresses) = addresses.clone() {
            feedback.set_status(ingress.object, StatusDetails::Ingress { addresses });
        }
        feedback.warnings.extend(ingress.take_warnings());
    }
}
