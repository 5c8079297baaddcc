//! Checks whether a caller may make a change of the document.

use gogate_config::{
    Problem,
    document::Action,
    incremental::DocumentChange,
    named_parts::{Limited, Rights},
    tokens::Role,
};
use gogate_control::{
    change::{AuthorisedChange, ValidChange},
    sites::record::SiteRecord,
};

use super::{file_access, socket_access};
use crate::{
    auth::Caller,
    call::invocation::Invocation,
    context::Context,
    error::ApiError,
    resources::config::{
        generated_part,
        secret_use::{self, SecretUse},
    },
    work::run_on_blocking_thread,
};

/// Checks the stored secrets, Unix sockets, directories and sites that the new version names.
pub(super) async fn authorise(
    Invocation { context, caller, .. }: Invocation<'_>,
    change: ValidChange,
) -> Result<AuthorisedChange, ApiError> {
    let is_restricted = caller.role() != Role::Admin || caller.part_grant().is_some();
    let sites = is_restricted.then(|| context.cluster.read(SiteRecord::read_all));
    let (secrets, caller, roots) = (SecretUse::new(context), caller.clone(), context.file_roots.clone());
    let checked = run_on_blocking_thread("the permissions could not be checked", move || {
        change.authorise(|versions| {
            secrets.check(&caller, versions)?;
            let Some(sites) = sites else { return Ok(()) };
            let after = versions.after().ok_or_else(|| {
                ApiError::Invalid(vec![Problem::general("this release cannot read that version", None)])
            })?;
            socket_access::check(&caller, versions, after)?;
            file_access::check(&caller, versions, after, &roots, &sites)
        })
    });
    checked.await?
}

/// Returns whether [`authorise`] must see the entries of a change that the index has validated.
pub(super) fn concerns(caller: &Caller, change: &DocumentChange) -> bool {
    let document = &change.document;
    change.changed_secret_references().next().is_some()
        || (!secret_use::is_unrestricted(caller) && !document.secrets.0.is_empty())
        || document.routes.iter().any(|route| matches!(route.action, Action::Files(_)))
        || document.services.values().any(socket_access::has_socket)
}

/// Returns the hosts, services and addresses that the caller's entries may have. Validation checks them, so that problems have positions.
pub(super) fn write_rights(context: &Context, caller: &Caller) -> Rights {
    let Some(grant) = caller.part_grant().cloned() else { return Rights::All };
    let mut addresses: Vec<(String, String)> = context.cluster.read(|state| {
        state
            .registry()
            .iter()
            .map(|instance| (instance.name.to_string(), instance.address.clone()))
            .collect()
    });
    let registered = addresses.iter().map(|(service, _)| service.clone()).collect();
    for backends in context.proxy.backends() {
        let service = backends.service.to_string();
        addresses.extend(
            backends.endpoints.iter().map(|endpoint| (service.clone(), endpoint.address.to_string())),
        );
    }
    let proxy = context.proxy.clone();
    let forbidden = Box::new(move |address: &str| proxy.forbidden().reason(address));
    Rights::Limited(Box::new(Limited {
        grant,
        registered,
        addresses,
        container_hosts: generated_part::hosts(context),
        forbidden,
    }))
}
