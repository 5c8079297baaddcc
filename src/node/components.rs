//! What runs in a node, each part with its start and its stop.

use std::{collections::HashMap, pin::Pin};

use tokio::task::{Id, JoinSet};

/// Components in the order in which they were started.
#[derive(Default)]
pub(super) struct Components {
    tasks: JoinSet<()>,
    names: HashMap<Id, &'static str>,
    stops: Vec<Stop>,
}

type Stop = Pin<Box<dyn Future<Output = ()> + Send>>;

// === impl Components ===

impl Components {
    /// Starts a task that lives as long as the node, and is aborted then.
    pub(super) fn start(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.tasks.spawn(task);
        self.names.insert(task.id(), name);
        self.on_stop(async move { task.abort() });
    }

    /// Adds a part by what stops it.
    pub(super) fn on_stop(&mut self, stop: impl Future<Output = ()> + Send + 'static) {
        self.stops.push(Box::pin(stop));
    }

    /// The name of the first task that ends, panicking or not.
    pub(super) async fn ended(&mut self) -> &'static str {
        let id = match self.tasks.join_next_with_id().await {
            None => return std::future::pending().await,
            Some(Ok((id, ()))) => id,
            Some(Err(error)) => error.id(),
        };
        self.names.get(&id).copied().unwrap_or("control")
    }

    /// Stops all of them, the last one first.
    pub(super) async fn stop(self) {
        for stop in self.stops.into_iter().rev() {
            stop.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[tokio::test]
    async fn a_task_that_ends_or_panics_is_named() {
        let mut components = Components::default();
        components.start("quorum", std::future::pending());
        components.start("publish", async { panic!("a defect") });
        assert_eq!(components.ended().await, "publish");
        components.start("reload", async {});
        assert_eq!(components.ended().await, "reload");
    }

    #[tokio::test]
    async fn what_was_started_last_stops_first() {
        let (mut components, stopped) = (Components::default(), Arc::new(Mutex::new(Vec::new())));
        for part in 0..3 {
            let stopped = Arc::clone(&stopped);
            components.on_stop(async move { stopped.lock().unwrap().push(part) });
        }
        components.stop().await;
        assert_eq!(*stopped.lock().unwrap(), [2, 1, 0]);
    }
}
