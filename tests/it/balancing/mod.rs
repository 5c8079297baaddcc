//! Tests how requests reach endpoints: balancers, health, queues, retries and connection pools.

mod algorithms;
mod breakers;
mod endpoint_health;
mod failing_endpoints;
mod fixture;
mod health;
mod held_requests;
mod pools;
mod queue;
mod retries;
mod slow_start;
mod sticky_sessions;
mod workers;
mod zones;
