//! The agents and their image on a real Kubernetes.

mod agents;
mod anywhere;
mod chart;
mod chart_advice;
mod cluster;
mod control_plane;
mod distributions;
mod failures;
mod inputs;
mod ipv6;
mod live_migration;
mod migration;
mod no_options;
mod one_mesh;
mod outside_clients;
mod pod_churn;
mod pod_cidr;
mod policies;
mod push;
mod reused_addresses;
mod routes;
mod services;
mod settings;
mod token;
mod updates;
