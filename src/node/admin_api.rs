//! The admin API's part of a node.

use std::{io, net::TcpListener, sync::Arc};

use arc_swap::ArcSwap;
use tokio::sync::{mpsc, watch};
use tokio_rustls::rustls::ServerConfig;

use super::components::Components;
use crate::control::{
    admin::{
        auth::Access,
        connection::{Serves, serve},
        context::{Context, Start, Starting},
    },
    watch::Watches,
};

pub(super) struct AdminApi {
    /// What its callers hear while this node starts.
    pub(super) start: Starting,
    stop: watch::Sender<bool>,
    ended: mpsc::Receiver<()>,
}

// === impl AdminApi ===

impl AdminApi {
    /// From here on this node is alive, and not ready; where it takes over from a process that was, calls wait. `consul`: of
    /// `admin.consul_listen`.
    pub(super) fn start(
        takes_over: bool,
        (admin, consul): (TcpListener, Option<TcpListener>),
        access: &Arc<Access>,
        tls: Option<&Arc<ArcSwap<ServerConfig>>>,
        components: &mut Components,
    ) -> io::Result<Self> {
        let start = Start::new(takes_over);
        let (stop, stopped) = watch::channel(false);
        let (end, ended) = mpsc::channel::<()>(1);
        for (name, listener, serves) in
            [("admin", Some(admin), Serves::All), ("consul", consul, Serves::Consul)]
        {
            let Some(listener) = listener.map(tokio::net::TcpListener::from_std).transpose()? else {
                continue;
            };
            let served =
                serve(listener, serves, access.clone(), tls.cloned(), start.clone(), stopped.clone());
            let end = end.clone();
            components.start(name, async move {
                let _end = end;
                served.await;
            });
        }
        Ok(Self { start, stop, ended })
    }

    /// Has it serve all calls. It stops before everything that they need.
    pub(super) fn open(mut self, context: Context, watches: Arc<Watches>, components: &mut Components) {
        let _ = self.start.context.set(context);
        components.on_stop(async move {
            watches.close();
            let _ = self.stop.send(true);
            // Nothing is ever sent: it returns when all listeners have ended.
            self.ended.recv().await;
        });
    }
}
