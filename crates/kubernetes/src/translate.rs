//! Translates Kubernetes objects into the desired state, without any input or output.

use std::collections::BTreeSet;

use gogate_config::spec::{HeaderEditSpec, PolicySpec};

use crate::{
    gateway, ingress,
    part::{
        FULL_CAPACITY, Part, PartBuilder, Rejections, SECRETS_MAX, TranslationCache, limits::RouteQuota,
        remove_hidden_routes,
    },
    resources::Snapshot,
    settings::Settings,
    status::Feedback,
};

/// The maximum number of times that refused entries are removed from one translation. Removing an entry can
/// reveal further problems, but only a few levels deep.
pub(crate) const ATTEMPTS_MAX: usize = 32;

/// The inputs of a translation.
#[derive(Clone, Copy)]
pub struct Translator<'a> {
    /// The Kubernetes objects.
    pub snapshot: &'a Snapshot,
    /// The controller's options.
    pub settings: &'a Settings,
    /// The names of the policies that other parts of the document mark as `shared`.
    pub shared_policies: &'a BTreeSet<String>,
}

/// The desired state of both systems.
pub struct Translation {
    /// The state of the gogate cluster.
    pub part: Part,
    /// The state of Kubernetes once the gogate cluster runs `part`.
    pub feedback: Feedback,
}

impl Translation {
    fn with_routes(mut self) -> Self {
        self.part.document.routes = self.part.copy_routes();
        self
    }
}

impl Translator<'_> {
    /// Translates all objects, without the entries that the gateway has refused.
    #[must_use]
    pub fn translate(self, rejections: &Rejections) -> Translation {
        self.translate_with(rejections, None).with_routes()
    }

    /// Like [`Self::translate`], but translates only the Ingress hosts and HTTP routes whose inputs have changed since
    /// `cache` was last used.
    #[must_use]
    pub fn translate_changes(self, rejections: &Rejections, cache: &mut TranslationCache) -> Translation {
        self.translate_sharing_routes(rejections, cache).with_routes()
    }

    /// Like [`Self::translate_changes`], but does not copy the routes into the part's document.
    pub(crate) fn translate_sharing_routes(
        self,
        rejections: &Rejections,
        cache: &mut TranslationCache,
    ) -> Translation {
        cache.begin(self.snapshot, self.shared_policies, rejections);
        self.translate_with(rejections, Some(cache))
    }

    fn translate_with(self, rejections: &Rejections, cache: Option<&mut TranslationCache>) -> Translation {
        let mut builder =
            PartBuilder::new(self.snapshot, self.settings, self.shared_policies, rejections, cache);
        let mut feedback = Feedback::default();
        let mut quota = RouteQuota::default();
        gateway::translate(&mut builder, &mut feedback, &mut quota);
        ingress::translate(&mut builder, &mut feedback, &mut quota);
        let mut part = builder.finish();
        for object in rejections.postponed_routes.remove_from(&mut part) {
            let message = format!("the new hosts and paths are not served yet, because {FULL_CAPACITY}");
            feedback.report_postponed(object, message);
        }
        remove_hidden_routes(&mut part);
        Translation { part, feedback }
    }

    /// Translates all objects, and finds the invalid entries by local validation instead of calling a gateway.
    ///
    /// # Errors
    /// Fails if the document has a problem that no single entry causes.
    pub fn translate_offline(self) -> Result<Translation, String> {
        let edit = HeaderEditSpec { remove: vec!["X-Placeholder".into()], ..HeaderEditSpec::default() };
        let placeholder = PolicySpec { request_headers: Some(edit), ..PolicySpec::default() };
        let mut rejections = Rejections::default();
        for _ in 0..ATTEMPTS_MAX {
            let translation = self.translate(&rejections);
            if rejections.record_excess_secrets(&translation.part, SECRETS_MAX)
                || rejections.shrink_to_limit(&translation.part)
            {
                continue;
            }
            let mut document = translation.part.document.clone();
            document
                .policies
                .extend(self.shared_policies.iter().map(|name| (name.clone(), placeholder.clone())));
            // An empty document is invalid, so set one key to its default.
            document.forwarded = Some(false);
            let Err(problems) = document.validate() else { return Ok(translation) };
            let mut has_progress = false;
            for problem in &problems {
                has_progress |= rejections.record_problem(&translation.part, &problem.path, &problem.problem);
            }
            if !has_progress {
                return Err(problems
                    .iter()
                    .map(gogate_config::Problem::message)
                    .collect::<Vec<_>>()
                    .join("; "));
            }
        }
        Err(format!(
            "the document is still invalid after {ATTEMPTS_MAX} attempts to remove its invalid entries"
        ))
    }
}
