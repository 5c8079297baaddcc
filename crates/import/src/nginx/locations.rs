//! Which location takes a request, and what happens there: `location`, `if`, `return`, `rewrite`, `set`, `map`.

use super::{
    Nginx,
    conditions::{self, compare, matched},
    known::{BY_HAND, is_harmless, is_tuning},
    scope::Scope,
};
use crate::{
    FILES,
    cases::{Cases, Condition, Outcome, always, behind, choose, closed},
    output::Note,
    paths::Path,
    policies::Policy,
    syntax::Directive,
    values::{self, is_in, replacement, replacing, substitute},
};
use gogate_config::spec::{PolicySpec, ReplacePathSpec};

/// Directives that are followed for one server, as nested conditions double them, and for one block.
const STEPS_MAX: usize = 5000;
const BLOCK_MAX: usize = 1000;
const TOO_MANY: &str = "there are too many conditions";
const LOOK_AROUND: &str = "gogate's expressions have no look-around";
const PLACE: &str = "`redirect.to` has {scheme}, {host}, {path}, {query} and {uri}";

/// What comes after the directives that can change a request or respond to it.
type Then<'a, 't> = dyn Fn(&mut Nginx<'a>, &Scope<'a>) -> Cases + 't;

type Line<'a> = &'a Directive;

/// Expressions in order, each with what its location does.
type Tried = Vec<(Condition, Cases)>;

impl<'a> Nginx<'a> {
    pub(super) fn server(&mut self, server: &'a Directive, scope: &Scope<'a>) -> Cases {
        self.steps = 0;
        let content: &Then<'a, '_> = &|nginx, scope| nginx.content(server, scope);
        self.run(server.children().iter().collect(), scope, &|nginx, scope| {
            nginx.select(server, scope, &Tried::new(), content)
        })
    }

    /// nginx's search: the exact location, then the longest prefix, then expressions in order, unless the prefix has `^~`.
    /// `outer`: expressions of the blocks around, which are tried after those here.
    fn select(&mut self, block: Line<'a>, scope: &Scope<'a>, outer: &Tried, body: &Then<'a, '_>) -> Cases {
        let locations = || block.all("location").filter(|location| !location.argument(0).starts_with('@'));
        let mut tried = Tried::new();
        for location in locations().filter(|location| location.argument(0).starts_with('~')) {
            let unknown = Condition::Unknown(location.note(LOOK_AROUND));
            let condition = conditions::found(location.argument(1), location.argument(0) == "~*", unknown);
            tried.push((condition, self.location(location, scope, &Tried::new())));
        }
        tried.extend(outer.iter().cloned());
        let rest = body(self, scope);
        let found = tried.iter().rev();
        let mut cases = found.fold(rest, |rest, (found, inside)| choose(found, inside.clone(), rest));
        let mut plain: Vec<_> = locations().filter(|one| !one.argument(0).starts_with('~')).collect();
        plain.sort_by_key(|location| (location.argument(0) == "=", path(location).len()));
        for location in plain {
            let text = path(location);
            // nginx redirects /x to /x/ where that is sent on, unless /x is another location.
            let is_other = locations().any(|other| format!("{}/", path(other)) == text);
            let pass = location.all("proxy_pass").next().filter(|_| text.ends_with('/') && !is_other);
            let begins = if pass.is_some() { Path::folder } else { Path::prefix };
            let (path, tried) = match location.argument(0) {
                "=" => (Path::Exact(text.clone()), &Tried::new()),
                "^~" => (begins(&text), outer),
                _ => (begins(&text), &tried),
            };
            cases = choose(&Condition::path(path), self.location(location, scope, tried), cases);
            if let (Some(_), Path::Folder(bare)) = (pass, Path::folder(&text)) {
                let redirect = always(Outcome::redirect("{path}/?{query}", 301));
                cases = choose(&Condition::path(Path::Exact(bare)), redirect, cases);
            }
        }
        cases
    }

    fn location(&mut self, location: &'a Directive, scope: &Scope<'a>, outer: &Tried) -> Cases {
        self.steps += 1;
        if self.steps > STEPS_MAX {
            return closed(location.note(TOO_MANY));
        } else if location.all("internal").next().is_some() {
            return always(Outcome::status(404));
        }
        let scope = Scope { outer: scope.blocks.len(), ..scope.inside(location.children()) };
        let content: &Then<'a, '_> = &|nginx, scope| nginx.content(location, scope);
        let steps = || location.children().iter().collect();
        self.select(location, &scope, outer, &|nginx, scope| nginx.run(steps(), scope, content))
    }

