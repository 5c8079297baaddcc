//! Translates `php_fastcgi`, and the `transport fastcgi` of `reverse_proxy`.

use gogate_config::spec::{FastCgiSpec, FilesSpec, ServiceSpec};

use super::{CaddyTranslator, matchers::MatchedDirective};
use crate::{
    cases::{
        Action, CandidateRoute, CandidateRoutes, Condition, PendingStep, RouteOutcome, ScriptRules,
        branch_on_condition, fail_closed, for_all_requests,
    },
    files::{SCRIPTS_ONLY_HINT, is_php_file},
    output::Note,
    php::{DIRECTORY_PATHS, NO_FALLBACK, SCRIPT_PATHS, regex_path},
    services::service_with_endpoints,
    syntax::Directive,
    values::list_contains,
};

/// The options of the FastCGI transport. `php_fastcgi` accepts them in addition to those of `reverse_proxy`.
pub(super) const TRANSPORT_OPTIONS: &str = "capture_stderr env resolve_root_symlink root split";

const TRY_FILES_HINT: &str =
    "`files.php` tries the path, its index script, and then one script as `fallback`";
const INDEX_ADVICE: &str = "PHP: a directory with only an index.html serves that file, where Caddy runs /index.php. See `files.index`.";
const FILE_SERVER_HINT: &str =
    "`files.php` also serves the other files below one `root`, as a plain `file_server` does";

/// Returns whether a block, or a block within it, uses FastCGI.
pub(super) fn uses_fastcgi(block: &[Directive]) -> bool {
    block
        .iter()
        .any(|one| one.name == "php_fastcgi" || is_fastcgi_transport(one) || uses_fastcgi(one.children()))
}

pub(super) fn is_fastcgi_transport(option: &Directive) -> bool {
    option.name == "transport" && option.argument(0) == "fastcgi"
}

/// Translates the options of the FastCGI transport, which are in the block of `parent`.
pub(super) fn translate_transport(parent: &Directive) -> Result<FastCgiSpec, Note> {
    let mut fastcgi = FastCgiSpec::default();
    for option in parent.children() {
        match (option.name.as_str(), option.arguments.as_slice()) {
            ("env" | "root", words) if words.iter().any(|word| word.contains('{')) => {
                return Err(option.note("`fastcgi` has no placeholders"));
            }
            ("env", [name, script]) if name == "SCRIPT_FILENAME" => fastcgi.script = Some(script.clone()),
            // gogate never sends this variable.
            ("env", [name, value]) if name == "HTTP_PROXY" && value.is_empty() => {}
            ("env", [name, value]) => drop(fastcgi.params.insert(name.clone(), value.clone())),
            ("root", [root]) => fastcgi.remote_root = Some(root.clone()),
            ("split", [extension]) if extension == ".php" => {}
            ("env" | "root" | "split", _) => return Err(option.note("")),
            _ => {}
        }
    }
    // Applications such as WordPress enable their pretty URLs only for servers that they know.
    fastcgi.params.entry("SERVER_SOFTWARE".into()).or_insert_with(|| "Caddy".into());
    fastcgi.remote_root.take_if(|_| fastcgi.script.is_some());
    Ok(fastcgi)
}

/// Converts the outcome of a `reverse_proxy` with a FastCGI transport, if it runs the script that the request names.
pub(super) fn run_requested_script(directive: &Directive, outcome: RouteOutcome) -> RouteOutcome {
    let options = || directive.children_named("transport").flat_map(Directive::children);
    let names_scripts =
        directive.argument(0).contains(".php") || options().any(|one| list_contains("root split", &one.name));
    let is_fixed = options().any(|one| one.name == "env" && one.argument(0) == "SCRIPT_FILENAME");
    match &outcome.action {
        Action::Service(service) if names_scripts && !is_fixed => {
            let files =
                FilesSpec { php: Some(service.clone()), index: Some(Vec::new()), ..FilesSpec::default() };
            let note = directive.note(SCRIPTS_ONLY_HINT);
            let rules = ScriptRules { is_internal: false, refused_paths: None, front_controller: None, note };
            let pending = Some(PendingStep::RunScript(rules).into());
            RouteOutcome { action: Action::Files(Box::new(files)), pending, ..outcome }
        }
        _ => outcome,
    }
}

/// Applies `try_files` arguments that end at a script or at `=404` to `files`. Returns `None` if they are unsupported.
pub(super) fn apply_script_try_files(arguments: &[String], files: &mut FilesSpec) -> Option<()> {
    let tried = arguments.iter().map(|file| file.replace("{uri}", "{path}").replace("?{query}", ""));
    let tried: Vec<String> = tried.collect();
    let [first, directories @ .., last] = tried.as_slice() else { return None };
    let mut names = Vec::new();
    for directory in directories {
        match directory.strip_prefix("{path}/")? {
            // A directory runs the index script that `php_fastcgi` already has.
            "" => match &files.index {
                Some(index) => names.extend(index.iter().filter(|name| is_php_file(name)).cloned()),
                None => names.push("index.php".to_owned()),
            },
            name => names.push(is_php_file(name).then(|| name.to_owned())?),
        }
    }
    let fallback = if last == "=404" { NO_FALLBACK } else { last };
    (first == "{path}" && is_php_file(fallback)).then_some(())?;
    names.dedup();
    set_scripts(files, names, &format!("/{}", fallback.trim_start_matches('/')));
    Some(())
}

