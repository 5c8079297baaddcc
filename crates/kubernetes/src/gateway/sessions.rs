//! Translates the `sessionPersistence` of a rule into sticky sessions.

use std::time::Duration;

use gogate_config::{format_duration, parse_duration, spec::StickySpec};

use crate::{
    part::{names::short_hash, values::COOKIE_SECONDS_MAX},
    resources::{ObjectId, routes::Rule},
};

pub(super) struct Session {
    /// Identifies the rule, and stays the same when the rule is edited.
    pub key: String,
    pub sticky: StickySpec,
}

/// Returns the session of the rule at `index` of a route, or `None` if the rule has no `sessionPersistence`.
pub(super) fn translate_session(
    route: &ObjectId,
    rule: &Rule,
    index: usize,
) -> Result<Option<Session>, String> {
    let Some(spec) = &rule.session_persistence else { return Ok(None) };
    if spec.r#type.as_deref().is_some_and(|kind| kind != "Cookie") {
        return Err("`sessionPersistence` supports only the type Cookie".into());
    }
    if spec.idle_timeout.is_some() {
        return Err("`sessionPersistence.idleTimeout` is not supported; use `absoluteTimeout`".into());
    }
    let lifetime = |text: &String| {
        let duration = parse_duration(text).map_err(|_| format!("`{text}` is not a duration"))?;
        Ok::<_, String>(format_duration(Duration::from_secs(duration.as_secs().clamp(1, COOKIE_SECONDS_MAX))))
    };
    let name = spec.session_name.clone().or_else(|| rule.name.clone()).unwrap_or_else(|| index.to_string());
    let key = format!("{route} {name}");
    let sticky = StickySpec {
        cookie: Some(spec.session_name.clone().unwrap_or_else(|| format!("gogate-{}", short_hash(&key)))),
        ttl: spec.absolute_timeout.as_ref().map(lifetime).transpose()?,
        ..StickySpec::default()
    };
    Ok(Some(Session { key, sticky }))
}