    /// The directives that are carried out one after the other, and what comes after them.
    fn run(&mut self, mut steps: Vec<&'a Directive>, scope: &Scope<'a>, then: &Then<'a, '_>) -> Cases {
        steps.retain(|step| is_in("set set_by_ return rewrite if break", &step.name));
        let Some((step, rest)) = steps.split_first() else { return then(self, scope) };
        self.steps += 1;
        if self.steps > STEPS_MAX || steps.len() > BLOCK_MAX {
            return closed(step.note(TOO_MANY));
        }
        let text = step.arguments.join(" ");
        let by_map = self.by_map(&text, scope, &|nginx, scope| nginx.run(steps.clone(), scope, then));
        match step.name.as_str() {
            _ if by_map.is_some() => by_map.unwrap_or_default(),
            "set" => {
                let mut scope = scope.clone();
                scope.set(step.argument(0), step.argument(1));
                self.run(rest.to_vec(), &scope, then)
            }
            "return" => always(self.respond(step, scope)),
            "rewrite" => {
                let Some(path) = matched(step.argument(0), false) else {
                    return closed(step.note(LOOK_AROUND));
                };
                let inside = self.rewrite(step, scope, then);
                choose(&Condition::path(path), inside, self.run(rest.to_vec(), scope, then))
            }
            "if" => {
                let mut condition = conditions::condition(step, scope);
                // Headers of responses keep nobody out.
                let has_headers = step.children().iter().all(|one| is_in("add_header expires", &one.name));
                if has_headers && let Condition::Unknown(note) = condition {
                    self.output.add_note(note);
                    condition = Condition::constant(false);
                }
                let inner = step.children().iter().chain(rest.iter().copied()).collect();
                // In a server, it is no place of its own.
                let own = if scope.outer > 1 { scope.inside(step.children()) } else { scope.clone() };
                let inside = self.run(inner, &own, then);
                choose(&condition, inside, self.run(rest.to_vec(), scope, then))
            }
            "break" => then(self, scope),
            _ => closed(step.note("")),
        }
    }

    /// Each value of the first variable in the text that a `map` makes; none: there is no such variable.
    fn by_map(&mut self, text: &str, scope: &Scope<'a>, then: &Then<'a, '_>) -> Option<Cases> {
        let mut found = None;
        substitute(text, &mut |name| {
            let is_set = scope.variables.iter().any(|(known, _)| known == name);
            let map = self.find("map", &format!("${name}")).filter(|_| !is_set);
            found = found.take().or_else(|| map.map(|map| (name.to_owned(), map)));
            Some(String::new())
        });
        let (name, map) = found?;
        let with = |nginx: &mut Self, value: &str| {
            let mut scope = scope.clone();
            scope.set(&name, value);
            then(nginx, &scope)
        };
        let mut cases = with(self, map.all("default").next().map_or("", |line| line.argument(0)));
        // Texts come before expressions.
        let lines = map.children().iter().filter(|line| !is_in("default hostnames volatile", &line.name));
        let (expressions, texts): (Vec<_>, Vec<_>) = lines.partition(|line| line.name.starts_with('~'));
        for line in expressions.into_iter().rev().chain(texts) {
            let sign = ["~*", "~"].into_iter().find(|sign| line.name.starts_with(sign)).unwrap_or("=");
            let key = line.name.trim_start_matches(if sign == "=" { "\\" } else { sign });
            let condition = compare(scope, map.argument(0), sign, key).filter(|_| line.name != "include");
            let condition = condition.unwrap_or_else(|| Condition::Unknown(map.note("")));
            cases = choose(&condition, with(self, line.argument(0)), cases);
        }
        Some(cases)
    }

    fn respond(&mut self, directive: &Directive, scope: &Scope<'a>) -> Outcome {
        let (code, text) = match directive.arguments.as_slice() {
            [url] if url.parse::<u16>().is_err() => (302, url.as_str()),
            [code, rest @ ..] => (code.parse().unwrap_or(404), rest.first().map_or("", String::as_str)),
            [] => (404, ""),
        };
        let mut outcome = match (code, scope.constant(text)) {
            (301 | 302 | 303 | 307 | 308, _) => match scope.place(text) {
                Some(to) => Outcome::redirect(&to, code),
                None => return directive.closed(PLACE),
            },
            (_, None) => return directive.closed("`respond.body` has no variables"),
            (200..=599, Some(body)) if !body.is_empty() && !matches!(code, 204 | 205 | 304) => {
                let mut headers = scope.all("add_header").into_iter();
                let own = headers.find(|header| header.argument(0).eq_ignore_ascii_case("content-type"));
                let usual = scope.text("default_type").unwrap_or("text/plain");
                let kind = own.map_or(usual, |header| header.argument(1));
                Outcome::respond(code, Some(body), Some(kind.into()))
            }
            // nginx closes the connection after 444.
            _ => Outcome::status(if (200..=599).contains(&code) && code != 444 { code } else { 404 }),
        };
        outcome.policies.extend(self.response_headers(scope));
        outcome
    }

