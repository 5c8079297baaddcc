//! One Ingress during a translation, with typed access to its annotations and the problems found so far.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

use k8s_openapi::api::networking::v1::{IngressClassSpec, IngressSpec};

use super::{
    annotations::{self, NGINX_PREFIX, SNIPPET_ADVICE, Support, parse_bool},
    snippets::Snippets,
};
use crate::{
    part::PartBuilder,
    resources::{Kind, ObjectId, QualifiedName, object::Object, secret::Contents},
    settings::Settings,
    status::Warning,
};

const DEFAULT_CLASS_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";

/// The maximum number of events for one Ingress. The most severe problems are reported first.
const WARNINGS_MAX: usize = 32;

pub(crate) fn class_name(ingress: &Object<IngressSpec>) -> Option<&str> {
    ingress
        .spec
        .ingress_class_name
        .as_ref()
        .or(ingress.annotations.get("kubernetes.io/ingress.class"))
        .map(String::as_str)
}

pub(crate) fn is_default_class(class: &Object<IngressClassSpec>) -> bool {
    class.annotations.get(DEFAULT_CLASS_ANNOTATION).is_some_and(|value| value == "true")
}

/// The reason of an event, from the most to the least severe.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    /// Some requests are not served until the Ingress is changed.
    Denied,
    /// Some requests are not served until a referenced object exists.
    MissingReference,
    /// The default certificate is served until a TLS Secret exists.
    MissingCertificate,
    /// Requests are served, but not exactly as the Ingress specifies.
    Differs,
}

impl Reason {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Denied => "Denied",
            Self::MissingReference => "MissingReference",
            Self::MissingCertificate => "MissingCertificate",
            Self::Differs => "Differs",
        }
    }
}

/// The cause that prevents a route from being served.
#[derive(Clone)]
pub(super) struct Denial {
    pub reason: Reason,
    pub message: String,
}

impl Denial {
    pub fn annotation(name: &str, problem: impl Display) -> Self {
        format!("annotation `{name}`: {problem}").into()
    }
}

impl From<String> for Denial {
    fn from(message: String) -> Self {
        Self { reason: Reason::Denied, message }
    }
}

pub(super) struct Ingress<'a> {
    pub object: &'a Object<IngressSpec>,
    /// The annotations that concern access and cannot be translated.
    pub unsupported: Vec<Denial>,
    /// Whether any annotation restricts access, regardless of whether that annotation can be translated.
    pub is_protected: bool,
    /// Whether the Ingress exceeds a size limit or has an invalid `canary`, so that none of its paths is served.
    pub is_left_out: bool,
    /// The effect of the snippets that can be translated.
    pub snippets: Snippets,
    merges_namespaces: bool,
    /// The annotations of ingress-nginx, without their prefix.
    values: BTreeMap<&'a str, &'a str>,
    problems: RefCell<BTreeSet<(Reason, String)>>,
    /// How often a problem was reported, including repetitions.
    pub reports: Cell<usize>,
}

impl<'a> Ingress<'a> {
    pub fn new(object: &'a Object<IngressSpec>, settings: &Settings) -> Self {
        let values = object
            .annotations
            .iter()
            .filter_map(|(key, value)| Some((key.strip_prefix(NGINX_PREFIX)?, value.trim())))
            .collect();
        let mut ingress = Self {
            object,
            values,
            unsupported: Vec::new(),
            is_protected: false,
            is_left_out: false,
            snippets: Snippets::default(),
            merges_namespaces: settings.merge_namespaces,
            problems: RefCell::default(),
            reports: Cell::new(0),
        };
        for (key, value) in &object.annotations {
            let name = key.strip_prefix(NGINX_PREFIX).unwrap_or(key);
            match annotations::classify(key, value.trim()) {
                Support::Accepted => {}
                Support::Protection => ingress.is_protected = true,
                Support::Snippet(context) => match ingress.snippets.extend(value, context) {
                    Ok(()) => {
                        ingress.is_protected |= ingress.snippets.restricts_access();
                        for ignored in std::mem::take(&mut ingress.snippets.ignored) {
                            let message = format!("annotation `{name}`: {ignored} is ignored");
                            ingress.warn(Reason::Differs, message);
                        }
                    }
                    Err(problem) => {
                        ingress.is_protected = true;
                        ingress
                            .unsupported
                            .push(Denial::annotation(name, format!("{problem}; {SNIPPET_ADVICE}")));
                    }
                },
                Support::Ignored(effect) => ingress.ignore(name, effect),
                Support::Unsupported(advice) => {
                    ingress.is_protected = true;
                    ingress.unsupported.push(Denial::annotation(name, advice));
                }
            }
        }
        ingress
    }

