//! Imitates the fetching of published sites, for which every change of the voters waits.

use std::{rc::Rc, time::Duration};

use gogate_cluster::{SITE_CONTENTS_TOPIC, state::Table};
use tokio::task::spawn_local;

use super::workload::{Client, Workload};

const FETCH_TIME_MAX: Duration = Duration::from_millis(500);

pub struct SiteContentsWorkload;

impl Workload for SiteContentsWorkload {
    fn start(self: Rc<Self>, mut client: Client) {
        spawn_local(async move {
            loop {
                let revision = client.cluster.read(|state| state.records().table_revision(Table::Sites));
                client.sleep_up_to(FETCH_TIME_MAX).await;
                client.cluster.mark_enforced(SITE_CONTENTS_TOPIC, revision);
            }
        });
    }
}
