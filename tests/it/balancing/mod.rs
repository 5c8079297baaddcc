//! Tests how requests reach endpoints: balancers, health, queues, retries and connection pools.

mod algorithms;
mod endpoint_health;
mod health;
mod held_requests;
mod pools;
mod queue;
mod resilience;
mod workers;
mod zones;
