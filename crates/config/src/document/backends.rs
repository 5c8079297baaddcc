//! Recognises that an address in a route's short form leads to the same program as other routes and services.
//!
//! Identity headers and the checks for bypassed protections relate routes by the name of their service. An address has another
//! generated name in each route, so such routes are related by the address instead.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashMap},
};

use super::{
    Document,
    action::Action,
    route::Route,
    service::{DnsName, Service},
    split::ShareTarget,
    subset::declared_name,
};
use crate::{address::canonical_address, generated_name::is_generated};

/// The name of the backend at each address of a short form. The name is one of the backend's addresses.
pub(super) struct Backends(HashMap<String, String>);

/// Returns the canonical addresses that the document gives to a service.
pub(crate) fn written_addresses(service: &Service) -> impl Iterator<Item = String> {
    let discovered = service
        .discover
        .iter()
        .filter_map(|own| if let DnsName::Host(address) = own { Some(address) } else { None });
    service
        .endpoints
        .iter()
        .map(|endpoint| &endpoint.address)
        .chain(discovered)
        .map(|address| canonical_address(address))
}

impl Backends {
    /// Returns `None` if no route has an address as its service.
    pub(super) fn find(sections: &[&BTreeMap<String, Service>]) -> Option<Self> {
        let services = || sections.iter().copied().flatten();
        let short =
            services().filter(|(name, _)| is_generated(name)).flat_map(|(_, own)| written_addresses(own));
        let mut names: HashMap<_, _> = short.map(|address| (address.clone(), address)).collect();
        if names.is_empty() {
            return None;
        }
        // The endpoints of one service run the same program, so their addresses get one name too.
        for (_, service) in services() {
            let own: Vec<_> =
                written_addresses(service).filter_map(|address| names.get(&address).cloned()).collect();
            if own.iter().any(|name| *name != own[0]) {
                names
                    .values_mut()
                    .filter(|name| own.contains(name))
                    .for_each(|name| name.clone_from(&own[0]));
            }
        }
        Some(Self(names))
    }

    /// Returns `None` unless the service has the address of a short form.
    pub(super) fn name_of(&self, service: &Service) -> Option<&String> {
        written_addresses(service).find_map(|address| self.0.get(&address))
    }
}

/// Returns the documents with one name for all services that share the address of a short form. The results are only for analysis.
#[doc(hidden)]
#[must_use]
pub fn with_shared_backends<const N: usize>(documents: [&Document; N]) -> [Cow<'_, Document>; N] {
    let Some(backends) = Backends::find(&documents.map(|document| &document.services)) else {
        return documents.map(Cow::Borrowed);
    };
    documents.map(|document| {
        let mut renamed = document.clone();
        for name in renamed.routes.iter_mut().flat_map(service_names) {
            let Some(service) = document.services.get(declared_name(name)) else { continue };
            if let Some(shared) = backends.name_of(service) {
                renamed.services.entry(shared.clone()).or_insert_with(|| service.clone());
                name.clone_from(shared);
            }
        }
        Cow::Owned(renamed)
    })
}

/// Returns every name that [`Route::services`] returns. A name that was left out would no longer match the renamed ones.
fn service_names(Route { action, mirrors, canary, .. }: &mut Route) -> Vec<&mut String> {
    let mut names = match action {
        Action::Service(name) => vec![name],
        Action::Split(shares) => {
            let targets = shares.iter_mut().map(|share| &mut share.target);
            targets
                .filter_map(|own| if let ShareTarget::Service(name) = own { Some(name) } else { None })
                .collect()
        }
        Action::Files(files) => files.php.iter_mut().chain(&mut files.fallback_service).collect(),
        Action::Models(models) => models.services_mut().iter_mut().collect(),
        Action::Redirect(_) | Action::Respond(_) | Action::Unavailable => Vec::new(),
    };
    names.extend(mirrors.iter_mut().map(|mirror| &mut mirror.service));
    names.extend(canary.as_mut().map(|canary| &mut canary.service));
    names
}
