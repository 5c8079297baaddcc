//! Tracks the tasks and shutdown actions of a node.

use std::{collections::HashMap, pin::Pin};

use tokio::task::{Id, JoinSet};

/// Components in the order in which they were started.
#[derive(Default)]
pub(super) struct Components {
    tasks: JoinSet<()>,
    names: HashMap<Id, &'static str>,
    stops: Vec<ShutdownAction>,
}

type ShutdownAction = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Components {
    /// Spawns a task that must run as long as the node, and is aborted at shutdown.
    pub(super) fn start(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.tasks.spawn(task);
        self.names.insert(task.id(), name);
        self.on_stop(async move { task.abort() });
    }

    /// Registers an action to run at shutdown.
    pub(super) fn on_stop(&mut self, stop: impl Future<Output = ()> + Send + 'static) {
        self.stops.push(Box::pin(stop));
    }

    /// Waits until a task returns or panics, and returns its name.
    pub(super) async fn wait_for_task_exit(&mut self) -> &'static str {
        let id = match self.tasks.join_next_with_id().await {
            None => return std::future::pending().await,
            Some(Ok((id, ()))) => id,
            Some(Err(error)) => error.id(),
        };
        self.names.get(&id).copied().unwrap_or("control")
    }

    /// Stops all components in the reverse order of their start.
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
    async fn ended_names_the_task_that_returned_or_panicked() {
        let mut components = Components::default();
        components.start("quorum", std::future::pending());
        components.start("publish", async { panic!("a defect") });
        assert_eq!(components.wait_for_task_exit().await, "publish");
        components.start("reload", async {});
        assert_eq!(components.wait_for_task_exit().await, "reload");
    }

    #[tokio::test]
    async fn components_stop_in_reverse_start_order() {
        let (mut components, stopped) = (Components::default(), Arc::new(Mutex::new(Vec::new())));
        for part in 0..3 {
            let stopped = Arc::clone(&stopped);
            components.on_stop(async move { stopped.lock().unwrap().push(part) });
        }
        components.stop().await;
        assert_eq!(*stopped.lock().unwrap(), [2, 1, 0]);
    }
}
