//! The stage that applies `fastcgi.resolve_links`.

use std::{borrow::Cow, ffi::OsStr, os::unix::ffi::OsStrExt, path::Path, sync::Arc};

use gogate_config::document::{FastCgi, FileSource};
use gogate_http::worker::error::ProxyError;
use percent_encoding::percent_decode_str;

use crate::{
    exchange::{
        reply::Reply,
        stage::{Next, Stage},
        state::Exchange,
    },
    upstream::fastcgi::{
        links::follow_same_link,
        variables::{Script, split_script},
    },
};

const NO_DIRECTORY: ProxyError =
    ProxyError::FilesUnavailable("`resolve_links` needs the directory of the script on this node");
const OTHER_LINK: ProxyError =
    ProxyError::FilesUnavailable("`resolve_links` needs the link of `root` in `remote_root` too");

pub(in crate::exchange) struct ScriptLinks<'a>(&'a FastCgi);

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

fn remote_script(root: &Path, name: &[u8], path_info: &[u8]) -> Arc<Script> {
    Arc::new(Script {
        root: root.as_os_str().as_bytes().into(),
        name: name.into(),
        path_info: path_info.into(),
        is_remote: true,
    })
}

impl<'a> Stage<'a> for ScriptLinks<'a> {
    fn select(exchange: &Exchange<'a>) -> Option<Self> {
        exchange
            .upstream?
            .plan
            .transport
            .fastcgi
            .as_deref()
            .filter(|own| own.resolve_links == Some(true))
            .map(Self)
    }

    async fn run(self, exchange: &mut Exchange<'a>, next: Next) -> Result<Reply, ProxyError> {
        let source = exchange.request.route.files().map(|files| &files.source);
        match (&exchange.script, self.0, source) {
            (Some(script), FastCgi { remote_root: Some(remote), .. }, Some(FileSource::Root(local))) => {
                let root =
                    follow_same_link(remote.as_ref(), local, as_path(&script.root)).ok_or(OTHER_LINK)?;
                exchange.script = Some(remote_script(&root, &script.name, &script.path_info));
            }
            (None, FastCgi { script: Some(script), .. }, _) => {
                let path: Cow<'_, [u8]> = percent_decode_str(exchange.request.uri.path()).into();
                let (directory, name, path_info) = split_script(script, &path);
                let root = exchange
                    .client
                    .server
                    .script_links
                    .resolve(as_path(directory), exchange.context.record.started)
                    .await;
                exchange.script = Some(remote_script(&root.map_err(|_| NO_DIRECTORY)?, name, path_info));
            }
            _ => {}
        }
        next.run(exchange).await
    }
}