/// Sets the index scripts and the fallback, leaving out gogate's defaults.
fn set_scripts(files: &mut FilesSpec, mut index: Vec<String>, fallback: &str) {
    index.push("index.html".into());
    files.index = (index != ["index.php", "index.html"]).then_some(index);
    files.fallback = (fallback != "/index.php").then(|| fallback.into());
}

/// Returns the root that applies to all requests of the innermost block, if it is known.
fn find_fixed_root<'a>(blocks: &[&'a [Directive]]) -> Option<&'a str> {
    let roots = |block: &&'a [Directive]| block.iter().filter(|one| one.name == "root").collect::<Vec<_>>();
    match blocks.iter().rev().map(roots).find(|roots| !roots.is_empty())?[..] {
        [only] if only.arguments.len() == 1 || only.argument(0) == "*" => {
            only.arguments.last().map(String::as_str)
        }
        _ => None,
    }
}

impl<'a> CaddyTranslator<'a> {
    /// Translates `php_fastcgi`. `after` holds the routes of the later directives, which receive the requests for
    /// existing files that are not scripts.
    pub(super) fn translate_php_fastcgi(
        &mut self,
        step: &MatchedDirective<'a>,
        blocks: &[&'a [Directive]],
        after: CandidateRoutes,
    ) -> CandidateRoutes {
        let directive = step.directive;
        let mut files = FilesSpec::default();
        let options = ["index", "try_files"].into_iter().flat_map(|name| directive.children_named(name));
        for option in options {
            match (option.name.as_str(), option.argument(0)) {
                ("index", "off") => set_scripts(&mut files, Vec::new(), NO_FALLBACK),
                ("index", name) if is_php_file(name) => {
                    set_scripts(&mut files, vec![name.into()], &format!("/{name}"));
                }
                ("try_files", _) if apply_script_try_files(&option.arguments, &mut files).is_some() => {}
                _ => return fail_closed(option.note(TRY_FILES_HINT)),
            }
        }
        let proxy = self.translate_reverse_proxy(directive, step.arguments);
        let Action::Service(service) = proxy.action.clone() else { return for_all_requests(proxy) };
        if self
            .output
            .document
            .services
            .get(&service)
            .and_then(|own| own.fastcgi.as_ref()?.script.as_ref())
            .is_some()
        {
            return fail_closed(directive.note("write a service with `fastcgi.script`"));
        }
        files.php = Some(service.clone());
        self.output.advice.insert(INDEX_ADVICE);
        let php = RouteOutcome { action: Action::Files(Box::new(files.clone())), ..proxy.clone() };
        let root = find_fixed_root(blocks);
        let mut others = Vec::new();
        for CandidateRoute { when, then } in after {
            let then = match &then.action {
                _ if then.note.is_some() => Some(then),
                Action::Files(own) => {
                    let has_same_root = own.root.is_none() || own.root.as_deref() == root;
                    let is_plain = **own == FilesSpec { root: own.root.clone(), ..FilesSpec::default() };
                    (has_same_root && is_plain && then.policies.is_empty()).then(|| php.clone())
                }
                // Without a file server, no file may be served, so all other requests run the fallback script.
                _ if then == RouteOutcome::status(200) => self
                    .declare_front_controller(
                        &service,
                        root,
                        files.fallback.as_deref().unwrap_or("/index.php"),
                    )
                    .map(|service| RouteOutcome { action: Action::Service(service), ..proxy.clone() }),
                _ => None,
            };
            others.push(CandidateRoute {
                when,
                then: then.unwrap_or_else(|| directive.fail_closed(FILE_SERVER_HINT)),
            });
        }
        let scripts = Condition::path(regex_path(&format!("{SCRIPT_PATHS}|{DIRECTORY_PATHS}")));
        branch_on_condition(&scripts, for_all_requests(php), others)
    }

    /// Declares a copy of the service `name` that runs `script` for every request.
    fn declare_front_controller(&mut self, name: &str, root: Option<&str>, script: &str) -> Option<String> {
        let mut service: ServiceSpec = self.output.document.services.get(name)?.clone();
        let fastcgi = service.fastcgi.as_mut().filter(|_| script != NO_FALLBACK)?;
        let root = fastcgi.remote_root.take().or(root.map(Into::into)).filter(|root| !root.contains('{'))?;
        fastcgi.script = Some(format!("{}{script}", root.trim_end_matches('/')));
        service_with_endpoints(&mut self.output, name, "fastcgi", None, service)
    }
}