    pub fn name(&self) -> &'a QualifiedName {
        &self.object.id.name
    }

    pub fn is_canary(&self) -> bool {
        matches!(self.strict_flag("canary"), Ok(Some(true)))
    }

    pub fn namespace(&self) -> &'a str {
        self.object.namespace()
    }

    /// Returns whether the settings of this Ingress that concern a whole host may apply to the paths of `other`. They never apply
    /// to an older Ingress of another namespace, so that no team can change what another team already serves.
    pub fn may_affect(&self, other: &Ingress<'_>) -> bool {
        self.merges_namespaces
            || self.namespace() == other.namespace()
            || self.object.seniority() < other.object.seniority()
    }

    /// Returns an annotation even if its value is empty. An empty protection is a mistake that must not open a route.
    pub fn raw(&self, name: &str) -> Option<&'a str> {
        self.values.get(name).copied()
    }

    /// Returns an annotation unless its value is empty.
    pub fn text(&self, name: &str) -> Option<&'a str> {
        self.raw(name).filter(|value| !value.is_empty())
    }

    /// Parses an annotation whose invalid value denies the routes.
    pub fn strict<T>(
        &self,
        name: &str,
        expected: &str,
        parse: impl FnOnce(&'a str) -> Option<T>,
    ) -> Result<Option<T>, Denial> {
        let invalid = || Denial::annotation(name, format!("the value must be {expected}"));
        self.raw(name).map(|value| parse(value).ok_or_else(invalid)).transpose()
    }

    /// Parses an annotation whose invalid value is reported and ignored.
    pub fn lenient<T>(
        &self,
        name: &str,
        expected: &str,
        parse: impl FnOnce(&'a str) -> Option<T>,
    ) -> Option<T> {
        let parsed = parse(self.text(name)?);
        if parsed.is_none() {
            self.ignore(name, &format!("the value must be {expected}"));
        }
        parsed
    }

    pub fn strict_flag(&self, name: &str) -> Result<Option<bool>, Denial> {
        self.strict(name, "true or false", parse_bool)
    }

    pub fn is_enabled(&self, name: &str) -> bool {
        self.lenient(name, "true or false", parse_bool).unwrap_or(false)
    }

    pub fn number(&self, name: &str) -> Option<u64> {
        self.lenient(name, "a whole number without a unit", annotations::parse_number)
    }

    /// Looks up the Secret or ConfigMap that an annotation names as `NAME` or `NAMESPACE/NAME`.
    pub fn referenced<'s>(
        &self,
        builder: &mut PartBuilder<'s>,
        kind: Kind,
        annotation: &str,
    ) -> Result<&'s Object<Contents>, Denial> {
        builder.contents(&self.reference(kind, annotation)?).map_err(|problem| Denial {
            reason: Reason::MissingReference,
            ..Denial::annotation(annotation, problem)
        })
    }

    /// Parses an annotation that names a Secret or ConfigMap.
    pub fn reference(&self, kind: Kind, annotation: &str) -> Result<ObjectId, Denial> {
        let value = self.raw(annotation).unwrap_or_default();
        let (namespace, name) = value.split_once('/').unwrap_or((self.namespace(), value));
        let id = ObjectId { kind, name: QualifiedName::new(namespace, name) };
        if !id.name.is_valid() {
            return Err(Denial::annotation(annotation, format!("the name of a {} is required", kind.name())));
        }
        if namespace != self.namespace() {
            return Err(Denial::annotation(
                annotation,
                format!("{id} is in another namespace; copy it to `{}`", self.namespace()),
            ));
        }
        Ok(id)
    }

    pub fn warn(&self, reason: Reason, message: String) {
        self.reports.set(self.reports.get() + 1);
        self.problems.borrow_mut().insert((reason, message));
    }

    pub fn ignore(&self, annotation: &str, effect: &str) {
        self.warn(Reason::Differs, format!("annotation `{annotation}` is ignored: {effect}"));
    }

    pub fn report(&self, consequence: &str, denial: &Denial) {
        self.warn(denial.reason, format!("{consequence}: {}", denial.message));
    }

    pub fn take_warnings(&self) -> impl Iterator<Item = Warning> {
        let problems = self.problems.take().into_iter().take(WARNINGS_MAX);
        problems.map(|(reason, message)| Warning {
            object: self.object.id.clone(),
            reason: reason.as_str(),
            message,
        })
    }
}
