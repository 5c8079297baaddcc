//! Warns about FastCGI services whose scripts are behind the symbolic link that a release switches.

use crate::{document::Document, problem::Problem};

/// The names that deployment tools give to the link. The check goes by names, because the directories are on other machines.
const LINK_NAMES: [&str; 4] = ["current", "live", "latest", "active"];

pub(crate) fn find_unresolved_links(document: &Document) -> impl Iterator<Item = Problem> {
    document.services.iter().filter_map(|(name, service)| {
        let settings = service.fastcgi.as_ref().filter(|settings| settings.resolve_links.is_none())?;
        let paths = settings.script.iter().chain(&settings.remote_root);
        let link = paths.flat_map(|path| path.split('/')).find(|own| LINK_NAMES.contains(own))?;
        let problem = format!("if `{link}` is a symbolic link, PHP keeps running the old release after the link is switched");
        let suggestion = "set resolve_links: true if the nodes have the same link; otherwise set resolve_links: false, and reload php-fpm after each release";
        Some(Problem { path: format!("services.{name}.fastcgi"), ..Problem::general(problem, Some(suggestion.into())) })
    })
}
