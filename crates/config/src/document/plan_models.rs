//! Compares the models that plans allow with the models that routes offer.

use std::collections::{BTreeMap, BTreeSet};

use super::{action::Action, plan::Plan, route::Route};
use crate::{collect::CollectBTree, field::Section};

/// Warns of each model of a plan that no route offers. A text without any `models` route is not checked, because it may be a
/// part that leaves those routes to other parts.
pub(super) fn warn_of_unknown_models(top: &Section<'_>, plans: &BTreeMap<String, Plan>, routes: &[Route]) {
    let actions = routes.iter().filter_map(|route| match &route.action {
        Action::Models(models) => Some(models),
        _ => None,
    });
    let offered: BTreeSet<&str> =
        actions.flat_map(|models| models.targets().keys()).map(String::as_str).collect_btree();
    if offered.is_empty() || top.field.report.is_lone_part {
        return;
    }
    for (name, plan) in plans {
        for model in plan.models.iter().flatten().filter(|model| !offered.contains(model.as_str())) {
            let list = top.get("plans").and_then(|all| all.child_exact(name)?.child("models"));
            let suggestion = top.field.report.nearest(model, offered.iter().copied()).map_or_else(
                || "use the name that clients send, which is a key of a route's `models`".to_owned(),
                |near| format!("did you mean `{near}`?"),
            );
            let problem = format!("no route in this document has the model `{model}`");
            list.as_ref().unwrap_or(&top.field).warning(problem, Some(suggestion));
        }
    }
}