    fn rewrite(&mut self, directive: &'a Directive, scope: &Scope<'a>, then: &Then<'a, '_>) -> Cases {
        let (regex, target, flag) = (directive.argument(0), directive.argument(1), directive.argument(2));
        let is_url = ["http://", "https://", "$scheme"].iter().any(|start| target.starts_with(start));
        if is_url || matches!(flag, "redirect" | "permanent") {
            let redirect = redirect(regex, target, if flag == "permanent" { 301 } else { 302 }, scope);
            return always(redirect.unwrap_or_else(|| directive.closed(PLACE)));
        }
        match replacing(regex).zip(replacement(target)) {
            Some(rewrite) if flag == "break" && scope.outer > 1 && scope.rewrite.is_none() => {
                then(self, &Scope { rewrite: Some(rewrite), ..scope.clone() })
            }
            _ => closed(directive.note("no other route is selected after a path has changed")),
        }
    }

    /// What a location does with the requests that are left.
    fn content(&mut self, location: &'a Directive, scope: &Scope<'a>) -> Cases {
        for directive in scope.blocks.iter().copied().flatten() {
            if is_harmless(&directive.name) || is_tuning(directive) {
            } else if is_in(BY_HAND, &directive.name) {
                self.output.add_note(directive.note(""));
            } else {
                return closed(directive.note(""));
            }
        }
        if let Some(pass) = scope.own("proxy_pass") {
            let with = |nginx: &mut Self, scope: &Scope<'a>| always(nginx.pass(location, scope, pass));
            return self.by_map(pass.argument(0), scope, &with).unwrap_or_else(|| with(self, scope));
        }
        let policies = match self.access(scope) {
            Ok(policies) => policies,
            Err(outcome) => return always(*outcome),
        };
        // The application takes what is no file. nginx lets requests in here, and then there. No block inherits it.
        let files = scope.blocks.last().and_then(|own| own.iter().find(|one| one.name == "try_files"));
        let last = files.and_then(|files| files.arguments.last()).map_or("", String::as_str);
        let is_it = |other: &&Directive| other.name == "location" && other.argument(0) == last;
        let named = scope.blocks.iter().copied().flatten().find(is_it).filter(|_| last.starts_with('@'));
        if let Some(named) = named.filter(|_| !location.argument(0).starts_with('@')) {
            // It stands in the server.
            let server = Scope { blocks: scope.blocks[..2].to_vec(), ..scope.clone() };
            let cases = self.location(named, &server, &Tried::new());
            return policies.iter().rev().fold(cases, |cases, policy| behind(policy, cases));
        }
        let text = format!("{} {}", location.name, location.arguments.join(" "));
        closed(Note::new(&location.place, text.trim(), FILES))
    }
}

pub(super) fn path(location: &Directive) -> String {
    values::path(location.arguments.last().map_or("", String::as_str))
}

/// A `rewrite` that redirects: the new path is put together by a policy, which also applies to redirects.
fn redirect(regex: &str, target: &str, status: u16, scope: &Scope<'_>) -> Option<Outcome> {
    let (target, query) = target.strip_suffix('?').map_or((target, "?{query}"), |target| (target, ""));
    if let Some(place) = scope.place(target).filter(|place| !place.contains('?')) {
        return Some(Outcome::redirect(&format!("{place}{query}"), status));
    }
    // `$host` belongs to the origin, `$1` to the path.
    let hosts = ["$host", "$http_host", "$server_name"];
    let is_host = |at: usize| hosts.iter().any(|own| target[at..].starts_with(own));
    let end = target.find("://").map_or(0, |start| {
        let mut signs = target.match_indices(['/', '$']).map(|(at, _)| at).filter(|at| *at > start + 2);
        signs.find(|at| !is_host(*at)).unwrap_or(target.len())
    });
    let origin = if end == 0 { String::new() } else { scope.place(&target[..end])? };
    let (regex, with) = (Some(replacing(regex)?), Some(replacement(&target[end..])?));
    let rewrite = PolicySpec { replace_path: Some(ReplacePathSpec { regex, with }), ..Default::default() };
    let policies = vec![Policy::new("rewrite", rewrite)];
    Some(Outcome { policies, ..Outcome::redirect(&format!("{origin}{{path}}{query}"), status) })
}
