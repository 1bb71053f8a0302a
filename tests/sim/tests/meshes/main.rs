//! Simulations of whole control planes, with one virtual clock.

mod churn;
mod containers;
mod directory;
mod faults;
mod large;
mod large_encrypted;
mod large_internet;
mod locked;
mod mesh;
mod paths;
mod pods;
mod queries;
mod replaced_nodes;
mod report;
mod rolling;
mod sites;
mod start;
