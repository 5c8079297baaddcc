//! Starts and stops the listeners of the admin API.

use std::{io, net::TcpListener, sync::Arc};

use arc_swap::ArcSwap;
use gogate_admin::{
    auth::Access,
    context::{Context, SharedStartupState, Start, peer_comparison},
    server::connection::{Serves, serve},
};
use gogate_control::watch::Watches;
use tokio::sync::{mpsc, watch};
use tokio_rustls::rustls::ServerConfig;

use super::components::Components;

pub(super) struct AdminApi {
    /// The startup progress that the API reports until the node has joined its cluster.
    pub(super) start: SharedStartupState,
    stop: watch::Sender<bool>,
    ended: mpsc::Receiver<()>,
}

impl AdminApi {
    /// Starts the admin listener and the optional Consul listener. Until startup completes, they report that
    /// the node is alive but not ready. During a binary upgrade, they delay calls until then instead.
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

    /// Makes the admin API serve all calls once startup is complete. At shutdown, the API stops before the
    /// components that its handlers use.
    pub(super) fn open(mut self, context: Context, watches: Arc<Watches>, components: &mut Components) {
        let _ = self.start.context.set(context);
        components.start("peer comparison", peer_comparison::run(self.start.clone()));
        components.on_stop(async move {
            watches.close();
            let _ = self.stop.send(true);
            // The channel carries no messages; it closes when all listeners have stopped.
            self.ended.recv().await;
        });
    }
}
